//! What a core starts from.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use felix_uring_catalog::Catalog;
use felix_uring_machines::client_session::StreamLimits;
use felix_uring_machines::forward::ForwardLimits;
use felix_uring_machines::group::GroupLimits;
use felix_uring_machines::peer::LinkLimits;
use felix_uring_machines::replication::leader::{RebuildSlots, ShipLimits};
use felix_uring_protocol::ids::NodeId;
use storage_uring::Retention;

use crate::metrics::CoreMetrics;
use crate::shared::{SharedAgreement, SharedState, WriterCount};
use crate::transport::TransportSettings;

/// With a shorter goal, the usual latency of a disk would look like a queue.
const MIN_WRITE_GOAL: Duration = Duration::from_millis(100);
/// With a longer goal, the answers of a busy follower would come too late to renew its leader's lease.
const MAX_WRITE_GOAL: Duration = Duration::from_millis(625);

/// The goal of replication, in per cent of that of writes. It makes a second of [`MAX_WRITE_GOAL`], which a lease outlasts.
const REPLICATION_GOAL_PERCENT: u32 = 160;

/// Every setting that reaches a core, the same for all cores. The simulator draws from it too.
#[derive(Debug, Clone)]
pub struct CoreSettings {
    pub node_id: NodeId,
    pub cores: u16,
    pub client_transport: TransportSettings,
    pub peer_transport: TransportSettings,
    pub link_limits: LinkLimits,
    pub forward_limits: ForwardLimits,
    /// A client connection nothing of which authenticates for this long is closed.
    pub auth_timeout: Duration,
    /// A peer that does not greet for this long is closed.
    pub peer_greeting_timeout: Duration,
    /// Bytes queued for the disk past which a large batch waits with its next piece.
    pub bulk_queued_bytes: usize,
    /// Requests of all peers a core works on at once.
    pub peer_inbound_in_flight: usize,
    /// Connections of other brokers one core accepts.
    pub max_peer_connections: usize,
    /// Of these, connections under one certificate.
    pub max_peer_connections_per_node: usize,
    /// Publish bytes of one client connection in work before its streams are not read.
    pub client_in_flight_bytes: usize,
    /// Largest frame body accepted from an authenticated client.
    pub max_client_frame_bytes: u32,
    /// Subscriptions of one core.
    pub max_subscriptions: usize,
    /// Bytes of frames of all clients of one core that have not come whole.
    pub client_buffered_bytes: usize,
    /// Bytes queued for all clients of one core past which no further events are read for them.
    pub client_queued_bytes: usize,
    /// How long an idle core looks for work before it sleeps.
    pub spin: Duration,
    /// Client connections of one core.
    pub max_client_connections: usize,
    /// What one client stream may be owed, and for how long.
    pub stream_limits: StreamLimits,
    /// How long a client connection may take to collect its answers when the broker stops.
    pub drain_patience: Duration,
    /// Tokens a core remembers as verified.
    pub token_cache_entries: usize,
    /// How records are shipped to followers.
    pub ship_limits: ShipLimits,
    /// Replicas rebuilt at once, of all cores together.
    pub rebuilds: Arc<RebuildBudget>,
    /// How long a write waits for a majority.
    pub quorum_timeout: Duration,
    /// With etcd: how long a broker may be silent before it is suspected.
    pub suspect_after: Duration,
    /// With etcd: how long commits wait for an in-sync replica that another follower could replace.
    pub in_sync_patience: Duration,
    /// How long shards of streams keep their records.
    pub retention: Retention,
    /// How long after a start, or after a peer fell silent, retention waits for the peers' limits and clocks.
    pub retention_grace: Duration,
    /// The age at which a segment is rewritten with its records sorted by log; `None` is never.
    pub regroup_after: Option<Duration>,
    /// With a catalog file: how long a replica is kept after the catalog has taken it away; `None` is forever.
    pub delete_unassigned_after: Option<Duration>,
    /// How long records may wait before they go to a follower that no commit waits for.
    pub replica_linger: Duration,
    /// The part of a core's time that a busy tenant gets beside a light one; 0 leaves that to the scheduler.
    pub busy_tenant_percent: u32,
    /// The least time between small commits while many clients write, in microseconds; 0 is none.
    pub commit_interval_us: u32,
    /// The connections that write, of all cores together.
    pub writers: Arc<WriterCount>,
    pub groups: GroupLimits,
    /// Acks of consumer groups are answered before they are stored.
    pub defers_group_acks: bool,
    /// A client's open QUIC streams keep working after their token has expired.
    pub streams_outlive_tokens: bool,
}

