//! Caches and counters on the core that owns their shard; [`machines::cache`](felix_uring_machines::cache) decides.
//!
//! A get is answered from the index. A write is staged, appended, applied to the index when it is
//! durable, and answered when it is committed.
//!
//! Invariant INV-5: an index changes only by replaying its log and by completions of its own
//! appends, both in offset order; one with writes in flight is never dropped.
//!
//! Bounds: memory of keys and of values for the whole core, which tenants share. At the first, new keys are
//! refused as overload; at the second, old values leave memory and are read from the log.

mod backpressure;
mod clock;
mod compact;
mod conditional;
mod load;
mod memory;
mod preload;
mod scans;
mod standby;

use std::sync::Arc;

use felix_uring_catalog::NameMap;
use felix_uring_machines::cache::{
    Applied, CacheLog, CacheReply, CacheRequest, LogIndex, Lookup, Served, Staged, Versioned,
    Written,
};
use felix_uring_machines::shares::{Queues, Tenant};
use felix_uring_protocol::ids::{Generation, ShardId};
use storage_uring::{Completion, LogRef};

use super::context::{Context, Failure, Response, Slots, Ticket, Writer};
use super::host::{Decision, Host, Storage};
use super::replication::Leading;
use crate::event_loop::internal_fault::internal_fault;
use memory::Memory;

/// One log of one shard.
type CacheKey = (Arc<ShardId>, CacheLog);

#[derive(Default)]
pub(crate) struct Caches {
    caches: NameMap<LogRef, Cache>,
    by_key: NameMap<CacheKey, LogRef>,
    clock: clock::TtlClock,
    memory: memory::Totals,
    with_chores: Queues<LogRef>,
    /// Writes in flight. Nobody waits for the delete of an expired key.
    writes: Slots<(Staged, Option<Asker>)>,
    reads: Slots<(LogRef, load::Purpose)>,
    preloads: preload::Preloads,
    standbys: standby::Standbys,
    /// Indexes that are no longer used, and are freed a little in each turn.
    discarded: Vec<LogIndex>,
    /// Shards of which a load has ended.
    loaded: Vec<(Arc<ShardId>, Result<(), Failure>)>,
    compactions: compact::Compactions,
    held: backpressure::HeldWrites,
}

struct Cache {
    shard: Arc<ShardId>,
    kind: CacheLog,
    tenant: Tenant,
    chores: scans::Chores,
    index: LogIndex,
    /// Set while the index lags its log.
    loading: Option<load::Loading>,
    /// The shard was led elsewhere meanwhile: the log may have been truncated and rewritten.
    is_stale: bool,
    queues: conditional::KeyQueues,
    /// One past the latest conditional write. Inherited ones are on every in-sync replica.
    conditional_end: u64,
    /// Its share of the core's total.
    memory: Memory,
}

/// A request, the generation it was admitted at, and the bytes of a value that its answer has room for.
pub(crate) struct Admitted {
    pub ticket: Ticket,
    pub generation: Generation,
    pub request: CacheRequest,
    pub room: usize,
}

/// An operation that is done, and may be answered once the log is committed up to `end`.
struct Done {
    ticket: Ticket,
    log: LogRef,
    end: u64,
    is_write: bool,
    /// The version to answer with, if the request deals in them.
    version: Option<Option<u64>>,
}

/// Who waits for a write, and whether it is conditional.
type Asker = (Ticket, bool);

impl Cache {
    fn new(cx: &Context<impl Host>, shard: &Arc<ShardId>, kind: CacheLog, log: LogRef) -> Self {
        Self {
            shard: Arc::clone(shard),
            kind,
            tenant: cx.tenant(&shard.tenant),
            chores: Default::default(),
            index: LogIndex::new(kind, cx.storage.base(log)),
            loading: None,
            is_stale: false,
            queues: Default::default(),
            conditional_end: 0,
            memory: Memory::default(),
        }
    }

    /// The generation under which expiry and compaction may write now.
    fn writable(&self, cx: &Leading<impl Host>) -> Option<Generation> {
        let is_current = self.loading.is_none() && !self.is_stale;
        cx.open_generation(&self.shard).filter(|_| is_current)
    }
}

