//! Consumer groups on the core that owns their shard; [`machines::group`](felix_uring_machines::group) decides.
//!
//! This file finds a group's machine, or restores it from the shard's cursor and dead-letter logs,
//! which are caches. [`drive`] carries out what the machine wants.
//!
//! Invariant INV-9: a group lives only while this broker leads its shard without interruption; a change of
//! leader ends it and answers everybody who waits. A new generation under the same leader changes no log,
//! so claims and polls go on.
//!
//! Bounds: groups of a core, the records they hold together, and requests that wait for the logs to
//! be loaded. Past its share of any of them, a tenant's requests are refused, unless [`room`] can drop unused groups.

mod ages;
mod burials;
mod drive;
mod keep;
mod losses;
mod reads;
mod report;
mod room;
mod sizes;
mod status;
mod stored;
mod tally;
mod wakeups;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::NameMap;
use felix_uring_machines::cache::CacheLog;
use felix_uring_machines::group::entry::{KnownEnds, restore};
use felix_uring_machines::group::progress::Progress;
use felix_uring_machines::group::{Group, GroupAction, GroupOp, GroupRefusal};
use felix_uring_machines::replication::leader::Readable;
use felix_uring_machines::shares::{Pool, Tenant};
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::limits::{Limit, MAX_GROUP_HELD_PER_CORE};
use storage_uring::LogRef;

use super::caches::Caches;
use super::context::{
    Alarm, Context, Failure, GroupKey, GroupWork, Inspection, Response, Slice, Slots, Ticket,
};
use super::host::{Decision, Host, Storage};
use super::replication::Leading;

pub(super) use keep::Backlog;
pub(super) use tally::GroupTally;

/// Requests of one core that wait for the logs of their groups, and for how long.
const MAX_WAITING: usize = 1024;
const MAX_WAIT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Groups {
    /// When the metrics of the groups are updated next.
    lag_due: felix_uring_machines::MonoTime,
    shards: NameMap<Arc<ShardId>, BTreeMap<Arc<str>, Running>>,
    wakeups: wakeups::Wakeups,
    running: Pool,
    last_serial: u64,
    /// Writes in flight of ended groups, which are not restored before their logs show them.
    ending: NameMap<GroupKey, usize>,
    /// By the number the machines know a request by.
    requests: Slots<Ticket>,
    /// The group and number of each poll, to cancel it.
    polls: NameMap<Ticket, (GroupKey, u64)>,
    waiting: Vec<GroupRequest>,
    /// Records that the groups hold.
    held: Pool,
    /// What the groups have read ahead.
    kept_bytes: usize,
    /// No group could make room since the last housekeeping, so none is looked for.
    are_all_in_use: bool,
    /// The fullest backlog that the current sweep has seen, in percent of its limit.
    fullest_backlog: u64,
    losses: losses::Losses,
    burials: burials::Burials,
    pub ages: ages::Ages,
    pub sizes: sizes::Sizes,
}

struct Running {
    machine: Group,
    ahead: reads::ReadAhead,
    tenant: Tenant,
    /// Its records, as they are counted in the pool.
    held: usize,
    /// Tells it from earlier machines of the same group, whose reads may still return.
    serial: u64,
    writes_in_flight: usize,
    generation: Generation,
    alarm: Alarm,
    /// Its entry in `wakeups`.
    wakes_at_base: Option<u64>,
    /// The part of its lost records that the metric has counted, here or on an earlier leader.
    counted_lost: u64,
}

pub(crate) struct GroupRequest {
    pub ticket: Ticket,
    pub key: GroupKey,
    pub generation: Generation,
    pub op: GroupWork,
    pub room: usize,
    pub since: Instant,
}

impl Groups {
    pub(super) fn handle_request(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        request: GroupRequest,
    ) {
        match self.open(cx, caches, &request.key, request.generation) {
            Ok(Some(log)) => self.serve(cx, caches, log, request),
            Ok(None) if self.may_wait(cx, &request.key.0) => self.waiting.push(request),
            Ok(None) => cx.reply(request.ticket, Err(Failure::NotReady)),
            Err(failure) => cx.reply(request.ticket, Err(failure)),
        }
    }

    fn may_wait(&self, cx: &Context<impl Host>, shard: &ShardId) -> bool {
        let own = self
            .waiting
            .iter()
            .filter(|it| it.key.0.tenant == shard.tenant);
        cx.cap(MAX_WAITING).admits(own.count(), self.waiting.len())
    }