impl CoreSettings {
    /// A broker's defaults, as far as they bear on a request.
    pub fn new(node_id: NodeId, cores: u16) -> Self {
        Self {
            node_id,
            cores,
            client_transport: TransportSettings::client_facing(),
            peer_transport: TransportSettings::peer_link(),
            link_limits: LinkLimits::default(),
            forward_limits: Default::default(),
            auth_timeout: Duration::from_secs(10),
            peer_greeting_timeout: Duration::from_secs(2),
            bulk_queued_bytes: 2 << 20,
            peer_inbound_in_flight: 512,
            max_peer_connections: 256,
            max_peer_connections_per_node: 64,
            client_in_flight_bytes: 32 << 20,
            max_client_frame_bytes: 16 << 20,
            max_subscriptions: 200_000,
            client_buffered_bytes: 1 << 30,
            client_queued_bytes: 1 << 30,
            spin: Duration::ZERO,
            max_client_connections: 16_384,
            stream_limits: StreamLimits {
                answer_timeout: Duration::from_millis(9_500),
                ..StreamLimits::default()
            },
            drain_patience: Duration::from_secs(10),
            token_cache_entries: 4096,
            ship_limits: ShipLimits::default(),
            rebuilds: Arc::new(RebuildBudget::new(1)),
            suspect_after: Duration::from_secs(1),
            in_sync_patience: Duration::from_millis(100),
            quorum_timeout: Duration::from_secs(5),
            retention: Default::default(),
            retention_grace: Duration::from_secs(300),
            regroup_after: None,
            delete_unassigned_after: None,
            replica_linger: Duration::from_millis(20),
            busy_tenant_percent: 0,
            commit_interval_us: 250,
            writers: Arc::default(),
            groups: GroupLimits::default(),
            defers_group_acks: false,
            streams_outlive_tokens: false,
        }
    }

    /// The switches, by their names in the configuration, which sets them through this list. So does the simulator.
    pub fn switches(&mut self) -> impl Iterator<Item = (&'static str, &mut bool)> {
        [
            ("group-deferred-acks", &mut self.defers_group_acks),
            ("streams-outlive-tokens", &mut self.streams_outlive_tokens),
        ]
        .into_iter()
    }

    /// The replication bytes that a core may have in flight to one broker: a send window on the network, and as much
    /// again that waits for the follower's disk.
    pub(super) fn replication_window_bytes(&self) -> u64 {
        2 * self.peer_transport.send_window_bytes
    }

    /// How long an admitted write should take on each disk that it has to reach. The other brokers' timeouts are taken to be
    /// the same as this one's.
    pub(super) fn write_goal(&self) -> Duration {
        let timeout = self
            .link_limits
            .request_timeout
            .min(self.quorum_timeout)
            .min(self.max_client_wait());
        (timeout / 8).clamp(MIN_WRITE_GOAL, MAX_WRITE_GOAL)
    }

    /// How long a follower should take to answer. It exceeds the goal of that broker's own writes, which therefore give way
    /// to records that are already stored elsewhere.
    pub(super) fn replication_goal(&self) -> Duration {
        self.write_goal() * REPLICATION_GOAL_PERCENT / 100
    }

    /// How long a client's request may wait before it is served or forwarded.
    pub(super) fn max_client_wait(&self) -> Duration {
        self.stream_limits.answer_timeout / 2
    }

    /// How long a peer's forward may wait before it is served. The rest of its timeout is for the link and the disks.
    pub(super) fn max_forward_wait(&self) -> Duration {
        self.link_limits.request_timeout.min(self.max_client_wait()) * 2 / 5
    }
}

/// What an event loop starts from, besides its host.
pub struct Setup {
    pub index: u16,
    pub settings: Arc<CoreSettings>,
    pub catalog: Arc<Catalog>,
    pub metrics: Arc<CoreMetrics>,
    pub state: Arc<SharedState>,
    pub agreement: Arc<SharedAgreement>,
}

/// Replicas rebuilt at once, and the pace of moves, over all cores of the broker.
#[derive(Debug)]
pub struct RebuildBudget {
    free: AtomicUsize,
    origin: OnceLock<Instant>,
    /// Until when after `origin` the bandwidth for moves is spent, in microseconds.
    spent_until: AtomicU64,
    /// The bytes a second at which it was spent.
    spent_at_rate: AtomicU64,
}

impl RebuildBudget {
    /// `at_once` rebuilds; 0 leaves them to the operator.
    pub fn new(at_once: usize) -> Self {
        Self {
            free: AtomicUsize::new(at_once),
            origin: OnceLock::new(),
            spent_until: AtomicU64::new(0),
            spent_at_rate: AtomicU64::new(0),
        }
    }

    /// Charges a batch sent to a joining replica, and returns how long the next one has to wait.
    pub(super) fn pace(&self, now: Instant, bytes: u64, per_second: u64) -> Duration {
        let Some(cost) = bytes.saturating_mul(1_000_000).checked_div(per_second) else {
            return Duration::ZERO;
        };
        let now = now
            .saturating_duration_since(*self.origin.get_or_init(|| now))
            .as_micros() as u64;
        if self.spent_at_rate.swap(per_second, Ordering::Relaxed) != per_second {
            self.spent_until.store(now, Ordering::Relaxed);
        }
        self.spent_until.fetch_max(now, Ordering::Relaxed);
        Duration::from_micros(self.spent_until.fetch_add(cost, Ordering::Relaxed) + cost - now)
    }
}

impl RebuildSlots for RebuildBudget {
    fn try_take(&self) -> bool {
        let take = |free: usize| free.checked_sub(1);
        self.free
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take)
            .is_ok()
    }

    fn give_back(&self) {
        self.free.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_share_one_rate_and_save_nothing_up() {
        let (budget, start) = (RebuildBudget::new(1), Instant::now());
        let wait_ms = |at_s, rate| {
            budget
                .pace(start + Duration::from_secs(at_s), 100, rate)
                .as_millis()
        };
        assert_eq!(
            [
                wait_ms(0, 1000),
                wait_ms(0, 1000),
                wait_ms(0, 0),
                wait_ms(9, 1000)
            ],
            [100, 200, 0, 100]
        );
    }
}
