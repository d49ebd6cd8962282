//! The event loop's `Storage` trait, implemented on the simulated disk.

use std::cell::RefMut;
use std::ops::Range;

use bytes::Bytes;
use felix_uring_engine::event_loop::host::Storage;
use felix_uring_protocol::ids::{ShardId, ShardKind};
use storage_uring::machine::CommitMachine;
use storage_uring::offsets::Offsets;
use storage_uring::sim::violation::broken;
use storage_uring::{
    Append, AppendError, Completion, ControlEvent, LogError, LogKind, LogName, LogRef, LogView,
    Loss, MachineStats, ReadBatch, ReadError, RecentRecord, Retention, StorageStats, Trim,
};

use super::delegate::{common_storage_methods, to_machine};
use super::machine::{Disk, Observed, SimStorage, key_of, number};
use super::{Change, LogKey, Operation, SimLog};
use crate::catalog::node_index;

/// How the storage and the catalog name a [`SimLog`].
#[derive(Clone, Copy)]
pub(super) struct Kinds {
    pub log: SimLog,
    stored: LogKind,
    /// The kind of shard that has this log.
    shard: ShardKind,
}

const fn kinds(log: SimLog, stored: LogKind, shard: ShardKind) -> Kinds {
    Kinds { log, stored, shard }
}

/// A row for each [`SimLog`], in declaration order.
pub(super) const KINDS: [Kinds; 5] = [
    kinds(SimLog::Stream, LogKind::Stream, ShardKind::Stream),
    kinds(SimLog::Cache, LogKind::Cache, ShardKind::Cache),
    kinds(SimLog::GroupCursors, LogKind::Cursors, ShardKind::Stream),
    kinds(
        SimLog::GroupDeadLetters,
        LogKind::DeadLetters,
        ShardKind::Stream,
    ),
    kinds(SimLog::Counters, LogKind::Counters, ShardKind::Cache),
];

impl Disk {
    pub(super) fn key(&self, log: LogRef) -> LogKey {
        key_of(self.sim.machine.log_name(log).shard)
    }

    fn number_of(&self, name: &LogName) -> Option<u32> {
        let Kinds {
            log, shard: kind, ..
        } = KINDS.into_iter().find(|row| row.stored == name.kind)?;
        let is_named = |id: &ShardId| {
            (id.kind, id.shard, id.name.as_str()) == (kind, name.shard, &name.name)
                && id.tenant.as_str() == name.tenant
        };
        let shard = self.shards.iter().position(is_named)?;
        Some(number(LogKey { shard, log }))
    }

    fn name(&self, log: LogRef) -> LogName {
        let key = self.key(log);
        let id = &self.shards[key.shard];
        LogName {
            kind: KINDS[key.log as usize].stored,
            tenant: id.tenant.as_str().into(),
            namespace: id.namespace.as_str().into(),
            name: id.name.as_str().into(),
            shard: id.shard,
        }
    }

    fn count_read(&self, batch: &ReadBatch) {
        self.steps.add(batch.records.iter().map(Bytes::len).sum());
    }

    pub(super) fn read(
        &mut self,
        log: LogRef,
        offset: u64,
        max_bytes: usize,
    ) -> Result<ReadBatch, ReadError> {
        let (key, base) = (self.key(log), self.sim.machine.base(log));
        if self.sim.machine.damage(log).is_some() {
            return Err(ReadError::LogDamaged);
        }
        if offset < base {
            return Err(ReadError::Trimmed { offset, base });
        }
        let batch = self.sim.read(log, offset, max_bytes).inspect_err(|error| {
            if !self.rotten.contains(&key) {
                broken(5, format_args!("{key:?} at {offset}: {error}"));
            }
        })?;
        self.observed.push_back(Observed::Read(key, batch.clone()));
        Ok(batch)
    }
}

impl SimStorage {
    fn machine(&self) -> RefMut<'_, CommitMachine> {
        RefMut::map(self.disk(), |disk| &mut disk.sim.machine)
    }
}

impl Storage for SimStorage {
    common_storage_methods!();

    fn open_log(&self, name: &LogName) -> Result<LogRef, LogError> {
        let mut disk = self.disk();
        let number = disk.number_of(name).expect("a shard of the catalog");
        Ok(disk.sim.log(number))
    }

    fn holds(&self, name: &LogName) -> bool {
        let disk = self.disk();
        disk.number_of(name)
            .is_some_and(|number| disk.sim.logs.contains_key(&number))
    }

    fn recovered_logs(&self) -> Vec<LogName> {
        let disk = self.disk();
        disk.sim.logs.values().map(|log| disk.name(*log)).collect()
    }

    fn close_log(&self, log: LogRef, time_us: u64) -> bool {
        let sim = &mut self.disk().sim;
        let name = sim.machine.log_name(log).clone();
        let is_done = sim.machine.close_log(log, time_us, sim.now_us);
        if sim.machine.find_log(&name) == Ok(None) {
            sim.logs.remove(&name.shard);
        }
        is_done
    }

    fn is_full(&self) -> bool {
        self.disk().is_full
    }

