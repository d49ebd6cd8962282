//! Checks of work queues: kept records stay (I110), ordered groups keep their order (I111), claims, attempts and retry
//! delays are as the stream says (I112), and every group catches up once faults have ended (I113).
//!
//! The checker sees requests when they are sent, not when a leader handles them. So it takes any request that may have
//! ended a claim to have done so. It judges only by settings that a core has had for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_uring_catalog::queue::{GroupOrder, QueueSettings};
use felix_uring_machines::group::{Delivered, GroupInfo, GroupOp};

use super::Judge;
use crate::consumers::{GroupAt, group_name};
use crate::core::{GROUP_LIMITS, GroupLife};
use crate::disk::{Journal, LogKey};
use crate::env::CoreAt;
use crate::work_queues::MOST_ATTEMPTS;

/// How long a core may take to apply new settings to all its groups and logs.
const APPLIED_AFTER_US: u64 = 100_000;
/// A turn's clock may be this much behind the one that the checker reads after the turn.
const CLOCK_SLACK_US: u64 = 20_000;

#[derive(Debug, Default)]
pub(super) struct QueuesWatch {
    /// Empty in a run without work queues.
    streams: BTreeMap<usize, Declared>,
    /// By core and shard: the settings in the core's catalog, and since when by the broker's clock.
    in_force: BTreeMap<(CoreAt, usize), (QueueSettings, u64)>,
    /// The shortest visibility timeout among all those. A poll that waits keeps the timeout with which it arrived.
    shortest_timeouts: BTreeMap<(CoreAt, usize), Duration>,
    /// By broker: its latest machine of each group.
    machines: BTreeMap<(usize, GroupAt), Machine>,
    /// The unanswered requests that name an offset, by ticket.
    requests: BTreeMap<u64, Request>,
    /// The groups with an unanswered seek or deletion, by its broker and ticket, and those with an unanswered skip.
    rewinding: BTreeMap<(usize, u64), GroupAt>,
    skipping: BTreeSet<GroupAt>,
    /// After healing: the tail at each group's last description, and the groups that have since reached such a tail.
    tails: BTreeMap<GroupAt, u64>,
    caught_up: BTreeSet<GroupAt>,
}

/// All that the catalog has said about a stream.
#[derive(Debug)]
struct Declared {
    /// The groups that every version has kept records for.
    always_kept: BTreeSet<String>,
    has_kept: bool,
    was_ordered: bool,
    /// `None` once the versions differ.
    max_attempts: Option<u32>,
}

#[derive(Debug)]
struct Request {
    node: usize,
    at: GroupAt,
    offset: u64,
    is_ack: bool,
    sent_us: u64,
}

#[derive(Debug)]
struct Machine {
    core: CoreAt,
    life: u64,
    /// The last delivery of each record; in an ordered group, only those of the last batch.
    claims: BTreeMap<u64, Claim>,
}

#[derive(Debug)]
struct Claim {
    attempts: u32,
    /// Unless a request ends it, the claim lasts at least until then.
    until_us: u64,
    /// The settings at the delivery, if they were certain.
    settings: Option<QueueSettings>,
    /// The requests that may have met this claim, and whether one of them was no ack.
    tickets: Vec<u64>,
    may_have_failed: bool,
    fate: Fate,
}

/// What is known to have ended a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Unknown,
    /// A nack, after which the record rests until this time.
    Delayed(u64),
    /// The nack of this earlier record.
    TakenBack(u64),
}

impl Claim {
    fn meet(&mut self, ticket: u64, request: &Request) {
        self.tickets.push(ticket);
        self.may_have_failed |= !request.is_ack;
        if !request.is_ack {
            self.fate = Fate::Unknown;
        }
    }
}

impl Machine {
    /// The records that a member certainly holds: no request has named them, and no earlier claim may have failed.
    fn held(&self, now_us: u64) -> impl Iterator<Item = u64> + '_ {
        let claims = self.claims.iter();
        claims
            .take_while(move |(_, claim)| !claim.may_have_failed && now_us < claim.until_us)
            .filter(|(_, claim)| claim.tickets.is_empty())
            .map(|(offset, _)| *offset)
    }
}

impl QueuesWatch {
    fn settings(&self, core: CoreAt, shard: usize, now_us: u64) -> Option<&QueueSettings> {
        let (settings, since_us) = self.in_force.get(&(core, shard))?;
        (now_us >= since_us + APPLIED_AFTER_US).then_some(settings)
    }

    /// An operator's request may end any claim of the group.
    fn forget_claims(&mut self, of: GroupAt) {
        self.machines.retain(|(_, at), _| *at != of);
    }

    fn is_being_repaired(&self, at: GroupAt) -> bool {
        self.skipping.contains(&at) || self.rewinding.values().any(|group| *group == at)
    }

