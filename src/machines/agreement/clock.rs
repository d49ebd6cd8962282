//! A broker's steady clock: the wall clock at its start, advanced by the monotonic clock.
//!
//! A step of the wall clock does not move it. It is stepped only to match a majority of the brokers' steady clocks, or
//! a majority of wall clocks that has disagreed with it for [`SETTLE`]. Of the clocks that may have set a record's
//! timestamp, the one furthest behind measures the record's age, so setting a clock never makes records look older than
//! they are.
//!
//! Tokens are issued by the time of day, so they go by the *civil clock*: this broker's wall clock, or the other
//! brokers' where they outvote it. Unlike the steady clock, it follows a corrected wall clock at once.
//!
//! Each clock is kept as its *origin*: the microseconds since 1970 that it implies for monotonic time zero.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_protocol::ids::NodeId;

use super::Report;
use crate::MonoTime;

/// Clocks that are closer than this agree.
const TOLERANCE_US: i64 = 2_000_000;
/// Within the tolerance, the steady clock slews towards the wall clock by at most 1/`SLEW` of the elapsed time.
const SLEW: i64 = 1000;
/// A wall clock that is off by less does no harm: the times of tokens have as much leeway.
const HARMLESS_ERROR_US: i64 = 60_000_000;
const SETTLE: Duration = Duration::from_secs(300);
/// A peer's clock readings are ignored as too imprecise if the request for them took longer than this.
const LONGEST_ROUND_TRIP: Duration = Duration::from_secs(1);
/// How long a peer's clock readings count as a vote on the time.
const FRESH: Duration = Duration::from_secs(5);
/// The most entries in `Time::behind`; beyond that the two oldest are merged.
const REMEMBERED: usize = 8;
const SECOND_US: i64 = 1_000_000;

/// A broker's steady clock, and what is known of its reliability.
#[derive(Debug, Clone, Default)]
pub struct Time {
    origin: i64,
    /// The origin of the civil clock. A step of the wall clock reaches it only after the next vote.
    civil: i64,
    /// By how much the wall clock is ahead of the civil clock; 0 unless it is outvoted.
    wall_error_us: i64,
    /// The steady clock has been checked against other brokers' clocks.
    pub is_confirmed: bool,
    /// This broker's steady clock agrees with a majority of the steady clocks, but not with its own wall clock.
    is_wall_outvoted: bool,
    /// Some peer has recently sent readings of its clocks.
    pub(super) has_witness: bool,
    /// The sum of the steps by which the steady clock was set to follow the wall clocks.
    pub settled_us: i64,
    /// The lowest origin among the brokers' steady clocks and wall clocks. Wall clocks that a majority has outvoted are
    /// left out.
    earliest: i64,
    /// Steady clocks that lagged this one and may have stamped records: a peer's, or this one before a forward step.
    /// Entries are (time last seen, origin), ascending in both fields.
    behind: Vec<(MonoTime, i64)>,
}

impl Time {
    pub fn starting_at(wall_us: u64) -> Self {
        let origin = origin_of(wall_us, MonoTime::ZERO);
        Self {
            origin,
            civil: origin,
            earliest: origin,
            ..Self::default()
        }
    }

    pub fn steady_us(&self, now: MonoTime) -> u64 {
        now.as_micros().saturating_add_signed(self.origin)
    }

    /// The civil clock, in seconds since 1970.
    pub fn civil_s(&self, now: MonoTime) -> u64 {
        now.as_micros().saturating_add_signed(self.civil) / SECOND_US as u64
    }

    /// Whether the other brokers have outvoted this one's wall clock by so much that it should not be given leaders.
    pub fn is_wall_far_off(&self) -> bool {
        self.wall_error_us.abs() > HARMLESS_ERROR_US
    }

    /// The timestamp for a new record: the later of the steady and wall clocks, because too late a timestamp only
    /// delays the record's deletion. A wall clock that a majority has outvoted is ignored.
    pub fn stamp_us(&self, now: MonoTime, wall_us: u64) -> u64 {
        match self.is_wall_outvoted {
            true => self.steady_us(now),
            false => self.steady_us(now).max(wall_us),
        }
    }

