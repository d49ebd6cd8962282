//! The logs a core has open, and whose each write and disk read in flight is.
//!
//! Tenants share the append queue. The broker's bookkeeping has room beyond it.

use std::ops::Range;
use std::sync::Arc;

use felix_uring_catalog::NameMap;
use felix_uring_machines::digest::Digester;
use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::shares::{Pool, Tenant};
use felix_uring_machines::stream::{HeadTrim, Labels, PlainTail};
use felix_uring_protocol::ids::{Generation, Offset, ShardId, ShardKind};
use felix_uring_protocol::wire::internal::FetchAnswer;
use storage_uring::format::record::RECORD_HEADER_BYTES;
use storage_uring::{
    Append, AppendError, Completion, ControlEvent, LogError, LogKind, LogName, LogRef, ReadBatch,
    ReadError, ReserveUse,
};

use super::{Context, Failure, Slots, StreamReply, Ticket, WatchRead};
use crate::event_loop::host::{Host, Storage};
use crate::shared::ShardFailure;

pub(crate) enum Writer {
    /// A batch; or the last piece of one, with the offset of the first piece.
    Publish(Ticket, Option<Offset>),
    Stream(Box<StreamWrite>),
    /// Copies of a stream's state and producers.
    Copies,
    /// The records below the floor of a stream are deleted.
    Floor,
    /// An earlier piece of a large batch.
    Piece {
        batch: u64,
    },
    Cache {
        write: u64,
    },
    /// The compaction pass with this serial number trims the log.
    Trim(u64),
    Replica {
        replica: u64,
        work: u64,
    },
    /// The generation record of a replicated shard.
    Leader {
        led: u64,
        epoch: u64,
    },
    /// The generation record of a log without followers.
    Generation(Generation),
    /// A log that this broker no longer needs is fenced, emptied, or placed for the next use of its name.
    Emptied,
    /// A block of a restore, or the start of its log.
    Restore(Ticket),
    /// A write that was answered while it waited for a stalled disk.
    Abandoned,
    /// A patch of the repair with this id.
    Repair(u64),
    /// A patch for records whose loss an operator has accepted.
    Placeholders(Ticket),
}

/// A reply that is due once the log is committed up to `end`.
pub(crate) struct StreamWrite {
    pub ticket: Ticket,
    pub end: u64,
    pub reply: StreamReply,
}

/// Whose disk read it is.
pub(crate) enum Reader {
    /// A subscriber's or a group's. `end` is what it could see when it asked: by the time the disk
    /// answers, this broker may have lost the shard and its commit offset.
    Request {
        ticket: Ticket,
        end: u64,
        is_shared: bool,
    },
    /// The same of a cache's watcher, and of all that wait at a log.
    Watcher {
        ticket: Ticket,
        request: WatchRead,
        end: u64,
    },
    Watchers {
        log: LogRef,
        from: u64,
        end: u64,
    },
    /// For the producers and the state of a stream.
    Index {
        log: LogRef,
        serial: u64,
    },
    /// For the newest head trim of a stream.
    Floor {
        log: LogRef,
        serial: u64,
    },
    /// For the sizes of a work queue's unfinished records.
    Backlog {
        log: LogRef,
    },
    /// For the time of the record to which a work queue's group is to go back.
    RewindTarget {
        log: LogRef,
        offset: u64,
    },
    /// For the backlog that an operator's change would cause.
    PlannedBacklog,
    /// For the time of a group's oldest unfinished record.
    GroupAge {
        log: LogRef,
        offset: u64,
    },
    Cache {
        read: u64,
    },
    Replica {
        replica: u64,
        work: u64,
    },
    Leader {
        fetch: u64,
    },
    Backup(Ticket, BackupRead),
    Fetch(Box<Fetch>),
    Repair(u64),
    /// For the time of the record next to these lost ones.
    BesideLoss(Ticket, Box<(ReplicaLogKey, LogRef, Range<u64>)>),
    /// For the age of the last record that a follower lacks.
    BeforeStart {
        led: u64,
        epoch: u64,
    },
}

/// A backup's read from a shard that this broker led at `generation`, of records below `end`.
pub(crate) struct BackupRead {
    pub shard: Arc<ShardId>,
    pub generation: Generation,
    pub log: LogRef,
    pub end: u64,
}

