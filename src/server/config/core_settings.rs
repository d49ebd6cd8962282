//! Reads the settings of the cores' event loops.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_engine::event_loop::{CoreSettings, RebuildBudget, bulk_queued_bytes};
use felix_uring_machines::backoff::BackoffLimits;
use felix_uring_machines::client_session::StreamLimits;
use felix_uring_machines::forward::ForwardLimits;
use felix_uring_machines::group::GroupLimits;
use felix_uring_machines::peer::LinkLimits;
use felix_uring_machines::replication::leader::ShipLimits;
use felix_uring_protocol::ids::NodeId;
use felix_uring_protocol::limits::{
    FOLLOWER_OWED_ANSWERS, MAX_CLIENT_FRAME_BYTES, MAX_STREAM_SHARDS,
};
use storage_uring::{Retention, StorageConfig};

use super::read::ValueReader;
use crate::quic::TransportSettings;

/// Streams without answers a client may have open; it announces itself on one, and may publish on some.
const CLIENT_UNI_STREAMS: u32 = 64;

/// Room beside one frame of the largest size for the incomplete small frames of other clients.
const BUFFERED_MARGIN_BYTES: usize = 1 << 20;

pub(super) fn read_core(
    reader: &ValueReader,
    node_id: NodeId,
    storage: &StorageConfig,
) -> CoreSettings {
    let cores = usize::from(storage.core_count);
    // One core's part of a limit that is set for the whole broker. A connection lives on one core, so each part keeps
    // room for the largest request of a single client, unless the whole limit is set below that.
    let share = |name, request: usize| {
        let total = reader.size(name);
        let least = if total >= request { request } else { 0 };
        total.div_ceil(cores).max(least)
    };
    let seconds = |name| Duration::from_secs(reader.whole(name));
    let seconds_unless_zero = |name| Some(seconds(name)).filter(|time| !time.is_zero());
    let max_client_frame_bytes = reader.small("max-client-frame-bytes");
    let least_buffered_bytes = max_client_frame_bytes as usize + BUFFERED_MARGIN_BYTES;
    let peer_transport = read_peer_transport(reader);
    let link_limits = read_link_limits(reader);
    let mut core = CoreSettings {
        client_transport: read_client_transport(reader),
        max_client_frame_bytes,
        max_client_connections: share("max-connections", 1),
        // A client subscribes to each shard of a stream.
        max_subscriptions: share("max-subscriptions", MAX_STREAM_SHARDS as usize),
        client_buffered_bytes: share("client-buffered-bytes", 0).max(least_buffered_bytes),
        client_queued_bytes: share("client-queued-bytes", MAX_CLIENT_FRAME_BYTES as usize),
        auth_timeout: reader.ms("auth-timeout-ms"),
        token_cache_entries: reader.size("token-cache-entries"),
        stream_limits: StreamLimits {
            answer_timeout: reader.ms("publish-answer-timeout-ms"),
            ..StreamLimits::default()
        },
        groups: GroupLimits {
            claim: reader.ms("group-visibility-timeout-ms"),
            attempts: reader.small("group-max-attempts"),
            ..GroupLimits::default()
        },

        ship_limits: ship_limits(peer_transport.send_window_bytes),
        peer_transport,
        peer_greeting_timeout: link_limits.connect_timeout,
        link_limits,
        peer_inbound_in_flight: reader.size("peer-inbound-in-flight"),
        max_peer_connections: reader.size("peer-connections"),
        max_peer_connections_per_node: reader.size("peer-connections-per-node"),
        forward_limits: ForwardLimits {
            max_attempts: reader.small("forward-attempts") as u8,
            span: reader.ms("forward-budget-ms"),
            ..ForwardLimits::default()
        },
        rebuilds: Arc::new(RebuildBudget::new(reader.size("rebuilds-at-once"))),
        quorum_timeout: reader.ms("quorum-timeout-ms"),
        suspect_after: reader.ms("suspect-after-ms"),
        in_sync_patience: reader.ms("in-sync-patience-ms"),
        replica_linger: reader.ms("replica-linger-ms"),

        bulk_queued_bytes: bulk_queued_bytes(storage.commits_in_flight, storage.commit_max_bytes),
        commit_interval_us: read_commit_interval_us(reader),
        retention: Retention {
            bytes: reader.whole("retention-bytes"),
            age_us: reader.whole("retention-age-s").saturating_mul(1_000_000),
            ..Retention::default()
        },
        retention_grace: seconds("retention-grace-s"),
        regroup_after: seconds_unless_zero("regroup-after-s"),
        delete_unassigned_after: seconds_unless_zero("delete-unassigned-after-s"),

        spin: Duration::from_micros(reader.whole("spin-us")),
        busy_tenant_percent: reader.small("busy-tenant-percent"),
        drain_patience: reader.ms("shutdown-deadline-ms"),
        ..CoreSettings::new(node_id, storage.core_count)
    };
    for (name, is_on) in core.switches() {
        *is_on = reader.switch(name);
    }
    core
}