impl Caches {
    pub(super) fn handle_request(
        &mut self,
        cx: &mut Leading<impl Host>,
        key: &CacheKey,
        admitted: Admitted,
    ) -> Result<(), Failure> {
        cx.check_leads(&key.0, admitted.generation)?;
        let is_full = self.is_full(cx, cx.tenant(&key.0.tenant), key.1);
        let now_ms = self.now_ms(cx);
        let (log, cache) = self.open(cx, key)?;
        if let Some(loading) = &mut cache.loading {
            return loading.hold(cx.now, admitted);
        }
        if cache.must_queue(&admitted.request) {
            let queue = cache.queues.entry(Arc::clone(&admitted.request.key));
            queue.or_default().push_back(admitted);
            return Ok(());
        }
        let Admitted {
            ticket,
            generation,
            mut request,
            room,
        } = admitted;
        request.limit_to_log(|| cx.storage.base(log));
        if cache.hold_for_scan(ticket, &request) {
            self.list_chores(log);
            return Ok(());
        }
        let values = cache.index.values().filter(|it| it.may_exceed(room));
        if let Some(values) = values.filter(|_| request.returns_value()) {
            Failure::check_room(values.value_bytes(&request.key), room)?;
        }
        let is_versioned = request.is_versioned();
        let done = Done {
            ticket,
            log,
            end: cache.index.next_offset(),
            is_write: false,
            version: is_versioned.then_some(None),
        };
        let served = cache.index.serve(&request, now_ms, is_full)?;
        cx.host.observe(Decision::CacheServed {
            shard: &key.0,
            log: key.1,
            key: &request.key,
            served: &served,
            now_ms,
        });
        match served {
            Served::Found(found, Some((version, offset))) => {
                // A value is safe to show once its own put is committed, whatever follows in the log. A miss waits
                // for the whole log, because the index does not keep the offset of a delete.
                let done = Done {
                    end: offset + 1,
                    version: is_versioned.then_some(Some(version)),
                    ..done
                };
                self.answer_lookup(cx, done, &request.key, found)
            }
            Served::Found(_, None) | Served::Absent => {
                self.answer(cx, done, CacheReply::Value(None))
            }
            Served::Sum(sum) => self.answer(cx, done, CacheReply::Sum(sum)),
            Served::Write(staged) => {
                self.write(cx, log, generation, staged, Some((ticket, is_versioned)))
            }
            Served::Unmet(version) => {
                let unmet = Versioned {
                    applied: false,
                    version,
                    value: None,
                };
                self.answer(cx, done, CacheReply::Versioned(unmet))
            }
            Served::Watch(opened) => self.answer(cx, done, CacheReply::Watch(opened)),
        }
        Ok(())
    }

    fn write(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        generation: Generation,
        staged: Staged,
        asker: Option<Asker>,
    ) {
        let record = staged.record().clone();
        let write = self.writes.insert((staged, asker));
        let records = std::iter::once(record.as_ref());
        if let Err(failure) = cx.append(log, generation, records, &[], Writer::Cache { write }) {
            self.finish_write(cx, log, write, Err(failure));
        }
    }

    pub(super) fn handle_written(
        &mut self,
        cx: &mut Leading<impl Host>,
        write: u64,
        done: &Completion,
    ) {
        let stored = cx.check_stored(done).map(|()| done.range.start);
        self.finish_write(cx, done.log, write, stored);
    }

    /// Answers a write in flight whose shard is led elsewhere now. The write stays staged until the disk is done.
    pub(super) fn abandon_write(&mut self, cx: &mut Leading<impl Host>, write: u64) {
        if let Some((ticket, _)) = self.writes.get_mut(write).and_then(|it| it.1.take()) {
            cx.reply(ticket, Err(Failure::LeadershipLost));
        }
    }

    fn finish_write(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        write: u64,
        stored: Result<u64, Failure>,
    ) {
        let Some((staged, asker)) = self.writes.remove(write) else {
            return;
        };
        let key = staged.key();
        let applied = self.apply(cx, log, staged, stored);
        self.answer_write(cx, log, &key, asker, applied);
        self.release(cx, log, &key);
    }

    fn answer_write(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        key: &Arc<str>,
        asker: Option<Asker>,
        applied: Result<(u64, Written), Failure>,
    ) {
        let ((ticket, is_conditional), (offset, written)) = match (asker, applied) {
            (Some(asker), Ok(applied)) => (asker, applied),
            (Some((ticket, _)), Err(failure)) => return cx.reply(ticket, Err(failure)),
            (None, Ok((_, Written::Value(Applied::Expired)))) => {
                return cx.metrics.cache_expired.inc();
            }
            (None, _) => return,
        };
        let done = Done {
            ticket,
            log,
            end: offset + 1,
            is_write: true,
            version: is_conditional
                .then(|| (written == Written::Value(Applied::Stored)).then_some(offset)),
        };
        match written {
            _ if is_conditional => self.answer(cx, done, CacheReply::Value(None)),
            Written::Sum(sum) => self.answer(cx, done, CacheReply::Sum(Some(sum))),
            Written::Value(Applied::Removed(found)) => self.answer_lookup(cx, done, key, found),
            Written::Value(Applied::Stored | Applied::Copied | Applied::Expired) => {
                self.answer(cx, done, CacheReply::Stored)
            }
        }
    }

    /// Applies a write that is durable at an offset, or abandons it.
    fn apply(
        &mut self,
        cx: &Context<impl Host>,
        log: LogRef,
        staged: Staged,
        stored: Result<u64, Failure>,
    ) -> Result<(u64, Written), Failure> {
        let now_ms = self.now_ms(cx);
        let Some(cache) = self.caches.get_mut(&log) else {
            internal_fault(
                &cx.metrics,
                "a write has ended for a cache that is not in memory",
            );
            return Err(Failure::StorageFailed);
        };
        let written = match stored {
            Ok(offset) => cache.index.applied(staged, offset, now_ms),
            Err(_) => {
                cache.index.abandoned(staged);
                None
            }
        };
        self.account(cx, log);
        Ok((stored?, written.ok_or(Failure::StorageFailed)?))
    }