    /// The largest lag behind the steady clock, among `earliest` and the clocks in `behind` that were seen in the last
    /// `window_us`. In microseconds, rounded up to whole seconds; a lag below one second is measurement error and
    /// counts as 0.
    pub fn lag_us(&self, window_us: u64, now: MonoTime) -> u64 {
        let is_recent = |at: MonoTime| at.as_micros().saturating_add(window_us) > now.as_micros();
        let recent = self.behind.iter().filter(|(at, _)| is_recent(*at));
        let lag = self.origin - recent.fold(self.earliest, |min, (_, it)| min.min(*it));
        match lag < SECOND_US {
            true => 0,
            false => (lag as u64).next_multiple_of(SECOND_US as u64),
        }
    }

    fn remember(&mut self, mut origin: i64, now: MonoTime) {
        while let Some((_, last)) = self.behind.pop_if(|it| it.1 > origin - SECOND_US) {
            origin = origin.min(last);
        }
        self.behind.push((now, origin));
        if self.behind.len() > REMEMBERED {
            self.behind[1].1 = self.behind[0].1;
            self.behind.remove(0);
        }
    }
}

/// The origins of a peer's clocks, from the latest readings that it sent.
#[derive(Debug, Clone, Copy)]
struct Witness {
    wall: i64,
    steady: i64,
    is_confirmed: bool,
    at: MonoTime,
}

#[derive(Debug)]
pub(super) struct Clock {
    pub time: Time,
    wall: i64,
    witnesses: BTreeMap<NodeId, Witness>,
    /// Since when a majority of wall clocks has disagreed with the steady clock, and their origin.
    dissent: Option<(MonoTime, i64)>,
    updated_at: MonoTime,
}

impl Clock {
    pub(super) fn new(time: Time) -> Self {
        Self {
            wall: time.origin,
            time,
            witnesses: BTreeMap::new(),
            dissent: None,
            updated_at: MonoTime::ZERO,
        }
    }

    pub(super) fn on_report(
        &mut self,
        peer: &NodeId,
        report: &Report,
        asked: MonoTime,
        now: MonoTime,
    ) {
        if now.since(asked) > LONGEST_ROUND_TRIP {
            return;
        }
        let at = asked + now.since(asked) / 2;
        let witness = Witness {
            wall: origin_of(report.wall_us, at),
            steady: origin_of(report.steady_us, at),
            is_confirmed: report.is_confirmed,
            at,
        };
        let before = self.witnesses.insert(peer.clone(), witness);
        // A peer's steady clock counts as lagging only if two successive surveys show it: a peer that starts with a
        // wrong clock corrects it before it answers the second.
        let is_lasting = before.is_some_and(|it| agree(it.steady, witness.steady));
        if is_lasting && witness.steady < self.time.origin - SECOND_US {
            self.time.remember(witness.steady, now);
        }
    }

    /// Updates the steady clock from the wall clock and the peers' recent readings. Clocks that lagged are forgotten
    /// after `memory_us`.
    pub(super) fn update(&mut self, now: MonoTime, wall_us: u64, memory_us: u64) {
        self.wall = origin_of(wall_us, now);
        self.witnesses.retain(|_, it| now.since(it.at) <= FRESH);
        let walls = self.votes(self.wall, |it| it.wall);
        let by_walls = majority(&walls);
        self.follow_peers(now, by_walls);
        self.follow_walls(now, by_walls);

        let steadies = self.votes(self.time.origin, |it| it.steady);
        let time = &mut self.time;
        time.has_witness = steadies.len() > 1;
        let is_backed = time.has_witness && majority(&steadies) == Some(time.origin);
        time.is_wall_outvoted = is_backed && !agree(self.wall, time.origin);
        let walls = by_walls.as_ref().map_or(&walls[..], std::slice::from_ref);
        time.earliest = steadies
            .iter()
            .chain(walls)
            .fold(i64::MAX, |a, b| a.min(*b));
        time.behind
            .retain(|(at, _)| at.as_micros().saturating_add(memory_us) > now.as_micros());
        self.set_civil(by_walls);
    }

