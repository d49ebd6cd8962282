//! What a group's machine wants: reads of the stream, writes to the group's two logs, answers, a timer.
//!
//! Reads and writes are requests to this very core.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_machines::MonoTime;
use felix_uring_machines::cache::{CacheLog, CacheRequest, Operation};
use felix_uring_machines::group::entry::{DeadEntry, dead_key};
use felix_uring_machines::group::{Group, GroupAction, GroupRefusal, GroupReply};
use felix_uring_machines::stream::{Label, into_events};
use storage_uring::{LogRef, ReadBatch};

use super::reads::MAX_KEPT_BYTES;
use super::{Caches, Groups, wall_ms};
use crate::event_loop::context::{
    Context, GroupKey, GroupWrite, Read, ReadRequest, Reply, Request, Response, Timer, Waiter, Work,
};
use crate::event_loop::host::{Decision, Host};
use crate::event_loop::replication::Leading;

impl Groups {
    /// Gives a machine an input and does what it wants.
    pub(super) fn drive(
        &mut self,
        cx: &mut Context<impl Host>,
        key @ (shard, group): &GroupKey,
        input: impl FnOnce(&mut Group, MonoTime),
    ) {
        let is_crowded = self.is_crowded(cx, key);
        if let Some(running) = self.get_mut(key) {
            running.machine.set_crowded(is_crowded);
            input(&mut running.machine, cx.mono);
            if cx.is_draining {
                running.machine.end_waits();
                running.machine.save_claims(cx.mono, wall_ms(cx));
            }
        }
        while let Some(running) = self.shards.get_mut(shard).and_then(|it| it.get_mut(group)) {
            let (machine, generation) = (&mut running.machine, running.generation);
            let Some(action) = machine.poll_action() else {
                while let Some(notice) = machine.poll_notice() {
                    tracing::warn!(%shard, %group, "{notice}");
                }
                if running.ahead.kept_bytes() > 0 {
                    let share_bytes = MAX_KEPT_BYTES / self.running.total();
                    self.kept_bytes -= running.ahead.kept_bytes();
                    (running.ahead).release(machine.first_undelivered(), share_bytes);
                    self.kept_bytes += running.ahead.kept_bytes();
                }
                let (at, timer) = (machine.next_deadline(), || Timer::Group(key.clone()));
                cx.timers.arm(&mut running.alarm, at, timer);
                let wanted = machine.wakes_at_base();
                self.wakeups
                    .update((shard, group), &mut running.wakes_at_base, wanted);
                let (tenant, held) = (running.tenant, running.machine.held());
                let counted = std::mem::replace(&mut running.held, held);
                return self.held.replace(tenant, counted, held);
            };
            cx.host.observe(Decision::Group {
                shard,
                group,
                generation,
                action: &action,
            });
            let (work, waiter) = match action {
                GroupAction::Answer { ticket, result } => {
                    if matches!(result, Ok(GroupReply::Deleted { .. })) {
                        super::stored::note_deletion(cx, key);
                    }
                    self.answer(cx, ticket, result);
                    continue;
                }
                GroupAction::Read { from, .. } => {
                    let wanted = machine.records_wanted();
                    if let Some(batch) = running.ahead.take(cx.mono, from, wanted) {
                        deliver(machine, cx.mono, batch);
                        continue;
                    }
                    let share_bytes = MAX_KEPT_BYTES / self.running.total();
                    let are_new = from >= machine.first_undelivered();
                    let work = Work::Read(ReadRequest::Batch {
                        from,
                        max_bytes: running.ahead.read_bytes(wanted, are_new, share_bytes),
                        max_records: wanted as u32,
                    });
                    (work, Waiter::GroupRead(key.clone(), running.serial))
                }
                GroupAction::WriteCursor { position } => {
                    let value = position.map(|position| machine.cursor_value(position, generation));
                    let work = write(CacheLog::Cursors, Arc::clone(group), value);
                    (work, Waiter::GroupWrite(key.clone(), GroupWrite::Cursor))
                }
                GroupAction::WriteEntry { offset, entry } => {
                    let value = entry.map(|entry| entry.value(generation));
                    let work = write(CacheLog::DeadLetters, dead_key(group, offset), value);
                    let is_dead = entry == Some(DeadEntry::Dead);
                    let written = GroupWrite::Entry { offset, is_dead };
                    (work, Waiter::GroupWrite(key.clone(), written))
                }
            };
            running.writes_in_flight += usize::from(matches!(work, Work::GroupWrite(..)));
            let request = Request::new(Arc::clone(shard), generation, work);
            cx.request(cx.index, request, waiter);
        }
    }

