//! Requests that depend on what a stream's log holds: producers' batches, conditional writes, commits
//! and reads of the state. [`StreamIndex`] decides.
//!
//! Invariant INV-11: an answer rests on records that may still be in flight, so it leaves only once
//! those are committed, and fails with them.
//!
//! Bounds: requests wait for the log to be read within bounds of number, bytes and time, and are then
//! refused as not ready. Memory is bounded by [`felix_uring_machines::stream::IndexLimits`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::NameMap;
use felix_uring_catalog::auth::Grant;
use felix_uring_machines::shares::{Pool, Tenant};
use felix_uring_machines::stream::{Carry, Labels, Sequenced, StreamIndex};
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::wire::internal::{Mark, Payloads, RecordRole};
use storage_uring::{Completion, LogRef, ReadError};

use super::Logs;
use crate::event_loop::context::{
    Context, Failure, FullBacklog, ReadResult, Reader, Response, StreamOp, StreamReply,
    StreamWrite, Ticket, Writer,
};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::Leading;

pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// Requests that wait at one log, and the bytes they hold.
const MAX_WAITING: usize = 4096;
const MAX_WAITING_BYTES: usize = 32 << 20;
const MAX_WAIT: Duration = Duration::from_secs(2);

/// A request as the shard's core has it.
pub(crate) struct StreamRequest {
    pub ticket: Ticket,
    pub shard: Arc<ShardId>,
    pub generation: Generation,
    pub op: StreamOp,
    pub grant: Arc<Grant>,
    pub since: Instant,
    /// Why the shard takes no new records of a producer.
    pub full_backlog: Option<FullBacklog>,
}

#[derive(Default)]
pub(super) struct Indexes {
    pub by_log: NameMap<LogRef, Indexed>,
    /// Of all of them.
    memory: Totals,
    pub last_read: u64,
}

#[derive(Default)]
struct Totals {
    producers: Pool,
    state_bytes: Pool,
}

impl Totals {
    fn replace(&mut self, tenant: Tenant, old: Memory, new: Memory) {
        self.producers.replace(tenant, old.producers, new.producers);
        self.state_bytes
            .replace(tenant, old.state_bytes, new.state_bytes);
    }

    /// Whether the state of the log's tenant may take no further key.
    fn is_full(&self, cx: &Context<impl Host>, log: LogRef) -> bool {
        let (tenant, max) = (cx.tenant_of_log(log), cx.limits.stream_index.state_bytes);
        !self
            .state_bytes
            .has_room(tenant.unwrap_or_default(), cx.cap(max))
    }
}

#[derive(Clone, Copy, Default)]
struct Memory {
    producers: usize,
    state_bytes: usize,
}

pub(super) struct Indexed {
    pub index: StreamIndex,
    pub carry: Carry,
    tenant: Tenant,
    counted: Memory,
    /// The storage's count of undone writes, and the log's start, when the index was made.
    undos: u64,
    base: u64,
    /// The serial number of the read in flight for the index, and of that for `carry`.
    read: Option<u64>,
    pub carry_read: Option<u64>,
    /// A request gave up and will come again: the log is read on without a request.
    reads_to_start: bool,
    waiting: Vec<StreamRequest>,
    waiting_bytes: usize,
}

impl Indexed {
    /// Forgets what it knows, which is read from the log again.
    pub(super) fn reset(&mut self, cx: &Context<impl Host>, log: LogRef) {
        let end = self.index.end().min(cx.storage.tail(log));
        self.index = StreamIndex::new(end, cx.limits.stream_index);
        (self.undos, self.base) = (cx.storage.undos(), cx.storage.base(log));
        (self.read, self.reads_to_start) = (None, false);
        (self.carry, self.carry_read) = (Carry::default(), None);
        cx.hold_retention(log, self.carry.hold());
    }

    /// It may know of records that a full disk has taken back.
    pub(super) fn forget_undone(&mut self, cx: &Context<impl Host>, log: LogRef) {
        if self.undos != cx.storage.undos() {
            self.reset(cx, log);
        }
    }

