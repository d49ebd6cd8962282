//! Compaction of the logs of caches, counters and consumer groups; [`Compaction`] decides.
//!
//! Writes list the logs that they take over their bound. Those get a pass in turn, from the next round of housekeeping
//! on, which spares watchers and followers a trim right behind them. Compaction *lags* once the logs owe much: then passes
//! start at once, and writers are slowed (`backpressure`).

use std::collections::{BTreeMap, VecDeque};

use felix_uring_machines::MonoTime;
use felix_uring_machines::cache::{CacheLog, Compaction, CompactionStep};
use felix_uring_protocol::ids::Generation;
use storage_uring::{ControlEvent, LogRef};

use super::load::Purpose;
use super::{Cache, Caches};
use crate::event_loop::context::{Context, ReadResult, Reader, Slots, Timer, Waiter, Writer};
use crate::event_loop::host::{Decision, Host, Storage};
use crate::event_loop::internal_fault::internal_fault;
use crate::event_loop::replication::Leading;

/// Records the followers may lag by when a pass starts.
const MAX_LAG: u64 = 16 << 10;
/// A pass mostly waits for a read or a commit, so several share those waits.
const MAX_PASSES: usize = 8;
/// Compaction lags when the logs owe this many times the size below which no cache is compacted.
const LAGGING_FLOORS: u64 = 32;

struct Pass {
    log: LogRef,
    generation: Generation,
    machine: Compaction,
    /// Set while the pass waits to try something again.
    retries_at: Option<MonoTime>,
}

#[derive(Default)]
pub(super) struct Compactions {
    passes: Slots<Pass>,
    queue: VecDeque<LogRef>,
    /// How many of `queue` were listed before the last round of housekeeping.
    ready: usize,
    /// The excess of each log that is queued or in a pass, and their sum.
    owed: BTreeMap<LogRef, u64>,
    owed_bytes: u64,
    /// The same for logs whose pass could not start or has failed. They are queued again by housekeeping.
    blocked: BTreeMap<LogRef, u64>,
    /// Something has happened since the passes were last polled.
    is_due: bool,
}

impl Compactions {
    pub(super) fn on_log_changed(&mut self, cx: &Context<impl Host>, log: LogRef, cache: &Cache) {
        let excess = (cache.index.log_use()).excess_bytes(&cx.limits.compaction(cache.kind));
        if excess > 0 {
            match self.blocked.get_mut(&log) {
                Some(bytes) => *bytes = excess,
                None => self.list(log, excess),
            }
            self.is_due |= self.may_start(cx);
        }
    }

    fn list(&mut self, log: LogRef, excess: u64) {
        let before = self.owed.insert(log, excess);
        self.owed_bytes = self.owed_bytes + excess - before.unwrap_or(0);
        self.queue.extend(before.is_none().then_some(log));
    }

    fn is_lagging(&self, cx: &Context<impl Host>) -> bool {
        self.owed_bytes > LAGGING_FLOORS * cx.limits.value_compaction.floor_bytes
    }

    /// Whether compaction lags, and slowing writers would help it.
    pub(super) fn is_catching_up(&self, cx: &Context<impl Host>) -> bool {
        self.is_lagging(cx) && self.passes.values().any(|it| it.retries_at.is_none())
    }

    pub(super) fn is_counted(&self, log: LogRef) -> bool {
        self.owed.contains_key(&log)
    }

    fn may_start(&self, cx: &Context<impl Host>) -> bool {
        let waiting = match self.is_lagging(cx) {
            true => self.queue.len(),
            false => self.ready,
        };
        waiting > 0 && self.passes.len() < MAX_PASSES && !cx.is_draining
    }
}

impl Caches {
    /// Bytes by which the logs exceed their bounds.
    pub(crate) fn owed_bytes(&self) -> u64 {
        self.compactions.owed_bytes + self.compactions.blocked.values().sum::<u64>()
    }

    /// Lets the logs that are listed have their pass. A log whose passes fail goes last.
    pub(super) fn plan_compactions(&mut self, cx: &mut Leading<impl Host>) {
        let all = &mut self.compactions;
        for (log, excess) in std::mem::take(&mut all.blocked) {
            all.list(log, excess);
        }
        all.ready = all.queue.len();
        self.start_passes(cx);
    }

    fn start_passes(&mut self, cx: &mut Leading<impl Host>) {
        while self.compactions.may_start(cx) && cx.storage.failure().is_none() {
            let Some(log) = self.compactions.queue.pop_front() else {
                return;
            };
            self.compactions.ready = self.compactions.ready.saturating_sub(1);
            match self.begin_pass(cx, log) {
                Some(pass) => {
                    self.compactions.passes.insert(pass);
                    self.compactions.is_due = true;
                }
                None => self.unlist(cx, log, true),
            }
        }
    }

    /// Ends a log's turn, and lists it again if it is still over its bound.
    fn unlist(&mut self, cx: &Context<impl Host>, log: LogRef, is_blocked: bool) {
        let all = &mut self.compactions;
        all.owed_bytes -= all.owed.remove(&log).unwrap_or(0);
        let Some(cache) = self.caches.get(&log) else {
            return;
        };
        if is_blocked && (cache.index.log_use()).excess_bytes(&cx.limits.compaction(cache.kind)) > 0
        {
            all.blocked.insert(log, 0);
        }
        all.on_log_changed(cx, log, cache);
    }