    fn set_civil(&mut self, by_walls: Option<i64>) {
        let time = &mut self.time;
        // Between two wall clocks the steady clock decides: it sides with the one that has not stepped.
        let is_seconded = |witness: &Witness| agree(witness.wall, time.origin);
        let is_outvoted = time.is_wall_outvoted && self.witnesses.values().any(is_seconded);
        let by_steady = is_outvoted.then_some(time.origin);
        // A verdict outlasts its witnesses until the wall clock is set. Otherwise a partition would end all streams.
        let is_unchanged = agree(self.wall, time.civil + time.wall_error_us);
        let by_memory = is_unchanged.then_some(time.civil);
        let by_walls = by_walls.filter(|_| time.has_witness);
        time.civil = match by_walls.or(by_steady).or(by_memory) {
            Some(origin) if !agree(origin, self.wall) => origin,
            _ => self.wall,
        };
        time.wall_error_us = self.wall - time.civil;
    }

    fn follow_peers(&mut self, now: MonoTime, by_walls: Option<i64>) {
        let own = self.time.origin;
        let confirmed = self.witnesses.values().filter(|it| it.is_confirmed);
        let confirmed: Vec<_> = confirmed.map(|it| it.steady).collect();
        let by_seniority = majority(&confirmed).filter(|_| !self.time.is_confirmed);
        let by_number = majority(&self.votes(own, |it| it.steady));
        let Some(origin) = by_seniority.or(by_number.filter(|_| !self.witnesses.is_empty())) else {
            return;
        };
        // After a majority of the wall clocks was changed, this broker may be the first to have set its steady clock to
        // their new time. It must not then go back to the old time of its peers' steady clocks.
        let is_first = self.time.is_confirmed && by_walls.is_some_and(|it| agree(it, own));
        if !agree(origin, own) && !is_first {
            let is_settling = |(since, it)| now.since(since) >= SETTLE / 2 && agree(it, origin);
            self.set(origin, now, self.dissent.is_some_and(is_settling));
        }
        self.time.is_confirmed = true;
    }

    fn follow_walls(&mut self, now: MonoTime, by_walls: Option<i64>) {
        let elapsed = now.since(std::mem::replace(&mut self.updated_at, now));
        let own = self.time.origin;
        if agree(self.wall, own) {
            let most = elapsed.as_micros() as i64 / SLEW;
            self.time.origin += (self.wall - own).clamp(-most, most);
        }
        let other = by_walls.filter(|it| !agree(*it, own));
        let is_same = |(_, before): &(MonoTime, i64)| other.is_some_and(|it| agree(it, *before));
        self.dissent = self.dissent.filter(is_same).or(other.map(|it| (now, it)));
        let is_settled = |(since, _): &mut (MonoTime, i64)| now.since(*since) >= SETTLE;
        if let Some(origin) = self.dissent.take_if(is_settled).and(other) {
            self.set(origin, now, true);
            self.time.is_confirmed &= !self.witnesses.is_empty();
        }
    }

    fn set(&mut self, origin: i64, now: MonoTime, is_settling: bool) {
        let before = std::mem::replace(&mut self.time.origin, origin);
        if before < origin {
            self.time.remember(before, now);
        }
        if is_settling {
            self.time.settled_us += origin - before;
        }
    }

    fn votes(&self, own: i64, of: impl Fn(&Witness) -> i64) -> Vec<i64> {
        let others = self.witnesses.values().map(of);
        std::iter::once(own).chain(others).collect()
    }

    /// The wall clocks that disagree with the steady clock, and by how many seconds each is ahead. `None` stands
    /// for this broker.
    pub(super) fn offsets(&self) -> impl Iterator<Item = (Option<&NodeId>, i64)> {
        let others = self
            .witnesses
            .iter()
            .map(|(node, it)| (Some(node), it.wall));
        let all = std::iter::once((None, self.wall)).chain(others);
        all.filter(|(_, wall)| !agree(*wall, self.time.origin))
            .map(|(node, wall)| (node, (wall - self.time.origin) / SECOND_US))
    }
}

/// The origin of a clock that read `time_us` at `at`. It is bounded, so that differences of origins cannot overflow
/// whatever a peer sends.
fn origin_of(time_us: u64, at: MonoTime) -> i64 {
    time_us.min(1 << 61) as i64 - at.as_micros() as i64
}

fn agree(a: i64, b: i64) -> bool {
    (a - b).abs() <= TOLERANCE_US
}

/// The first of the origins in `votes` with which more than half of them agree.
fn majority(votes: &[i64]) -> Option<i64> {
    let backers = |vote: i64| votes.iter().filter(|it| agree(**it, vote)).count();
    votes
        .iter()
        .copied()
        .find(|it| 2 * backers(*it) > votes.len())
}