    /// A commit or a producer's batch was appended at `at`.
    fn keep_from(&mut self, cx: &mut Context<impl Host>, log: LogRef, at: u64) {
        self.index.add_backlog(cx.plain_tail(log).take_backlog());
        if self.carry.on_needed(at) {
            cx.hold_retention(log, at);
        }
    }

    fn recount(&mut self, total: &mut Totals) {
        let now = Memory {
            producers: self.index.producers(),
            state_bytes: self.index.state_bytes(),
        };
        let before = std::mem::replace(&mut self.counted, now);
        total.replace(self.tenant, before, now);
    }

    fn take_waiting(&mut self) -> Vec<StreamRequest> {
        self.waiting_bytes = 0;
        std::mem::take(&mut self.waiting)
    }

    fn refuse_waiting(&mut self, cx: &mut Context<impl Host>, failure: Failure) {
        for request in self.take_waiting() {
            cx.reply(request.ticket, Err(failure.clone()));
        }
    }

    /// Whether an earlier batch of the same producer waits.
    fn is_behind_another(&self, op: &StreamOp) -> bool {
        let producer = |op: &StreamOp| match op {
            StreamOp::Produce(batches) => Some(batches.producer),
            StreamOp::Append { .. } | StreamOp::State { .. } | StreamOp::Trim(_) => None,
        };
        producer(op).is_some()
            && self
                .waiting
                .iter()
                .any(|it| producer(&it.op) == producer(op))
    }

    /// False if it has to wait until more of the log has been read.
    fn serve(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        request: &StreamRequest,
        is_full: bool,
    ) -> Result<bool, Failure> {
        let (base, tail) = (cx.storage.base(log), cx.storage.tail(log));
        match &request.op {
            StreamOp::Produce(batches) => return self.produce(cx, log, request, batches, None),
            StreamOp::Trim(op) => return self.trim(cx, log, request, op),
            StreamOp::State { key } => match self.index.state(key, base)? {
                Some(at) => answer(
                    cx,
                    log,
                    request,
                    at.as_of.max(at.held_at).map_or(0, |it| it + 1),
                    StreamReply::State(at),
                )?,
                None => return Ok(false),
            },
            StreamOp::Append {
                payloads,
                role,
                expected,
            } => {
                match expected.map_or(Some(true), |it| self.index.is_next(it, base, tail)) {
                    Some(true) => {}
                    Some(false) => {
                        let reply = StreamReply::Mismatch { tail };
                        return answer(cx, log, request, tail, reply).map(|()| true);
                    }
                    None => return Ok(false),
                }
                let commit = payloads
                    .iter()
                    .next()
                    .filter(|_| *role == RecordRole::Commit);
                if commit.is_some_and(|record| is_full && self.index.lacks_key_of(record)) {
                    return Err(Failure::Full(Limit::StateKeys));
                }
                append(cx, log, request, payloads, *role)?;
                if let Some(record) = commit {
                    self.index.on_commit(tail, record, base);
                    self.keep_from(cx, log, tail);
                }
            }
        }
        Ok(true)
    }

    /// `refusal` is the answer to those batches of the request that follow `batches`.
    fn produce(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        request: &StreamRequest,
        batches: &Sequenced,
        refusal: Option<Failure>,
    ) -> Result<bool, Failure> {
        let (base, tail) = (cx.storage.base(log), cx.storage.tail(log));
        let Some(plan) = self
            .index
            .plan(batches, &request.grant.sub, base, cx.agreed.steady_us())
        else {
            return Ok(false);
        };
        let resent = plan.resent_batches();
        if let Some(full) = &request.full_backlog
            && resent < batches.batches.len()
        {
            let refusal = cx.refuse_for_backlog(&request.shard, full.clone());
            if resent == 0 {
                return Err(refusal);
            }
            let resent = Sequenced {
                batches: batches.batches[..resent].to_vec(),
                ..*batches
            };
            return self.produce(cx, log, request, &resent, Some(refusal));
        }
        cx.metrics.producer_duplicates.add(plan.duplicates() as u64);
        let outcomes = plan.outcomes(batches, tail);
        let reply = StreamReply::Produced { outcomes, refusal };
        if plan.records == 0 {
            return answer(cx, log, request, plan.duplicates_end, reply).map(|()| true);
        }
        if cx.has_old_follower(log) {
            return Err(Failure::OldFollower);
        }
        let writer = writer(request, tail + plan.records as u64, reply);
        let payloads = plan.payloads(batches);
        cx.append(
            log,
            request.generation,
            payloads.iter().copied(),
            &plan.labels.runs(),
            writer,
        )?;
        self.index.on_appended(batches, &plan, tail, cx.stamp_us());
        self.keep_from(cx, log, tail);
        Ok(true)
    }
}

