//! From the operator's configuration to what each part is told.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_engine::event_loop::{CoreSettings, RebuildBudget, bulk_queued_bytes};
use felix_uring_machines::backoff::BackoffLimits;
use felix_uring_machines::client_session::StreamLimits;
use felix_uring_machines::forward::ForwardLimits;
use felix_uring_machines::peer::LinkLimits;
use felix_uring_machines::replication::leader::ShipLimits;
use felix_uring_protocol::limits::MAX_STREAM_SHARDS;
use felix_uring_protocol::limits::{FOLLOWER_OWED_ANSWERS, MAX_CLIENT_FRAME_BYTES};
use storage_uring::{FaultPlan, Retention, StorageConfig, SyncMethod};

use crate::config::{self, ClientSettings, Config, FAULTS_VARIABLE};
use crate::quic::TransportSettings;

/// Publish bytes of one client connection in work before its streams are not read, and as much again
/// of frames that have not come whole. One frame of the largest size always fits.
const CLIENT_IN_FLIGHT_BYTES: usize = 32 << 20;

/// Streams without answers a client may have open; it announces itself on one, and may publish on some.
const CLIENT_UNI_STREAMS: u32 = 64;

/// Room beside one frame of the largest size for the incomplete small frames of other clients.
const BUFFERED_MARGIN_BYTES: usize = 1 << 20;

/// One core's part of the limits that are set for the whole broker.
///
/// A connection lives on one core, so each part keeps room for the largest request of a single client.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CoreShare {
    pub connections: usize,
    pub subscriptions: usize,
    pub buffered_bytes: usize,
    pub queued_bytes: usize,
}

impl CoreShare {
    pub(super) fn new(client: &ClientSettings, cores: usize) -> Self {
        // A limit that is set below a request refuses it with any number of cores.
        let share = |total: usize, request: usize| match total >= request {
            true => total.div_ceil(cores).max(request),
            false => total.div_ceil(cores),
        };
        let frame_bytes = client.max_frame_bytes as usize + BUFFERED_MARGIN_BYTES;
        Self {
            connections: share(client.max_connections, 1),
            // A client subscribes to each shard of a stream.
            subscriptions: share(client.max_subscriptions, MAX_STREAM_SHARDS as usize),
            buffered_bytes: client.buffered_bytes.div_ceil(cores).max(frame_bytes),
            queued_bytes: share(client.queued_bytes, MAX_CLIENT_FRAME_BYTES as usize),
        }
    }
}

