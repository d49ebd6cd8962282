//! Replicas of shards that other brokers lead: one [`FollowerLog`] a log, driven over this core's storage.
//!
//! A replica is opened at the first request for it and closed when this broker stops following the
//! shard: from then on other parts may write the log.
//!
//! Invariants:
//! * every request handed to a machine is answered once, also after the shard moved;
//! * records are appended only at the offset the leader named.

mod replies;
mod report;
mod shared;

use std::sync::Arc;

use felix_uring_catalog::queue::has_queues;
use felix_uring_catalog::{NameMap, RouteTable};
use felix_uring_machines::MonoTime;
use felix_uring_machines::agreement::Policy;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::follower::{
    DiskError, DiskWork, FollowerAction, FollowerLog, FollowerRequest, StoredReadError,
    answer_of_outsider,
};
use felix_uring_machines::replication::types::{ReplicaLog, is_main};
use felix_uring_machines::replication::{
    ReplicaLogKey, ReplicaView, ReplicateAnswer, ReplicateBody,
};
use felix_uring_machines::stream::{Label, Labels};
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::wire::internal::{Marks, MarksView, PayloadsIter};
use storage_uring::offsets::Offsets;
use storage_uring::{AppendError, CommitError, Completion, ControlEvent, LogRef, ReadError};

use super::leader::state_of;
use super::{held_log, log_kind, log_state};
use crate::event_loop::context::{Context, ReadResult, Reader, Slots, Writer, follower_bound};
use crate::event_loop::host::{Decision, Host, Storage};
use replies::{Replies, ReplyTo};

#[derive(Default)]
pub(crate) struct Follower {
    replicas: Slots<Replica>,
    by_key: NameMap<ReplicaLogKey, u64>,
    replies: Replies,
    /// The one by which the replicas have their retention bounds.
    policy: Arc<Policy>,
    /// The labels of the last append. The next append reuses their memory, which stays as large as the largest batch needed.
    labels: Labels,
}

struct Replica {
    key: ReplicaLogKey,
    /// `None` when recovery refused the log.
    log: Option<LogRef>,
    machine: FollowerLog,
    /// The shard is no longer followed; the replica stays until everything is answered.
    is_closing: bool,
    /// The machine has found a broken invariant, and that has been logged.
    is_halted: bool,
    /// The retention bound the storage was last given.
    bound: Option<u64>,
    /// When the last request came, which may have granted its leader a lease.
    asked_at: MonoTime,
}

/// The fields of a [`DiskWork::Append`], wherever its records lie.
struct Append<'a> {
    generation: Generation,
    first_offset: u64,
    records: PayloadsIter<'a>,
    marks: Option<MarksView<'a>>,
    skip: usize,
}