    /// The stream's log once the group is in memory; `None` while the group's logs are not ready.
    fn open(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        key @ (shard, group): &GroupKey,
        generation: Generation,
    ) -> Result<Option<LogRef>, Failure> {
        cx.check_leads(shard, generation).or(Err(Failure::Moved))?;
        let log = cx.main_log(shard)?;
        if cx.readable(log) == Readable::NoCommitOffset {
            // Nobody can say yet which records of the shard will stay.
            return Err(Failure::NotReady);
        }
        if !cx.find_floor(log) {
            return Ok(None);
        }
        if cx.is_floor_in_doubt(log) {
            return Err(Failure::NotReady);
        }
        if self.get_mut(key).is_some() {
            return Ok(Some(log));
        }
        let mut is_loaded = true;
        for kind in [CacheLog::Cursors, CacheLog::DeadLetters] {
            is_loaded &= caches.load(cx, &(Arc::clone(shard), kind))?;
        }
        if !is_loaded {
            return Ok(None);
        }
        // Once loaded, the group moves its position past what it has lost.
        self.count_losses(cx, caches, shard, log);
        if self.ending.contains_key(key) {
            return Ok(None);
        }
        let tenant = self.check_room(cx, caches, key).map_err(Failure::Full)?;
        self.last_serial += 1;
        let machine = restore_group(cx, caches, key, log)?;
        let running = Running {
            counted_lost: machine.lost_below(0),
            machine,
            ahead: reads::ReadAhead::default(),
            tenant,
            held: 0,
            serial: self.last_serial,
            writes_in_flight: 0,
            generation,
            alarm: Alarm::default(),
            wakes_at_base: None,
        };
        let groups = self.shards.entry(Arc::clone(shard)).or_default();
        groups.insert(Arc::clone(group), running);
        self.running.take(tenant, 1);
        cx.metrics.groups.set(self.running.total() as u64);
        Ok(Some(log))
    }

    fn serve(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        log: LogRef,
        request: GroupRequest,
    ) {
        let (ticket, key) = (request.ticket, request.key);
        let GroupWork { task, caller } = request.op;
        let is_poll = task.is_poll();
        let is_member = is_poll || matches!(task, GroupOp::Wait(_));
        let (tenant, cap) = (cx.tenant(&key.0.tenant), cx.cap(MAX_GROUP_HELD_PER_CORE));
        if is_poll && !self.make_room(cx, &key, |groups| groups.held.has_room(tenant, cap)) {
            return cx.reply(ticket, Err(Failure::Full(Limit::GroupRecords)));
        }
        if matches!(task, GroupOp::Seek { .. } | GroupOp::Delete) {
            if let Err(refusal) = self.hold_for_rewind(cx, caches, log, &key, &task) {
                return cx.reply(ticket, Ok(Response::Group(Err(refusal))));
            }
            if task == GroupOp::Delete {
                self.prepare_deletion(cx, &key, log);
            }
        }
        let may_create = is_member || matches!(task, GroupOp::Skip { .. } | GroupOp::Seek { .. });
        let is_new = |running: &mut Running| !running.machine.exists();
        if may_create && self.get_mut(&key).is_some_and(is_new) {
            self.inherit_loss(cx, caches, &key, log);
            // The stream's other shards count no loss for the group until a tally has named it.
            self.lag_due = cx.mono;
        }
        if let GroupOp::Status { rewind_to } = task {
            let mut view = self.status(cx, &key, log);
            match rewind_to.map_or(Ok(None), |to| self.try_rewind(cx, caches, &key, log, to)) {
                Ok(rewind) => view.rewind = rewind,
                Err(refusal) => view.rewind_refusal = Some(refusal.to_client().message.into()),
            }
            let inspection = Inspection::Group(Box::new(view));
            return cx.reply(ticket, Ok(Response::Inspected(inspection)));
        }
        let number = self.requests.insert(ticket);
        if is_poll {
            self.polls.insert(ticket, (key.clone(), number));
        }
        let (base, end) = (cx.oldest(log), cx.readable(log).end());
        let mut is_unstored = false;
        self.drive(cx, &key, |group, now| {
            group.on_bounds(now, base, end);
            if let GroupOp::Extend {
                offset, attempts, ..
            } = task
            {
                group.note_extender(offset, attempts, Arc::clone(&caller));
            }
            group.on_request_within(now, number, task, request.room);
            if is_member {
                group.note_poller(now, number, caller);
            }
            is_unstored = group.lacks_stored_position();
        });
        if is_unstored {
            self.store_first_position(cx, caches, &key);
        }
    }

    /// Gives a group that is about to get its first position in a shard the count of the records that it has lost there.
    fn inherit_loss(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        key: &GroupKey,
        log: LogRef,
    ) {
        // The sweep may not have seen the latest trim yet.
        self.count_losses(cx, caches, &key.0, log);
        let records = self.losses.take_unread(log, &key.1);
        if let Some(running) = self.get_mut(key) {
            running.machine.add_lost(records);
            running.counted_lost += records;
        }
    }