    fn begin_pass(&mut self, cx: &mut Leading<impl Host>, log: LogRef) -> Option<Pass> {
        let cache = self.caches.get_mut(&log)?;
        let (generation, usage) = (cache.writable(cx)?, cache.index.log_use());
        let limits = cx.limits.compaction(cache.kind);
        // Copies that no follower takes only make the log longer.
        let lags = cx.replicated_end(log) + MAX_LAG < cx.storage.tail(log);
        if !usage.wants_compaction(&limits) || lags {
            return None;
        }
        let (base, cut) = (cx.storage.base(log), cache.index.begin_compaction());
        tracing::debug!(shard = %cache.shard, log = ?cache.kind, base, cut, "compacting");
        let mut machine = Compaction::new(limits, base, cut);
        machine.read_only(cache.index.live_offsets());
        Some(Pass {
            log,
            generation,
            machine,
            retries_at: None,
        })
    }

    pub(crate) fn is_compaction_due(&self) -> bool {
        self.compactions.is_due
    }

    /// Does what the passes want, until each waits for something.
    pub(crate) fn compact(&mut self, cx: &mut Leading<impl Host>) {
        self.compactions.is_due = false;
        for id in self.compactions.passes.tokens() {
            self.run_pass(cx, id);
        }
        self.start_passes(cx);
        self.release_writes(cx, false);
    }

    fn run_pass(&mut self, cx: &mut Leading<impl Host>, id: u64) {
        while let Some(pass) = self.compactions.passes.get_mut(id) {
            let (log, generation) = (pass.log, pass.generation);
            // Copies are appends: only under the generation the pass began at.
            let cache = self.caches.get_mut(&log).filter(|_| !cx.is_draining);
            let Some(cache) = cache.filter(|it| cx.check_leads(&it.shard, generation).is_ok())
            else {
                return self.end_pass(cx, id, false);
            };
            let (shard, index) = (&cache.shard, &mut cache.index);
            if let (CacheLog::Values, Some(values)) = (cache.kind, index.values_mut()) {
                values.set_copies_keep_versions(
                    cx.limits.copies_keep_versions && !cx.has_old_follower(log),
                );
            }
            let (live, applied) = (index.log_use().live_below_cut(), index.next_offset());
            let step = pass.machine.poll(cx.mono, live, applied, |offset, record| {
                index.stage_copy(offset, record)
            });
            if let Ok(step) = &step {
                cx.host.observe(Decision::Compaction(step));
            }
            let retried_at = pass.retries_at.take();
            match step {
                Ok(CompactionStep::Busy) => return,
                Ok(CompactionStep::Wait { until }) => {
                    pass.retries_at = Some(until);
                    if retried_at != Some(until) {
                        cx.timers.push(until, Timer::Compaction);
                    }
                    return;
                }
                Ok(CompactionStep::Read { from, max_bytes }) => {
                    let read = self.reads.insert((log, Purpose::Compaction(id)));
                    return cx.read_disk(shard, log, from, max_bytes, Reader::Cache { read });
                }
                Ok(CompactionStep::Append(copies)) => {
                    for copy in copies {
                        let ticket = cx.ticket(Waiter::Compaction(id));
                        self.write(cx, log, generation, copy, Some((ticket, false)));
                    }
                }
                // Whoever may lead next must hold the copies before the originals go.
                Ok(CompactionStep::Raise { held, .. }) if held > cx.replicated_end(log) => {
                    self.handle_trimmed(cx, id, false);
                }
                Ok(CompactionStep::Raise { base, .. }) => {
                    let trim = ControlEvent::Base(base);
                    if let Err(error) = cx.write_event(log, trim, Writer::Trim(id)) {
                        tracing::warn!(%shard, %error, "the head of a compacted log is not given up yet");
                        self.handle_trimmed(cx, id, false);
                    }
                }
                Ok(CompactionStep::Done { raised }) => self.end_pass(cx, id, raised),
                Err(fault) => {
                    internal_fault(
                        &cx.metrics,
                        format_args!("compaction cannot understand a record of {shard}: {fault}"),
                    );
                    self.end_pass(cx, id, false);
                }
            }
        }
    }

    fn end_pass(&mut self, cx: &mut Leading<impl Host>, id: u64, is_trimmed: bool) {
        let Some(Pass { log, .. }) = self.compactions.passes.remove(id) else {
            return;
        };
        if let Some(cache) = self.caches.get_mut(&log) {
            cache.index.end_compaction(is_trimmed);
            if is_trimmed {
                cx.metrics.cache_compactions.inc();
                tracing::debug!(shard = %cache.shard, log = ?cache.kind, "compacted");
            }
        }
        self.unlist(cx, log, !is_trimmed);
    }

    fn feed_pass(&mut self, id: u64, input: impl FnOnce(&mut Compaction)) {
        if let Some(pass) = self.compactions.passes.get_mut(id) {
            input(&mut pass.machine);
            self.compactions.is_due = true;
        }
    }

    pub(super) fn handle_compaction_read(
        &mut self,
        cx: &Context<impl Host>,
        id: u64,
        read: ReadResult,
    ) {
        let records = read.iter().flat_map(|batch| &batch.records);
        self.held
            .on_compaction_read(records.map(|it| it.len()).sum());
        self.feed_pass(id, |pass| match read {
            Ok(batch) => pass.on_records(cx.mono, batch.first_offset, batch.records),
            Err(_) => pass.on_read_failed(),
        });
    }

    pub(crate) fn handle_copied(&mut self, cx: &Context<impl Host>, id: u64, is_committed: bool) {
        self.feed_pass(id, |pass| {
            cx.metrics.cache_copied.add(u64::from(is_committed));
            pass.on_written(cx.mono, is_committed);
        });
    }

    pub(crate) fn handle_trimmed(&mut self, cx: &Context<impl Host>, id: u64, is_durable: bool) {
        self.feed_pass(id, |pass| match is_durable {
            true => pass.on_raised(),
            false if cx.storage.failure().is_some() => pass.on_read_failed(),
            false => pass.on_raise_refused(cx.mono),
        });
    }
}