impl Follower {
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut Context<impl Host>,
        to: ReplyTo,
        key: ReplicaLogKey,
        (sender, connection): (Arc<str>, u64),
        generation: Generation,
        body: ReplicateBody,
    ) {
        // `by_key` holds only shards that are followed, so most requests need no look at the routes.
        let (shard, known) = (&key.shard, self.by_key.get(&key).copied());
        if known.is_none() && !follows(&cx.routes, shard) {
            let (view, accepted) = (view(&cx.routes, shard), cx.state.accepted(shard));
            let sent = (&*sender, generation);
            let answer = answer_of_outsider(&cx.me, view.as_ref(), accepted, sent, &body);
            return self.replies.send(cx, to, answer);
        }
        if known.is_none() && self.is_in_former_role(cx, &key) {
            let answer =
                ReplicateAnswer::refused(PeerCode::Unavailable, "the assignment is changing");
            return self.replies.send(cx, to, answer);
        }
        let id = known.unwrap_or_else(|| self.open(cx, key));
        if let Some(Replica {
            key,
            machine,
            asked_at,
            ..
        }) = self.replicas.get_mut(id)
        {
            if cx.is_on_etcd() {
                *asked_at = cx.exact_mono();
            }
            let request = FollowerRequest {
                request: self.replies.requests.insert(to),
                sender,
                connection,
                generation,
                body,
            };
            cx.host.observe(Decision::ReplicaRequest {
                key,
                machine,
                request: &request,
            });
            machine.on_request(request);
        }
        self.carry_out(cx, id);
    }

    /// A closing replica still owes answers to an older leader, and would not learn of a newer one. A generation that
    /// this broker is still recording as leader would be missing from a new replica's history.
    fn is_in_former_role(&self, cx: &Context<impl Host>, key: &ReplicaLogKey) -> bool {
        let is_closing = self.replicas.len() > self.by_key.len()
            && self.replicas.values().any(|it| it.key == *key);
        let is_writing = held_log(cx, key).is_some_and(|log| !cx.storage.is_settled(log));
        is_closing || (is_writing && cx.storage.failure().is_none())
    }

    fn open(&mut self, cx: &mut Context<impl Host>, key: ReplicaLogKey) -> u64 {
        let log = match key.log {
            ReplicaLog::Stream => cx.main_log(&key.shard).ok(),
            other => cx.open_log(&key.shard, log_kind(other)).ok(),
        };
        if log.is_none() {
            tracing::error!(log = %key, "the replica cannot be opened; its leader is told so");
        }
        let mut replica = Replica {
            key: key.clone(),
            log,
            machine: FollowerLog::new(cx.me.clone(), view(&cx.routes, &key.shard)).of_log(key.log),
            is_closing: false,
            is_halted: false,
            bound: None,
            asked_at: cx.mono,
        };
        replica
            .machine
            .on_accepted_loss(accepted_loss(&cx.routes, &key.shard));
        replica.load_state(cx);
        let id = self.replicas.insert(replica);
        self.by_key.insert(key, id);
        cx.metrics.follower_logs.set(self.by_key.len() as u64);
        id
    }

    /// Carries out what a replica's machine wants.
    fn carry_out(&mut self, cx: &mut Context<impl Host>, id: u64) {
        let Some(replica) = self.replicas.get_mut(id) else {
            return;
        };
        while let Some(action) = replica.poll_action(cx) {
            match action {
                FollowerAction::Answer { request, answer } => {
                    if let Some(to) = self.replies.requests.remove(request) {
                        self.replies.send(cx, to, answer);
                    }
                }
                FollowerAction::Disk { ticket, work } => {
                    let writer = Writer::Replica {
                        replica: id,
                        work: ticket,
                    };
                    if let Err(error) = replica.write(cx, &work, writer, &mut self.labels) {
                        replica.machine.on_disk_done(ticket, Err(error));
                    }
                }
                FollowerAction::Read {
                    ticket: work,
                    from,
                    max_bytes,
                    ..
                } => {
                    let Some(log) = replica.log else {
                        replica.machine.on_read(work, Err(StoredReadError::Failed));
                        continue;
                    };
                    let reader = Reader::Replica { replica: id, work };
                    match cx.storage.read_recent(log, from, max_bytes) {
                        Some(batch) => replica.handle_read(work, Ok(batch)),
                        None => cx.read_disk(&replica.key.shard, log, from, max_bytes, reader),
                    }
                }
                FollowerAction::ReportState => replica.load_state(cx),
                FollowerAction::Note(note) => report::note(cx, &replica.key, note),
            }
        }
        if let Some(violation) = replica.machine.violation().filter(|_| !replica.is_halted) {
            replica.is_halted = true;
            super::violation::report(cx, &replica.key.shard, violation);
        }
        if !replica.is_closing {
            replica.update_storage(cx);
        } else if replica.machine.is_idle() {
            self.replicas.remove(id);
        }
    }

    pub(crate) fn handle_written(
        &mut self,
        cx: &mut Context<impl Host>,
        id: u64,
        work: u64,
        done: &Completion,
    ) {
        let result = done.result.map_err(|error| match error {
            CommitError::StorageFailed if cx.storage.failure().is_some() => DiskError::Failed,
            // The storage goes on, so space ran out after a first part of the batch, which stays.
            // The machine asks where the log ends now.
            CommitError::StorageFailed | CommitError::DiskFull => DiskError::Full,
        });
        if let Some(replica) = self.replicas.get_mut(id) {
            replica.machine.on_disk_done(work, result);
            self.carry_out(cx, id);
        }
    }

    pub(crate) fn handle_read(
        &mut self,
        cx: &mut Context<impl Host>,
        id: u64,
        work: u64,
        read: ReadResult,
    ) {
        if let Some(replica) = self.replicas.get_mut(id) {
            replica.handle_read(work, read);
            self.carry_out(cx, id);
        }
    }

    /// A repair has found no copy that is known to be this damaged record.
    pub(crate) fn handle_irreparable(
        &mut self,
        key: &ReplicaLogKey,
        generation: Generation,
        offset: u64,
    ) {
        if let Some(replica) = self
            .by_key
            .get(key)
            .and_then(|id| self.replicas.get_mut(*id))
        {
            replica.machine.on_irreparable(generation, offset);
        }
    }

    /// A repair has found no good copy of these records. Returns the replica's new base if some are being trimmed.
    pub(crate) fn handle_lost(
        &mut self,
        cx: &mut Context<impl Host>,
        key: &ReplicaLogKey,
        lost: &Offsets,
    ) -> Option<u64> {
        let id = *self.by_key.get(key)?;
        let base = self.replicas.get_mut(id)?.machine.on_lost(lost)?;
        self.carry_out(cx, id);
        Some(base)
    }

    /// A log that was closed because of damage is usable again.
    pub(crate) fn handle_reopened(&mut self, cx: &mut Context<impl Host>, key: &ReplicaLogKey) {
        let Some(&id) = self.by_key.get(key) else {
            return;
        };
        if let Some(replica) = self.replicas.get_mut(id) {
            replica.load_state(cx);
        }
        self.carry_out(cx, id);
    }

    /// Before [`Self::handle_catalog`]: the shards it will close, and when each was last asked.
    pub(crate) fn leaving<'a>(
        &'a self,
        routes: &'a RouteTable,
    ) -> impl Iterator<Item = (Arc<ShardId>, MonoTime)> + 'a {
        let main = self.replicas.values().filter(|it| is_main(it.key.log));
        main.filter(|it| !follows(routes, &it.key.shard))
            .map(|it| (Arc::clone(&it.key.shard), it.asked_at))
    }

    pub(crate) fn handle_catalog(&mut self, cx: &mut Context<impl Host>, earlier: &RouteTable) {
        for id in self.replicas.tokens() {
            let Some(replica) = self.replicas.get_mut(id) else {
                continue;
            };
            let shard = &replica.key.shard;
            if cx.routes.is_unchanged(earlier, shard) {
                continue;
            }
            replica.machine.on_view(view(&cx.routes, shard));
            replica
                .machine
                .on_accepted_loss(accepted_loss(&cx.routes, shard));
            replica.bound = None;
            if !follows(&cx.routes, shard) && !replica.is_closing {
                replica.is_closing = true;
                self.by_key.remove(&replica.key);
            }
            self.carry_out(cx, id);
        }
        cx.metrics.follower_logs.set(self.by_key.len() as u64);
    }

    pub(crate) fn housekeep(&mut self, cx: &mut Context<impl Host>) {
        if has_queues(cx.routes.catalog()) {
            for replica in self.by_key.values().filter_map(|id| self.replicas.get(*id)) {
                replica.trim_with_leader(cx);
            }
        }
        // A leader may have turned out to be of an older release, or have been upgraded.
        let policy = &cx.agreed.latest.policy;
        let before = std::mem::replace(&mut self.policy, Arc::clone(policy));
        if !Arc::ptr_eq(&before, policy) && (before.has_older() || policy.has_older()) {
            for id in self.by_key.values() {
                if let Some(replica) = self.replicas.get_mut(*id) {
                    replica.update_storage(cx);
                }
            }
        }
    }

    /// Whether a replica of the shard is being closed.
    pub(crate) fn is_closing(&self, shard: &Arc<ShardId>) -> bool {
        let has_closing = self.replicas.len() > self.by_key.len();
        has_closing && self.replicas.values().any(|it| it.key.shard == *shard)
    }

    pub(crate) fn pending_requests(&self) -> usize {
        self.replies.requests.len()
    }
}