    pub(super) fn answer(
        &mut self,
        cx: &mut Context<impl Host>,
        number: u64,
        result: Result<GroupReply, GroupRefusal>,
    ) {
        if let Ok(GroupReply::Records(records)) = &result {
            cx.metrics.group_delivered.add(records.len() as u64);
            let again = records.iter().filter(|record| record.attempts > 1).count();
            cx.metrics.group_redelivered.add(again as u64);
        }
        if let Some(ticket) = self.requests.remove(number) {
            self.polls.remove(&ticket);
            cx.reply(ticket, Ok(Response::Group(result)));
        }
    }

    pub(crate) fn handle_read(
        &mut self,
        cx: &mut Context<impl Host>,
        key: &GroupKey,
        serial: u64,
        reply: Reply,
    ) {
        let room_bytes = MAX_KEPT_BYTES - self.kept_bytes;
        let Some(running) = self.get_mut(key).filter(|it| it.serial == serial) else {
            return;
        };
        match reply {
            Ok(Response::Read(Read::Batch(batch))) => {
                let wanted = running.machine.records_wanted();
                let before = running.ahead.kept_bytes();
                let batch = running.ahead.on_read(batch, wanted, room_bytes);
                let after = running.ahead.kept_bytes();
                self.kept_bytes = self.kept_bytes + after - before;
                self.drive(cx, key, |group, now| deliver(group, now, batch));
            }
            Ok(Response::Read(Read::Trimmed { base, .. })) => {
                self.drive(cx, key, |group, now| group.on_trimmed(now, base));
            }
            Ok(_) | Err(_) => self.drive(cx, key, Group::on_read_failed),
        }
    }

    pub(crate) fn handle_written(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        key: &GroupKey,
        write: GroupWrite,
        reply: Reply,
    ) {
        let result = reply.map(drop);
        super::keep::on_group_write(cx, &key.0);
        if let (
            GroupWrite::Entry {
                offset,
                is_dead: true,
            },
            Ok(()),
        ) = (write, &result)
        {
            cx.metrics.group_dead_letters.inc();
            let burial = self
                .get_mut(key)
                .and_then(|running| running.machine.burial(offset));
            if let Some(burial) = burial.cloned() {
                self.burials.add(cx, key, offset, burial);
            }
        }
        let Some(running) = self.get_mut(key) else {
            match self.ending.remove(key) {
                Some(writes @ 2..) => _ = self.ending.insert(key.clone(), writes - 1),
                _ => self.retry_waiting(cx, caches),
            }
            return;
        };
        running.writes_in_flight -= 1;
        self.drive(cx, key, |group, now| match write {
            GroupWrite::Cursor => group.on_cursor_written(now, result),
            GroupWrite::Entry { offset, .. } => group.on_entry_written(now, offset, result),
        });
        // A group that was deleted counts its losses from nothing again.
        if let Some(running) = self
            .get_mut(key)
            .filter(|running| !running.machine.exists())
        {
            running.counted_lost = 0;
        }
    }

    /// More of a log may be readable, or less of it kept: polls that wait for records go on.
    pub(crate) fn handle_readable(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        if self.shards.is_empty() {
            return;
        }
        let Some(shard) = cx.shard_of(log).filter(|it| self.shards.contains_key(*it)) else {
            return;
        };
        let (base, end) = (cx.oldest(log), cx.readable(log).end());
        for key in self.wakeups.due(shard, base) {
            self.drive(cx, &key, |group, now| group.on_bounds(now, base, end));
        }
    }

    pub(crate) fn handle_timer(&mut self, cx: &mut Context<impl Host>, key: &GroupKey) {
        let running = self.get_mut(key);
        if running.is_some_and(|it| it.alarm.take_due(cx.mono)) {
            self.drive(cx, key, Group::on_time);
        }
    }
}

fn deliver(group: &mut Group, now: MonoTime, batch: ReadBatch) {
    let batch = into_events(batch);
    let records = batch.records.clone();
    group.on_labelled(now, batch.first_offset, records, Label::of_each(&batch));
}

fn write(log: CacheLog, key: Arc<str>, value: Option<Bytes>) -> Work {
    let ttl_ms = None;
    let operation = value.map_or(Operation::Delete, |value| Operation::Put { value, ttl_ms });
    Work::GroupWrite(log, CacheRequest { key, operation })
}
