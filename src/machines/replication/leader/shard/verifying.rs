//! Checks that a leader lacks no committed records, by comparing its logs with its followers' *statuses* (offsets and
//! generation): before the shard opens, at every later answer, and before a replica is discarded.

use std::time::Duration;

use super::counters::{COUNTERS, CounterQuorum};
use super::{RebuildSlots, ShardEvent, ShardLeader};
use crate::MonoTime;
use crate::replication::leader::cursor::Cursor;
use crate::replication::leader::halt::HaltReason;
use crate::replication::leader::opening::{LogStart, Opening, OpeningPhase};
use crate::replication::leader::status::Heard;
use crate::replication::leader::verify::{Dispute, Standing, is_elected};

/// How long a leader waits for the remaining followers' statuses once a majority, itself included, has shown no records
/// that it lacks. A late follower may be the only one to reveal that the leader's disk is an old backup.
const STRAGGLER_WAIT: Duration = Duration::from_secs(1);

/// The state of a leader that is still checking its logs, and has written and shipped nothing.
#[derive(Debug)]
pub(super) struct Verifying {
    /// The `Record` events, which persist the new generation, held back until the check passes. With that generation in
    /// its history, an incomplete log would look more up to date than the complete ones.
    records: Vec<ShardEvent>,
    pub until: Option<MonoTime>,
    /// How many followers' statuses the check waits for.
    expected: usize,
    /// The followers must yet be asked to refuse other processes with this node id. Set if this broker has led at this
    /// generation before, since a process with a copy of its data directory may then be leading too.
    must_claim: bool,
}

impl ShardLeader {
    /// Holds back the `Record` events, and requests every follower's status.
    pub(super) fn start_verifying(&mut self, logs: &[LogStart]) {
        let followers = self.spec.followers.len();
        let records: Vec<ShardEvent> = self.events.drain(..).collect();
        // `Opening` waits for one `on_recorded` call per `Record` event. The `+ 1` makes it wait for another, which
        // `verify` makes once the check passes.
        self.opening = Opening::new(followers, records.len() + 1);
        self.verifying = Some(Verifying {
            must_claim: records.is_empty(),
            records,
            until: None,
            expected: followers,
        });
        self.counter_quorum = CounterQuorum::of(&self.spec, logs);
        (0..followers).for_each(|place| self.ask_again(place));
    }

    pub fn is_verifying(&self) -> bool {
        self.verifying.is_some()
    }

    /// Why the shard stays closed, if a follower is ahead or follows another process with this node id.
    pub fn dispute(&self) -> Option<&Dispute> {
        self.dispute.as_ref()
    }

    pub(super) fn ask_again(&mut self, place: usize) {
        for (at, shipped) in self.logs.iter_mut().enumerate() {
            if let Some(cursor) = shipped.cursors.get_mut(place) {
                cursor.look_again();
                cursor.exchange.restart(at == 0);
            }
        }
    }

    /// Whether a follower is ahead of the leader, and the index of the log that shows it (by default the main log).
    /// `None` if the follower's statuses are missing or unusable.
    fn standing(&self, place: usize) -> Option<(Standing, usize)> {
        let is_vouched_for = self.in_sync.is_some();
        let is_blank = !is_vouched_for && self.logs.iter().all(|shipped| shipped.own.is_blank());
        let mut of_main = None;
        for (at, shipped) in self.logs.iter().enumerate() {
            let standing = match shipped.cursors[place].exchange.heard? {
                Heard::Status(status) if is_blank && status.tail > 0 => Standing::Proof,
                Heard::Status(status) => shipped.own.judge(&status, self.spec.generation),
                // The follower does not support status requests, so only its answer to the first empty batch can show
                // that it is ahead.
                Heard::Unsupported => Standing::NotAhead,
                Heard::Damaged if is_vouched_for => Standing::Blank,
                Heard::Damaged => continue,
            };
            if standing == Standing::Proof {
                return Some((standing, at));
            }
            // The main log decides whether a follower counts towards the majority that the leader needs to open. Each
            // log of the groups may be longest on a different replica, so comparing those too could leave no replica
            // able to lead.
            of_main = of_main.or((at == 0).then_some((standing, 0)));
        }
        if let Some(of_counters) = self.standing_of_counters(place) {
            of_main = of_main.map(|found| {
                if of_counters > found.0 {
                    (of_counters, COUNTERS)
                } else {
                    found
                }
            });
        }
        // With etcd the leader was in sync and has all committed records, so it may open even if a follower's log is
        // longer or newer.
        of_main.map(|found| {
            if is_vouched_for {
                (Standing::NotAhead, 0)
            } else {
                found
            }
        })
    }

