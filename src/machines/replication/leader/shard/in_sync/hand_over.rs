//! Hands a shard's leadership over to the successor that the shard state names.
//!
//! Invariant I63: once the leader has *proposed* the hand-over (sent it to etcd), etcd may store it at any time, so the
//! shard serves nothing until a later report of in-sync replicas is stored, which cancels the hand-over.
//!
//! A cache is away until its new leader has loaded it, so the leader goes on serving while the successor does that.

use std::time::Duration;

use felix_uring_catalog::etcd::notice::Proposed;
use felix_uring_catalog::etcd::planned::LOAD_PATIENCE;

use super::super::{FollowerIdx, ShardLeader};
use super::InSync;
use crate::MonoTime;

/// How long a hand-over attempt may take, and the pause before the next attempt.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The bounds of the pause between two requests for the progress of a load.
const MIN_LOAD_POLL: Duration = Duration::from_millis(10);
const MAX_LOAD_POLL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Idle,
    /// New client requests for the shard wait while those in progress finish.
    Draining,
    Proposed,
    Withdrawing,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct HandOver {
    step: Step,
    /// When the current attempt times out, or the pause between attempts ends.
    until: MonoTime,
    /// The shard is a cache that takes long to load.
    needs_load: bool,
    /// The successor lacks records that a work queue keeps.
    is_barred: bool,
    /// When a stop has no more time for loads.
    loads_until: Option<MonoTime>,
    load: Option<Load>,
    /// How long earlier successors were waited for in vain. A planner of an older release names another every 10 s.
    waited_in_vain: Duration,
}

/// The wait for one successor to load the cache.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Load {
    place: usize,
    since: MonoTime,
    step: LoadStep,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum LoadStep {
    PausedUntil(MonoTime),
    MustAsk,
    InFlight,
    Over,
}

impl HandOver {
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.step == Step::Idle
    }
}

impl InSync {
    /// The successor's index, once it is in the stored in-sync set and nearly caught up.
    fn ready_successor(&self) -> Option<usize> {
        let place = self.followers.iter().position(|it| it.facts.is_successor)?;
        let successor = &self.followers[place];
        let is_ready = self.pending.is_none()
            && !self.is_catalog_away
            && !self.is_short
            && !self.hand_over.is_barred
            && successor.is_named
            && successor.progress.is_near
            && !successor.facts.is_unreachable;
        is_ready.then_some(place)
    }

    /// Whether the hand-over still waits for the successor at `place` to load the cache.
    fn awaits_load(&mut self, place: usize, now: MonoTime) -> bool {
        if !self.hand_over.needs_load {
            return false;
        }
        let mut load = self.hand_over.load.unwrap_or(Load {
            place,
            since: now,
            step: LoadStep::MustAsk,
        });
        let end = load.since + LOAD_PATIENCE.saturating_sub(self.hand_over.waited_in_vain);
        let end = self.hand_over.loads_until.map_or(end, |at| at.min(end));
        if load.step == LoadStep::Over || self.is_due(end, now) {
            load.step = LoadStep::Over;
            self.hand_over.waited_in_vain = Duration::ZERO;
        } else if matches!(load.step, LoadStep::PausedUntil(at) if self.is_due(at, now)) {
            load.step = LoadStep::MustAsk;
        }
        self.hand_over.load = Some(load);
        load.step != LoadStep::Over
    }

    /// A follower that is no longer the successor discards what it has loaded.
    fn forget_withdrawn_load(&mut self, now: MonoTime) {
        let is_withdrawn = |load: &mut Load| !self.followers[load.place].facts.is_successor;
        let withdrawn = self.hand_over.load.take_if(is_withdrawn);
        if let Some(load) = withdrawn.filter(|load| load.step != LoadStep::Over) {
            self.hand_over.waited_in_vain += now.since(load.since);
        }
    }

