//! What a core tells the control threads about itself, about once a second.

mod caught_up;
mod tally;

use std::sync::Arc;

use felix_uring_protocol::ids::ShardId;
use serde_json::{Value, json};

use super::EventLoop;
use super::context::{Slice, shard_of};
use crate::event_loop::host::{Host, Network, Storage};
use crate::shared::space::{Holder, ShortDisk};
use crate::shared::{CoreSnapshot, HeldSnapshot, ShardFailure, StorageSnapshot};
use tally::Tally;

/// Shards listed in a status report; the rest is in the metrics.
const MAX_LISTED_SHARDS: usize = 256;

const DAMAGE_REMEDY: &str = "it is repaired from the shard's other replicas, so start them all; if it stays closed on the leader, make \
    a broker with a whole replica the leader. Without a replica, stop this broker and restore a backup, or give up \
    what is lost: `felix-uring log accept-loss DIR --dry-run`";

#[derive(Default)]
pub(super) struct Reporting {
    /// The report that the current sweep gathers.
    tally: Option<Tally>,
    /// The version of the routes whose shards were last counted.
    counted_routes: Option<u64>,
    catch_up: caught_up::CatchUp,
}

impl<H: Host> EventLoop<H> {
    /// Publishes the snapshot and copies totals kept elsewhere into the metrics. It visits all shards at once, which
    /// suits a core that has stopped serving.
    pub fn report(&mut self) {
        let shards = Vec::from_iter(self.cx.held_shards().map(|(shard, _)| Arc::clone(shard)));
        let mut tally = self.begin_tally();
        self.add_to_tally(&shards, &mut tally);
        self.publish(tally);
    }

    /// Adds a slice to the report, and publishes the report after the last.
    pub(super) fn report_slice(&mut self, slice: &Slice) {
        let begun = self.reporting.tally.take();
        let mut tally = begun.unwrap_or_else(|| self.begin_tally());
        self.add_to_tally(&slice.shards, &mut tally);
        if slice.is_last {
            self.publish(tally);
            self.review_catch_up();
            self.dispatch();
        } else {
            self.reporting.tally = Some(tally);
        }
    }

    fn publish(&mut self, mut tally: Tally) {
        self.copy_totals();
        self.answer_inquiries(&mut tally);
        self.leader.report(&self.cx, &tally.leader);
        if let Some(groups) = tally.groups.take() {
            groups.report(&self.cx);
        }
        self.count_shards();
        let mut failures = tally.leader.failures;
        failures.append(&mut tally.replica_failures);
        let mut shards = tally.shards;
        shards.append(&mut tally.replicas);
        let snapshot = CoreSnapshot {
            cpu: None,
            phase: if self.cx.is_draining {
                "draining"
            } else {
                "serving"
            }
            .to_owned(),
            client_connections: self.clients.connections() as u64,
            peer_connections: (self.peers.connections() + self.links.connections()) as u64,
            accepted_peers: self.peers.snapshot(&self.cx),
            subscriptions: self.clients.subscriptions().len() as u64,
            publishes_in_flight: self.cx.metrics.publishes_in_flight.get(),
            forwards_in_flight: self.forwards.len() as u64,
            shards,
            replication: tally.leader.snapshot,
            storage: self.storage_snapshot(),
            held: self.held(),
            peers: self.links.snapshot(&self.cx),
            failures: self.failures(failures),
        };
        let (state, storage, core) = (&self.cx.state, &self.cx.storage, usize::from(self.cx.index));
        let health = state.metrics().health(core);
        let scrub = storage.scrub_status();
        let owed_bytes = storage.owed_bytes();
        health.storage_owed_bytes.set(owed_bytes);
        let is_lagging = self.debt.is_growing(self.cx.mono, owed_bytes);
        health.upkeep_lagging_cores.set(is_lagging.into());
        health
            .storage_upkeep_holds
            .set_total(storage.upkeep_holds());
        health.cache_owed_bytes.set(self.caches.owed_bytes());
        health.storage_scrubbed_bytes.set_total(scrub.bytes);
        health
            .storage_unindexed_segments
            .set(scrub.unindexed_segments);
        health
            .storage_damaged_segments
            .set(scrub.damaged_segments.len() as u64);
        health.stream_records.set(tally.stream_records);
        health.shard_failures.set(snapshot.failures.len() as u64);
        let waiting =
            self.leader.held_requests() + tally.waiting_requests + self.cx.deferred_requests();
        health.requests_waiting.set(waiting as u64);
        let is_retention_waiting = self.cx.agreed.latest.is_retention_waiting();
        health.retention_waiting.set(is_retention_waiting.into());
        let stats = storage.stats();
        let headroom = state.headroom(stats.free_bytes);
        health.storage_headroom_bytes.set(headroom);
        // Freed space goes into prewritten segments first, so a disk without headroom may still take publishes.
        let has_room = headroom > 0 || stats.ready_segments + stats.spare_segments > 0;
        let is_full = storage.is_full() || !has_room;
        state.is_full[core].store(is_full, std::sync::atomic::Ordering::Relaxed);
        state.set_short_disk(core, self.short_disk());
        state.publish_with_followers(core, tally.began, snapshot, tally.leader.followers);
    }