pub(super) fn core_settings(config: &Config) -> CoreSettings {
    let peer = &config.peer;
    let client = &config.client;
    let cores = u16::try_from(config.executor.cores.count()).unwrap_or(u16::MAX);
    let share = CoreShare::new(client, cores.into());
    CoreSettings {
        node_id: config.node_id.clone(),
        cores,
        client_transport: TransportSettings {
            idle_timeout: client.idle_timeout,
            stream_receive_window_bytes: client.stream_window_bytes,
            connection_receive_window_bytes: client.connection_window_bytes,
            max_bidi_streams: client.streams,
            max_uni_streams: CLIENT_UNI_STREAMS,
            ..TransportSettings::client_facing()
        },
        peer_transport: TransportSettings {
            idle_timeout: peer.idle_timeout,
            keep_alive: Some(peer.keep_alive),
            stream_receive_window_bytes: peer.stream_window_bytes,
            connection_receive_window_bytes: peer.connection_window_bytes,
            send_window_bytes: peer.send_window_bytes,
            ..TransportSettings::peer_link()
        },
        link_limits: LinkLimits {
            in_flight: peer.in_flight,
            in_flight_bytes: peer.in_flight_bytes,
            request_timeout: peer.request_timeout,
            connect_timeout: peer.connect_timeout,
            idle_close: peer.unused_close,
            streams: peer.streams,
            backoff: BackoffLimits {
                base: peer.backoff_min,
                max: peer.backoff_max,
                refused_base: peer.refused_backoff,
                refused_max: peer
                    .refused_backoff
                    .max(BackoffLimits::default().refused_max),
                ..BackoffLimits::default()
            },
            ..LinkLimits::default()
        },
        forward_limits: ForwardLimits {
            max_attempts: config.forward.attempts,
            span: config.forward.budget,
            ..ForwardLimits::default()
        },
        spin: config.executor.spin,
        max_client_frame_bytes: client.max_frame_bytes,
        auth_timeout: client.auth_timeout,
        peer_greeting_timeout: peer.connect_timeout,
        bulk_queued_bytes: bulk_queued_bytes(
            config.storage.commits_in_flight,
            config.storage.commit_max_bytes,
        ),
        peer_inbound_in_flight: peer.inbound_in_flight,
        max_peer_connections: peer.connections,
        max_peer_connections_per_node: peer.connections_per_node,
        client_in_flight_bytes: CLIENT_IN_FLIGHT_BYTES,
        max_subscriptions: share.subscriptions,
        client_buffered_bytes: share.buffered_bytes,
        client_queued_bytes: share.queued_bytes,
        max_client_connections: share.connections,
        stream_limits: StreamLimits {
            answer_timeout: client.publish_answer_timeout,
            ..StreamLimits::default()
        },
        drain_patience: config.shutdown_deadline,
        token_cache_entries: client.token_cache_entries,
        ship_limits: ship_limits(peer.send_window_bytes),
        rebuilds: Arc::new(RebuildBudget::new(peer.rebuilds_at_once)),
        quorum_timeout: client.quorum_timeout,
        retention: Retention {
            bytes: config.storage.retention_bytes,
            age_us: u64::try_from(config.storage.retention_age.as_micros()).unwrap_or(u64::MAX),
            ..Retention::default()
        },
        retention_grace: config.retention_grace,
        ..config.core.clone()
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

pub(super) fn storage_config(config: &Config, core_index: u16) -> StorageConfig {
    let storage = &config.storage;
    let core_count = u16::try_from(config.executor.cores.count()).unwrap_or(u16::MAX);
    StorageConfig {
        segment_bytes: storage.segment_bytes,
        commit_max_bytes: storage.commit_max_bytes,
        commit_max_delay_us: micros(storage.commit_max_delay),
        commits_in_flight: storage.commits_in_flight,
        sync: match storage.sync_method {
            config::SyncMethod::Odsync => SyncMethod::ODsync,
            config::SyncMethod::Fdatasync => SyncMethod::Fdatasync,
        },
        max_queued_bytes: storage.max_queued_bytes,
        prewritten_segments: storage.prewritten_segments,
        refill_below_segments: storage.prewritten_segments.div_ceil(2),
        recent_bytes: storage.recent_bytes,
        reserve_bytes: storage.reserve_bytes,
        queue_depth: config.executor.queue_depth,
        faults: injected_faults(),
        ..StorageConfig::new(&config.data_dir, core_index, core_count)
    }
}

/// Faults of the disk that a test asks a broker of a debug build for, as a TOML document.
fn injected_faults() -> Option<FaultPlan> {
    let variable = FAULTS_VARIABLE?;
    let text = std::env::var(variable).ok()?;
    match toml::from_str(&text) {
        Ok(plan) => Some(plan),
        // Only a test can get here, and one whose faults are not injected proves nothing.
        Err(error) => panic!("{variable}: {error}"),
    }
}

fn micros(span: Duration) -> u32 {
    u32::try_from(span.as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ServeArgs;

    fn settings(flags: &[(&str, &str)]) -> CoreSettings {
        let mut args = ServeArgs::default();
        for (name, value) in flags {
            assert!(args.set(name, *value));
        }
        core_settings(&Config::resolve_partial(&args, &[]).expect("valid"))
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
}