    fn answer_lookup(
        &mut self,
        cx: &mut Leading<impl Host>,
        done: Done,
        key: &Arc<str>,
        found: Lookup,
    ) {
        match found {
            Lookup::Miss => self.answer(cx, done, CacheReply::Value(None)),
            Lookup::Value(value) => self.answer(cx, done, CacheReply::Value(Some(value))),
            Lookup::InLog { offset } => self.read_value(cx, done, key, offset),
        }
    }

    fn answer(&mut self, cx: &mut Leading<impl Host>, done: Done, reply: CacheReply) {
        if !done.is_write && cx.lacks_own_record(done.log) {
            self.write_no_op(cx, done.log);
        }
        let response = Response::Cache(match (reply, done.version) {
            (CacheReply::Value(value), Some(version)) => CacheReply::Versioned(Versioned {
                applied: true,
                version,
                value,
            }),
            (reply, _) => reply,
        });
        let (log, end, conditional) = (done.log, done.end, self.conditional_end(&done));
        cx.acknowledge_conditional(log, end, conditional, done.ticket, response, done.is_write);
    }

    /// Gives a new leader a commit offset, so that a reader need not wait until somebody writes.
    fn write_no_op(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        let Some(cache) = self.caches.get_mut(&log) else {
            return;
        };
        if let (Some(generation), Some(index)) = (cache.writable(cx), cache.index.values_mut()) {
            let staged = Staged::Value(index.stage_nothing());
            self.write(cx, log, generation, staged, None);
        }
    }

    /// Refuses the requests that waited too long for one of `logs` to load, and deletes their expired keys.
    pub(super) fn housekeep_logs(&mut self, cx: &mut Leading<impl Host>, logs: &[LogRef]) {
        for log in logs {
            if let Some(loading) = self.caches.get_mut(log).and_then(|it| it.loading.as_mut()) {
                loading.refuse_if_late(cx);
            }
        }
        if !cx.is_draining {
            self.start_expiry(cx, logs);
        }
    }

    /// Starts a compaction, and serves the writes that have waited for one.
    pub(super) fn housekeep(&mut self, cx: &mut Leading<impl Host>) {
        self.preloads.openings = None;
        let (m, total) = (&cx.metrics, &self.memory);
        m.cache_keys.set(total.keys as u64);
        m.cache_index_bytes.set(total.index_bytes.total() as u64);
        m.cache_value_bytes.set(total.value_bytes.total() as u64);
        if !cx.is_draining {
            self.plan_compactions(cx);
        }
        self.release_writes(cx, true);
    }

    /// Drops the caches of shards that are led elsewhere, unless they have I/O in flight.
    pub(super) fn handle_catalog(&mut self, cx: &mut Leading<impl Host>) {
        self.compact(cx);
        let mut moved = Vec::new();
        for (log, cache) in &mut self.caches {
            if !cx.is_leader(&cache.shard) {
                cache.is_stale = true;
                cache.chores.fail_watches(cx, Failure::Moved);
                if cache.loading.is_none() && cache.index.staged() == 0 {
                    moved.push(*log);
                }
            }
        }
        self.fail_lost_reads(cx);
        self.plan_preloads(cx);
        self.plan_standbys(cx);
        for log in moved {
            self.remove(cx, log);
        }
    }

    /// The next request rebuilds the index from the log.
    fn remove(&mut self, cx: &mut Context<impl Host>, log: LogRef) {
        if let Some(mut cache) = self.caches.remove(&log) {
            cache.chores.fail_watches(cx, Failure::NotReady);
            for admitted in cache.queues.drain().flat_map(|(_, queue)| queue) {
                cx.reply(admitted.ticket, Err(Failure::NotReady));
            }
            self.by_key.remove(&(Arc::clone(&cache.shard), cache.kind));
            self.discard(cache);
        }
    }

    fn discard(&mut self, mut cache: Cache) {
        self.memory.replace(&mut cache, Memory::default());
        self.discarded.push(cache.index);
    }

    /// Call it after the flush of each turn, so that the requests of a shard that has moved do not wait for it. Returns
    /// whether more is left.
    #[inline]
    pub(super) fn free_discarded(&mut self) -> bool {
        while let Some(index) = self.discarded.last_mut() {
            if index.free_some() {
                return true;
            }
            self.discarded.pop();
        }
        false
    }

    pub(super) fn index(&self, key: &CacheKey) -> Option<&LogIndex> {
        Some(&self.caches.get(self.by_key.get(key)?)?.index)
    }

    pub(super) fn logs(&self) -> impl Iterator<Item = (&ShardId, LogRef)> {
        self.caches.iter().map(|(log, cache)| (&*cache.shard, *log))
    }

    pub(super) fn pending_reads(&self) -> usize {
        self.reads.len()
    }
}
