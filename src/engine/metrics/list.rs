//! Everything that is counted: one line a metric.
//!
//! `kind field "name" "help";` for plain cells, `family field(Label) "name" "help";` for one
//! counter a label value, `histogram field "name" "help";` for latencies. The rendered name gets
//! the prefix `felix_`.

use super::cells::{Counter, Family, Gauge, Histogram};
use super::labels::*;
use super::{Kind, Label, Sample, SampleValue};

macro_rules! cell {
    (counter) => { Counter };
    (counter_per_core) => { Counter };
    (gauge) => { Gauge };
    (gauge_max) => { Gauge };
    (gauge_min) => { Gauge };
    (gauge_per_core) => { Gauge };
    (histogram) => { Histogram };
    (family $label:ident) => { Family<$label> };
}

macro_rules! value {
    (counter, $cell:expr) => {
        SampleValue::Number(Kind::Counter, $cell.get())
    };
    (counter_per_core, $cell:expr) => {
        SampleValue::Number(Kind::CounterPerCore, $cell.get())
    };
    (gauge, $cell:expr) => {
        SampleValue::Number(Kind::Gauge, $cell.get())
    };
    (gauge_max, $cell:expr) => {
        SampleValue::Number(Kind::GaugeMax, $cell.get())
    };
    (gauge_min, $cell:expr) => {
        SampleValue::Number(Kind::GaugeMin, $cell.get())
    };
    (gauge_per_core, $cell:expr) => {
        SampleValue::Number(Kind::GaugePerCore, $cell.get())
    };
    (histogram, $cell:expr) => {
        SampleValue::Histogram(&$cell)
    };
    (family $label:ident, $cell:expr) => {
        SampleValue::Family {
            label: $label::KEY,
            values: $label::VALUES,
            numbers: $cell.numbers(),
        }
    };
}