impl Replica {
    #[inline]
    fn poll_action(&mut self, cx: &mut Context<impl Host>) -> Option<FollowerAction> {
        if let Some(log) = self.log {
            self.machine.on_base_seen(cx.storage.base(log));
        }
        let (key, action) = (&self.key, self.machine.poll_action());
        action.inspect(|action| cx.host.observe(Decision::Replica { key, action }))
    }

    fn write(
        &self,
        cx: &mut Context<impl Host>,
        work: &DiskWork,
        writer: Writer,
        labels: &mut Labels,
    ) -> Result<(), DiskError> {
        let log = self.log.ok_or(DiskError::Damaged)?;
        let event = match work {
            DiskWork::Append {
                generation,
                first_offset,
                payloads,
                skip,
            } => {
                let append = Append {
                    generation: *generation,
                    first_offset: *first_offset,
                    records: payloads.iter(),
                    marks: payloads.marks().map(Marks::view),
                    skip: *skip,
                };
                return self.append(cx, append, writer, labels);
            }
            DiskWork::Accept { generation } => ControlEvent::Accept(generation.0),
            DiskWork::Begin { generation, leader } => ControlEvent::Begin {
                generation: generation.0,
                leader: leader.as_str(),
            },
            DiskWork::Truncate { tail, .. } => ControlEvent::Truncate(*tail),
            DiskWork::RaiseBase { base, .. } => ControlEvent::Base(*base),
            DiskWork::Place { base, .. } => ControlEvent::Place(*base),
        };
        cx.write_event(log, event, writer).map_err(disk_error)
    }

