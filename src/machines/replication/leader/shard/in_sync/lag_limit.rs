//! Shrinks the lag of followers by limiting what is written.
//!
//! The limit begins at their lag, and falls by half of the records that they take. The writers thus keep half of the
//! followers' rate, and hardly notice a follower that is fast enough anyway. Once the followers are nearly caught up,
//! it rises by half of what they take, until they lag again or it is needless. It never goes by a measured rate,
//! because a limit keeps that rate low.

use std::time::Duration;

use super::progress::Offsets;
use crate::MonoTime;

/// Writers do not wait for followers that have taken nothing for this long.
const STUCK: Duration = Duration::from_secs(5);
/// The limit ends when the followers have been nearly caught up for this long.
const CALM: Duration = Duration::from_secs(3);
/// Writers get more room at most this often, because each time all that wait are looked at.
const STEP: Duration = Duration::from_millis(50);

/// How the slowest of the followers stands.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Position {
    pub held: Offsets,
    /// What the leader holds.
    pub synced: Offsets,
    pub is_near: bool,
}

impl Position {
    fn lag(&self) -> u64 {
        distance(self.held, self.synced)
    }
}

/// How many records lie between two positions, in all logs together.
fn distance(from: Offsets, to: Offsets) -> u64 {
    let logs = from.into_iter().zip(to);
    logs.map(|(from, to)| to.saturating_sub(from)).sum()
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct LagLimit {
    phase: Phase,
    last: Position,
    /// `None` while the followers are stuck, or have yet to take a record.
    advanced_at: Option<MonoTime>,
    write_end: u64,
    next_step: MonoTime,
}

/// A time in which the limit only falls, or only rises.
#[derive(Debug, Clone, PartialEq)]
struct Phase {
    began_at: MonoTime,
    first: Position,
    /// The limit at `first`, in records.
    max_lag: u64,
}

impl LagLimit {
    pub(super) fn new(position: Position, now: MonoTime) -> Self {
        Self {
            phase: Phase {
                began_at: now,
                first: position,
                max_lag: position.lag(),
            },
            last: position,
            advanced_at: None,
            write_end: 0,
            next_step: now,
        }
    }

    /// Begins a phase. Call it when the position is that of other followers than before.
    pub(super) fn start_over(&mut self, position: Position, now: MonoTime) {
        // The lag of followers that have just caught up is no measure of what they can take.
        let max_lag = if position.is_near {
            self.max_lag()
        } else {
            position.lag()
        };
        self.phase = Phase {
            began_at: now,
            first: position,
            max_lag,
        };
        self.last = position;
    }

    /// Returns when to call it again without an input.
    pub(super) fn advance(&mut self, position: Position, now: MonoTime) -> Option<MonoTime> {
        if distance(self.last.held, position.held) > 0 {
            // Writers do not pay for the lag that grew while a follower was stuck.
            if self.advanced_at.is_none() {
                self.start_over(self.last, now);
            }
            self.advanced_at = Some(now);
        }
        if position.is_near != self.last.is_near {
            self.start_over(position, now);
        }
        self.last = position;
        self.advanced_at.take_if(|at| now >= *at + STUCK);
        self.advanced_at?;
        if now >= self.next_step {
            let room = self.max_lag().saturating_sub(position.lag());
            self.write_end = position.synced[0] + room;
            self.next_step = now + STEP;
        }
        Some(self.next_step)
    }

    /// In records, and at least one.
    fn max_lag(&self) -> u64 {
        let Phase { first, max_lag, .. } = self.phase;
        let change = distance(first.held, self.last.held) / 2;
        if first.is_near {
            max_lag.max(1) + change
        } else {
            max_lag.saturating_sub(change).max(1)
        }
    }

    /// Whether the followers have kept up for so long that the limit has outgrown what the writers offer.
    pub(super) fn is_needless(&self, now: MonoTime) -> bool {
        self.last.is_near && now >= self.phase.began_at + CALM
    }

    /// The offset of the main log at which writes have to stop for now.
    #[inline]
    pub(super) fn write_end(&self) -> Option<u64> {
        self.advanced_at.map(|_| self.write_end)
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.last.lag() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime::from_micros(ms * 1000)
    }

    fn position(held: u64, synced: u64) -> Position {
        Position {
            held: [held, 0, 0],
            synced: [synced, 0, 0],
            is_near: false,
        }
    }

    fn near(held: u64, synced: u64) -> Position {
        Position {
            is_near: true,
            ..position(held, synced)
        }
    }

    #[test]
    fn writers_get_half_of_what_the_follower_takes() {
        let mut limit = LagLimit::new(position(0, 1000), at(0));
        limit.advance(position(10, 1000), at(100));
        assert_eq!(limit.write_end(), Some(1005));
        limit.advance(position(410, 1000), at(200));
        assert_eq!(limit.write_end(), Some(1205));
    }

    #[test]
    fn the_limit_rises_while_the_follower_keeps_up_and_then_ends() {
        let mut limit = LagLimit::new(position(0, 2), at(0));
        let mut synced = 2;
        let mut rooms = Vec::new();
        for ms in (100..=800).step_by(100) {
            limit.advance(near(synced, synced), at(ms));
            let end = limit.write_end().unwrap();
            rooms.push(end - synced);
            synced = end;
        }
        assert_eq!(rooms, [2, 3, 4, 6, 9, 14, 21, 31]);
        assert!(!limit.is_needless(at(3099)) && limit.is_needless(at(3100)));
        limit.advance(position(synced, synced + 40), at(3000));
        assert!(!limit.is_needless(at(9000)), "the follower lags again");
    }

    #[test]
    fn a_follower_that_takes_nothing_holds_no_writer() {
        let mut limit = LagLimit::new(position(0, 1000), at(0));
        limit.advance(position(0, 1010), at(100));
        assert_eq!(limit.write_end(), None);
        limit.advance(position(10, 1010), at(200));
        limit.advance(position(10, 1010), at(5199));
        assert_eq!(limit.write_end(), Some(1015));
        limit.advance(position(10, 1010), at(5200));
        assert_eq!(limit.write_end(), None);
        limit.advance(position(10, 9000), at(59_000));
        limit.advance(position(20, 9000), at(60_000));
        limit.advance(position(220, 9000), at(60_100));
        assert_eq!(limit.write_end(), Some(9105), "no debt is left");
    }
}
