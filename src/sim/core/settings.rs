//! The configuration of a simulated broker. Its limits are so low that a few dozen short records reach them.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_engine::event_loop::host::Limits;
use felix_uring_engine::event_loop::{CoreSettings, RebuildBudget};
use felix_uring_machines::cache::CompactionLimits;
use felix_uring_machines::group::GroupLimits;
use felix_uring_machines::peer::LinkLimits;
use felix_uring_machines::replication::leader::ShipLimits;
use felix_uring_machines::stream::IndexLimits;
use felix_uring_machines::subscription::SubscriptionLimits;
use felix_uring_protocol::ids::NodeId;

use crate::random::Choices;

/// Consumer group limits and timeouts, small enough that a run reaches each of them within seconds.
pub(crate) const GROUP_LIMITS: GroupLimits = GroupLimits {
    claim: Duration::from_millis(400),
    longest_claim: Duration::from_secs(5),
    attempts: 3,
    retry_delays: &[Duration::ZERO, Duration::from_millis(100)],
    longest_wait: Duration::from_millis(500),
    poll_records: 4,
    poll_bytes: 64,
    poll_reads: 3,
    unsettled: 6,
    dead_letters: 5,
    waiting_polls: 4,
    idle: Duration::from_secs(2),
    write_retry: Duration::from_millis(100),
};

/// The default and the largest value of `replica-linger-ms`.
pub(crate) const DEFAULT_LINGER: Duration = Duration::from_millis(20);
pub(crate) const MAX_LINGER: Duration = Duration::from_millis(100);

const COMPACTION: CompactionLimits = CompactionLimits {
    ratio: 2,
    floor_bytes: 100,
    batch: 3,
    read_bytes: 128,
    bytes_per_s: u64::MAX,
    rounds: 3,
    failures: 40,
};

pub(super) fn limits(
    choices: &mut Choices,
    is_hurried: bool,
    has_old_nodes: bool,
    has_checkpoints: bool,
) -> Limits {
    let mut stream_index = IndexLimits {
        first_range: 2,
        ..IndexLimits::default()
    };
    if has_checkpoints {
        (stream_index.hint_bytes, stream_index.checkpoint_bytes) = (1, 100);
    }
    Limits {
        // Brokers of an old release cannot read a compaction copy that carries the cache key's original version.
        copies_keep_versions: !has_old_nodes,
        stream_index,
        lease: Limits::default().lease / if is_hurried { 2 } else { 1 },
        housekeeping_period: Duration::from_millis(choices.between(200, 600)),
        subscriptions: SubscriptionLimits {
            in_flight_bytes: 120,
            batch_bytes: 60,
            held_back_batch_bytes: 15,
        },
        cache_value_bytes: *choices.pick(&[12, 1 << 20]),
        value_compaction: COMPACTION,
        counter_compaction: COMPACTION,
        expire_quantum: 2,
        probe_from: 1,
        bulk_piece_bytes: *choices.pick(&[40, 1 << 20]),
        ..Limits::default()
    }
}

/// Lifts the limits that would hold a flood back before it has used up a core's time.
pub(super) fn widen(settings: &mut CoreSettings) {
    settings.link_limits = LinkLimits::default();
    settings.ship_limits = ShipLimits::default();
    settings.peer_inbound_in_flight = 1024;
    settings.bulk_queued_bytes = 1 << 20;
    settings.client_queued_bytes = 1 << 20;
}

/// The simulated disk's commit groups and append queue are so many times smaller than a broker's.
const SCALE: usize = 64;

/// Sets a broker's default timeouts, and its default sizes divided by `SCALE`.
pub(super) fn scale(settings: &mut CoreSettings, limits: &mut Limits) {
    widen(settings);
    settings.quorum_timeout = Duration::from_secs(5);
    settings.bulk_queued_bytes = (2 << 20) / SCALE;
    settings.link_limits.in_flight_bytes /= SCALE as u64;
    settings.peer_transport.send_window_bytes /= SCALE as u64;
    settings.ship_limits.window_bytes /= SCALE as u64;
    // The simulated disk cannot pause within a batch.
    settings.ship_limits.batch_records = 1;
    settings.ship_limits.batch_bytes = 1;
    settings.ship_limits.window_batches = 32;
    limits.first_window_bytes /= SCALE;
    limits.bulk_piece_bytes = Limits::default().bulk_piece_bytes / SCALE;
}