    /// A group exists from its first poll. Without room it lives in memory only, and each sweep tries again.
    fn store_first_position(
        &mut self,
        cx: &mut Context<impl Host>,
        caches: &Caches,
        key: &GroupKey,
    ) {
        if stored::may_store_new_group(cx, caches, &key.0) {
            self.drive(cx, key, |group, _| group.store_first_position());
        }
    }

    /// A deletion resets the group's count of lost records, so the metric takes what it lacks first.
    fn prepare_deletion(
        &mut self,
        cx: &Leading<impl Host>,
        (shard, group): &GroupKey,
        log: LogRef,
    ) {
        self.losses.take_unread(log, group);
        if let Some(running) = self
            .shards
            .get_mut(shard)
            .and_then(|groups| groups.get_mut(group))
        {
            self.losses
                .count_running(cx, (shard, group), running, cx.oldest(log));
        }
    }

    /// What a cancelled poll would have claimed is left to the others.
    pub(super) fn handle_cancel(&mut self, cx: &mut Context<impl Host>, ticket: Ticket) {
        self.waiting.retain(|request| request.ticket != ticket);
        if let Some((key, number)) = self.polls.remove(&ticket) {
            self.requests.remove(number);
            self.drive(cx, &key, |group, _| group.cancel(number));
        }
    }

    /// Tries the requests that waited for a load again.
    pub(super) fn retry_waiting(&mut self, cx: &mut Leading<impl Host>, caches: &mut Caches) {
        for request in std::mem::take(&mut self.waiting) {
            self.handle_request(cx, caches, request);
        }
    }

    pub(super) fn refuse_waiting(
        &mut self,
        cx: &mut Context<impl Host>,
        failure: Failure,
        which: impl Fn(&GroupRequest) -> bool,
    ) {
        for request in self.waiting.extract_if(.., |it| which(it)) {
            cx.reply(request.ticket, Err(failure.clone()));
        }
    }

    /// Refuses requests that waited too long for a load.
    pub(super) fn housekeep(&mut self, cx: &mut Context<impl Host>) {
        let now = cx.now;
        self.refuse_waiting(cx, Failure::NotReady, |it| now >= it.since + MAX_WAIT);
        self.are_all_in_use = false;
        self.burials.housekeep(cx);
        self.sizes.forget_old(cx);
    }

    /// Counts losses, moves the holds on retention, and stores new groups, in the streams of a slice that are led here.
    pub(super) fn housekeep_shards(
        &mut self,
        cx: &mut Leading<impl Host>,
        caches: &mut Caches,
        slice: &Slice,
    ) {
        for shard in &slice.shards {
            let Some(log) = stored::led_stream(cx, shard) else {
                continue;
            };
            self.count_losses(cx, caches, shard, log);
            self.follow_kept_groups(cx, caches, shard, log);
            let groups = self.shards.get(shard).into_iter().flatten();
            let unstored = groups.filter(|(_, running)| running.machine.lacks_stored_position());
            for group in Vec::from_iter(unstored.map(|(group, _)| Arc::clone(group))) {
                self.store_first_position(cx, caches, &(Arc::clone(shard), group));
            }
        }
        if slice.is_last {
            self.report_backlogs(cx);
            self.answer_inquiry(cx, caches);
        }
    }

    /// The broker stops: polls no longer wait for records, and acks and claims are stored at once.
    pub(super) fn drain(&mut self, cx: &mut Context<impl Host>) {
        self.burials.flush();
        let wall_ms = wall_ms(cx);
        for key in self.all() {
            self.drive(cx, &key, |group, now| {
                group.end_waits();
                group.save_claims(now, wall_ms);
            });
        }
    }

    /// Starts the last writes of the groups whose shards are about to be handed over, which waits for
    /// them. True if there may be requests to dispatch.
    pub(super) fn save_for_hand_over(&mut self, cx: &mut Leading<impl Host>) -> bool {
        let mut keys = Vec::new();
        for shard in cx.handing_over() {
            let groups = self.shards.get(shard).into_iter().flat_map(BTreeMap::keys);
            keys.extend(groups.map(|group| (Arc::clone(shard), Arc::clone(group))));
        }
        for key in &keys {
            let wall_ms = wall_ms(cx);
            self.drive(cx, key, |group, now| {
                group.refuse_polls(GroupRefusal::Log(Failure::Moved));
                group.save_claims(now, wall_ms);
            });
        }
        !keys.is_empty()
    }

    /// Whether one of the shard's groups has yet to start a write, which a hand-over must wait for.
    pub(super) fn has_queued_writes(&self, shard: &ShardId) -> bool {
        let mut groups = self
            .shards
            .get(shard)
            .into_iter()
            .flat_map(BTreeMap::values);
        groups.any(|running| running.machine.has_queued_write())
    }