/// A peer's read of the records below `end`, which may take several reads from the disk.
pub(crate) struct Fetch {
    pub ticket: Ticket,
    pub key: ReplicaLogKey,
    pub log: LogRef,
    pub end: u64,
    /// The size of the next read.
    pub max_bytes: usize,
    /// `None` if the records themselves are wanted.
    pub digester: Option<Digester>,
    /// The replica's offsets when the request came, and what has been read since.
    pub answer: FetchAnswer,
}

pub(crate) type ReadResult = Result<ReadBatch, ReadError>;

#[derive(Default)]
pub(super) struct LogIo {
    main_logs: NameMap<Arc<ShardId>, LogRef>,
    shards: NameMap<LogRef, Arc<ShardId>>,
    failures: NameMap<Arc<ShardId>, ShardFailure>,
    /// Each with the bytes that it counts as in `queued_bytes`.
    writes: Slots<(Writer, LogRef, Tenant, usize)>,
    /// Counted only while there are several tenants.
    queued_bytes: Pool,
    /// The part of `queued_bytes` that other leaders have sent.
    replicated_bytes: Pool,
    /// By the index of the log.
    plain_tails: Vec<PlainTail>,
    /// The storage's count when the disk watch was last told of it.
    device_writes: u64,
    /// The logs whose trim was queued in this turn.
    queued_trims: Vec<LogRef>,
}

impl LogIo {
    /// The bytes that wait for the disk in the tenant's shards that this core leads.
    pub(super) fn led_bytes(&self, tenant: Tenant) -> usize {
        self.queued_bytes.held_by(tenant) - self.replicated_bytes.held_by(tenant)
    }
}

impl<H: Host> Context<H> {
    /// The log of a shard's records or values, opened at first use.
    pub(crate) fn main_log(&mut self, shard: &Arc<ShardId>) -> Result<LogRef, Failure> {
        if let Some(log) = self.find_main_log(shard) {
            return Ok(log);
        }
        let kind = match shard.kind {
            ShardKind::Stream => LogKind::Stream,
            ShardKind::Cache => LogKind::Cache,
        };
        let log = self.open_log(shard, kind)?;
        self.apply_retention(shard, log);
        let is_used =
            self.storage.tail(log) > self.storage.base(log) || self.storage.damage(log).is_some();
        if kind == LogKind::Stream && is_used {
            self.owe_search(log);
        }
        self.io.shards.insert(log, Arc::clone(shard));
        self.io.main_logs.insert(Arc::clone(shard), log);
        Ok(log)
    }

    /// A log that cannot be opened fails its shard.
    pub(crate) fn open_log(
        &mut self,
        shard: &Arc<ShardId>,
        kind: LogKind,
    ) -> Result<LogRef, Failure> {
        let log = self.storage.open_log(&log_name(shard, kind));
        let log = log.map_err(|error| self.fail_shard(shard, &error))?;
        self.note_held(shard, kind, log);
        Ok(log)
    }

    /// The storage has closed a log of a removed shard, and may give its index to another.
    pub(crate) fn forget_log(&mut self, shard: &Arc<ShardId>, log: LogRef) {
        if self.io.shards.remove(&log).is_some() {
            self.io.main_logs.remove(shard);
        }
        *self.plain_tail(log) = PlainTail::default();
        self.floors.forget(log);
        if self.held.forget(shard, log) {
            self.state.forget_accepted(shard);
        }
    }

    pub(crate) fn find_main_log(&self, shard: &ShardId) -> Option<LogRef> {
        self.io.main_logs.get(shard).copied()
    }

    pub(crate) fn main_logs(&self) -> impl Iterator<Item = (&Arc<ShardId>, LogRef)> {
        self.io.main_logs.iter().map(|(shard, log)| (shard, *log))
    }

    /// The shard whose main log this is.
    pub(crate) fn shard_of(&self, log: LogRef) -> Option<&Arc<ShardId>> {
        self.io.shards.get(&log)
    }

    pub(crate) fn fail_shard(&mut self, shard: &Arc<ShardId>, error: &LogError) -> Failure {
        tracing::error!(%shard, %error, "a shard cannot be served; the others go on");
        let failure = ShardFailure {
            shard: format!("{shard:#}"),
            error: error.to_string(),
            remedy: "run `felix-uring log verify` on the data directory, then restore a backup, let a replica lead, or run `felix-uring log accept-loss`".to_owned(),
        };
        self.io.failures.insert(Arc::clone(shard), failure);
        Failure::LogFailed
    }

