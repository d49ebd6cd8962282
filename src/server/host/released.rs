//! How earlier releases let other programs start a core. A broker uses [`CoreSettings`], which can grow.

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use felix_uring_engine::event_loop::{CoreSettings, RebuildBudget};
use felix_uring_machines::client_session::StreamLimits;
use felix_uring_machines::forward::ForwardLimits;
use felix_uring_machines::group::GroupLimits;
use felix_uring_machines::peer::LinkLimits;
use felix_uring_machines::replication::leader::ShipLimits;
use felix_uring_protocol::ids::NodeId;
use shard_executor::rt::{CoreHandle, CoreSpec, StartError};
use storage_uring::{RecoveredSet, Retention, Storage, StorageConfig};

use super::{Core, CoreEnd, CoreParts, CoreThread};
use crate::quic::{SetupError, TransportSettings};

/// What a core is told once, the same for all cores. The fields mean what those of [`CoreSettings`] do.
#[derive(Debug, Clone)]
pub struct Settings {
    pub node_id: NodeId,
    pub cores: u16,
    pub client_transport: TransportSettings,
    pub peer_transport: TransportSettings,
    pub link_limits: LinkLimits,
    pub forward_limits: ForwardLimits,
    pub auth_timeout: Duration,
    pub peer_greeting_timeout: Duration,
    pub bulk_queued_bytes: usize,
    pub peer_inbound_in_flight: usize,
    pub max_peer_connections: usize,
    pub max_peer_connections_per_node: usize,
    pub client_in_flight_bytes: usize,
    pub max_client_frame_bytes: u32,
    pub max_subscriptions: usize,
    pub client_buffered_bytes: usize,
    pub client_queued_bytes: usize,
    pub spin: Duration,
    pub max_client_connections: usize,
    pub stream_limits: StreamLimits,
    pub drain_patience: Duration,
    pub token_cache_entries: usize,
    pub ship_limits: ShipLimits,
    pub rebuilds: Arc<RebuildBudget>,
    pub quorum_timeout: Duration,
    pub suspect_after: Duration,
    pub in_sync_patience: Duration,
    pub retention: Retention,
}

/// What the thread of a core needs besides its [`CoreParts`].
pub struct Launch {
    pub storage: StorageConfig,
    pub recovered: Arc<RecoveredSet>,
    pub groups: GroupLimits,
    /// See [`Storage::regroup_after`].
    pub regroup_after: Option<Duration>,
    /// With a catalog file: how long a replica is kept after the catalog has taken it away; `None` is forever.
    pub delete_unassigned_after: Option<Duration>,
    /// Told once whether the core has opened its storage and sockets.
    pub ready: Sender<Result<(), String>>,
    /// Told the core's index when it ends.
    pub ended: Sender<usize>,
}

impl CoreParts {
    #[allow(deprecated)]
    fn core_settings(&self) -> CoreSettings {
        let settings = Settings::clone(&self.settings);
        let shared = &self.state.agreement;
        let defaults = CoreSettings::new(settings.node_id.clone(), settings.cores);
        CoreSettings {
            node_id: settings.node_id,
            cores: settings.cores,
            client_transport: settings.client_transport,
            peer_transport: settings.peer_transport,
            link_limits: settings.link_limits,
            forward_limits: settings.forward_limits,
            auth_timeout: settings.auth_timeout,
            peer_greeting_timeout: settings.peer_greeting_timeout,
            bulk_queued_bytes: settings.bulk_queued_bytes,
            peer_inbound_in_flight: settings.peer_inbound_in_flight,
            max_peer_connections: settings.max_peer_connections,
            max_peer_connections_per_node: settings.max_peer_connections_per_node,
            client_in_flight_bytes: settings.client_in_flight_bytes,
            max_client_frame_bytes: settings.max_client_frame_bytes,
            max_subscriptions: settings.max_subscriptions,
            client_buffered_bytes: settings.client_buffered_bytes,
            client_queued_bytes: settings.client_queued_bytes,
            spin: settings.spin,
            max_client_connections: settings.max_client_connections,
            stream_limits: settings.stream_limits,
            drain_patience: settings.drain_patience,
            token_cache_entries: settings.token_cache_entries,
            ship_limits: settings.ship_limits,
            rebuilds: settings.rebuilds,
            quorum_timeout: settings.quorum_timeout,
            suspect_after: settings.suspect_after,
            in_sync_patience: settings.in_sync_patience,
            retention: settings.retention,
            retention_grace: shared.grace.get().copied().unwrap_or_default(),
            replica_linger: shared.replica_linger.get().copied().unwrap_or_default(),
            busy_tenant_percent: shared.busy_tenant_percent.get().copied().unwrap_or(0),
            defers_group_acks: shared.defers_group_acks.get() == Some(&true),
            streams_outlive_tokens: shared.streams_outlive_tokens.get() == Some(&true),
            ..defaults
        }
    }

    fn with(self, settings: CoreSettings) -> CoreParts<CoreSettings> {
        CoreParts {
            settings: Arc::new(settings),
            index: self.index,
            catalog: self.catalog,
            client_tls: self.client_tls,
            peer_tls: self.peer_tls,
            keys: self.keys,
            client_socket: self.client_socket,
            internal_socket: self.internal_socket,
            dial_from: self.dial_from,
            port: self.port,
            inbox: self.inbox,
            metrics: self.metrics,
            state: self.state,
            cut: self.cut,
        }
    }
}

impl Core {
    /// Builds a core on its executor, sockets and storage included.
    pub fn new(parts: CoreParts, storage: Storage) -> Result<Self, SetupError> {
        let settings = parts.core_settings();
        Self::open(parts.with(settings), storage)
    }
}

impl Launch {
    /// Runs the core on an executor of its own.
    pub fn spawn(
        self,
        spec: CoreSpec,
        parts: CoreParts,
    ) -> Result<CoreHandle<Result<CoreEnd, String>>, StartError> {
        let settings = CoreSettings {
            groups: self.groups,
            regroup_after: self.regroup_after,
            delete_unassigned_after: self.delete_unassigned_after,
            ..parts.core_settings()
        };
        let thread = CoreThread {
            storage: self.storage,
            recovered: self.recovered,
            ready: self.ready,
            ended: self.ended,
        };
        thread.spawn(spec, parts.with(settings))
    }
}
