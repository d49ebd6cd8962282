//! Gathers what a report says of the shards, a slice at a time.

use std::sync::Arc;
use std::time::Instant;

use felix_uring_protocol::ids::{ShardId, ShardKind};
use serde_json::Value;
use storage_uring::LogRef;

use super::MAX_LISTED_SHARDS;
use crate::event_loop::EventLoop;
use crate::event_loop::groups::GroupTally;
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::LeaderTally;
use crate::shared::lag::{CoreLag, CoreSizes, FollowerLag};
use crate::shared::{ShardFailure, ShardSnapshot};

/// A report in the making. Every shard is visited once, so all that the report says of a shard is of one moment.
pub(super) struct Tally {
    /// The report's age counts from here, so that a report shows every change that is older than it.
    pub began: Instant,
    pub leader: LeaderTally,
    pub groups: Option<GroupTally>,
    /// The main logs that no leader replicates to this broker, and the logs that one does.
    pub shards: Vec<ShardSnapshot>,
    pub replicas: Vec<ShardSnapshot>,
    pub replica_failures: Vec<ShardFailure>,
    pub stream_records: u64,
    /// The requests that wait for a stream's index.
    pub waiting_requests: usize,
    /// Answers to the questions that operators had asked when the report began.
    pub lag: Option<CoreLag>,
    pub sizes: Option<CoreSizes>,
    pub logs: Option<Vec<(String, Value)>>,
}

impl<H: Host> EventLoop<H> {
    pub(super) fn begin_tally(&mut self) -> Tally {
        let cx = &self.cx;
        let lists_lag = cx.state.lag().awaits(cx.index, cx.now);
        let lists_sizes = cx.state.sizes().awaits(cx.index, cx.now);
        let lists_logs = cx.state.logs().awaits(cx.index, cx.now);
        Tally {
            began: cx.now,
            leader: LeaderTally::default(),
            groups: self.groups.begin_tally(cx),
            shards: Vec::new(),
            replicas: Vec::new(),
            replica_failures: Vec::new(),
            stream_records: 0,
            waiting_requests: 0,
            lag: lists_lag.then(CoreLag::default),
            sizes: lists_sizes.then(Vec::new),
            logs: lists_logs.then(Vec::new),
        }
    }

    pub(super) fn add_to_tally(&mut self, shards: &[Arc<ShardId>], tally: &mut Tally) {
        self.tally_led_shards(shards, tally);
        let cx = &mut self.leader.with(&mut self.cx);
        if let Some(lag) = &mut tally.lag {
            self.groups.list_lag(cx, &mut self.caches, shards, lag);
        }
        if let Some(groups) = &mut tally.groups {
            self.groups.tally(cx, &mut self.caches, shards, groups);
        }
        for shard in shards {
            self.tally_main_log(shard, tally);
            self.tally_replicas(shard, tally);
            self.list_logs(shard, tally);
        }
    }

    fn tally_led_shards(&self, shards: &[Arc<ShardId>], tally: &mut Tally) {
        let earlier = tally.leader.followers.len();
        self.leader.tally(
            &self.cx,
            shards,
            |node| self.links.reaches(node),
            &mut tally.leader,
        );
        let followers = &mut tally.leader.followers;
        if let Some(lag) = &mut tally.lag {
            lag.followers.extend_from_slice(&followers[earlier..]);
        }
        // The status lists only the worst followers, so no turn has to sort all.
        followers.sort_by_key(FollowerLag::rank);
        followers.truncate(MAX_LISTED_SHARDS);
    }

    fn tally_main_log(&self, shard: &Arc<ShardId>, tally: &mut Tally) {
        let Some(log) = self.cx.find_main_log(shard) else {
            return;
        };
        if shard.kind == ShardKind::Stream {
            let storage = &self.cx.storage;
            tally.stream_records += storage.durable_tail(log).saturating_sub(storage.base(log));
            tally.waiting_requests += self.logs.requests_waiting_at(log);
        }
        if tally.shards.len() < MAX_LISTED_SHARDS && !self.follower.lists(shard) {
            tally.shards.push(self.shard_snapshot(shard, log));
        }
    }

    fn tally_replicas(&self, shard: &Arc<ShardId>, tally: &mut Tally) {
        let room = MAX_LISTED_SHARDS - tally.replicas.len();
        let replicas = self.follower.snapshots(&self.cx.storage, shard);
        tally.replicas.extend(replicas.take(room));
        tally.replica_failures.extend(self.follower.failures(shard));
    }

    /// Adds the shard to the lists of sizes and of logs, if an operator has asked for them.
    fn list_logs(&self, shard: &Arc<ShardId>, tally: &mut Tally) {
        if tally.sizes.is_none() && tally.logs.is_none() {
            return;
        }
        let logs = self.cx.held_logs(shard).iter();
        let bytes: u64 = logs.map(|log| self.cx.storage.stored_bytes(*log)).sum();
        if let Some(sizes) = tally.sizes.as_mut().filter(|_| bytes > 0) {
            sizes.push((Arc::clone(shard), bytes));
        }
        if let Some(rows) = &mut tally.logs
            && let Some(mut row) = self.describe_log(shard).filter(Value::is_object)
        {
            row["stored_bytes"] = bytes.into();
            rows.push((shard.to_string(), row));
        }
    }

    fn shard_snapshot(&self, shard: &ShardId, log: LogRef) -> ShardSnapshot {
        let route = self.cx.routes.shard(shard);
        let role = match route {
            Some(route) if route.is_local => "leader",
            Some(route) if route.is_follower => "follower",
            _ => "none",
        };
        let led = self.leader.status(shard);
        ShardSnapshot {
            shard: format!("{shard:#}"),
            role: role.to_owned(),
            generation: route.map_or(0, |route| route.generation.0),
            base_offset: self.cx.storage.base(log),
            next_offset: self.cx.storage.tail(log),
            durable_offset: self.cx.storage.durable_tail(log),
            matched_offset: None,
            mark: led.and_then(|(mark, _)| mark),
            opening: led.map(|(_, opening)| opening.to_owned()),
            in_sync: self.leader.in_sync(shard),
        }
    }
}