    fn short_disk(&self) -> Option<ShortDisk> {
        let storage = &self.cx.storage;
        let cause = storage.shortage()?;
        let parts = self.cx.main_logs().map(|(shard, log)| Holder {
            shard: Arc::clone(shard),
            bytes: storage.stored_bytes(log),
        });
        Some(ShortDisk::new(cause, parts))
    }

    fn answer_inquiries(&self, tally: &mut Tally) {
        let (state, core) = (&self.cx.state, self.cx.index);
        state.inquiries().answer(|shard| self.describe_log(shard));
        if let Some(mut lag) = tally.lag.take() {
            lag.subscribers = self.clients.subscriptions().cursors(&self.cx);
            state.lag().answer(core, lag);
        }
        if let Some(sizes) = tally.sizes.take() {
            state.sizes().answer(core, sizes);
        }
        if let Some(logs) = tally.logs.take() {
            state.logs().answer(core, logs.into_iter().collect());
        }
    }

    /// Counting visits every route, so it is done only after a new catalog.
    fn count_shards(&mut self) {
        let cx = &self.cx;
        if self.reporting.counted_routes.replace(cx.routes_version) != Some(cx.routes_version) {
            let count = cx.routes.shards_on(cx.index).count();
            let health = cx.state.metrics().health(cx.index.into());
            health.core_shards.set(count as u64);
        }
    }

    /// Null if this broker has no log of the shard.
    fn describe_log(&self, shard: &ShardId) -> Option<Value> {
        (self.cx.core_of(shard) == self.cx.index).then(|| {
            self.stored_state(shard).map_or(Value::Null, |log| {
                json!({
                    "generation": log.accepted,
                    "base_offset": log.base,
                    "durable_offset": log.durable_tail,
                    "replicas": self.cx.routes.shard(shard).map(|route| route.replicas.len()),
                    "consistency": self.cx.routes.consistency(shard).map(|level| level.as_str()),
                })
            })
        })
    }

    /// Also called after every commit: people divide these totals by counters that are always current.
    pub(super) fn copy_commit_totals(&self) {
        let (m, commits) = (&self.cx.metrics, self.cx.storage.machine_stats());
        m.storage_commits.set_total(commits.commits);
        m.storage_records.set_total(commits.records);
        m.storage_appended_bytes.set_total(commits.committed_bytes);
        m.storage_payload_bytes.set_total(commits.payload_bytes);
        m.storage_group_records_sum.set_total(commits.records);
        m.storage_commit_us_sum.set_total(commits.commit_us_sum);
    }