pub(super) fn writer(request: &StreamRequest, end: u64, reply: StreamReply) -> Writer {
    let ticket = request.ticket;
    Writer::Stream(Box::new(StreamWrite { ticket, end, reply }))
}

fn append(
    cx: &mut Leading<impl Host>,
    log: LogRef,
    request: &StreamRequest,
    payloads: &Payloads,
    role: RecordRole,
) -> Result<(), Failure> {
    if role != RecordRole::Plain && cx.has_old_follower(log) {
        return Err(Failure::OldFollower);
    }
    let (offset, mut labels) = (cx.storage.tail(log), Labels::default());
    let publisher = Some(request.grant.sub.as_bytes());
    labels.push(0, Mark { role, publisher }, None);
    let writer = writer(
        request,
        offset + payloads.len() as u64,
        StreamReply::Appended { offset },
    );
    cx.append(
        log,
        request.generation,
        payloads.iter(),
        &labels.runs(),
        writer,
    )
    .map(drop)
}

/// Replies once the log is committed up to `end`, without writing.
pub(super) fn answer(
    cx: &mut Leading<impl Host>,
    log: LogRef,
    request: &StreamRequest,
    end: u64,
    reply: StreamReply,
) -> Result<(), Failure> {
    if end <= cx.storage.durable_tail(log) {
        let is_write = reply.is_write();
        cx.acknowledge(log, end, request.ticket, Response::Stream(reply), is_write);
        return Ok(());
    }
    // An append without records ends with the appends before it, and fails if they are undone.
    let writer = writer(request, end, reply);
    cx.append(log, request.generation, std::iter::empty(), &[], writer)
        .map(drop)
}

/// The completion of a [`Writer::Stream`].
pub(crate) fn handle_stream_write(
    cx: &mut Leading<impl Host>,
    write: StreamWrite,
    done: &Completion,
) {
    let StreamWrite { ticket, end, reply } = write;
    match (cx.check_stored(done), reply.is_write()) {
        (Ok(()), is_write) => {
            cx.acknowledge(done.log, end, ticket, Response::Stream(reply), is_write)
        }
        (Err(failure), true) => cx.reply(ticket, Err(failure)),
        (Err(_), false) => cx.reply(ticket, Err(Failure::NotReady)),
    }
}

impl Logs {
    pub(crate) fn handle_stream_request(
        &mut self,
        cx: &mut Leading<impl Host>,
        request: StreamRequest,
    ) {
        let ticket = request.ticket;
        if let Err(failure) = self.try_stream_request(cx, request) {
            cx.reply(ticket, Err(failure));
        }
    }

