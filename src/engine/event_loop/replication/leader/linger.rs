//! Ends the linger of the records for followers outside the in-sync set: after its time, when the records would fill a
//! batch, and before the log loses them.
//!
//! A core has one timer for all its shards. A follower then gets all of them in a few frames, and stores them with one
//! commit.

use std::time::Duration;

use felix_uring_machines::replication::leader::{FollowerIdx, ShardLeader};
use felix_uring_protocol::wire::internal::ReplicaLog;
use storage_uring::LogRef;

use super::frames::MAX_SHARED_BATCH_BYTES;
use super::{Leader, LedShard};
use crate::event_loop::context::{Context, Timer};
use crate::event_loop::host::{Host, Storage};

/// The most bytes of a log that linger. With the record that exceeds it, a batch usually still fits a shared frame.
const MAX_LINGERING_BYTES: u64 = MAX_SHARED_BATCH_BYTES * 7 / 8;

/// A stalled in-sync replica shows only when another follower has outrun it, so that one must get its records within
/// the patience.
fn linger_time<H: Host>(cx: &Context<H>) -> Duration {
    cx.settings.replica_linger.min(cx.settings.in_sync_patience)
}

/// Call it when the main log has grown.
#[inline]
pub(super) fn end_if_large<H: Host>(cx: &Context<H>, machine: &mut ShardLeader, log: LogRef) {
    let Some(from) = machine.lingers_from() else {
        return;
    };
    // Retention trims only records that more than its limit of bytes follow. A follower that had not been sent them
    // would have to be rebuilt.
    let max_bytes = match cx.storage.retention(log).bytes {
        0 => MAX_LINGERING_BYTES,
        kept_bytes => kept_bytes.min(MAX_LINGERING_BYTES),
    };
    if !cx.storage.is_newest_within(log, from, max_bytes as usize) {
        machine.end_linger(cx.mono);
    }
}

/// The shards that the core's timer is for.
#[derive(Default)]
pub(super) struct Lingering(Vec<u64>);

impl Lingering {
    /// Lists the shard if records of it linger.
    #[inline]
    pub(super) fn watch<H: Host>(&mut self, cx: &mut Context<H>, id: u64, led: &mut LedShard) {
        let from = || led.machine.as_ref()?.lingers_from();
        if led.awaits_linger_timer || from().is_none() {
            return;
        }
        if self.0.is_empty() {
            cx.timers.push(cx.mono + linger_time(cx), Timer::Linger);
        }
        led.awaits_linger_timer = true;
        self.0.push(id);
    }
}

impl LedShard {
    /// How many records of that log the follower lacks without lagging.
    pub(super) fn lingering(&self, follower: FollowerIdx, log: ReplicaLog) -> u64 {
        let machine = self.machine.as_ref();
        machine.map_or(0, |machine| machine.lingering_in(follower, log))
    }
}

impl Leader {
    pub(crate) fn handle_linger_timer<H: Host>(&mut self, cx: &mut Context<H>) {
        for id in std::mem::take(&mut self.lingering.0) {
            if let Some(led) = self.shards.get_mut(id) {
                led.awaits_linger_timer = false;
                self.end_linger(cx, id);
            }
        }
    }

    /// Ends the linger of the logs for which a trim has been queued: a follower that is not sent their records before it
    /// completes has to be rebuilt. Returns whether there was such a log.
    #[inline]
    pub(crate) fn end_linger_of_trimmed<H: Host>(&mut self, cx: &mut Context<H>) -> bool {
        let mut has_any = false;
        while let Some(log) = cx.poll_queued_trim() {
            if let Some(&(id, _)) = self.by_log.get(&log) {
                self.end_linger(cx, id);
                has_any = true;
            }
        }
        has_any
    }

    fn end_linger<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        let now = cx.mono;
        self.drive(cx, id, |machine| machine.end_linger(now));
    }
}
