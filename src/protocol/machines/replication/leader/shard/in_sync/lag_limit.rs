//! Shrinks the lag of followers by limiting what is written.
//!
//! The limit begins at their lag, and falls by half of the records that they take. The writers thus keep half of the
//! followers' rate, and hardly notice a follower that is fast enough anyway. Once the followers are nearly caught up,
//! the limit only keeps them so.

use std::time::Duration;

use super::progress::{Offsets, NEAR};
use crate::machines::MonoTime;

/// Writers do not wait for followers that have taken nothing for this long.
const STUCK: Duration = Duration::from_secs(5);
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
    first: Position,
    began_at: MonoTime,
    last: Position,
    /// `None` while the followers are stuck, or have yet to take a record.
    advanced_at: Option<MonoTime>,
    write_end: u64,
    next_step: MonoTime,
}

impl LagLimit {
    pub(super) fn new(position: Position, now: MonoTime) -> Self {
        Self {
            first: position,
            began_at: now,
            last: position,
            advanced_at: None,
            write_end: 0,
            next_step: now,
        }
    }

    /// Call it when the position is that of other followers than before.
    pub(super) fn start_over(&mut self, position: Position, now: MonoTime) {
        *self = Self {
            advanced_at: self.advanced_at,
            ..Self::new(position, now)
        };
    }

    /// Returns when to call it again without an input.
    pub(super) fn advance(&mut self, position: Position, now: MonoTime) -> Option<MonoTime> {
        if distance(self.last.held, position.held) > 0 {
            // Writers do not pay for the lag that grew while a follower was stuck.
            if self.advanced_at.is_none() {
                self.start_over(position, now);
            }
            self.advanced_at = Some(now);
        }
        self.last = position;
        self.advanced_at.take_if(|at| now >= *at + STUCK);
        self.advanced_at?;
        if now >= self.next_step {
            let room = self.max_lag(now).saturating_sub(position.lag());
            self.write_end = position.synced[0] + room;
            self.next_step = now + STEP;
        }
        Some(self.next_step)
    }

    /// In records, and at least one.
    fn max_lag(&self, now: MonoTime) -> u64 {
        let taken = distance(self.first.held, self.last.held);
        let shrinking = self.first.lag().saturating_sub(taken / 2);
        if !self.last.is_near {
            return shrinking.max(1);
        }
        // At their rate so far, the followers take this many well within the time that counts as nearly caught up.
        let share = (NEAR / 2).div_duration_f64(now.since(self.began_at).max(NEAR / 2));
        shrinking.max((taken as f64 * share) as u64).max(1)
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

    #[test]
    fn writers_get_half_of_what_the_follower_takes() {
        let mut limit = LagLimit::new(position(0, 1000), at(0));
        limit.advance(position(10, 1000), at(100));
        assert_eq!(limit.write_end(), Some(1000));
        limit.advance(position(410, 1000), at(200));
        assert_eq!(limit.write_end(), Some(1200));
    }

    #[test]
    fn a_follower_that_takes_nothing_holds_no_writer() {
        let mut limit = LagLimit::new(position(0, 1000), at(0));
        limit.advance(position(0, 1010), at(100));
        assert_eq!(limit.write_end(), None);
        limit.advance(position(10, 1010), at(200));
        limit.advance(position(10, 1010), at(5199));
        assert_eq!(limit.write_end(), Some(1010));
        limit.advance(position(10, 1010), at(5200));
        assert_eq!(limit.write_end(), None);
        limit.advance(position(20, 9000), at(60_000));
        limit.advance(position(220, 9000), at(60_100));
        assert_eq!(limit.write_end(), Some(9100), "no debt is left");
    }
}