    fn try_stream_request(
        &mut self,
        cx: &mut Leading<impl Host>,
        request: StreamRequest,
    ) -> Result<(), Failure> {
        cx.check_leads(&request.shard, request.generation)?;
        let log = cx.main_log(&request.shard)?;
        cx.check_settled(log)?;
        let is_full = self.indexes.memory.is_full(cx, log);
        let mut indexed = self.indexes.open(cx, log, request.generation);
        indexed.forget_undone(cx, log);
        let is_write = !matches!(request.op, StreamOp::State { .. });
        if is_write
            && indexed.read.is_none()
            && indexed
                .carry
                .before_write(&indexed.index, cx.storage.base(log))
        {
            self.carry(cx, log);
            indexed = self.indexes.open(cx, log, request.generation);
        }
        let is_blocked = is_write && self.bulk.is_partly_appended(&request.shard)
            || indexed.is_behind_another(&request.op);
        let is_served = !is_blocked && indexed.serve(cx, log, &request, is_full)?;
        if is_served && is_write {
            self.written.add(log, request.op.held_bytes());
        }
        if !is_served {
            let bytes = indexed.waiting_bytes + request.op.held_bytes();
            if indexed.waiting.len() >= MAX_WAITING || bytes > MAX_WAITING_BYTES {
                return Err(Failure::NotReady);
            }
            indexed.waiting_bytes = bytes;
            indexed.waiting.push(request);
        }
        if !is_served && !is_blocked {
            self.indexes.read_on(cx, log);
        }
        self.indexes.account(cx, log);
        Ok(())
    }

    /// Something has changed that requests at this log may wait for.
    pub(super) fn retry_stream_requests(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        let Some(indexed) = self.indexes.by_log.get_mut(&log) else {
            return;
        };
        let is_copying = indexed.carry.is_copying();
        for request in indexed.take_waiting() {
            self.handle_stream_request(cx, request);
        }
        if is_copying {
            self.carry(cx, log);
        }
    }

    pub(crate) fn handle_index_read(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        serial: u64,
        read: ReadResult,
    ) {
        let is_full = self.indexes.memory.is_full(cx, log);
        let indexed = self.indexes.by_log.get_mut(&log);
        if indexed
            .as_ref()
            .is_some_and(|it| it.carry_read == Some(serial))
        {
            return self.handle_carry_read(cx, log, read, is_full);
        }
        let Some(indexed) = indexed.filter(|it| it.read == Some(serial)) else {
            return;
        };
        indexed.read = None;
        match read {
            Ok(batch) if !batch.records.is_empty() => {
                cx.metrics
                    .stream_index_records
                    .add(batch.records.len() as u64);
                indexed.index.on_records(&batch, is_full);
                indexed.hold_retention(cx, log);
            }
            Err(ReadError::Trimmed { .. }) => {}
            Ok(_) | Err(_) => {
                indexed.reads_to_start = false;
                indexed.carry.pause_checkpoint();
                return indexed.refuse_waiting(cx, Failure::NotReady);
            }
        }
        if indexed.reads_to_start {
            self.indexes.read_on(cx, log);
        }
        self.indexes.account(cx, log);
        self.retry_stream_requests(cx, log);
        self.carry(cx, log);
    }

    pub(crate) fn waiting_stream_requests(&self) -> usize {
        self.indexes
            .by_log
            .values()
            .map(|it| it.waiting.len())
            .sum()
    }

    pub(crate) fn requests_waiting_at(&self, log: LogRef) -> usize {
        self.indexes
            .by_log
            .get(&log)
            .map_or(0, |it| it.waiting.len())
    }

    /// Refuses requests that have waited too long, frees deleted keys if memory is short, and lets retention go on.
    pub(crate) fn housekeep(&mut self, cx: &mut Leading<impl Host>, logs: &[LogRef]) {
        // Nothing wakes a trim that waits for the survey of its followers.
        let is_trim = |it: &StreamRequest| matches!(it.op, StreamOp::Trim(_));
        for log in logs {
            let indexed = self.indexes.by_log.get(log);
            if indexed.is_some_and(|it| it.waiting.iter().any(is_trim)) {
                self.retry_stream_requests(cx, *log);
            }
        }
        let Indexes { by_log, memory, .. } = &mut self.indexes;
        for log in logs {
            let Some(indexed) = by_log.get_mut(log) else {
                continue;
            };
            // All together, so that no batch overtakes a refused one.
            if indexed
                .waiting
                .iter()
                .any(|it| cx.now - it.since >= MAX_WAIT)
            {
                indexed.reads_to_start = indexed.read.is_some();
                indexed.refuse_waiting(cx, Failure::NotReady);
            }
            let is_short = memory.is_full(cx, *log);
            let is_trimmed = cx.storage.base(*log) > indexed.base;
            let reads_again = match indexed.index.lacks_keys() {
                true => is_trimmed || !is_short,
                false => is_trimmed && is_short && indexed.index.is_sparse(),
            };
            if reads_again && indexed.waiting.is_empty() {
                indexed.reset(cx, *log);
                indexed.recount(memory);
            }
        }
        cx.metrics.producers.set(memory.producers.total() as u64);
        cx.metrics
            .stream_state_bytes
            .set(memory.state_bytes.total() as u64);
        self.carry_due(cx, logs);
        self.delete_trimmed(cx, logs);
    }
}