    fn append(
        &self,
        cx: &mut Context<impl Host>,
        mut append: Append<'_>,
        writer: Writer,
        labels: &mut Labels,
    ) -> Result<(), DiskError> {
        let log = self.log.ok_or(DiskError::Damaged)?;
        if cx.storage.tail(log) != append.first_offset {
            return Err(DiskError::Moved);
        }
        let marks = append.marks.filter(|_| self.key.log == ReplicaLog::Stream);
        labels.set_marks_in_place(marks, append.skip);
        append.records.by_ref().take(append.skip).for_each(drop);
        // Retention goes by the leader's time, however late the records are copied.
        let time_us = labels.latest_time_us().unwrap_or_else(|| cx.stamp_us());
        let stamp = (append.generation, time_us);
        let queued = labels.with_runs(|runs| cx.write_at(log, stamp, append.records, runs, writer));
        let offsets = queued.map_err(disk_error)?;
        cx.metrics.follower_records.add(offsets.end - offsets.start);
        Ok(())
    }

    fn handle_read(&mut self, work: u64, read: ReadResult) {
        let stored = match &read {
            Ok(batch) => Ok((batch.first_offset, &batch.records[..])),
            Err(ReadError::Trimmed { base, .. }) => {
                self.machine.on_base_raised(*base);
                Err(StoredReadError::Trimmed)
            }
            Err(_) => Err(StoredReadError::Failed),
        };
        let labels: Vec<_> = read.iter().flat_map(Label::of_each).collect();
        self.machine.on_marked_read(work, stored, &labels);
    }