    pub(super) fn on_node_gone(&mut self, gone: usize) {
        self.rewinding.retain(|(node, _), _| *node != gone);
    }

    /// New retry delays may shorten those that are running.
    fn forget_delays(&mut self, core: CoreAt, shard: usize) {
        let machines = self.machines.iter_mut();
        let affected =
            machines.filter(|((_, at), machine)| at.shard == shard && machine.core == core);
        for claim in affected.flat_map(|(_, machine)| machine.claims.values_mut()) {
            if matches!(claim.fate, Fate::Delayed(_)) {
                claim.fate = Fate::Unknown;
            }
        }
    }

    /// The most attempts of a record, and whether a delivery always counts as one.
    pub(super) fn attempts(&self, shard: usize) -> (u32, bool) {
        match self.streams.get(&shard) {
            Some(stream) => (
                stream.max_attempts.unwrap_or(MOST_ATTEMPTS),
                !stream.was_ordered,
            ),
            None => (GROUP_LIMITS.attempts, true),
        }
    }
}

impl Judge {
    /// The catalog has got these settings for the stream, for the first time or in place of others.
    pub(crate) fn on_queue_declared(&mut self, shard: usize, settings: &QueueSettings) {
        let max_attempts = settings.max_attempts.unwrap_or(GROUP_LIMITS.attempts);
        let stream = self.queues.streams.entry(shard).or_insert(Declared {
            always_kept: settings.keep_for.clone(),
            has_kept: false,
            was_ordered: false,
            max_attempts: Some(max_attempts),
        });
        stream.always_kept = &stream.always_kept & &settings.keep_for;
        stream.has_kept |= !settings.keep_for.is_empty();
        stream.was_ordered |= settings.order == GroupOrder::Shard;
        stream.max_attempts.take_if(|old| *old != max_attempts);
    }

    /// Whether any version of the catalog has kept records of the stream for a group.
    pub(crate) fn has_kept(&self, shard: usize) -> bool {
        let stream = self.queues.streams.get(&shard);
        stream.is_some_and(|stream| stream.has_kept)
    }

    /// `settings` has the core's own attempts, retry delays and visibility timeout where the stream sets none.
    pub(crate) fn on_queue_in_force(
        &mut self,
        core: CoreAt,
        shard: usize,
        settings: QueueSettings,
        now_us: u64,
    ) {
        let timeout = settings.visibility_timeout.unwrap_or_default();
        let shortest = self
            .queues
            .shortest_timeouts
            .entry((core, shard))
            .or_insert(timeout);
        *shortest = timeout.min(*shortest);
        let in_force = &mut self.queues.in_force;
        let known = in_force.get(&(core, shard)).map(|(known, _)| known);
        let has_other_delays =
            known.is_some_and(|known| known.retry_delays != settings.retry_delays);
        if known != Some(&settings) {
            in_force.insert((core, shard), (settings, now_us));
        }
        if has_other_delays {
            self.queues.forget_delays(core, shard);
        }
    }

    /// I110: a replica is about to trim its stream to `base`. No replica deletes a record of a group that has always been
    /// kept, and a leader also obeys the groups that its own catalog has gained.
    pub(crate) fn check_kept(
        &mut self,
        core: CoreAt,
        key: LogKey,
        base: u64,
        is_leader: bool,
        now_us: u64,
        journal: &Journal,
    ) {
        let shard = key.shard;
        let Some(stream) = self.queues.streams.get(&shard) else {
            return;
        };
        if self.may_lack_dead_letters(shard) {
            return;
        }
        let own = self.queues.settings(core, shard, now_us);
        let own = own.filter(|_| is_leader).map(|settings| &settings.keep_for);
        let log = journal.seen(key);
        let mut has_passed_kept = false;
        for group in 0..2 {
            let at = GroupAt { shard, group };
            let first = if stream.always_kept.contains(group_name(group)) {
                log.base()
            } else if own.is_some_and(|kept| kept.contains(group_name(group))) {
                // Another leader may have trimmed further before the group was kept.
                log.base().max(self.trimmed_for(at))
            } else {
                continue;
            };
            has_passed_kept = true;
            let unfinished = (first..base.min(log.tail())).find(|offset| {
                // A follower's record may be one that a failover has replaced.
                let record = log.record(*offset).filter(|_| is_leader);
                !self.may_be_finished(at, *offset, record)
            });
            if let Some(offset) = unfinished {
                let seen = format!("{core:?} trims to {base}; {at:?} has not finished {offset}");
                return self.fail(110, seen);
            }
        }
        self.count("trims_of_kept_streams", has_passed_kept.into());
    }