impl Indexes {
    /// The index of a log that this broker leads, made at first use.
    pub(super) fn open(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        generation: Generation,
    ) -> &mut Indexed {
        let limits = cx.limits.stream_index;
        self.by_log.entry(log).or_insert_with(|| {
            // The scan counts what this broker has appended as a follower.
            cx.plain_tail(log).take_backlog();
            Indexed {
                index: StreamIndex::new(cx.take_inherited_end(log, generation), limits),
                carry: Carry::default(),
                tenant: cx.tenant_of_log(log).unwrap_or_default(),
                counted: Memory::default(),
                undos: cx.storage.undos(),
                base: cx.storage.base(log),
                read: None,
                carry_read: None,
                reads_to_start: false,
                waiting: Vec::new(),
                waiting_bytes: 0,
            }
        })
    }

    /// Starts the next read, unless one is in flight or the log below is not durable yet.
    pub(super) fn read_on(&mut self, cx: &mut Context<impl Host>, log: LogRef) {
        let (Some(indexed), Some(shard)) = (self.by_log.get_mut(&log), cx.shard_of(log).cloned())
        else {
            return;
        };
        if indexed.read.is_some() || indexed.index.unread_end() > cx.storage.durable_tail(log) {
            return;
        }
        if let Some(from) = indexed.index.next_read(cx.storage.base(log)) {
            self.last_read += 1;
            let serial = *indexed.read.insert(self.last_read);
            cx.read_disk(
                &shard,
                log,
                from,
                indexed.index.read_bytes(CHUNK_BYTES),
                Reader::Index { log, serial },
            );
        }
    }

    /// Updates the totals. Past the bound, the largest shard of the tenant with the most producers forgets some.
    pub(super) fn account(&mut self, cx: &Context<impl Host>, log: LogRef) {
        if let Some(indexed) = self.by_log.get_mut(&log) {
            indexed.recount(&mut self.memory);
        }
        while self.memory.producers.total() > cx.limits.stream_index.producers {
            let tenant = self.memory.producers.largest();
            let Some(largest) = self
                .by_log
                .values_mut()
                .filter(|it| it.tenant == tenant)
                .max_by_key(|it| it.counted.producers)
            else {
                return;
            };
            let before = self.memory.producers.total();
            largest.index.forget_oldest_producers();
            largest.recount(&mut self.memory);
            cx.metrics
                .producers_forgotten
                .add((before - self.memory.producers.total()) as u64);
        }
    }

    /// Drops the indexes of shards that are led elsewhere: their logs may be rewritten. The others
    /// keep their holds, which a catalog resets.
    pub(super) fn handle_catalog(&mut self, cx: &mut Context<impl Host>) {
        self.by_log.retain(|log, indexed| {
            let is_led = cx.shard_of(*log).is_some_and(|shard| cx.is_leader(shard));
            if is_led {
                indexed.hold_retention(cx, *log);
            } else {
                indexed.refuse_waiting(cx, Failure::Moved);
                cx.storage.exempt_from_limit(*log, 0);
                self.memory
                    .replace(indexed.tenant, indexed.counted, Memory::default());
            }
            is_led
        });
    }
}