    /// Forgets the failures of shards that were removed or moved away. One that comes back has other logs.
    pub(super) fn forget_failures(&mut self) {
        self.io.failures.retain(|shard, _| {
            let route = self.routes.shard(shard);
            route.is_some_and(|route| route.is_local || route.is_follower)
        });
    }

    pub(crate) fn has_failed(&self, shard: &ShardId) -> bool {
        !self.io.failures.is_empty() && self.io.failures.contains_key(shard)
    }

    pub(crate) fn shard_failures(&self) -> impl Iterator<Item = &ShardFailure> {
        self.io.failures.values()
    }

    /// Queues records. Unless they are refused, the writer gets their completion.
    pub(crate) fn write<'a>(
        &mut self,
        log: LogRef,
        generation: Generation,
        records: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        labels: &[(usize, &[u8])],
        writer: Writer,
    ) -> Result<Range<u64>, AppendError> {
        let stamp = (generation, self.stamp_us());
        let offsets = self.write_at(log, stamp, records.clone(), labels, writer)?;
        self.keepers.on_appended(log, offsets.start, records);
        Ok(offsets)
    }

    /// The same for records that have their time.
    pub(crate) fn write_at<'a>(
        &mut self,
        log: LogRef,
        (Generation(generation), now_us): (Generation, u64),
        records: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        labels: &[(usize, &[u8])],
        writer: Writer,
    ) -> Result<Range<u64>, AppendError> {
        let reserve = match self.storage.is_out_of_segments() {
            true => self.reserve_use(log, records.clone(), labels, &writer),
            false => None,
        };
        let (tenant, bytes) = self.queue_share(log, records.clone())?;
        self.io.queued_bytes.take(tenant, bytes);
        if matches!(writer, Writer::Replica { .. }) {
            self.io.replicated_bytes.take(tenant, bytes);
        }
        let is_own = matches!(writer, Writer::Stream(_));
        let token = self.io.writes.insert((writer, log, tenant, bytes));
        self.write_counts.begin();
        let mut plain = (!labels.is_empty()).then(|| std::mem::take(self.plain_tail(log)));
        let append = |labels: &[(usize, &[u8])]| {
            let append = |reserve| {
                self.storage.append(Append {
                    log,
                    generation,
                    time_us: now_us,
                    payloads: records.clone(),
                    labels,
                    reserve,
                    token,
                })
            };
            match append(reserve) {
                Err(AppendError::Overloaded) if self.tenant_of_log(log).is_none() => {
                    append(Some(ReserveUse::Essential))
                }
                queued => queued,
            }
        };
        // Only the records of streams have labels.
        let queued = match &mut plain {
            Some(plain) => {
                let end = (self.storage.tail(log), self.storage.undos());
                let hint_bytes = self.limits.stream_index.hint_bytes;
                plain.append(end, hint_bytes, records.clone(), labels, append)
            }
            None => append(labels),
        };
        if let Some(plain) = plain {
            *self.plain_tail(log) = plain;
            if let Some(trim) = HeadTrim::among(records, labels).filter(|_| queued.is_ok()) {
                self.note_trim(log, trim, token, is_own);
            }
        }
        queued.inspect_err(|_| self.cancel_write(token))
    }

    pub(crate) fn plain_tail(&mut self, log: LogRef) -> &mut PlainTail {
        let tails = &mut self.io.plain_tails;
        if tails.len() <= log.index() {
            tails.resize(log.index() + 1, PlainTail::default());
        }
        &mut tails[log.index()]
    }

    /// What records take of their tenant's share of the append queue.
    fn queue_share<'a>(
        &self,
        log: LogRef,
        records: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(Tenant, usize), AppendError> {
        let shared = self.has_several_tenants().then(|| self.tenant_of_log(log));
        let Some(tenant) = shared.flatten() else {
            return Ok((Tenant::NONE, 0));
        };
        let bytes = records.map(|it| it.len() + RECORD_HEADER_BYTES).sum();
        let (pool, cap) = (
            &self.io.queued_bytes,
            self.cap(self.storage.max_queued_bytes()),
        );
        match pool.held_by(tenant) == 0 || pool.fits(tenant, bytes, cap) {
            true => Ok((tenant, bytes)),
            false => Err(AppendError::Overloaded),
        }
    }

    /// The same for a control event.
    pub(crate) fn write_event(
        &mut self,
        log: LogRef,
        event: ControlEvent<'_>,
        writer: Writer,
    ) -> Result<(), AppendError> {
        let token = self.io.writes.insert((writer, log, Tenant::NONE, 0));
        self.write_counts.begin();
        let queued = self.storage.control(log, event, self.wall_us, token);
        match (event, &queued) {
            (ControlEvent::Truncate(tail), Ok(())) => self.forget_trims_from(log, tail),
            (ControlEvent::Place(_), Ok(())) => self.forget_trims_from(log, 0),
            (ControlEvent::Base(_), Ok(())) => self.io.queued_trims.push(log),
            _ => {}
        }
        queued.inspect_err(|_| self.cancel_write(token))
    }

    /// The next log whose head is about to be deleted.
    pub(crate) fn poll_queued_trim(&mut self) -> Option<LogRef> {
        self.io.queued_trims.pop()
    }

    fn cancel_write(&mut self, token: u64) {
        self.remove_write(token);
        self.write_counts.cancel();
    }

    /// The token and the log of each write in flight.
    pub(crate) fn writes_in_flight(&self) -> Vec<(u64, LogRef)> {
        let logs = self.io.writes.values().map(|it| it.1);
        self.io.writes.tokens().into_iter().zip(logs).collect()
    }

    pub(crate) fn writer_mut(&mut self, token: u64) -> Option<&mut Writer> {
        Some(&mut self.io.writes.get_mut(token)?.0)
    }

    /// The same for records that replace a log's damaged ones from an offset on.
    pub(crate) fn write_patch<'a>(
        &mut self,
        at: (LogRef, u64),
        records: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        labels: &Labels,
        writer: Writer,
    ) -> Result<(), AppendError> {
        let time_us = labels.latest_time_us().unwrap_or_else(|| self.stamp_us());
        let token = self.io.writes.insert((writer, at.0, Tenant::NONE, 0));
        self.write_counts.begin();
        let queued = self
            .storage
            .patch(at, time_us, records, &labels.runs(), token);
        queued.inspect_err(|_| self.cancel_write(token))
    }

    /// Loads the writers of these completions into the CPU's cache. In a loop this short the misses overlap.
    pub(crate) fn prefetch_writers(&self, completions: &[Completion]) {
        for done in completions {
            self.io.writes.prefetch(done.token);
        }
    }

    /// Call it when the write has completed.
    pub(crate) fn take_writer(&mut self, token: u64) -> Option<Writer> {
        self.remove_write(token)
            .inspect(|_| self.write_counts.end())
    }

    /// Shows the disk watch that the device works, even if no append has completed because the oldest is large.
    pub(crate) fn note_device_progress(&mut self) {
        let device_writes = self.storage.device_writes();
        if device_writes != self.io.device_writes {
            self.io.device_writes = device_writes;
            self.write_counts.begin();
            self.write_counts.end();
        }
    }

    #[inline(always)]
    fn remove_write(&mut self, token: u64) -> Option<Writer> {
        let (writer, _, tenant, bytes) = self.io.writes.remove(token)?;
        self.io.queued_bytes.release(tenant, bytes);
        if matches!(writer, Writer::Replica { .. }) {
            self.io.replicated_bytes.release(tenant, bytes);
        }
        Some(writer)
    }

    pub(crate) fn pending_writes(&self) -> usize {
        self.io.writes.len()
    }
}

/// The records of a batch that lie below `end`.
pub(crate) fn clip(mut batch: ReadBatch, end: u64) -> ReadBatch {
    if batch.next_offset > end {
        let kept = end.saturating_sub(batch.first_offset);
        batch.records.truncate(kept as usize);
        batch.next_offset = batch.first_offset + batch.records.len() as u64;
    }
    batch
}

pub(crate) fn log_name(shard: &ShardId, kind: LogKind) -> LogName {
    LogName {
        kind,
        tenant: shard.tenant.as_str().to_owned(),
        namespace: shard.namespace.as_str().to_owned(),
        name: shard.name.as_str().to_owned(),
        shard: shard.shard,
    }
}
