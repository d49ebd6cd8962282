//! Records of which no replica has a good copy. Once an operator accepts their loss, the leader stores placeholders at
//! their offsets, and the followers fetch those like any other repair.

use std::ops::Range;

use felix_uring_machines::repair::placeholders;
use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::replication::types::log_word;
use felix_uring_machines::stream::Label;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::wire::internal::FetchAnswer;
use storage_uring::offsets::Offsets;
use storage_uring::{LogRef, ReadError};

use super::{Job, Purpose};
use crate::event_loop::EventLoop;
use crate::event_loop::context::{Failure, ReadResult, Reader, Response, Ticket, Writer};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::refusal;
use crate::shared::ShardFailure;

/// The most placeholders that one request writes.
const MAX_PLACEHOLDERS: u64 = 8192;
/// The most ranges in one message for operators.
const MAX_NAMED: usize = 16;

fn failure(key: &ReplicaLogKey, lost: &Offsets) -> ShardFailure {
    let named = Vec::from_iter(lost.iter().take(MAX_NAMED));
    let log = log_word(key.log);
    ShardFailure {
        shard: format!("{:#}", key.shard),
        error: format!(
            "its {log} log is damaged, and no replica has a good copy of offsets {named:?}"
        ),
        remedy: format!(
            "put a disk back or restore a backup, or see what giving them up costs: `felix-uring cluster accept-loss {} --dry-run`",
            Name::of(&key.shard)
        ),
    }
}

impl<H: Host> EventLoop<H> {
    pub(super) fn note_lost(&mut self, job: &Job, mut lost: Offsets) {
        if let Some(base) = self.follower.handle_lost(&mut self.cx, &job.key, &lost) {
            let records = lost.remove_below(base);
            tracing::warn!(log = %job.key, records, base, "damaged records that the leader has already trimmed are trimmed here too; check this disk");
        }
        let state = self
            .repairs
            .logs
            .entry((job.log, Purpose::Own))
            .or_default();
        if !lost.is_empty() && lost != state.lost {
            let ShardFailure {
                shard,
                error,
                remedy,
            } = failure(&job.key, &lost);
            tracing::error!(shard, error, remedy, "records are lost");
        }
        state.lost = lost;
    }

    /// What the last pass found lost, as far as it is still unreadable.
    fn lost(&self, log: LogRef) -> Offsets {
        let state = self.repairs.logs.get(&(log, Purpose::Own));
        state
            .map(|state| state.lost.intersection(&self.unreadable(log)))
            .unwrap_or_default()
    }

    /// Lists the lost records for the status, and updates the metrics of repairs.
    pub(in super::super) fn report_losses(&self) -> Vec<ShardFailure> {
        let (mut failures, mut records) = (Vec::new(), 0);
        for (key, log) in self.damaged_logs() {
            let lost = self.lost(log);
            records += lost.count();
            failures.extend((!lost.is_empty()).then(|| failure(&key, &lost)));
        }
        let health = self.cx.state.metrics().health(self.cx.index.into());
        health.lost_records.set(records);
        health.repaired_records.set_total(self.repairs.repaired);
        failures
    }

    /// The first range of lost records from `from` on, as `base..next`; empty if there is none.
    pub(in super::super) fn next_loss(
        &self,
        key: &ReplicaLogKey,
        log: Option<LogRef>,
        from: u64,
    ) -> Result<FetchAnswer, Failure> {
        if !self.cx.is_leader(&key.shard) {
            return Err(Failure::Moved);
        }
        let lost = log.map(|it| self.lost(it)).unwrap_or_default();
        let range = lost.within(from..u64::MAX).next().unwrap_or_default();
        Ok(FetchAnswer {
            base: range.start,
            next: range.end,
            is_damaged: log.is_some_and(|it| self.cx.storage.damage(it).is_some()),
            is_unreadable: log.is_some_and(|log| self.unreadable(log) != lost),
            ..FetchAnswer::default()
        })
    }

    /// Placeholders get the time of the record before them, because searches by time expect times to ascend.
    pub(in super::super) fn accept_loss(
        &mut self,
        ticket: Ticket,
        key: ReplicaLogKey,
        log: LogRef,
        offsets: Range<u64>,
    ) {
        let before = offsets
            .start
            .checked_sub(1)
            .filter(|it| *it >= self.cx.storage.base(log));
        let (shard, from) = (key.shard.clone(), before.unwrap_or(offsets.end));
        let reader = Reader::BesideLoss(ticket, Box::new((key, log, offsets)));
        self.cx.read_disk(&shard, log, from, 1, reader);
    }

    pub(in super::super) fn write_placeholders(
        &mut self,
        ticket: Ticket,
        (key, log, offsets): (ReplicaLogKey, LogRef, Range<u64>),
        neighbour: ReadResult,
    ) {
        let lost = match self.next_loss(&key, Some(log), offsets.start) {
            Ok(_) if neighbour == Err(ReadError::Overloaded) => {
                return self.cx.reply(ticket, Err(Failure::NotReady));
            }
            Ok(it) if it.base == offsets.start && it.base < it.next.min(offsets.end) => it,
            other => {
                return self
                    .cx
                    .reply(ticket, other.map(|_| Response::Fetched(Box::default())));
            }
        };
        let offsets = lost.base..lost.next.min(offsets.end).min(lost.base + MAX_PLACEHOLDERS);
        let time_us = neighbour
            .iter()
            .flat_map(Label::of_each)
            .next()
            .map(|it| it.time_us);
        let (records, labels) = placeholders(
            key.log,
            offsets.clone(),
            time_us.unwrap_or_else(|| self.cx.stamp_us()),
        );
        let records = records.iter().map(|it| &it[..]);
        match self.cx.write_patch(
            (log, offsets.start),
            records,
            &labels,
            Writer::Placeholders(ticket),
        ) {
            Ok(()) => {
                tracing::warn!(log = %key, ?offsets, "an operator has accepted the loss of records")
            }
            Err(error) => {
                let failure = refusal(&self.cx.metrics, &error);
                self.cx.reply(ticket, Err(failure));
            }
        }
    }

    pub(in super::super) fn handle_placeholders(
        &mut self,
        ticket: Ticket,
        done: &storage_uring::Completion,
    ) {
        // What is in memory may rest on the lost records.
        self.caches
            .reload(&mut self.leader.with(&mut self.cx), done.log);
        self.logs.reindex(&self.cx, done.log);
        let answer = FetchAnswer {
            base: done.range.start,
            next: done.range.end,
            ..FetchAnswer::default()
        };
        let reply = done.result.map(|()| Response::Fetched(Box::new(answer)));
        self.cx
            .reply(ticket, reply.map_err(|_| Failure::StorageFailed));
    }
}