    /// Ends the check and continues the opening, if the followers' statuses allow it.
    pub(super) fn verify(&mut self, now: MonoTime) {
        if !self.is_verifying() || self.opening.phase() == OpeningPhase::Fenced {
            return;
        }
        let followers = self.spec.followers.len();
        let heard = (0..followers).filter_map(|place| Some((place, self.standing(place)?)));
        let standings: Vec<Standing> = heard.clone().map(|(_, (standing, _))| standing).collect();
        let (is_elected, awaits_more) = match self.witnesses(|place| self.standing(place).is_some())
        {
            Some((are_enough, awaits)) => {
                (are_enough && !standings.contains(&Standing::Proof), awaits)
            }
            None => (is_elected(followers + 1, &standings), true),
        };
        let status = |at: usize, place: usize| self.logs[at].cursors[place].exchange.status();
        let rank = |at, place| status(at, place).map(|status| (status.generation, status.tail));
        let furthest = heard
            .filter(|(_, (standing, _))| !is_elected && *standing > Standing::NotAhead)
            .max_by_key(|(place, (_, at))| (rank(0, *place), rank(*at, *place)))
            .map(|(place, (_, at))| (place, at, status(at, place).map(|status| status.tail)));
        let Some(verifying) = &mut self.verifying else {
            return;
        };
        if !is_elected && furthest.is_none() {
            (verifying.until, self.dispute) = (None, None);
            return;
        }
        let is_settled = standings.len() >= verifying.expected || self.dispute.is_some();
        if awaits_more && !is_settled && now < *verifying.until.get_or_insert(now + STRAGGLER_WAIT)
        {
            return;
        }
        verifying.until = None;
        if let Some((place, at, theirs)) = furthest {
            return self.note_dispute(place, at, theirs);
        }
        if std::mem::take(&mut verifying.must_claim) {
            // The logs passed the check, so ask followers to refuse other processes with this node id. Asking earlier
            // would let a process on an outdated copy of the data directory lock out the real leader. The followers
            // answer with new statuses, which reveal whether another process has written since the check.
            (verifying.expected, self.dispute) = (standings.len(), None);
            for Cursor { exchange, halt, .. } in &mut self.logs[0].cursors {
                // A halted follower is asked nothing, so keep the status that will justify its rebuild.
                let awaits_rebuild = halt.is_some_and(|halt| halt.reason.is_rebuildable());
                if exchange.status().is_some() && !awaits_rebuild {
                    (exchange.heard, exchange.must_ask, exchange.claims) = (None, true, true);
                }
            }
            return self.verify(now);
        }
        self.events.extend(verifying.records.drain(..));
        (self.verifying, self.dispute) = (None, None);
        self.on_recorded(true);
    }

    /// Closes the shard for the rest of this generation. A follower holds records up to `theirs`
    /// that this leader lacks or, with `None`, follows another process with this node id.
    pub(super) fn close(
        &mut self,
        place: usize,
        at: usize,
        theirs: Option<u64>,
        slots: &dyn RebuildSlots,
    ) {
        if self.opening.phase() != OpeningPhase::Fenced {
            self.note_dispute(place, at, theirs);
            self.on_superseded(slots);
        }
    }

    fn note_dispute(&mut self, place: usize, at: usize, theirs: Option<u64>) {
        let reason = theirs.map_or(HaltReason::DuplicateLeader, |_| HaltReason::LeaderBehind);
        let log = self.logs[at].log;
        let dispute = Some(Dispute {
            reason,
            follower: self.spec.followers[place].clone(),
            log,
            theirs,
            ours: self.logs[at].own.tail,
        });
        if self.dispute != dispute {
            self.dispute = dispute;
            self.note_halt(at, place, reason);
        }
    }

    /// Whether a halted replica may be discarded. If it has diverged, the leader may be the one that is wrong. So a
    /// majority without the replica must hold the leader's version of the differing record, and all that the replica
    /// acknowledged.
    pub(super) fn may_discard(&self, at: usize, place: usize) -> bool {
        let shipped = &self.logs[at];
        let cursor = &shipped.cursors[place];
        let Some(halt) = cursor
            .halt
            .filter(|halt| halt.reason == HaltReason::Diverged)
        else {
            return true;
        };
        let is_anothers = |status| !shipped.own.wrote(&status, self.spec.generation);
        if self.in_sync.is_some() && cursor.exchange.status().is_some_and(is_anothers) {
            // With etcd this leader holds all committed records, so an earlier leader's differing records can be
            // discarded.
            return true;
        }
        let holds_nothing = match cursor.exchange.heard {
            Some(Heard::Damaged) => true,
            Some(Heard::Status(status)) => match cursor.position {
                // A follower that has trimmed all that it acknowledged has nothing to compare after a restart.
                Some(position) => position.max(status.tail) <= shipped.base,
                None => status.base == status.tail,
            },
            Some(Heard::Unsupported) | None => false,
        };
        let needed = halt.differs_at.saturating_add(1).min(shipped.synced);
        let needed = cursor.position.max(Some(needed));
        let agreeing = shipped
            .cursors
            .iter()
            .filter(|other| other.counted() >= needed);
        holds_nothing || 1 + agreeing.count() >= self.commit_offset.majority()
    }

    /// Whether every later leader will hold the records that this one inherited: either every replica holds them, or a
    /// majority does and also has this generation in its generation history.
    pub(super) fn is_inheritance_safe(&self) -> bool {
        let Some(main) = self.logs.first().filter(|main| !main.cursors.is_empty()) else {
            return false;
        };
        let holders = (0..main.cursors.len())
            .filter(|place| !self.has_surplus(0, *place))
            .map(|place| &main.cursors[place])
            .filter(|cursor| cursor.counted() >= Some(self.floor));
        let statuses = holders
            .clone()
            .filter_map(|cursor| cursor.exchange.status());
        let confirmed = statuses.filter(|status| status.generation == Some(self.spec.generation));
        1 + confirmed.count() >= self.commit_offset.majority()
            || holders.count() == main.cursors.len()
    }
}