    fn copy_totals(&self) {
        let m = &self.cx.metrics;
        m.client_connections.set(self.clients.connections() as u64);
        m.peer_connections_accepted
            .set(self.peers.connections() as u64);
        m.peer_connections
            .set((self.peers.connections() + self.links.connections()) as u64);
        m.subscriptions_waiting
            .set(self.clients.subscriptions().waiting_for_room() as u64);
        m.client_queued_bytes
            .set(self.cx.pump.all_queued_bytes() as u64);
        m.client_buffered_bytes
            .set(self.clients.buffered_bytes() as u64);
        self.cx.pump.copy_totals(m);
        let stats = self.cx.storage.stats();
        let commits = &stats.machine;
        self.copy_commit_totals();
        m.storage_flush_failures.set_total(commits.flush_failures);
        m.storage_refused_overload
            .set_total(commits.refused_overloaded);
        m.storage_refused_disk_full
            .set_total(commits.refused_disk_full);
        m.storage_segment_waits.set_total(commits.segment_waits);
        m.storage_segments_freed.set_total(commits.segments_freed);
        m.storage_segments_recycled
            .set_total(stats.segments_recycled);
        m.storage_segments_allocated
            .set_total(stats.segments_allocated);
        m.storage_free_failures.set_total(stats.free_failures);
        m.storage_segments_rewritten
            .set_total(commits.segments_rewritten);
        m.storage_regroup_demands
            .set_total(commits.segments_demanded);
        m.storage_rewrite_copied_bytes
            .set_total(commits.rewrite_copied_bytes);
        m.storage_rewrite_returned_bytes
            .set_total(commits.rewrite_returned_bytes);
        m.storage_rewrite_failures.set_total(stats.rewrite_failures);
        m.storage_restatements.set_total(commits.restatements);
        m.storage_retention_raises
            .set_total(commits.retention_raises);
        m.storage_segments.set(stats.segments);
        m.storage_segment_bytes.set(stats.segment_bytes);
        m.storage_held_bytes.set(stats.held_bytes);
        m.storage_commit_us_max.set(commits.commit_us_max);
        m.storage_reads.set_total(stats.reads);
        m.storage_read_failures.set_total(stats.read_failures);
        let depth_wait = stats.waits.depth + self.cx.depth_wait_of_reads();
        m.storage_depth_wait_us
            .set_total(depth_wait.as_micros() as u64);
        m.storage_device_wait_us
            .set_total(stats.waits.device.as_micros() as u64);
        let damaged = self.cx.storage.scrub_status().damaged_segments.len() as u64;
        // Alerts on this gauge must fire before anybody knows which logs a damaged segment concerns.
        m.storage_failed_logs
            .set((stats.failed_logs.len() as u64).max(damaged.min(1)));
        m.storage_logs.set(stats.logs);
        m.storage_queued_bytes.set(stats.queued_bytes);
        m.storage_free_bytes.set(stats.free_bytes);
    }

    fn storage_snapshot(&self) -> StorageSnapshot {
        let stats = self.cx.storage.stats();
        let seconds = |micros: u64| Some(micros as f64 / 1e6);
        StorageSnapshot {
            commits: stats.machine.commits,
            records: stats.machine.records,
            appended_bytes: stats.machine.committed_bytes,
            group_records_sum: stats.machine.records,
            flush_failures: stats.machine.flush_failures,
            queued_bytes: stats.queued_bytes,
            free_bytes: stats.free_bytes,
            segments: stats.segments_made,
            unflushed_bytes: 0,
            queue_depth: self.cx.storage.queue_depth() as u64,
            queue_depth_wait_s: seconds(self.cx.metrics.storage_depth_wait_us.get()),
            device_queue_wait_s: seconds(self.cx.metrics.storage_device_wait_us.get()),
            failure: stats.failure,
            // `/status` takes it from the metrics, which are newer.
            busy_s: 0.0,
        }
    }

    fn held(&self) -> HeldSnapshot {
        HeldSnapshot {
            connections: self.cx.pump.open_connections() as u64,
            peer_streams: (self.links.streams() + self.peers.streams()) as u64,
            peer_requests: self.peers.in_flight() as u64,
            timers: self.cx.timers.len() as u64,
            forwards: self.forwards.len() as u64,
            appends: self.cx.pending_writes() as u64,
        }
    }

    fn damage_failures(&self) -> impl Iterator<Item = ShardFailure> + use<H> {
        let damaged = self.cx.storage.damaged_logs().into_iter();
        let known = damaged
            .take(MAX_LISTED_SHARDS)
            .map(|(log, detail)| ShardFailure {
                shard: shard_of(&log).map_or_else(|| log.to_string(), |it| format!("{it:#}")),
                error: format!("its {} log is damaged: {detail}", log.kind.word()),
                remedy: DAMAGE_REMEDY.to_owned(),
            });
        let segments = self.cx.storage.scrub_status().damaged_segments.into_iter();
        let core = self.cx.index;
        let segments = segments
            .take(MAX_LISTED_SHARDS)
            .map(move |error| ShardFailure {
                shard: format!("older records of core {core}"),
                error,
                remedy: storage_uring::ScrubStatus::REMEDY.to_owned(),
            });
        known.chain(segments)
    }

    /// `halted` are the failures that the sweep has found.
    fn failures(&self, halted: Vec<ShardFailure>) -> Vec<ShardFailure> {
        let mut failures: Vec<ShardFailure> = self.cx.shard_failures().cloned().collect();
        failures.extend(self.leader.failures());
        failures.extend(halted);
        failures.extend(self.report_losses().into_iter().take(MAX_LISTED_SHARDS));
        failures.extend(self.damage_failures());
        if let Some(why) = self.cx.storage.failure() {
            failures.push(ShardFailure {
                shard: format!("all shards of core {}", self.cx.index),
                error: format!("storage failed: {why}"),
                remedy:
                    "check the device, then restart the broker: it recovers what is whole on disk"
                        .to_owned(),
            });
        }
        failures
    }
}
