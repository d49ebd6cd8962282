//! The in-sync replicas of a shard whose state is stored on etcd.
//!
//! The shard state lists the followers that may be promoted. The leader treats a follower as in sync from the moment a
//! *proposal* (a change of the shard state that it sends to etcd) lists it until a later proposal without it is known
//! to be stored.
//!
//! Invariants:
//! * I50: no log's commit offset passes what an in-sync follower has acknowledged, or rises while the shard state
//!   may list fewer followers than a majority needs.
//! * I52: no record is shipped, and no write accepted, before the first proposal is stored.
//! * I53: a follower becomes in sync only once it holds all committed and inherited records, and all acknowledged
//!   conditional writes.
//! * I29: no log of an in-sync follower is rebuilt or bootstrapped.

mod backpressure;
mod choice;
mod conditional;
mod hand_over;
mod lag_limit;
mod lease;
mod linger;
mod probation;
mod progress;
mod start;
mod steady;

use std::time::Duration;

use felix_uring_catalog::etcd::notice::Proposed;
use felix_uring_catalog::etcd::planned::PlannedChange;
use felix_uring_catalog::etcd::shard::{Replica, min_in_sync};
use felix_uring_catalog::etcd::values::Id;
use felix_uring_protocol::ids::{Generation, NodeId};

use super::{FollowerIdx, ShardEvent, ShardLeader};
use crate::MonoTime;
use crate::replication::leader::halt::HaltReason;
use backpressure::Role;
use hand_over::HandOver;
use lag_limit::LagLimit;
use linger::Linger;
use progress::{Offsets, Progress};

pub use lease::takeover_wait;

/// What the catalog and the peer links report about a follower.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FollowerFacts {
    pub storage: Option<Id>,
    pub is_joining: bool,
    pub is_absent: bool,
    pub is_unreachable: bool,
    /// The follower's broker is draining, stopping or not registered.
    pub is_inactive: bool,
    /// The follower's disk is too full to accept publishes.
    pub is_full: bool,
    /// The follower has found damage in one of the shard's logs.
    pub is_damaged: bool,
    /// A reassignment of the shard is removing the follower from the replica set.
    pub is_leaving: bool,
    pub is_successor: bool,
    /// The stream is configured to keep every follower in sync.
    pub is_always_wanted: bool,
    /// (Same zone as the leader, same rack as the leader), each 0 or 1. Lower is preferred for the in-sync set.
    pub crowding: (usize, usize),
}