fn read_client_transport(reader: &ValueReader) -> TransportSettings {
    TransportSettings {
        idle_timeout: reader.ms("client-idle-timeout-ms"),
        stream_receive_window_bytes: reader.small("client-receive-window-bytes"),
        connection_receive_window_bytes: reader.small("client-connection-window-bytes"),
        max_bidi_streams: reader.small("client-streams"),
        max_uni_streams: CLIENT_UNI_STREAMS,
        ..TransportSettings::client_facing()
    }
}

fn read_peer_transport(reader: &ValueReader) -> TransportSettings {
    TransportSettings {
        idle_timeout: reader.ms("peer-idle-timeout-ms"),
        keep_alive: Some(reader.ms("peer-keep-alive-ms")),
        stream_receive_window_bytes: reader.small("peer-receive-window-bytes"),
        connection_receive_window_bytes: reader.small("peer-connection-window-bytes"),
        send_window_bytes: reader.whole("peer-send-window-bytes"),
        ..TransportSettings::peer_link()
    }
}

fn read_link_limits(reader: &ValueReader) -> LinkLimits {
    let refused_base = reader.ms("peer-refused-backoff-ms");
    LinkLimits {
        in_flight: reader.size("peer-in-flight"),
        in_flight_bytes: reader.whole("peer-in-flight-bytes"),
        request_timeout: reader.ms("peer-request-timeout-ms"),
        connect_timeout: reader.ms("peer-connect-timeout-ms"),
        idle_close: reader.ms("peer-unused-close-ms"),
        streams: reader.small("peer-streams") as u8,
        backoff: BackoffLimits {
            base: reader.ms("peer-backoff-min-ms"),
            max: reader.ms("peer-backoff-max-ms"),
            refused_base,
            refused_max: refused_base.max(BackoffLimits::default().refused_max),
            ..BackoffLimits::default()
        },
        ..LinkLimits::default()
    }
}

/// One log may fill a link's send window.
fn ship_limits(window_bytes: u64) -> ShipLimits {
    let usual = ShipLimits::default();
    let batches = usual.window_batches * window_bytes.div_ceil(usual.window_bytes) as usize;
    ShipLimits {
        window_bytes,
        window_batches: batches.min(FOLLOWER_OWED_ANSWERS),
        ..usual
    }
}

/// An operator who gives `commit-max-delay-us` has said how long records may wait.
fn read_commit_interval_us(reader: &ValueReader) -> u32 {
    let interval_us = reader.small("commit-interval-us");
    if reader.find("commit-max-delay-us").is_some() {
        0
    } else {
        interval_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, ServeArgs};

    fn settings(flags: &[(&str, &str)]) -> CoreSettings {
        let mut args = ServeArgs::default();
        for (name, value) in flags {
            assert!(args.set(name, *value));
        }
        Config::resolve_partial(&args, &[]).expect("valid").core
    }

    #[test]
    fn every_core_has_room_for_the_largest_request() {
        let frame_bytes = MAX_CLIENT_FRAME_BYTES as usize;
        for cores in 1..=256 {
            let cores = cores.to_string();
            for buffered in ["16MiB", "1GiB"] {
                let core = settings(&[("cores", &cores), ("client-buffered-bytes", buffered)]);
                assert!(core.client_buffered_bytes > frame_bytes + 12, "{cores}");
                assert!(core.client_queued_bytes >= frame_bytes, "{cores}");
                assert!(
                    core.max_subscriptions >= MAX_STREAM_SHARDS as usize,
                    "{cores}"
                );
                assert!(core.max_client_connections >= 1, "{cores}");
                // The widest peer, and the connections of its process before a restart.
                assert!(core.max_peer_connections_per_node >= 2 * 256, "{cores}");
            }
        }
    }

    #[test]
    fn limits_are_divided_above_their_floor_and_small_ones_stay_small() {
        let core = settings(&[("cores", "4"), ("max-subscriptions", "100")]);
        assert_eq!(core.client_buffered_bytes, 256 << 20);
        assert_eq!(core.max_subscriptions, 25);
    }

    #[test]
    fn a_commit_delay_that_is_given_replaces_the_commit_interval() {
        let interval_us = |flags: &[(&str, &str)]| settings(flags).commit_interval_us;
        let node = NodeId::new("a").expect("a valid id");
        assert_eq!(
            interval_us(&[]),
            CoreSettings::new(node, 1).commit_interval_us
        );
        assert_eq!(interval_us(&[("commit-interval-us", "1ms")]), 1000);
        assert_eq!(interval_us(&[("commit-max-delay-us", "0")]), 0);
        assert_eq!(interval_us(&[("commit-max-delay-us", "200")]), 0);
    }
}