    /// A member has sent a request to the broker `node`, whose clock shows `now_us`.
    pub(crate) fn on_queue_request(
        &mut self,
        node: usize,
        at: GroupAt,
        ticket: u64,
        op: &GroupOp,
        now_us: u64,
    ) {
        if matches!(op, GroupOp::Seek { .. } | GroupOp::Delete) {
            self.queues.rewinding.insert((node, ticket), at);
            self.queues.forget_claims(at);
        }
        let (GroupOp::Ack { offset }
        | GroupOp::Nack { offset, .. }
        | GroupOp::Extend { offset, .. }
        | GroupOp::DeadLetter { offset }) = *op
        else {
            return;
        };
        let request = Request {
            node,
            at,
            offset,
            is_ack: matches!(op, GroupOp::Ack { .. }),
            sent_us: now_us,
        };
        let machine = self.queues.machines.get_mut(&(node, at));
        if let Some(claim) = machine.and_then(|machine| machine.claims.get_mut(&offset)) {
            claim.meet(ticket, &request);
        }
        self.queues.requests.insert(ticket, request);
    }

    /// A request that [`Self::on_queue_request`] has seen is answered.
    pub(crate) fn on_queue_answer(&mut self, ticket: u64, op: &GroupOp, is_ok: bool, now_us: u64) {
        self.queues.rewinding.retain(|(_, own), _| *own != ticket);
        let request = self.queues.requests.remove(&ticket);
        let Some(request) = request.filter(|_| is_ok) else {
            return;
        };
        let Some(machine) = self.queues.machines.get(&(request.node, request.at)) else {
            return;
        };
        let Some(claim) = machine.claims.get(&request.offset) else {
            return;
        };
        let (core, shard) = (machine.core, request.at.shard);
        let settings = self.queues.settings(core, shard, now_us);
        let is_same = |settings: &&QueueSettings| claim.settings.as_ref() == Some(settings);
        let Some(settings) = settings.filter(is_same).cloned() else {
            return;
        };
        if claim.tickets != [ticket] {
            return;
        }
        match (op, claim.fate) {
            (GroupOp::Nack { delay, .. }, _) => {
                self.on_nacked(&request, delay.is_zero(), &settings, now_us);
            }
            (GroupOp::Ack { offset }, Fate::TakenBack(failed))
                if !self.may_be_passed(request.at, failed) =>
            {
                let seen = format!(
                    "{core:?} {:?} finishes {offset} before {failed}",
                    request.at
                );
                self.fail(111, seen);
            }
            _ => {}
        }
    }

    pub(crate) fn on_skip_sent(&mut self, at: GroupAt, offset: u64) {
        self.groups.note_skip(at, offset);
        self.queues.skipping.insert(at);
        self.queues.forget_claims(at);
    }

    pub(crate) fn on_skip_ended(&mut self, at: GroupAt) {
        self.queues.skipping.remove(&at);
    }

    /// Notes what a nack has done, if it has certainly met a live claim.
    fn on_nacked(
        &mut self,
        nack: &Request,
        leaves_delay: bool,
        settings: &QueueSettings,
        now_us: u64,
    ) {
        let machine = self.queues.machines.get_mut(&(nack.node, nack.at));
        let claims = &mut machine.expect("it has the claim").claims;
        let is_live = |claim: &Claim| now_us < claim.until_us;
        let mut earlier = claims.range(..nack.offset);
        let is_ordered = settings.order == GroupOrder::Shard;
        if is_ordered && earlier.any(|(_, claim)| claim.may_have_failed || !is_live(claim)) {
            return;
        }
        let mut rest = claims.range_mut(nack.offset..).map(|(_, claim)| claim);
        let Some(failed) = rest.next().filter(|claim| is_live(claim)) else {
            return;
        };
        let delays = settings.retry_delays.iter();
        let delay = delays.take(failed.attempts as usize).next_back();
        // After its last attempt a record rests only while its dead letter cannot be stored.
        let is_retried = Some(failed.attempts) < settings.max_attempts;
        if let Some(delay) = delay.filter(|_| leaves_delay && is_retried) {
            failed.fate = Fate::Delayed(nack.sent_us + delay.as_micros() as u64);
        }
        if is_ordered {
            // A request for a later record may have come first, and have ended the claims from there on.
            for claim in rest.take_while(|claim| claim.tickets.is_empty() && is_live(claim)) {
                claim.fate = Fate::TakenBack(nack.offset);
            }
        }
    }

