//! Deleting the replicas that the catalog has taken away from this broker.
//!
//! Invariant: a log is deleted only by a catalog that is newer than everything the log has accepted. With etcd,
//! that catalog also shows the shard open, protected and with all its replicas on running brokers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::etcd::shard::min_in_sync;
use felix_uring_catalog::etcd::view::View;
use felix_uring_machines::MonoTime;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use storage_uring::{ControlEvent, LogRef};

use super::super::EventLoop;
use super::super::context::{Context, Writer};
use super::super::host::{Host, Storage};

/// With etcd: lets reads in progress end.
const GRACE_ON_ETCD: Duration = Duration::from_secs(2);
/// Shards deleted in one round of housekeeping.
const DELETIONS: usize = 256;

#[derive(Default)]
pub(super) struct Unassigned {
    /// Since when each replica has been surplus.
    since: BTreeMap<Arc<ShardId>, MonoTime>,
    /// `since` was computed from the current catalog.
    pub is_current: bool,
}

impl<H: Host> EventLoop<H> {
    /// Call it in each round of housekeeping.
    pub(in super::super) fn delete_unassigned(&mut self) {
        let (cx, unassigned) = (&mut self.cx, &mut self.reused.unassigned);
        let grace = match cx.is_on_etcd() {
            true => Some(GRACE_ON_ETCD),
            false => cx.settings.delete_unassigned_after,
        };
        let Some(grace) = grace else { return };
        if !std::mem::replace(&mut unassigned.is_current, true) {
            let surplus = cx
                .held_shards()
                .filter(|(shard, logs)| is_surplus(cx, shard, logs));
            let since = |shard: &Arc<ShardId>| *unassigned.since.get(shard).unwrap_or(&cx.mono);
            unassigned.since = surplus.map(|(it, _)| (Arc::clone(it), since(it))).collect();
        }
        let mut left = DELETIONS;
        unassigned.since.retain(|shard, since| {
            if left == 0 || cx.mono < *since + grace || self.follower.is_closing(shard) {
                return true;
            }
            left -= 1;
            !delete(cx, shard)
        });
    }
}

fn is_empty(cx: &Context<impl Host>, log: LogRef) -> bool {
    cx.storage.tail(log) == 0 && cx.storage.damage(log).is_none()
}

fn is_surplus(cx: &Context<impl Host>, shard: &ShardId, logs: &[LogRef]) -> bool {
    let Some(route) = cx.routes.shard(shard) else {
        return false;
    };
    if cx.routes.me().is_none_or(|me| route.replicas.contains(&me)) {
        return false;
    }
    let accepted = logs.iter().map(|log| cx.storage.state(*log).accepted).max();
    let accepted = Generation(accepted.unwrap_or(0));
    let is_whole = |view| is_whole_without(view, shard, &cx.me, accepted);
    accepted < route.generation
        && !logs.iter().all(|log| is_empty(cx, *log))
        && cx.routes.catalog().view().is_none_or(is_whole)
}

fn is_whole_without(view: &View, shard: &ShardId, me: &NodeId, accepted: Generation) -> bool {
    let (Some(state), Some(spec)) = (view.shards.get(shard), view.specs.get(&Name::of(shard)))
    else {
        return false;
    };
    let in_sync = state.in_sync.iter().filter(|it| view.is_present(it));
    let is_sound = |replica| !view.is_absent(replica) && !view.may_be_damaged(replica, shard);
    view.is_running()
        && view.is_writable(shard)
        && state.is_open()
        && view.is_present(&state.leader)
        && in_sync.count() >= min_in_sync(state.replicas.len())
        && state.replicas.len() >= spec.replicas.into()
        && state.replicas.iter().all(is_sound)
        && !state.target().contains(me)
        // An operator has given up records since, and this may be the last replica that has them.
        && state.accepted_loss.is_none_or(|at| at <= accepted)
}

/// True once all logs of the shard are durably empty.
fn delete(cx: &mut Context<impl Host>, shard: &ShardId) -> bool {
    let logs = cx.held_logs(shard).to_vec();
    if !logs.iter().all(|log| cx.storage.is_settled(*log)) {
        return false;
    }
    let bytes: u64 = logs.iter().map(|log| cx.storage.stored_bytes(*log)).sum();
    let (mut is_done, mut is_queued) = (true, false);
    for log in logs {
        if !is_empty(cx, log) {
            is_done = false;
            // The next round tries again after a refusal.
            is_queued |= cx
                .write_event(log, ControlEvent::Place(0), Writer::Emptied)
                .is_ok();
        }
    }
    if is_queued {
        tracing::info!(%shard, bytes, "deleting a replica that has moved to another broker");
    }
    is_done
}