/// The parameters of in-sync tracking for one leader and generation.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct InSyncSpec {
    /// How long commits wait for a stalled in-sync replica before another takes its place.
    pub patience: Duration,
    pub lease: Duration,
    /// Proposals are numbered above this.
    pub last_number: u64,
    /// This process had the shard open at the previous generation.
    pub continues: bool,
    pub accepted_loss: Option<Generation>,
    /// The time until which an earlier leader may still hold a lease.
    pub serves_from: MonoTime,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Follower {
    facts: FollowerFacts,
    role: Role,
    /// How many of the shard's other followers answer clearly sooner.
    faster_followers: usize,
    progress: Progress,
    /// `Some` if the latest report lists the follower; the inner value is its storage id.
    listed: Option<Option<Id>>,
    is_named: bool,
    /// The follower is in sync, but may have lost records that it acknowledged, as when its disk was replaced.
    is_lost: bool,
    /// The follower is joining, and the leader has listed it as caught up in a report to etcd.
    is_caught_up: bool,
    lease_until: MonoTime,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct InSync {
    spec: InSyncSpec,
    followers: Vec<Follower>,
    /// How many in-sync followers make a majority with the leader.
    minimum: usize,
    /// The proposal number of the latest report; `None` once etcd has stored it.
    pending: Option<u64>,
    /// The shard state in etcd lists fewer than `minimum` followers, or may do so because of a pending report.
    is_short: bool,
    /// A report is due, even if the in-sync set is unchanged.
    must_report: bool,
    committed: Option<Offsets>,
    /// Every promotable replica must hold the main log below this offset, because conditional writes up to it may have
    /// been acknowledged without a majority.
    promised: u64,
    /// Commits are paused so that a follower can catch up and join the in-sync set.
    is_held: bool,
    /// Since when the leader delays its first report because followers have yet to answer its probes and status requests.
    probing_since: Option<MonoTime>,
    /// When commits were last paused for a follower to catch up.
    held_at: Option<MonoTime>,
    hand_over: HandOver,
    change: PlannedChange,
    lag_limit: Option<LagLimit>,
    linger: Linger,
    /// No report of this leader with a majority has been stored yet, although followers have been running all along.
    is_starting: bool,
    /// Why the broker's storage is unfit to lead.
    fault: Option<String>,
    has_refused: bool,
    proposal: Option<Proposed>,
    deadline: Option<MonoTime>,
    /// At the last ranking all followers kept up and the chosen ones were complete, and no facts have changed since.
    is_choice_settled: bool,
    /// The first end of a probation after the last ranking.
    probation_ends: Option<MonoTime>,
    /// etcd takes no writes from this broker.
    is_catalog_away: bool,
    /// The tails of the companion logs, if those were idle at the last full review.
    idle_tails: Option<Offsets>,
    /// Reused buffer in which [`choice`] ranks the followers for the in-sync set.
    ranking: Vec<choice::Rank>,
}

impl InSync {
    fn propose(&mut self, change: Proposed) {
        self.spec.last_number += 1;
        self.has_refused = matches!(change, Proposed::Refusal(_) | Proposed::StepDown(_));
        self.proposal = Some(change);
    }

    fn named(&self) -> impl Iterator<Item = &Follower> {
        self.followers.iter().filter(|follower| follower.is_named)
    }

    /// Whether `at` has come. If not, schedules a call of `review` for that time.
    fn is_due(&mut self, at: MonoTime, now: MonoTime) -> bool {
        if now < at {
            self.deadline = Some(self.deadline.map_or(at, |other| other.min(at)));
        }
        now >= at
    }

    fn report(&mut self, nodes: &[NodeId]) {
        let all = self.followers.iter().zip(nodes);
        let listed = all.clone().filter_map(|(follower, node)| {
            let (storage, node) = (follower.listed?, node.clone());
            Some(Replica { node, storage })
        });
        let in_sync: Vec<_> = listed.collect();
        let caught_up = all.filter(|(follower, _)| follower.is_caught_up);
        let caught_up = caught_up.map(|(_, node)| node.clone()).collect();
        self.is_short |= in_sync.len() < self.minimum;
        self.propose(Proposed::Report {
            in_sync,
            min_offset: self.committed.map_or(0, |committed| committed[0]),
            caught_up,
        });
        (self.pending, self.must_report) = (Some(self.spec.last_number), false);
    }

    /// Advances each log's commit offset to what the leader and all in-sync followers hold, and returns that offset
    /// of the main log. They are a majority, so no other follower matters.
    #[inline]
    fn commit(&mut self, synced: Offsets) -> Option<u64> {
        if self.is_short {
            return None;
        }
        let mut reached = synced;
        for follower in self.named() {
            let held = follower.progress.held.filter(|_| !follower.is_lost)?;
            reached = std::array::from_fn(|at| reached[at].min(held[at]));
        }
        let before = self.committed.unwrap_or_default();
        self.committed = Some(std::array::from_fn(|at| reached[at].max(before[at])));
        Some(reached[0])
    }
}

impl ShardLeader {
    /// Updates the in-sync set, the commit offsets and the hand-over. Call it after each input, before `poll_proposal`
    /// and `poll_event`. `heard_at` returns when a broker last answered for any shard.
    #[inline]
    pub fn review(&mut self, now: MonoTime, heard_at: impl Fn(&NodeId) -> MonoTime) {
        if self.review_steady(now).is_some() {
            self.review_linger(now);
        } else {
            // First, so that the review sees the rounds without the time for which records have lingered.
            self.end_linger(now);
            self.review_all(now, heard_at);
        }
    }

    #[inline(never)]
    fn review_all(&mut self, now: MonoTime, heard_at: impl Fn(&NodeId) -> MonoTime) {
        if self.in_sync.is_some() {
            self.verify(now);
        }
        let Some(mut set) = self.in_sync.take() else {
            return;
        };
        set.deadline = None;
        set.idle_tails = self
            .logs
            .only_main()
            .map(|_| self.offsets(|log| log.synced));
        let is_leading = self.opening.is_leading();
        if is_leading {
            self.track_progress(&mut set, now, heard_at);
            self.review_backpressure(&mut set, now);
            self.check_successor(&mut set);
            set.review_hand_over(self.is_open(), now);
        }
        if is_leading && (self.is_open() || self.may_report_first(&mut set, now)) {
            set.is_held = set.choose(self.spec.is_quorum, now);
            if set.must_report {
                set.report(&self.spec.followers);
            }
            if self.is_open()
                && !set.is_held
                && let Some(commit) = set.commit(self.offsets(|log| log.synced))
            {
                self.release_on(commit, set.minimum);
            }
        }
        // Propose to step down if a follower has records that this leader lacks, or this broker's storage is faulty.
        // While leading, first let a pending report be stored, since the new proposal would replace it.
        if !set.has_refused && (set.pending.is_none() || !is_leading) {
            let dispute = self
                .dispute()
                .filter(|it| it.reason == HaltReason::LeaderBehind);
            if let Some(dispute) = dispute {
                set.propose(Proposed::Refusal(dispute.to_string()));
            } else if let Some(violation) = self.violation {
                set.propose(Proposed::StepDown(violation.0.to_owned()));
            } else if let Some(fault) = set.fault.clone() {
                set.propose(Proposed::StepDown(fault));
            }
        }
        self.in_sync = Some(set);
    }

    /// When [`Self::review`] is due without an input.
    pub fn review_deadline(&self) -> Option<MonoTime> {
        self.in_sync.as_ref()?.deadline
    }

    /// The next change to write to the shard state, and its proposal number.
    #[inline]
    pub fn poll_proposal(&mut self) -> Option<(u64, Proposed)> {
        let set = self.in_sync.as_mut()?;
        Some((set.spec.last_number, set.proposal.take()?))
    }

    /// Proposal `number` is stored on etcd, so no earlier proposal can take effect any more.
    pub fn on_stored(&mut self, number: u64) {
        let Some(set) = self
            .in_sync
            .as_mut()
            .filter(|set| set.pending == Some(number))
        else {
            return;
        };
        set.pending = None;
        for follower in &mut set.followers {
            follower.is_named = follower.listed.is_some();
            follower.is_lost &= follower.is_named;
        }
        set.is_short = set.named().count() < set.minimum;
        set.is_starting &= set.is_short;
        if self.opening.open() {
            self.events.push_back(ShardEvent::Opened);
        }
    }

    /// Refreshes what the catalog and the peer links report about each follower.
    pub fn on_facts(&mut self, facts_of: impl Fn(&NodeId) -> FollowerFacts) {
        let Some(mut set) = self.in_sync.take() else {
            return;
        };
        for (place, follower) in set.followers.iter_mut().enumerate() {
            let old = std::mem::replace(&mut follower.facts, facts_of(&self.spec.followers[place]));
            set.is_choice_settled &= old == follower.facts;
            if old.storage != follower.facts.storage {
                // The follower's storage id changed, so its earlier answers may have come from another disk.
                follower.is_lost |= follower.is_named && old.storage.is_some();
                for log in self.logs.iter_mut() {
                    log.cursors[place].forget_answers();
                }
                self.ask_again(place);
            } else if follower.facts.is_damaged && !old.is_damaged {
                // Request the follower's status: its answer shows the damage and starts a rebuild, even on an idle
                // shard.
                self.ask_again(place);
            }
        }
        let counted = set.followers.iter().filter(|it| !it.facts.is_joining);
        set.minimum = min_in_sync(1 + counted.count());
        self.in_sync = Some(set);
    }

    /// Refreshes which followers answer clearly sooner than others: `is_faster(a, b)` says that of `a` and `b`.
    pub fn on_speeds(&mut self, is_faster: impl Fn(FollowerIdx, FollowerIdx) -> bool) {
        let Some(set) = &mut self.in_sync else {
            return;
        };
        let all = (0..set.followers.len() as u16).map(FollowerIdx);
        for (follower, index) in set.followers.iter_mut().zip(all.clone()) {
            let faster = all.clone().filter(|other| is_faster(*other, index)).count();
            set.is_choice_settled &= follower.faster_followers == faster;
            follower.faster_followers = faster;
        }
    }

    /// While etcd takes no writes from this broker, the leader begins no change that would wait for one.
    pub fn on_catalog_away(&mut self, is_away: bool) {
        if let Some(set) = &mut self.in_sync {
            set.is_choice_settled &= set.is_catalog_away == is_away;
            set.is_catalog_away = is_away;
        }
    }

    /// Requests a status again from the followers known to have damage, unless they are being rebuilt. One of an older
    /// release closes a damaged log only while no work on it is in flight, so its first answer may not show the damage.
    pub fn ask_damaged(&mut self) {
        let followers = self.in_sync.iter().flat_map(|set| &set.followers);
        for (place, _) in followers.enumerate().filter(|(_, it)| it.facts.is_damaged) {
            for cursor in self.logs.iter_mut().map(|log| &mut log.cursors[place]) {
                cursor.exchange.must_ask |= cursor.counted().is_some();
            }
        }
    }

    /// The broker's storage has become unfit to lead (`Some`, with the reason), or fit again.
    pub fn on_fault(&mut self, fault: Option<String>) {
        if let Some(set) = &mut self.in_sync {
            set.must_report |= set.has_refused && fault.is_none();
            set.fault = fault;
        }
    }

    /// A follower's log has become shorter than what it acknowledged.
    pub(super) fn on_shrunk(&mut self, place: usize) {
        if let Some(set) = &mut self.in_sync {
            set.followers[place].is_lost |= set.followers[place].is_named;
        }
    }

    pub(super) fn is_named(&self, follower: FollowerIdx) -> bool {
        let set = self.in_sync.as_ref();
        set.is_some_and(|set| set.followers[usize::from(follower.0)].is_named)
    }

    /// The followers that commits wait for; `None` with a catalog file.
    pub fn in_sync_replicas(&self) -> Option<impl Iterator<Item = &NodeId>> {
        let all = self
            .in_sync
            .as_ref()?
            .followers
            .iter()
            .zip(&self.spec.followers);
        Some(all.filter(|(it, _)| it.is_named).map(|(_, node)| node))
    }

    /// For the simulator's checkers: what slows or pauses this shard now.
    pub fn restraint(&self) -> Option<&'static str> {
        let set = self.in_sync.as_deref()?;
        let restraints = [
            (set.lag_limit.is_some(), "writers have a limit"),
            (set.is_catalog_away, "the in-sync replicas cannot change"),
            (set.is_held, "commits are paused"),
            (set.pending.is_some(), "a report is not stored"),
            (!set.hand_over.is_idle(), "a hand-over is in progress"),
        ];
        restraints
            .into_iter()
            .find_map(|(applies, text)| applies.then_some(text))
    }

    /// The commit offset of the shard's log at index `at`. With a catalog file the logs of groups have none.
    pub fn commit_offset_of(&self, at: usize) -> Option<u64> {
        match (at, &self.counter_quorum) {
            (0, _) => self.commit_offset.get(),
            (_, Some(counters)) => counters.committed,
            (_, None) => Some(self.in_sync.as_ref()?.committed?[at]),
        }
    }

    /// Whether a joining follower is still receiving the records that the shard held when it joined. Only those records
    /// are rate-limited: limiting newer ones too could keep it from ever catching up with a busy shard.
    pub fn is_filling(&self, follower: FollowerIdx) -> bool {
        let (place, set) = (usize::from(follower.0), self.in_sync.as_ref());
        set.is_some_and(|set| set.followers[place].facts.is_joining)
            && self.lacks_first_records(place)
    }

    fn lacks_first_records(&self, place: usize) -> bool {
        let mut logs = self.logs.iter();
        logs.any(|log| log.cursors[place].next < log.own.tail)
    }
}