    /// A leader answers a poll with these records.
    pub(crate) fn on_queue_batch(
        &mut self,
        core: CoreAt,
        of: GroupLife,
        records: &[Delivered],
        now_us: u64,
        journal: &Journal,
    ) {
        let at = of.at;
        let is_queue = self.queues.streams.contains_key(&at.shard);
        if records.is_empty() || !is_queue || self.queues.is_being_repaired(at) {
            return;
        }
        let settings = self.queues.settings(core, at.shard, now_us).cloned();
        let earlier = self.queues.machines.remove(&(core.node, at));
        let earlier = earlier.filter(|machine| (machine.core, machine.life) == (core, of.life));
        let mut machine = earlier.unwrap_or(Machine {
            core,
            life: of.life,
            claims: BTreeMap::new(),
        });
        for record in records {
            self.check_redelivery(&machine, at, record, now_us);
        }
        if settings
            .as_ref()
            .is_some_and(|known| known.order == GroupOrder::Shard)
        {
            self.check_batch_order(&machine, at, records, now_us, journal);
            // Records that were taken back may have to wait for several batches.
            let claims = &mut machine.claims;
            claims.retain(|_, claim| matches!(claim.fate, Fate::TakenBack(_)));
            claims.values_mut().for_each(|claim| claim.until_us = 0);
        }
        let timeout = self.queues.shortest_timeouts.get(&(core, at.shard));
        let timeout = timeout.filter(|_| settings.is_some());
        let timeout_us = timeout.map_or(0, |timeout| timeout.as_micros() as u64);
        for record in records {
            let mut claim = Claim {
                attempts: record.attempts,
                until_us: now_us + timeout_us.saturating_sub(CLOCK_SLACK_US),
                settings: settings.clone(),
                tickets: Vec::new(),
                may_have_failed: false,
                fate: Fate::Unknown,
            };
            for (ticket, request) in &self.queues.requests {
                if (request.node, request.at, request.offset) == (core.node, at, record.offset) {
                    claim.meet(*ticket, request);
                    // The request may as well have ended the previous claim, so its answer says nothing of this one.
                    claim.settings = None;
                }
            }
            machine.claims.insert(record.offset, claim);
        }
        self.queues.machines.insert((core.node, at), machine);
    }

    fn check_redelivery(
        &mut self,
        machine: &Machine,
        at: GroupAt,
        record: &Delivered,
        now_us: u64,
    ) {
        let (core, offset) = (machine.core, record.offset);
        let Some(claim) = machine.claims.get(&offset) else {
            return;
        };
        if self.was_redriven(at, offset) {
            return;
        }
        let fault = match claim.fate {
            Fate::Delayed(until_us) => {
                self.count("delayed_retries", 1);
                (now_us + CLOCK_SLACK_US < until_us).then_some("before its retry delay has passed")
            }
            Fate::TakenBack(_) => {
                self.count("records_taken_back", 1);
                (record.attempts != claim.attempts)
                    .then_some("with an attempt lost to another record")
            }
            Fate::Unknown => {
                let is_held = machine.held(now_us).any(|held| held == offset);
                is_held.then_some("while a member holds it")
            }
        };
        if let Some(fault) = fault {
            self.fail(
                112,
                format!("{core:?} {at:?} delivers {offset} at {now_us} us, {fault}: {claim:?}"),
            );
        }
    }

    /// I111: no other batch is in flight, and this one passes no unfinished record.
    fn check_batch_order(
        &mut self,
        machine: &Machine,
        at: GroupAt,
        records: &[Delivered],
        now_us: u64,
        journal: &Journal,
    ) {
        self.count("ordered_batches", 1);
        let core = machine.core;
        let base = journal.seen(crate::core::stream_of(at.shard)).base();
        let base = base.max(self.trimmed_for(at));
        let offsets = Vec::from_iter(records.iter().map(|record| record.offset));
        if let Some(held) = machine.held(now_us).find(|held| *held >= base) {
            let seen = format!("{core:?} {at:?} delivers {offsets:?} while a member holds {held}");
            return self.fail(111, seen);
        }
        if self.may_lack_dead_letters(at.shard) {
            return;
        }
        let mut from = base;
        for &offset in &offsets {
            let passed = (from..offset).find(|earlier| !self.may_be_passed(at, *earlier));
            if passed.is_some() || !offsets.is_sorted() {
                let seen = format!("{core:?} {at:?} delivers {offsets:?} before {passed:?}");
                return self.fail(111, seen);
            }
            from = from.max(offset + 1);
        }
    }

    /// A group has been described after healing.
    pub(crate) fn on_queue_described(&mut self, at: GroupAt, info: &GroupInfo) {
        let earlier_tail = self.queues.tails.insert(at, info.tail).unwrap_or(info.tail);
        if info.committed.unwrap_or(0) >= earlier_tail.min(info.tail) {
            self.queues.caught_up.insert(at);
        }
    }

    /// I113: a group of a work queue that has not caught up since healing.
    pub(crate) fn stuck_queue(&self) -> Option<(u8, String)> {
        let shards = self.queues.streams.keys();
        let mut groups =
            shards.flat_map(|&shard| (0..2).map(move |group| GroupAt { shard, group }));
        let stuck = groups.find(|at| !self.queues.caught_up.contains(at))?;
        Some((113, format!("{stuck:?} has not caught up")))
    }
}