    pub(super) fn handle_catalog(&mut self, cx: &mut Leading<impl Host>, caches: &mut Caches) {
        cx.configure_keepers();
        self.losses.handle_catalog(cx);
        self.ages.handle_catalog(cx);
        for key in self.all() {
            let route = cx.routes.shard(&key.0).filter(|route| route.is_local);
            let led = route.map(|it| it.generation).zip(cx.find_main_log(&key.0));
            let (Some((generation, log)), Some(running)) = (led, self.get_mut(&key)) else {
                self.end(cx, &key);
                continue;
            };
            running.generation = generation;
            let settings = cx.queue_settings(&key.0);
            running
                .machine
                .configure(cx.mono, cx.settings.groups, settings);
            let (base, end) = (cx.oldest(log), cx.readable(log).end());
            if running.machine.is_awaited() {
                self.drive(cx, &key, |group, now| group.on_bounds(now, base, end));
            }
        }
        self.retry_waiting(cx, caches);
    }

    fn end(&mut self, cx: &mut Context<impl Host>, key @ (shard, group): &GroupKey) {
        let Some(mut running) = self.shards.get_mut(shard).and_then(|it| it.remove(group)) else {
            return;
        };
        if self.shards.get(shard).is_some_and(BTreeMap::is_empty) {
            self.shards.remove(shard);
        }
        self.losses
            .count_running(cx, (shard, group), &mut running, 0);
        self.running.release(running.tenant, 1);
        self.held.release(running.tenant, running.held);
        self.kept_bytes -= running.ahead.kept_bytes();
        self.wakeups
            .update((shard, group), &mut running.wakes_at_base, None);
        if running.writes_in_flight > 0 {
            self.ending.insert(key.clone(), running.writes_in_flight);
        }
        running.machine.end(GroupRefusal::Log(Failure::Moved));
        while let Some(action) = running.machine.poll_action() {
            if let GroupAction::Answer { ticket, result } = action {
                self.answer(cx, ticket, result);
            }
        }
    }

    pub(super) fn pending_requests(&self) -> usize {
        self.requests.len() + self.waiting.len()
    }

    fn get_mut(&mut self, (shard, group): &GroupKey) -> Option<&mut Running> {
        self.shards.get_mut(shard)?.get_mut(group)
    }

    fn all(&self) -> Vec<GroupKey> {
        let mut all = Vec::new();
        for (shard, groups) in &self.shards {
            for group in groups.keys() {
                all.push((Arc::clone(shard), Arc::clone(group)));
            }
        }
        all
    }
}

fn restore_group(
    cx: &mut Leading<impl Host>,
    caches: &Caches,
    (shard, group): &GroupKey,
    log: LogRef,
) -> Result<Group, Failure> {
    let ends = KnownEnds::of(cx.lossy_generations(log));
    let index = |kind| caches.index(&(Arc::clone(shard), kind))?.values();
    let cursor = index(CacheLog::Cursors).and_then(|cursors| cursors.resident(group));
    let cursor = cursor.map(|value| value.as_ref());
    let letters = index(CacheLog::DeadLetters);
    let keys = letters.map(|it| it.letters_of(group)).unwrap_or_default();
    let letters = keys
        .iter()
        .map(|key| (&**key, letters.and_then(|it| it.resident(key))));
    let restored = restore(group, &ends, cursor, letters);
    let restored = restored.map_err(|fault| {
        tracing::error!(%shard, %group, %fault, "a consumer group cannot be read from its logs");
        Failure::LogFailed
    })?;
    cx.host.observe(Decision::GroupRestored {
        shard,
        group,
        restored: &restored,
    });
    if let entries @ 1.. = restored.stale.len() {
        tracing::warn!(%shard, %group, entries, "dead letters past the group's position may be about records that a failover lost: deleted");
    }
    let (base, end) = (cx.oldest(log), cx.readable(log).end());
    let limits = cx.settings.groups;
    let progress = Progress::decode(cursor, &ends);
    let mut machine = Group::resume(limits, cx.mono, restored, progress, base, end);
    machine.configure(cx.mono, limits, cx.queue_settings(shard));
    if let Some(value) = cursor {
        machine.restore_lost(value);
        machine.restore_claims(cx.mono, wall_ms(cx), value, &ends);
    }
    if cx.settings.defers_group_acks {
        machine.defer_acks();
    }
    Ok(machine)
}

/// The time that the brokers agree on, by which claims outlast their leader.
fn wall_ms(cx: &Context<impl Host>) -> u64 {
    cx.agreed.steady_us() / 1000
}
