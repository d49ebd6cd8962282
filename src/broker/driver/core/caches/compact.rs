//! Compaction of the logs of caches, counters and consumer groups; [`Compaction`] decides.
//!
//! A core runs one pass after another, the worst log first, on no write's path: a read of a quarter
//! of a mebibyte, batches of 64 copies that share the commits of foreground writes, and a pause.

use storage_uring::{ControlEvent, LogRef};

use super::load::Purpose;
use super::Caches;
use crate::driver::core::context::{Context, ReadResult, Reader, Timer, Waiter, Writer};
use crate::driver::core::host::{Decision, Host, Storage};
use crate::driver::core::replication::Leading;
use crate::ids::Generation;
use crate::proto::cache::{CacheLog, Compaction, CompactionStep};

/// Records the followers may lag by when a pass starts.
const MAX_LAG: u64 = 16 << 10;

pub(super) struct Pass {
    log: LogRef,
    generation: Generation,
    machine: Compaction,
    /// The machine has had an input since it was last polled.
    is_due: bool,
}

impl Caches {
    /// Lists the logs that are over their bound, once all that were listed before have had their pass. So a log whose
    /// passes fail cannot keep the others waiting.
    pub(super) fn plan_compactions(&mut self, cx: &mut Leading<impl Host>) {
        if self.to_compact.is_empty() {
            let due = self.caches.iter().filter_map(|(&log, cache)| {
                let usage = cache.index.log_use();
                let is_due = usage.wants_compaction(&cx.limits.compaction(cache.kind));
                is_due.then(|| (usage.dead_bytes(), log))
            });
            self.to_compact.extend(due);
        }
        self.start_compaction(cx);
    }

    fn start_compaction(&mut self, cx: &mut Leading<impl Host>) {
        while self.compaction.is_none() && !cx.is_draining && cx.storage.failure().is_none() {
            let Some((_, log)) = self.to_compact.pop() else {
                return;
            };
            self.compaction = self.begin_pass(cx, log);
        }
    }

    fn begin_pass(&mut self, cx: &mut Leading<impl Host>, log: LogRef) -> Option<Pass> {
        let cache = self.caches.get_mut(&log)?;
        let (generation, usage) = (cache.writable(cx)?, cache.index.log_use());
        let limits = usage.limits_of_pass(cx.limits.compaction(cache.kind));
        // Copies that no follower takes only make the log longer.
        let lags = cx.replicated_end(log) + MAX_LAG < cx.storage.tail(log);
        if !usage.wants_compaction(&limits) || lags {
            return None;
        }
        let (base, cut) = (cx.storage.base(log), cache.index.begin_compaction());
        tracing::debug!(shard = %cache.shard, log = ?cache.kind, base, cut, "compacting");
        self.pass_serial += 1;
        Some(Pass {
            log,
            generation,
            machine: Compaction::new(limits, base, cut),
            is_due: true,
        })
    }

    pub(crate) fn is_compaction_due(&self) -> bool {
        self.compaction.as_ref().is_some_and(|pass| pass.is_due)
    }

    /// Does what the pass wants, until it waits for something.
    pub(crate) fn compact(&mut self, cx: &mut Leading<impl Host>) {
        while let Some(pass) = &mut self.compaction {
            pass.is_due = false;
            let (log, generation, serial) = (pass.log, pass.generation, self.pass_serial);
            // Copies are appends: only under the generation the pass began at.
            let cache = self.caches.get_mut(&log).filter(|_| !cx.is_draining);
            let Some(cache) = cache.filter(|it| cx.check_leads(&it.shard, generation).is_ok())
            else {
                return self.end_compaction(cx, false);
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
            match step {
                Ok(CompactionStep::Busy) => return,
                Ok(CompactionStep::Wait { until }) => {
                    return cx.timers.push(until, Timer::Compaction)
                }
                Ok(CompactionStep::Read { from, max_bytes }) => {
                    let read = self.reads.insert((log, Purpose::Compaction(serial)));
                    return cx.read_disk(shard, log, from, max_bytes, Reader::Cache { read });
                }
                Ok(CompactionStep::Append(copies)) => {
                    for copy in copies {
                        let ticket = cx.ticket(Waiter::Compaction(serial));
                        self.write(cx, log, generation, copy, Some((ticket, false)));
                    }
                }
                // Whoever may lead next must hold the copies before the originals go.
                Ok(CompactionStep::Raise { held, .. }) if held > cx.replicated_end(log) => {
                    self.handle_trimmed(cx, serial, false);
                }
                Ok(CompactionStep::Raise { base, .. }) => {
                    let trim = ControlEvent::Base(base);
                    if let Err(error) = cx.write_event(log, trim, Writer::Trim(serial)) {
                        tracing::warn!(%shard, %error, "the head of a compacted log is not given up yet");
                        self.handle_trimmed(cx, serial, false);
                    }
                }
                Ok(CompactionStep::Done { raised }) => self.end_compaction(cx, raised),
                Err(fault) => {
                    tracing::error!(%shard, %fault, "a record met in compaction cannot be understood");
                    cx.metrics.internal_faults.inc();
                    self.end_compaction(cx, false);
                }
            }
        }
    }

    fn end_compaction(&mut self, cx: &mut Leading<impl Host>, is_trimmed: bool) {
        let pass = self.compaction.take();
        if let Some(cache) = pass.and_then(|pass| self.caches.get_mut(&pass.log)) {
            cache.index.end_compaction(is_trimmed);
            if is_trimmed {
                cx.metrics.cache_compactions.inc();
                tracing::debug!(shard = %cache.shard, log = ?cache.kind, "compacted");
            }
        }
        self.start_compaction(cx);
    }

    fn feed_pass(&mut self, serial: u64, input: impl FnOnce(&mut Compaction)) {
        if let (Some(pass), true) = (&mut self.compaction, serial == self.pass_serial) {
            input(&mut pass.machine);
            pass.is_due = true;
        }
    }

    pub(super) fn handle_compaction_read(
        &mut self,
        cx: &Context<impl Host>,
        serial: u64,
        read: ReadResult,
    ) {
        self.feed_pass(serial, |pass| match read {
            Ok(batch) => pass.on_records(cx.mono, batch.first_offset, batch.records),
            Err(_) => pass.on_read_failed(),
        });
    }

    pub(crate) fn handle_copied(
        &mut self,
        cx: &Context<impl Host>,
        serial: u64,
        is_committed: bool,
    ) {
        self.feed_pass(serial, |pass| {
            cx.metrics.cache_copied.add(u64::from(is_committed));
            pass.on_written(cx.mono, is_committed);
        });
    }

    pub(crate) fn handle_trimmed(
        &mut self,
        cx: &Context<impl Host>,
        serial: u64,
        is_durable: bool,
    ) {
        self.feed_pass(serial, |pass| match is_durable {
            true => pass.on_raised(),
            false if cx.storage.failure().is_some() => pass.on_read_failed(),
            false => pass.on_raise_refused(cx.mono),
        });
    }
}