    #[inline]
    pub(super) fn review_hand_over(&mut self, is_open: bool, now: MonoTime) {
        self.forget_withdrawn_load(now);
        let HandOver { step, until, .. } = self.hand_over;
        let is_asked = self.followers.iter().any(|it| it.facts.is_successor);
        let step = match step {
            Step::Idle if is_open && is_asked => {
                let ready = self.ready_successor();
                if ready.is_none_or(|place| self.awaits_load(place, now)) {
                    return;
                }
                // A pause would waste the moment for which the writers were slowed.
                let is_caught_up = self.lag_limit.as_ref().is_some_and(|it| it.is_caught_up());
                let pause_ends = if is_caught_up { now } else { until };
                // The successor will serve at once, so earlier leaders' leases must have expired first.
                if !self.is_due(pause_ends.max(self.spec.serves_from), now) {
                    return;
                }
                self.is_due(now + TIMEOUT, now);
                Step::Draining
            }
            Step::Draining if !is_asked || self.is_due(until, now) => Step::Idle,
            Step::Proposed if !is_asked || self.is_due(until, now) => {
                self.must_report = true;
                Step::Withdrawing
            }
            Step::Withdrawing if self.pending.is_none() => Step::Idle,
            Step::Idle | Step::Draining | Step::Proposed | Step::Withdrawing => return,
        };
        self.hand_over.step = step;
        self.hand_over.until = now + TIMEOUT;
    }
}

impl ShardLeader {
    pub(super) fn check_successor(&self, set: &mut InSync) {
        let successor = set.followers.iter().position(|it| it.facts.is_successor);
        set.hand_over.is_barred = successor.is_some_and(|place| self.lacks_kept_records(place));
    }

    fn hand_over_step(&self) -> Step {
        self.in_sync
            .as_ref()
            .map_or(Step::Idle, |set| set.hand_over.step)
    }

    /// Sets whether a hand-over waits for its successor to load the shard's cache, and the limit that a stop puts on that.
    pub fn set_needs_load(&mut self, needs_load: bool, loads_until: Option<MonoTime>) {
        if let Some(set) = &mut self.in_sync {
            set.hand_over.needs_load = needs_load;
            set.hand_over.loads_until = loads_until;
        }
    }

    /// The successor that is to be asked whether it has loaded the cache. Call [`Self::on_load_answer`] once for each.
    #[inline]
    pub fn poll_load_request(&mut self) -> Option<FollowerIdx> {
        let load = self.in_sync.as_mut()?.hand_over.load.as_mut();
        let load = load.filter(|load| load.step == LoadStep::MustAsk)?;
        load.step = LoadStep::InFlight;
        Some(FollowerIdx(load.place as u16))
    }

    /// `is_over` says that the follower has loaded the cache, or never will.
    pub fn on_load_answer(&mut self, follower: FollowerIdx, is_over: bool, now: MonoTime) {
        let load = self
            .in_sync
            .as_mut()
            .and_then(|set| set.hand_over.load.as_mut());
        let is_asked = |load: &&mut Load| {
            load.place == usize::from(follower.0) && load.step == LoadStep::InFlight
        };
        if let Some(load) = load.filter(is_asked) {
            let pause = (now.since(load.since) / 8).clamp(MIN_LOAD_POLL, MAX_LOAD_POLL);
            load.step = if is_over {
                LoadStep::Over
            } else {
                LoadStep::PausedUntil(now + pause)
            };
        }
    }

    /// Whether new client requests may start: the shard is open, and no hand-over is in progress.
    pub fn takes_requests(&self) -> bool {
        self.is_open() && self.hand_over_step() == Step::Idle
    }

    /// Whether client requests that have already started may write, which they may until a hand-over is proposed.
    pub fn takes_writes(&self) -> bool {
        self.is_open() && matches!(self.hand_over_step(), Step::Idle | Step::Draining)
    }

    /// Whether a hand-over is waiting for [`Self::on_drained`].
    pub fn is_draining(&self) -> bool {
        self.is_open() && self.hand_over_step() == Step::Draining
    }

    /// Call when no write is in progress. Proposes the hand-over if all the shard's logs are fully committed.
    pub fn on_drained(&mut self) {
        let (synced, is_draining) = (self.offsets(|log| log.synced), self.is_draining());
        let Some(set) = self.in_sync.as_mut().filter(|_| is_draining) else {
            return;
        };
        if let Some(place) = set
            .ready_successor()
            .filter(|_| set.committed == Some(synced))
        {
            set.hand_over.step = Step::Proposed;
            set.propose(Proposed::HandOver(self.spec.followers[place].clone()));
        }
    }
}