    fn load_state(&mut self, cx: &Context<impl Host>) {
        let Some(log) = self.log else {
            return self.machine.on_unusable();
        };
        let found = log_state(&cx.storage.state(log));
        let Some(damage) = cx.storage.damage(log) else {
            return self.machine.on_state(found);
        };
        // The event that accepted the newest generation may be what was lost; the shard's other logs
        // accepted it as well.
        let of_shard = cx.state.accepted(&self.key.shard).unwrap_or(Generation(0));
        self.machine.on_broken(found.accepted.max(of_shard));
        tracing::error!(log = %self.key, damage, "the replica is damaged, and stays closed until it is compared with the others or rebuilt");
    }

    /// Passes on the commit offset, and how far retention may trim (INV-10).
    fn update_storage(&mut self, cx: &Context<impl Host>) {
        let Some(log) = self.log else { return };
        cx.storage.note_commit(log, self.machine.durable_commit());
        if self.key.log != ReplicaLog::Stream {
            return;
        }
        if self.bound.is_none() {
            cx.apply_retention(&self.key.shard, log);
        }
        let mut bound = self.machine.released_below();
        if cx.agreed.latest.policy.has_older() {
            bound = bound.max(self.bound_beside_older_leader(cx).unwrap_or(0));
        }
        if self.bound.replace(bound) != Some(bound) {
            cx.storage.set_retention_bound(log, bound);
        }
    }

    /// Lets the replica of a work queue delete all that its leader has. Its own retention would go by its own segments,
    /// and leave it records that a seek could be promised but that the other replicas lack.
    fn trim_with_leader(&self, cx: &mut Context<impl Host>) {
        let is_followed = self.key.log == ReplicaLog::Stream && !self.is_closing;
        let Some(log) = self.log.filter(|_| is_followed) else {
            return;
        };
        let below = self.machine.released_below();
        let is_due = cx.storage.base(log) < below && below <= cx.storage.durable_tail(log);
        if is_due && !cx.queue_settings(&self.key.shard).keep_for.is_empty() {
            // If refused, the next round repeats it.
            let _ = cx.write_event(log, ControlEvent::Base(below), Writer::Floor);
        }
    }

    fn bound_beside_older_leader(&self, cx: &Context<impl Host>) -> Option<u64> {
        let route = cx.routes.shard(&self.key.shard)?;
        let leader = &cx.routes.node(route.leader).node_id;
        let bound = match cx.is_on_etcd() {
            // What only this replica and the leader hold is not committed unless it is in sync.
            true => self.machine.durable_commit(),
            false => follower_bound(route.replicas.len(), self.machine.matched_with_leader()),
        };
        cx.agreed.latest.policy.is_older(leader).then_some(bound)
    }
}

fn follows(routes: &RouteTable, shard: &ShardId) -> bool {
    routes.shard(shard).is_some_and(|route| route.is_follower)
}

fn accepted_loss(routes: &RouteTable, shard: &ShardId) -> Option<Generation> {
    state_of(routes, shard)?.accepted_loss
}

fn view(routes: &RouteTable, shard: &ShardId) -> Option<ReplicaView> {
    let route = routes.shard(shard)?;
    let name = |node| routes.node(node).node_id.clone();
    Some(ReplicaView {
        generation: route.generation,
        leader: name(route.leader),
        replicas: route.replicas.iter().copied().map(name).collect(),
        consistency: routes.consistency(shard)?,
    })
}

fn disk_error(error: AppendError) -> DiskError {
    match error {
        AppendError::Overloaded => DiskError::Overloaded,
        AppendError::DiskFull => DiskError::Full,
        AppendError::Failed => DiskError::Failed,
        AppendError::TooLarge { .. } => DiskError::TooLarge,
        AppendError::Damaged => DiskError::Damaged,
        AppendError::OutOfRange | AppendError::StaleGeneration { .. } => DiskError::Moved,
    }
}
