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
        family frames_refused(FrameFault) "frames_refused_total" "Frames from clients or other brokers that were rejected.";

        family publishes_acked(AckOutcome) "publishes_acked_total" "Publish batches acknowledged as stored.";
        counter appends_shared "appends_shared_total" "Batches that were appended together with an earlier one for their shard, mostly of another client.";
        counter publishes_joined "publishes_joined_total" "Publish batches forwarded or appended together with an earlier one of their client stream.";
        counter published_records "published_records_total" "Records in acknowledged publish batches.";
        counter published_bytes "published_bytes_total" "Payload bytes in acknowledged publish batches.";
        family publishes_refused(ClientCode) "publishes_refused_total" "Publish batches refused: nothing was written.";
        counter publishes_unknown "publishes_unknown_total" "Publish batches whose outcome this broker could not learn.";
        counter publishes_unacked "publishes_unacked_total" "Publish batches received that asked for no acknowledgement.";
        family publishes_dropped(UnackedDrop) "publishes_dropped_total" "Publish batches that failed and had asked for no acknowledgement.";
        family requests_refused(ClientCode) "client_requests_refused_total" "Failed client requests other than publishes; commits and conditional publishes count here.";
        gauge producers "producers" "Idempotent producers remembered, each once for every shard it writes to.";
        counter producers_forgotten "producers_forgotten_total" "Producers forgotten to stay within the memory bound.";
        counter producer_duplicates "producer_duplicates_total" "Resent batches that were answered without being stored again.";
        gauge stream_state_bytes "stream_state_bytes" "Memory used by the keys of the streams' key-value state.";
        counter stream_index_records "stream_index_records_total" "Records read from logs to recover idempotent producers and key-value state.";
        counter stream_copied_bytes "stream_copied_bytes_total" "Bytes of key-value and producer state appended again, for retention or for a checkpoint.";
        gauge retention_held_shards "retention_held_shards" "Shards whose retention is held back because their state or producers cannot be copied.";
        counter cache_requests "cache_requests_total" "Cache and counter requests of this broker's clients that succeeded.";
        gauge cache_keys "cache_keys" "Keys of caches and counters held in memory.";
        gauge_per_core cache_index_bytes "cache_index_bytes" "Memory used by the keys of caches and counters; new keys are refused at 1 GiB a core.";
        gauge_per_core cache_value_bytes "cache_value_bytes" "Memory used by cached values; above 64 MiB a core, the oldest are evicted and read from the log when needed.";
        counter cache_value_reads "cache_value_reads_total" "Cached values that had left memory and were read from the log.";
        counter cache_expired "cache_expired_total" "Expired cache entries whose delete was written.";
        counter cache_compactions "cache_compactions_total" "Compactions that trimmed a cache's, counter's or group's log.";
        counter cache_copied "cache_copied_records_total" "Live records appended again by compaction.";
        counter cache_writes_held "cache_writes_held_total" "Cache writes that had to wait for compaction.";
        counter cache_loads "cache_loads_total" "Times the state of a cache or of its counters was read from its log.";
        counter group_requests "group_requests_total" "Consumer group requests served by this broker, whatever their outcome.";
        counter group_delivered "group_delivered_records_total" "Records handed to members of consumer groups.";
        counter group_redelivered "group_redelivered_records_total" "Records delivered to a consumer group again, after an earlier delivery.";
        counter group_dead_letters "group_dead_letters_total" "Records moved to the dead-letter list.";
        gauge groups "groups" "Consumer groups held in memory.";
        gauge group_held "group_held_records" "Unsettled records, dead letters and polls of the groups in memory; polls are refused at a million a core.";
        gauge publishes_in_flight "publishes_in_flight" "Publish batches accepted and not yet answered.";
        gauge publish_in_flight_bytes "publish_in_flight_bytes" "Payload bytes of publish batches accepted and not yet answered.";

        counter forwards_sent "forwards_sent_total" "Requests forwarded to their shard's leader, retries included.";
        counter forwards_acked "forwards_acked_total" "Forwarded requests that the leader acknowledged.";
        family forwards_refused(PeerCode) "forwards_refused_total" "Forwarded requests that the leader refused.";
        family forwards_unknown(UnknownCause) "forwards_unknown_total" "Forwarded requests whose outcome is unknown; bad_answer includes a storage failure or quorum timeout at the leader.";
        counter forwards_shed "forwards_shed_total" "Attempts to forward a request that were not sent, because too much was in flight to the leader or the request had waited too long. Clients get `overloaded` unless a retry succeeds.";
        counter forwards_unreachable "forwards_unreachable_total" "Attempts to forward a request that were not sent, because there was no usable connection to the leader.";
        counter forwards_retried "forwards_retried_total" "Forwards tried again after an answer that proves nothing was written.";
        counter forwards_redirected "forwards_redirected_total" "Forwards that were answered with a redirect to another leader.";
        counter forwards_shared "forwards_shared_total" "Forwards sent in a run, which carries publishes for several shards.";
        counter forward_runs "forward_runs_total" "Runs sent. Each has the small publishes that a core has read for one leader in one turn.";
        counter forwards_held "forwards_held_total" "Forwards delayed to keep the order of a client's QUIC stream.";
        counter forwards_fell_back "forwards_fell_back_total" "Forwards sent again in an older frame kind, because the peer does not support the newer one.";
        gauge forwards_in_flight "forwards_in_flight" "Forwarded requests not answered yet.";

        family peer_requests(InternalKind) "peer_requests_total" "Requests received from other brokers.";
        family peer_requests_refused(PeerCode) "peer_requests_refused_total" "Requests from other brokers that were refused.";
        counter peer_answers_dropped "peer_answers_dropped_total" "Answers to peers whose stream or connection was gone.";
        gauge follower_logs "follower_logs" "Logs that this broker holds as a follower.";
        counter follower_records "follower_records_total" "Records that this broker has stored as a follower.";
        counter follower_accepted "follower_accepted_generations_total" "Newer generations of leaders accepted by followers.";
        counter follower_truncations "follower_truncations_total" "Truncations of records that a newer leader lacks.";
        counter follower_dropped_records "follower_dropped_records_total" "Records that this broker dropped as a follower, in a truncation or a rebuild.";
        counter follower_conflicts "follower_conflicts_total" "Replicated batches refused because they conflict with stored records that may not be truncated.";
        counter follower_bootstraps "follower_bootstraps_total" "Empty replicas that were started at their leader's log start offset.";
        counter follower_shortened "follower_shortened_total" "Times a follower trimmed records that its leader had compacted.";
        counter follower_rebuilds "follower_rebuilds_total" "Replicas rebuilt here: whole at their leader's request, or only their damaged records.";
        counter follower_poisoned "follower_poisoned_total" "Replicas closed by a failed write or sync until the next start.";
        counter peer_bytes_in "peer_received_bytes_total" "Stream bytes read from other brokers.";
        counter peer_bytes_out "peer_sent_bytes_total" "Stream bytes written to other brokers.";

        family ship_batches(ShipOutcome) "replication_requests_total" "Requests sent to followers.";
        counter ship_frames "replication_frames_total" "Frames sent to followers. The small batches of one commit share a frame.";
        counter ship_records "replication_shipped_records_total" "Records sent to followers, resent ones included.";
        counter ship_bytes "replication_shipped_bytes_total" "Payload bytes sent to followers, resent ones included.";
        counter ship_disk_reads "replication_disk_reads_total" "Batches for followers that were read from the disk.";
        family ship_halts(HaltLabel) "replication_halts_total" "Times that replication to a follower halted.";
        gauge replicated_shards_led "replicated_shards_led" "Shards with more than one replica that this broker leads.";
        gauge replicated_shards_open "replicated_shards_open" "Replicated shards that this broker leads and that accept writes.";
        gauge_max replication_lag_records "replication_lag_records" "The largest lag of a follower on any log, not counting halted followers.";
        gauge replicas_halted "replicas_halted" "Logs of followers to which replication has halted; listed at /replication/halted.";
        gauge replicas_rebuilding "replicas_rebuilding" "Logs being rebuilt.";
        counter rebuilds_started "replication_rebuilds_started_total" "Replicas discarded in order to be rebuilt from the leader.";
        counter rebuilds_completed "replication_rebuilds_completed_total" "Rebuilds that caught up.";
        counter rebuilds_refused "replication_rebuilds_refused_total" "Rebuilds a replica refused or did not answer.";
        gauge quorum_waiting "quorum_waiting" "Writes and cache reads that wait for a majority.";
        counter quorum_timeouts "quorum_timeouts_total" "Writes and cache reads that timed out waiting for a majority.";
        counter quorum_leadership_lost "quorum_leadership_lost_total" "Writes and cache reads that waited for a majority when leadership was lost.";

        family connections_opened(ConnectionRole) "connections_opened_total" "Connections established.";
        family connections_closed(CloseReason) "connections_closed_total" "Connections that ended.";
        gauge client_connections "client_connections" "Open client connections.";
        gauge peer_connections "peer_connections" "Open connections to and from other brokers.";
        gauge peer_connections_accepted "peer_connections_accepted" "Open connections that other brokers initiated.";
        counter closes_unsent "connection_closes_unsent_total" "Connections whose close packet could not be sent; the other end notices by its idle timeout.";
        family handshakes_failed(HandshakeFault) "handshakes_failed_total" "Connection attempts that failed or were refused.";
        counter handshake_retries "handshake_retries_total" "Connection attempts answered with a QUIC Retry because many handshakes were unfinished.";
        counter handshakes_deferred "handshakes_deferred_total" "QUIC Initial packets dropped because their source address had too many unfinished handshakes.";
        counter auth_accepted "auth_accepted_total" "QUIC streams that authenticated.";
        counter auth_refused "auth_refused_total" "QUIC streams whose token or tenant was refused.";

        counter_per_core lane_sent "lane_messages_sent_total" "Messages sent to other cores.";
        counter lane_full "lane_full_total" "Requests refused because the queue to another core and its backlog were full.";
        counter strays_handed_over "stray_datagrams_total" "Datagrams that arrived on the wrong core and were passed to their connection's core.";
        counter strays_dropped "stray_datagrams_dropped_total" "Datagrams that arrived on the wrong core and were dropped because the cross-core queue was full.";
        counter_per_core loop_turns "loop_turns_total" "Iterations (turns) of the event loop.";
        counter stalls "stalls_total" "Times that an event loop made no progress for longer than stall-ms.";
        counter tenant_pauses "pacing_pauses_total" "Times that a busy tenant was paused to keep the latency of other tenants low.";
        gauge_max longest_turn_us "longest_turn_us" "Longest iteration of an event loop, in microseconds.";

        counter storage_commits "storage_commits_total" "Group commits made durable.";
        counter storage_records "storage_records_total" "Records made durable.";
        counter storage_appended_bytes "storage_appended_bytes_total" "Bytes written to the log, padding included.";
        counter storage_payload_bytes "storage_payload_bytes_total" "Payload bytes made durable.";
        gauge_max commit_interval_us "storage_commit_interval_microseconds" "The least time between small commits: commit-interval-us while many clients write, and otherwise 0.";
        counter storage_group_records_sum "storage_commit_group_records_total" "Records in all group commits.";
        counter storage_flush_failures "storage_flush_failures_total" "Writes or flushes that failed; each halts its log.";
        counter storage_refused_overload "storage_refused_overload_total" "Appends refused because the write queue was full.";
        counter storage_refused_disk_full "storage_refused_disk_full_total" "Appends refused because the disk is full.";
        counter storage_segment_waits "storage_segment_waits_total" "Commits that had to wait for a segment to be prepared.";
        counter storage_segments_allocated "storage_segments_allocated_total" "New segments reserved wholly or partly with fallocate instead of written with zeros, because commits were large or waiting.";
        counter storage_segments_freed "storage_segments_freed_total" "Segments freed because they held no live data.";
        counter storage_segments_recycled "storage_segments_recycled_total" "Freed or rewritten segments whose old file was used again.";
        counter storage_free_failures "storage_segment_free_failures_total" "Failed attempts to free a segment. They are retried.";
        counter storage_segments_rewritten "storage_segments_rewritten_total" "Segments rewritten to drop deleted records or to group records by shard.";
        counter storage_regroup_demands "storage_regroup_demands_total" "Segments regrouped early because their readers wasted disk reads. Those readers pause meanwhile.";
        counter storage_rewrite_copied_bytes "storage_rewrite_copied_bytes_total" "Bytes written to rewrite segments.";
        counter storage_rewrite_returned_bytes "storage_rewrite_returned_bytes_total" "Bytes by which rewritten segments became shorter.";
        counter storage_rewrite_failures "storage_segment_rewrite_failures_total" "Attempts to rewrite a segment that failed; the segment stays as it was.";
        counter storage_restatements "storage_log_states_restated_total" "Times that a log's metadata was written again so that an older segment could be freed.";
        counter storage_retention_raises "storage_retention_raises_total" "Times retention trimmed the oldest records of a log.";
        gauge clocks_wrong "wrong_clocks" "Brokers, this one included, whose wall clock is more than 2 s from this broker's steady clock.";
        gauge retention_delay "retention_delay_seconds" "How much longer than their age limit records are kept because a clock is or was behind.";
        gauge retention_defaults_differing "retention_defaults_differing" "Other brokers whose retention-bytes or retention-age-s differ from this one's.";
        gauge storage_segments "storage_segments" "Segments that hold data.";
        gauge storage_segment_bytes "storage_segment_bytes" "Total file size of the segments that hold data.";
        gauge storage_held_bytes "storage_held_record_bytes" "Bytes of untrimmed records.";
        counter storage_commit_us_sum "storage_commit_duration_microseconds_total" "Microseconds between write and durability, summed over commits.";
        gauge_max storage_commit_us_max "storage_commit_longest_microseconds" "Longest time between a commit's write and its durability since the broker started.";
        counter storage_reads "storage_reads_total" "Reads that had to go to the disk.";
        counter storage_read_failures "storage_read_failures_total" "Disk reads that failed, even if the request could still be answered.";
        counter_per_core storage_depth_wait_us "storage_queue_depth_wait_seconds_total" "Time that disk operations waited because of queue-depth, summed over the operations. Its rate is the mean number that wait.";
        counter_per_core storage_device_wait_us "storage_device_queue_wait_seconds_total" "Time that reads waited for room in the disk's own queue (nr_requests), summed over the reads. A greater queue-depth does not shorten it.";
        gauge_per_core storage_queued_bytes "storage_queued_bytes" "Bytes waiting for a commit.";
        gauge_min storage_free_bytes "storage_free_bytes" "Free bytes of the fullest data disk.";
        gauge storage_failed_logs "storage_failed_logs" "Logs that are damaged, or halted by a storage failure until the next start.";
        gauge storage_logs "storage_logs" "Logs that are open here. Each takes a few KiB of memory.";

        counter udp_datagrams_in "udp_datagrams_received_total" "Datagrams received.";
        counter udp_datagrams_out "udp_datagrams_sent_total" "Datagrams sent.";
        counter udp_bytes_in "udp_received_bytes_total" "Datagram bytes received.";
        counter udp_bytes_out "udp_sent_bytes_total" "Datagram bytes sent.";
        counter udp_sends "udp_send_calls_total" "Send system calls; each may carry several datagrams.";
        counter udp_send_errors "udp_send_errors_total" "Failed sends, not counting full socket buffers and oversize datagrams.";
        counter udp_oversize "udp_oversize_datagrams_total" "Datagrams too large for the path; MTU discovery causes some on every connection.";
        counter udp_receive_errors "udp_receive_errors_total" "Receives that failed.";
        gauge_max udp_gso_off "udp_segmentation_off" "1 while segmentation offload is switched off for some host.";

        gauge subscriptions "subscriptions" "Subscriptions open now.";
        gauge subscriptions_waiting "subscriptions_waiting" "Subscriptions that have records to deliver and wait for room in their client's send queue.";
        gauge replays_waiting "replays_waiting" "Subscriptions that lag, and whose next batch waits for its turn on their core.";
        gauge client_queued_bytes "client_queued_bytes" "Bytes queued for clients and peers that QUIC has not yet accepted for sending.";
        gauge client_buffered_bytes "client_buffered_bytes" "Bytes of partly received client frames, and those reserved for their rest.";
        counter subscriptions_opened "subscriptions_opened_total" "Subscriptions accepted.";
        family subscriptions_ended(SubscriberEnd) "subscriptions_ended_total" "Subscriptions that ended.";
        counter delivered_records "delivered_records_total" "Records written to subscribers.";
        counter delivered_bytes "delivered_bytes_total" "Payload bytes written to subscribers.";

        counter internal_faults "internal_faults_total" "Failed internal checks, which are bugs. The broker logs the source location of each.";

        histogram publish_ack_us "publish_ack_seconds" "Time from receiving a publish batch to answering it, refusals included.";
        histogram link_loss_release_us "link_loss_release_seconds" "Time from losing a connection to another broker until all its pending requests have ended.";
        histogram peer_publish_us "peer_publish_seconds" "Time from receiving a forwarded publish to answering it.";
        histogram forward_round_trip_us "forward_round_trip_seconds" "Time from sending a forward to receiving its answer, for successful forwards.";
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
        counter log_lines_dropped "log_lines_dropped_total" "Log lines dropped because they could not be written to standard error.";
        counter etcd_writes "etcd_writes_total" "Transactions sent to etcd.";
        counter etcd_errors "etcd_errors_total" "Requests to etcd that failed or timed out.";
        gauge catalog_trouble "catalog_trouble" "1 while the catalog on etcd cannot be followed or written; /status says why.";
        gauge catalog_revision "catalog_revision" "Revision of etcd that this broker has reached.";
        gauge catalog_planner "catalog_planner" "1 on the broker that is the elected planner.";
        gauge data_dir_lost "data_dir_lost" "Data directories that were removed or renamed while the broker was running.";
        gauge catalog_version "catalog_version" "Counts the catalogs that this process has loaded, so it differs between brokers.";
    }
}