    fn append<'a>(
        &self,
        append: Append<'_, impl ExactSizeIterator<Item = &'a [u8]> + Clone>,
    ) -> Result<Range<u64>, AppendError> {
        let key = self.key(append.log);
        let first = self.tail(append.log);
        for payload in append.payloads.clone() {
            self.disk().steps.add(payload.len());
        }
        let change = Change::Append {
            generation: append.generation,
            first,
            records: append.payloads.map(Bytes::copy_from_slice).collect(),
        };
        let labels = append.labels.iter().map(|(at, it)| (*at, it.to_vec()));
        self.disk().submit(Operation {
            key,
            change,
            token: append.token,
            time_us: Some(append.time_us),
            labels: labels.collect(),
        })?;
        Ok(first..self.tail(append.log))
    }

    fn control(
        &self,
        log: LogRef,
        event: ControlEvent<'_>,
        _now_us: u64,
        token: u64,
    ) -> Result<(), AppendError> {
        let change = match event {
            ControlEvent::Truncate(to) => Change::Truncate { to },
            ControlEvent::Place(base) => Change::Place { base },
            ControlEvent::Base(base) => Change::RaiseBase { base },
            ControlEvent::Accept(generation) => Change::Accept { generation },
            ControlEvent::Begin { generation, leader } => Change::Begin {
                generation,
                leader: node_index(leader),
            },
        };
        let key = self.key(log);
        self.disk().submit(Operation::new(key, change, token))
    }

    /// Does nothing: the simulator itself starts the queued writes after each turn.
    fn kick(&self) {}

    fn poll_completions(&self, out: &mut Vec<Completion>) {
        let mut disk = self.disk();
        disk.collect();
        out.append(&mut disk.completions);
    }

    fn read_recent_range(
        &self,
        log: LogRef,
        offsets: Range<u64>,
        max_bytes: usize,
    ) -> Option<ReadBatch> {
        let batch = self.machine().read_recent_range(log, offsets, max_bytes)?;
        self.disk().count_read(&batch);
        let read = Observed::Read(self.key(log), batch.clone());
        self.disk().observed.push_back(read);
        Some(batch)
    }

    fn visit_newest(
        &self,
        log: LogRef,
        from: u64,
        max_bytes: usize,
        each: impl FnMut(RecentRecord<'_>),
    ) -> Option<u64> {
        let end = self
            .disk()
            .sim
            .machine
            .visit_newest(log, from, max_bytes, each)?;
        // The checkers see it as a read.
        let read = self.read_recent(log, from, usize::MAX);
        assert_eq!(
            read.map(|batch| batch.next_offset),
            Some(end),
            "I92: another end than that of a read"
        );
        Some(end)
    }

    fn is_newest_within(&self, log: LogRef, from: u64, max_bytes: usize) -> bool {
        self.machine().is_newest_within(log, from, max_bytes)
    }

    fn start_read(&self, log: LogRef, from: u64, max_bytes: usize, ticket: u64) {
        self.disk().reads.push((log, from, max_bytes, ticket));
    }

    fn poll_read(&self) -> Option<(u64, Result<ReadBatch, ReadError>)> {
        let (ticket, read) = self.disk().finished_reads.pop_front()?;
        read.iter().for_each(|batch| self.disk().count_read(batch));
        Some((ticket, read))
    }

    fn set_retention_time(&self, time_us: u64) {
        let mut disk = self.disk();
        disk.retention_origin_us = time_us - disk.sim.now_us;
    }

    fn retention_due(&self, log: LogRef) -> u64 {
        let due = self.disk().due.get(&log).copied();
        due.map_or(0, |due| self.durable_tail(log).min(due))
    }

    /// Small, so that reads have to queue.
    fn queue_depth(&self) -> usize {
        8
    }

    fn max_queued_bytes(&self) -> usize {
        1 << 20
    }

    fn stats(&self) -> StorageStats {
        StorageStats {
            machine: self.machine_stats(),
            failure: self.failure(),
            ..StorageStats::default()
        }
    }

    fn damaged_logs(&self) -> Vec<(LogName, String)> {
        let disk = self.disk();
        let damaged = disk.sim.machine.damaged_logs();
        damaged
            .map(|(log, why)| (disk.name(log), why.to_owned()))
            .collect()
    }

    fn patch<'a>(
        &self,
        at: (LogRef, u64),
        time_us: u64,
        payloads: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        labels: &[(usize, &[u8])],
        token: u64,
    ) -> Result<(), AppendError> {
        let mut disk = self.disk();
        if disk.is_full || disk.unpatchable == Some(disk.key(at.0)) {
            return Err(AppendError::DiskFull);
        }
        let times = (time_us, disk.sim.now_us);
        disk.sim
            .machine
            .patch(at, times, payloads.clone(), labels, token)?;
        disk.patches.insert(token);
        // A patch must hold what a read would have returned.
        let records = Vec::from_iter(payloads.map(Bytes::copy_from_slice));
        let read = Observed::Read(
            disk.key(at.0),
            ReadBatch {
                records,
                ..ReadBatch::empty_at(at.1)
            },
        );
        disk.observed.push_back(read);
        Ok(())
    }

    /// The simulator corrupts no header, so damage can always be attributed to a log.
    fn unattributed_loss(&self) -> Option<String> {
        None
    }
}