macro_rules! metrics {
    ($(#[$doc:meta])* $struct:ident { $($kind:ident $field:ident $(($label:ident))? $name:literal $help:literal;)+ }) => {
        $(#[$doc])*
        // Alone on its cache lines, so that the cells of two cores never share one.
        #[repr(align(128))]
        #[derive(Debug, Default)]
        pub struct $struct { $(#[doc = $help] pub $field: cell!($kind $($label)?),)+ }

        impl $struct {
            /// Reads every cell, in the order of the list.
            pub fn samples(&self) -> Vec<Sample<'_>> {
                vec![$(Sample {
                    key: stringify!($field),
                    name: concat!("felix_", $name),
                    help: $help,
                    value: value!($kind $($label)?, self.$field),
                },)+]
            }
        }
    };
}

metrics! {
    /// What one data core counts.
    CoreMetrics {
        counter client_frames_in "client_frames_received_total" "Frames read from clients.";
        counter client_frames_out "client_frames_sent_total" "Frames written to clients.";
        counter client_bytes_in "client_received_bytes_total" "Stream bytes read from clients.";
        counter client_bytes_out "client_sent_bytes_total" "Stream bytes written to clients.";
        family frames_refused(FrameFault) "frames_refused_total" "Frames not accepted, by reason.";

        family publishes_acked(AckOutcome) "publishes_acked_total" "Publish batches answered as stored.";
        counter publishes_joined "publishes_joined_total" "Publish batches forwarded or appended together with an earlier one of their client stream.";
        counter published_records "published_records_total" "Records in publish batches answered as stored.";
        counter published_bytes "published_bytes_total" "Payload bytes in publish batches answered as stored.";
        family publishes_refused(ClientCode) "publishes_refused_total" "Publish batches refused: nothing was written.";
        counter publishes_unknown "publishes_unknown_total" "Publish batches whose outcome this broker could not learn.";
        counter publishes_unacked "publishes_unacked_total" "Publish batches taken that asked for no answer.";
        family publishes_dropped(UnackedDrop) "publishes_dropped_total" "Publish batches dropped that asked for no answer.";
        family requests_refused(ClientCode) "client_requests_refused_total" "Client requests other than publishes refused.";
        gauge producers "producers" "Idempotent producers remembered, each once for every shard it writes to.";
        counter producers_forgotten "producers_forgotten_total" "Producers forgotten to stay within the memory bound.";
        counter producer_duplicates "producer_duplicates_total" "Resent batches that were answered without being stored again.";
        gauge stream_state_bytes "stream_state_bytes" "Memory of the keys that commits have written.";
        counter stream_index_records "stream_index_records_total" "Records read back to find producers and state.";
        counter stream_copied_bytes "stream_copied_bytes_total" "Bytes of state and producers copied ahead of retention.";
        gauge retention_held_shards "retention_held_shards" "Shards whose retention is held back because their state or producers cannot be copied.";
        counter cache_requests "cache_requests_total" "Cache and counter requests served.";
        gauge cache_keys "cache_keys" "Keys of caches and counters held in memory.";
        gauge_per_core cache_index_bytes "cache_index_bytes" "Memory the keys of caches and counters take; new keys are refused at 1 GiB a core.";
        gauge_per_core cache_value_bytes "cache_value_bytes" "Memory cached values take; over 64 MiB a core the oldest are read from the log.";
        counter cache_value_reads "cache_value_reads_total" "Cached values that had left memory and were read from the log.";
        counter cache_expired "cache_expired_total" "Expired cache entries whose delete was written.";
        counter cache_compactions "cache_compactions_total" "Compactions that trimmed a cache's, counter's or group's log.";
        counter cache_copied "cache_copied_records_total" "Live records appended again by compaction.";
        counter cache_loads "cache_loads_total" "Times the state of a cache or of its counters was read from its log.";
        counter group_requests "group_requests_total" "Consumer group requests served by this broker, whatever their outcome.";
        counter group_delivered "group_delivered_records_total" "Records handed to members of consumer groups.";
        counter group_redelivered "group_redelivered_records_total" "Of those, records handed out before.";
        counter group_dead_letters "group_dead_letters_total" "Records moved to the dead-letter list.";
        gauge groups "groups" "Consumer groups held in memory.";
        gauge group_held "group_held_records" "Unsettled records, dead letters and polls of the groups in memory; polls are refused at a million a core.";
        gauge publishes_in_flight "publishes_in_flight" "Publish batches taken and not answered yet.";
        gauge publish_in_flight_bytes "publish_in_flight_bytes" "Payload bytes of publish batches taken and not answered yet.";

        counter forwards_sent "forwards_sent_total" "Requests sent to the broker that owns their shard.";
        counter forwards_acked "forwards_acked_total" "Forwarded requests the owner answered as done.";
        family forwards_refused(PeerCode) "forwards_refused_total" "Forwarded requests the owner refused.";
        family forwards_unknown(UnknownCause) "forwards_unknown_total" "Forwarded requests whose outcome is not known.";
        counter forwards_shed "forwards_shed_total" "Forwards refused as overload without being sent, because too much was in flight to the owner or they had waited too long.";
        counter forwards_unreachable "forwards_unreachable_total" "Requests not forwarded because the owner had no connection: nothing was sent.";
        counter forwards_retried "forwards_retried_total" "Forwards tried again after an answer that proves nothing was written.";
        counter forwards_redirected "forwards_redirected_total" "Forwards sent on to the owner another broker named.";
        counter forwards_shared "forwards_shared_total" "Forwards sent in a frame that publishes to several shards can share.";
        counter forwards_held "forwards_held_total" "Forwards held to keep a client stream's order.";
        counter forwards_fell_back "forwards_fell_back_total" "Forwards sent again with the kind an older peer understands.";
        gauge forwards_in_flight "forwards_in_flight" "Forwarded requests not answered yet.";

        family peer_requests(InternalKind) "peer_requests_total" "Requests read from other brokers, by kind.";
        family peer_requests_refused(PeerCode) "peer_requests_refused_total" "Requests of other brokers refused, by code.";
        counter peer_answers_dropped "peer_answers_dropped_total" "Answers to peers whose stream or connection was gone.";
        gauge follower_logs "follower_logs" "Logs of which this core is a follower.";
        counter follower_records "follower_records_total" "Records taken over from leaders.";
        counter follower_accepted "follower_accepted_generations_total" "Newer generations of leaders accepted by followers.";
        counter follower_truncations "follower_truncations_total" "Truncations of records that a newer leader lacks.";
        counter follower_dropped_records "follower_dropped_records_total" "Records dropped by such a truncation or a rebuild.";
        counter follower_conflicts "follower_conflicts_total" "Batches refused because stored records differ and may not be dropped.";
        counter follower_bootstraps "follower_bootstraps_total" "Replicas started where their leader's log starts.";
        counter follower_shortened "follower_shortened_total" "Times a follower trimmed records that its leader had compacted.";
        counter follower_rebuilds "follower_rebuilds_total" "Replicas rebuilt here: whole at their leader's request, or only their damaged records.";
        counter follower_poisoned "follower_poisoned_total" "Replicas closed by a failed write or sync until the next start.";
        counter peer_bytes_in "peer_received_bytes_total" "Stream bytes read from other brokers.";
        counter peer_bytes_out "peer_sent_bytes_total" "Stream bytes written to other brokers.";

        family ship_batches(ShipOutcome) "replication_requests_total" "Requests sent to followers, by outcome.";
        counter ship_frames "replication_frames_total" "Frames sent to followers. The small batches of one commit share a frame.";
        counter ship_records "replication_shipped_records_total" "Records sent to followers, resent ones included.";
        counter ship_bytes "replication_shipped_bytes_total" "Payload bytes sent to followers, resent ones included.";
        counter ship_disk_reads "replication_disk_reads_total" "Batches for followers that were read from the disk.";
        family ship_halts(HaltLabel) "replication_halts_total" "Times shipping to a replica stopped, by reason.";
        gauge replicated_shards_led "replicated_shards_led" "Shards with other holders that this broker leads.";
        gauge replicated_shards_open "replicated_shards_open" "Those of them that take writes.";
        gauge_max replication_lag_records "replication_lag_records" "Most records that a follower lacks of one log, halted ones aside.";
        gauge replicas_halted "replicas_halted" "Logs of followers to which replication has halted; listed at /replication/halted.";
        gauge replicas_rebuilding "replicas_rebuilding" "Logs being rebuilt.";
        counter rebuilds_started "replication_rebuilds_started_total" "Replicas discarded in order to be rebuilt from the leader.";
        counter rebuilds_completed "replication_rebuilds_completed_total" "Rebuilds that caught up.";
        counter rebuilds_refused "replication_rebuilds_refused_total" "Rebuilds a replica refused or did not answer.";
        gauge quorum_waiting "quorum_waiting" "Writes and cache reads that wait for a majority.";
        counter quorum_timeouts "quorum_timeouts_total" "Writes and cache reads no majority held in time.";
        counter quorum_leadership_lost "quorum_leadership_lost_total" "Writes and cache reads that waited for a majority when leadership was lost.";

        family connections_opened(ConnectionRole) "connections_opened_total" "Connections that came up.";
        family connections_closed(CloseReason) "connections_closed_total" "Connections that ended, by reason.";
        gauge client_connections "client_connections" "Client connections up now.";
        gauge peer_connections "peer_connections" "Connections to and from other brokers up now.";
        gauge peer_connections_accepted "peer_connections_accepted" "Of these, connections other brokers made.";
        counter closes_unsent "connection_closes_unsent_total" "Closes that never left: the other end finds out by its idle timeout.";
        family handshakes_failed(HandshakeFault) "handshakes_failed_total" "Connections that did not come up.";
        counter handshake_retries "handshake_retries_total" "Newcomers sent a QUIC Retry because many handshakes were unfinished.";
        counter handshakes_deferred "handshakes_deferred_total" "First packets dropped because their address had too many unfinished handshakes.";
        counter auth_accepted "auth_accepted_total" "Streams that authenticated.";
        counter auth_refused "auth_refused_total" "Streams whose token or tenant was refused.";

        counter_per_core lane_sent "lane_messages_sent_total" "Messages sent to other cores.";
        counter lane_full "lane_full_total" "Messages refused because the lane to another core was full.";
        counter strays_handed_over "stray_datagrams_total" "Datagrams that reached another core's socket and were handed over.";
        counter strays_dropped "stray_datagrams_dropped_total" "Stray datagrams dropped because the lane was full.";
        counter_per_core loop_turns "loop_turns_total" "Turns of the event loop.";
        counter stalls "stalls_total" "Times an event loop did not turn for longer than the stall limit.";
        counter tenant_pauses "pacing_pauses_total" "Times that a busy tenant was paused to keep the latency of other tenants low.";
        gauge_max longest_turn_us "longest_turn_us" "Longest turn of an event loop.";

        counter storage_commits "storage_commits_total" "Group commits made durable.";
        counter storage_records "storage_records_total" "Records made durable.";
        counter storage_appended_bytes "storage_appended_bytes_total" "Bytes written to the log, padding included.";
        counter storage_payload_bytes "storage_payload_bytes_total" "Payload bytes made durable.";
        counter storage_group_records_sum "storage_commit_group_records_total" "Records in all group commits.";
        counter storage_flush_failures "storage_flush_failures_total" "Writes or flushes that failed; each halts its log.";
        counter storage_refused_overload "storage_refused_overload_total" "Appends refused because the write queue was full.";
        counter storage_refused_disk_full "storage_refused_disk_full_total" "Appends refused because the disk is full.";
        counter storage_segment_waits "storage_segment_waits_total" "Commits that had to wait for a segment to be prepared.";
        counter storage_segments_allocated "storage_segments_allocated_total" "New segments whose zeros were not all written, because commits were large or waited.";
        counter storage_segments_freed "storage_segments_freed_total" "Segments freed because they held no live data.";
        counter storage_segments_recycled "storage_segments_recycled_total" "Freed or rewritten segments whose old file was used again.";
        counter storage_free_failures "storage_segment_free_failures_total" "Failed attempts to free a segment. They are retried.";
        counter storage_segments_rewritten "storage_segments_rewritten_total" "Segments rewritten without what nobody needs, or grouped by shard.";
        counter storage_rewrite_copied_bytes "storage_rewrite_copied_bytes_total" "Bytes written to rewrite segments.";
        counter storage_rewrite_returned_bytes "storage_rewrite_returned_bytes_total" "Bytes by which rewritten segments became shorter.";
        counter storage_rewrite_failures "storage_segment_rewrite_failures_total" "Attempts to rewrite a segment that failed; the segment stays as it was.";
        counter storage_restatements "storage_log_states_restated_total" "Log states written again so that a segment could be freed.";
        counter storage_retention_raises "storage_retention_raises_total" "Times retention trimmed the oldest records of a log.";
        gauge clocks_wrong "wrong_clocks" "Wall clocks, this broker's included, that are more than 2 s from the time it goes by.";
        gauge retention_delay "retention_delay_seconds" "How much longer than their age limit records are kept because a clock is or was behind.";
        gauge retention_defaults_differing "retention_defaults_differing" "Other brokers whose retention-bytes or retention-age-s differ from this one's.";
        gauge storage_segments "storage_segments" "Segments that hold data.";
        gauge storage_segment_bytes "storage_segment_bytes" "Bytes of the files of those segments.";
        gauge storage_held_bytes "storage_held_record_bytes" "Bytes of untrimmed records.";
        counter storage_commit_us_sum "storage_commit_duration_microseconds_total" "Microseconds between write and durability, summed over commits.";
        gauge_max storage_commit_us_max "storage_commit_longest_microseconds" "Longest of those since the start.";
        counter storage_reads "storage_reads_total" "Reads that had to go to the disk.";
        counter storage_read_failures "storage_read_failures_total" "Reads the device refused, also where the answer was found without them.";
        gauge_per_core storage_queued_bytes "storage_queued_bytes" "Bytes waiting for a commit.";
        gauge_min storage_free_bytes "storage_free_bytes" "Free bytes of the fullest data disk.";
        gauge storage_failed_logs "storage_failed_logs" "Logs that are damaged, or halted by a storage failure until the next start.";
        gauge storage_logs "storage_logs" "Logs that are open here. Each takes a few KiB of memory.";

        counter udp_datagrams_in "udp_datagrams_received_total" "Datagrams received.";
        counter udp_datagrams_out "udp_datagrams_sent_total" "Datagrams sent.";
        counter udp_bytes_in "udp_received_bytes_total" "Datagram bytes received.";
        counter udp_bytes_out "udp_sent_bytes_total" "Datagram bytes sent.";
        counter udp_sends "udp_send_calls_total" "Send system calls; each may carry several datagrams.";
        counter udp_send_errors "udp_send_errors_total" "Failed sends, full buffers and oversize aside.";
        counter udp_oversize "udp_oversize_datagrams_total" "Datagrams too large for the path; MTU discovery causes some on every connection.";
        counter udp_receive_errors "udp_receive_errors_total" "Receives that failed.";
        gauge_max udp_gso_off "udp_segmentation_off" "1 when segmentation offload had to be switched off.";

        gauge subscriptions "subscriptions" "Subscriptions open now.";
        gauge subscriptions_waiting "subscriptions_waiting" "Subscriptions that have something to read and no room for it.";
        gauge replays_waiting "replays_waiting" "Subscriptions that lag, and whose next batch waits for its turn on their core.";
        gauge client_queued_bytes "client_queued_bytes" "Bytes queued for clients and peers that their transport has not taken.";
        gauge client_buffered_bytes "client_buffered_bytes" "Bytes of clients' frames that have not come whole.";
        counter subscriptions_opened "subscriptions_opened_total" "Subscriptions accepted.";
        family subscriptions_ended(SubscriberEnd) "subscriptions_ended_total" "Subscriptions that ended, by reason.";
        counter delivered_records "delivered_records_total" "Records written to subscribers.";
        counter delivered_bytes "delivered_bytes_total" "Payload bytes written to subscribers.";

        counter internal_faults "internal_faults_total" "Broken assumptions of this broker. The log names the place of each in the source.";

        histogram publish_ack_us "publish_ack_seconds" "From a publish batch read to its answer written.";
        histogram link_loss_release_us "link_loss_release_seconds" "From the loss of a link to the end of its last request.";
        histogram peer_publish_us "peer_publish_seconds" "From a forwarded publish read to its answer written.";
        histogram forward_round_trip_us "forward_round_trip_seconds" "From a forward written to its answer read.";
    }
}

metrics! {
    /// What the control threads count; written with `add_shared`.
    ControlMetrics {
        counter catalog_reloads "catalog_reloads_total" "Catalog files loaded after a change.";
        counter catalog_reload_errors "catalog_reload_errors_total" "Changed catalog files refused; the running one was kept.";
        counter tls_reloads "tls_reloads_total" "Certificates installed after a change.";
        counter tls_reload_errors "tls_reload_errors_total" "Changed certificates refused; the running ones were kept.";
        gauge key_sources_failing "key_sources_failing" "Issuers and key URLs of tenants whose last fetch has failed.";
        counter admin_requests "admin_requests_total" "Requests to the admin listener.";
        counter admin_requests_refused "admin_requests_refused_total" "Requests to the admin listener that were not served.";
        counter log_lines_dropped "log_lines_dropped_total" "Log lines that standard error did not take.";
        counter etcd_writes "etcd_writes_total" "Transactions sent to etcd.";
        counter etcd_errors "etcd_errors_total" "Requests to etcd that failed or timed out.";
        gauge catalog_trouble "catalog_trouble" "1 while the catalog on etcd cannot be followed or written; /status says why.";
        gauge catalog_revision "catalog_revision" "Revision of etcd that this broker has reached.";
        gauge catalog_planner "catalog_planner" "1 on the broker that is the elected planner.";
        gauge data_dir_lost "data_dir_lost" "Data directories removed or renamed under the broker.";
        gauge catalog_version "catalog_version" "Version of the catalog in use.";
    }
}

metrics! {
    /// What is wrong with one core's shards, how busy it is, and how its disk does.
    HealthMetrics {
        gauge shards_under_replicated "shards_under_replicated" "Shards led here with a follower that is not caught up.";
        gauge shards_lagging "shards_lagging" "Under-replicated shards whose followers all work, and only lag.";
        gauge shards_without_quorum "shards_without_quorum" "Shards led here without a working majority.";
        gauge shard_failures "shard_failures" "Entries of `failures` in /status.";
        gauge stream_records "stream_records" "Records that streams hold here.";
        gauge_per_core storage_headroom_bytes "storage_headroom_bytes" "Free bytes of its disk beyond the reserve and one segment.";
        gauge_per_core group_lag_records "group_lag_records" "The largest lag of a consumer group led here, updated every 5 s; /lag names the groups.";
        gauge_per_core group_dead_letter_records "group_dead_letter_records" "Dead letters of the consumer groups led here, updated every 5 s; `felix-uring group list` names the groups.";
        counter storage_scrubbed_bytes "storage_scrubbed_bytes_total" "Bytes that the scrub has verified.";
        gauge storage_owed_bytes "storage_owed_bytes" "Disk space that waits for segments to be freed or rewritten. If it keeps growing, the disk will fill.";
        gauge upkeep_lagging_cores "upkeep_lagging_cores" "Cores whose owed disk space has grown by 256 MiB and not fallen for 30 s.";
        counter storage_upkeep_holds "storage_upkeep_holds_total" "Times that commits were held back because disk space was freed too slowly.";
        gauge cache_owed_bytes "cache_owed_bytes" "Bytes by which logs exceed the size at which they are compacted.";
        gauge storage_unindexed_segments "storage_unindexed_segments" "Sealed segments without an index; a start reads them.";
        gauge storage_damaged_segments "storage_damaged_segments" "Segments that the scrub found damaged.";
        counter repaired_records "repaired_records_total" "Damaged records that were replaced by another replica's copy.";
        gauge lost_records "lost_records" "Damaged records of which no replica has a good copy.";
        counter_per_core storage_busy_us "storage_busy_seconds_total" "Time in which a commit was in flight.";
        counter_per_core core_busy_us "core_busy_seconds_total" "Time in which a core neither slept nor polled in vain.";
        gauge_per_core core_busy_percent "core_busy_percent" "That time's share of the last second or two.";
        counter_per_core core_cpu_wait_us "core_cpu_wait_seconds_total" "Time in which a core had work and waited for its CPU, which other threads were using.";
        counter_per_core link_congested_us "peer_congested_seconds_total" "Time in which one of a core's connections to other brokers lost packets, or its packets queued for over 10 ms.";
        counter link_sent_packets "peer_sent_packets_total" "QUIC packets sent to other brokers.";
        counter link_lost_packets "peer_lost_packets_total" "Those of them that were lost.";
        gauge_max link_rtt_us "peer_round_trip_microseconds" "The longest smoothed round-trip time of the connections to other brokers.";
        counter udp_overflows "udp_receive_overflows_total" "Datagrams that the kernel dropped because a socket's receive buffer was full.";
        gauge_per_core core_shards "core_shards" "Shards that a core leads or follows.";
        counter core_repins "core_repins_total" "Times that a core had lost its pinning and was pinned again.";
        gauge cores_unpinned "unpinned_cores" "Cores whose CPU is offline or no longer in the broker's cpuset.";
        histogram storage_commit_us "storage_commit_seconds" "From a commit's write to its durability.";
    }
}