/// Replaces a few settings with values from the whole range that `serve` accepts.
pub(super) fn draw_extremes(settings: &mut CoreSettings, choices: &mut Choices) {
    const MINUTE_MS: u64 = 60_000;
    let time = |choices: &mut Choices, low, high| Duration::from_millis(choices.across(low, high));
    for _ in 0..3 {
        match choices.below(12) {
            0 => settings.link_limits.in_flight = choices.across(1, 65_536) as usize,
            1 => settings.link_limits.streams = choices.across(1, 8) as u8,
            2 => settings.link_limits.request_timeout = time(choices, 50, 10 * MINUTE_MS),
            3 => settings.link_limits.idle_close = time(choices, 1_000, 60 * MINUTE_MS),
            4 => settings.peer_inbound_in_flight = choices.across(1, 65_536) as usize,
            5 => settings.forward_limits.max_attempts = choices.across(1, 20) as u8,
            6 => settings.forward_limits.span = time(choices, 1, MINUTE_MS),
            7 => settings.quorum_timeout = time(choices, 100, 10 * MINUTE_MS),
            8 => settings.in_sync_patience = time(choices, 10, MINUTE_MS),
            9 => settings.suspect_after = time(choices, 200, MINUTE_MS),
            10 => settings.token_cache_entries = choices.across(16, 1 << 20) as usize,
            _ => {
                let window_bytes = choices.across(64 << 10, 1 << 30);
                settings.peer_transport.send_window_bytes = window_bytes;
                settings.ship_limits.window_bytes = window_bytes;
            }
        }
    }
}

/// Draws the switches, and the settings that [`draw_extremes`] leaves alone, as far as a cluster still works with them.
pub(super) fn draw_others(settings: &mut CoreSettings, choices: &mut Choices) {
    for (_, is_on) in settings.switches() {
        *is_on = choices.chance(500);
    }
    let mut time = |low_ms, high_ms| Duration::from_millis(choices.across(low_ms, high_ms));
    settings.link_limits.connect_timeout = time(500, 5_000);
    settings.link_limits.backoff.base = time(1, 500);
    settings.link_limits.backoff.max = time(500, 5_000);
    settings.link_limits.backoff.refused_base = time(1_000, 15_000);
    settings.peer_greeting_timeout = settings.link_limits.connect_timeout;
    settings.auth_timeout = time(100, 300_000);
    settings.stream_limits.answer_timeout = time(2_000, 9_500);
    settings.drain_patience = time(100, 600_000);
    settings.groups.claim = time(100, 2_000);
    // A shorter time lets a wrong clock delete records, as the manual warns.
    settings.retention_grace = time(300_000, 86_400_000);
    settings.delete_unassigned_after = Some(time(20_000, 600_000));
    settings.groups.attempts = choices.between(1, GROUP_LIMITS.attempts.into()) as u32;
    settings.busy_tenant_percent = choices.between(0, 100) as u32;
    settings.link_limits.in_flight_bytes = choices.across(1 << 20, 16 << 30);
    settings.max_peer_connections_per_node = choices.across(16, 65_536) as usize;
    settings.max_subscriptions = choices.across(64, 10_000_000) as usize;
    settings.max_client_frame_bytes = choices.across(64 << 10, 1 << 20) as u32;
    settings.client_buffered_bytes = choices.across(1 << 20, 1 << 40) as usize;
    settings.retention.bytes = choices.across(1 << 20, 1 << 40);
    settings.rebuilds = Arc::new(RebuildBudget::new(choices.across(1, 1024) as usize));
}

/// Lets the few clients of a run count as many, and draws the commit interval from its whole range.
pub(super) fn draw_shared_commits(
    settings: &mut CoreSettings,
    limits: &mut Limits,
    choices: &mut Choices,
) {
    limits.few_clients = choices.below(2);
    settings.commit_interval_us = choices.across(100, 10_000) as u32;
}

pub(super) fn settings(node_id: NodeId, cores: usize, choices: &mut Choices) -> CoreSettings {
    CoreSettings {
        link_limits: LinkLimits {
            in_flight: super::NARROW_IN_FLIGHT,
            request_timeout: Duration::from_millis(*choices.pick(&[500, 5_000])),
            ..LinkLimits::default()
        },
        bulk_queued_bytes: *choices.pick(&[1, 1 << 20]),
        peer_inbound_in_flight: *choices.pick(&[16, 1024]),
        client_in_flight_bytes: 1 << 20,
        max_client_frame_bytes: 1 << 20,
        max_subscriptions: 64,
        client_buffered_bytes: 1 << 20,
        client_queued_bytes: *choices.pick(&[100, 1 << 20]),
        max_client_connections: 64,
        token_cache_entries: 4,
        ship_limits: ShipLimits {
            batch_records: choices.between(1, 6) as u32,
            ..ShipLimits::default()
        },
        quorum_timeout: Duration::from_millis(*choices.pick(&[1_000, 5_000])),
        groups: GROUP_LIMITS,
        ..CoreSettings::new(node_id, cores as u16)
    }
}