metrics! {
    /// What is wrong with one core's shards, how busy it is, and how its disk does.
    HealthMetrics {
        gauge shards_under_replicated "shards_under_replicated" "Shards led here with a follower that is not caught up.";
        gauge shards_lagging "shards_lagging" "Under-replicated shards whose followers are all reachable and replicating, and only lag.";
        gauge shards_slowed "shards_slowed" "Shards led here whose writers are slowed until a follower has caught up for a stop, a drain or a move.";
        gauge shards_without_quorum "shards_without_quorum" "Shards led here without a working majority.";
        gauge requests_waiting "requests_waiting" "Requests that wait for their shard to open, load, get a lease or take writes again, or for their turn on a busy core.";
        gauge_max retention_waiting "retention_waiting" "1 while retention deletes nothing, because too few brokers have confirmed this one's limits and clock.";
        gauge cores_refusing_clients "cores_refusing_clients" "Cores that have refused a client at max-connections, until they have had room for 5 s.";
        counter subscriptions_reclaimed "subscriptions_reclaimed_total" "Quiet subscriptions that were ended as by a move, because their client may have closed them. They also count as ended by `shard_moved`.";
        gauge shard_failures "shard_failures" "Entries of `failures` in /status.";
        gauge stream_records "stream_records" "Offsets that streams span here, including those of records that readers skip.";
        gauge_per_core storage_headroom_bytes "storage_headroom_bytes" "Free bytes on the core's disk beyond reserve-bytes and one segment.";
        gauge_per_core group_lag_records "group_lag_records" "The largest lag of a consumer group led here, updated every 5 s; /lag names the groups.";
        gauge_per_core group_dead_letter_records "group_dead_letter_records" "Dead letters of the consumer groups led here, updated every 5 s; `felix-uring group list` names the groups.";
        counter group_lost_records "group_lost_records_total" "Records that retention or a trim deleted before a consumer group had finished them; the log names the groups.";
        gauge_per_core queue_backlog_percent "queue_backlog_percent" "The backlog of the fullest shard led here, as a percentage of its stream's max-backlog-bytes.";
        counter queue_refused_batches "queue_refused_batches_total" "Batches of publishes that were refused because a shard had reached max-backlog-bytes.";
        counter storage_scrubbed_bytes "storage_scrubbed_bytes_total" "Bytes that the scrub has verified.";
        gauge storage_owed_bytes "storage_owed_bytes" "Disk space that is due to be reclaimed by freeing or rewriting segments. If it keeps growing, the disk will fill.";
        gauge upkeep_lagging_cores "upkeep_lagging_cores" "Cores whose disk space due to be reclaimed has grown by 256 MiB and not fallen for 30 s.";
        counter storage_upkeep_holds "storage_upkeep_holds_total" "Times that commits were held back because disk space was freed too slowly.";
        gauge cache_owed_bytes "cache_owed_bytes" "Bytes by which logs exceed the size at which they are compacted.";
        gauge storage_unindexed_segments "storage_unindexed_segments" "Sealed segments without an index file, which a starting broker must read in full.";
        gauge storage_damaged_segments "storage_damaged_segments" "Segments that the scrub found damaged.";
        counter repaired_records "repaired_records_total" "Damaged records that were replaced by another replica's copy.";
        gauge lost_records "lost_records" "Damaged records of which no replica has a good copy.";
        counter_per_core storage_busy_us "storage_busy_seconds_total" "Time in which a commit was in flight.";
        counter_per_core core_busy_us "core_busy_seconds_total" "Time that a core spent working, as opposed to sleeping or polling idly.";
        gauge_per_core core_busy_percent "core_busy_percent" "Percentage of the last second or two that a core spent working.";
        counter_per_core core_cpu_wait_us "core_cpu_wait_seconds_total" "Time in which a core had work and waited for its CPU, which other threads were using.";
        counter_per_core link_congested_us "peer_congested_seconds_total" "Time in which one of a core's connections to other brokers lost packets, or its round trip was over 10 ms above the shortest of the last 15 to 30 s.";
        counter link_sent_packets "peer_sent_packets_total" "QUIC packets sent to other brokers.";
        counter link_lost_packets "peer_lost_packets_total" "QUIC packets sent to other brokers that were lost.";
        gauge_max link_rtt_us "peer_round_trip_microseconds" "The longest smoothed round-trip time of the connections to other brokers.";
        counter udp_overflows "udp_receive_overflows_total" "Datagrams that the kernel dropped because a socket's receive buffer was full. A batch that arrived with receive offload counts as one.";
        gauge_per_core core_shards "core_shards" "Shards that a core leads or follows.";
        counter core_repins "core_repins_total" "Times that a core had lost its pinning and was pinned again.";
        gauge cores_unpinned "unpinned_cores" "Cores whose CPU is offline or no longer in the broker's cpuset.";
        histogram storage_commit_us "storage_commit_seconds" "Time from issuing a commit's write until it is durable.";
    }
}
