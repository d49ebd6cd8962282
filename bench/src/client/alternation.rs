//! Lets two loads take short turns, so that a change in the host's speed affects both alike.
//!
//! A load sends for [`TURN`], waits for its batches in flight, and pauses. As in chess, each load has a clock that runs
//! only during its own turns, and by which its warm-up, duration and latencies are measured.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// How long a load sends in one turn. A virtual machine's speed changes within tenths of a second.
pub(super) const TURN: Duration = Duration::from_millis(50);
/// How often a paused thread looks whether the other load has ended a turn that is due to end.
const POLL: Duration = Duration::from_millis(1);
/// The time between two turns, in which every thread of the next load learns when its turn begins.
const GAP: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy)]
struct Side {
    /// The threads that have not finished.
    threads: usize,
    /// The threads that must pause before the next turn begins.
    running: usize,
    /// The length of the side's completed turns.
    clock: Duration,
}

#[derive(Debug)]
struct Table {
    sides: [Side; 2],
    /// Whose turn it is, and when that begins.
    turn: Option<(usize, Instant)>,
    is_open_loop: bool,
}

impl Table {
    fn advance(&mut self, now: Instant) {
        if self.sides.iter().any(|side| side.running > 0) {
            return;
        }
        let mut order = [0, 1];
        if let Some((last, began)) = self.turn {
            let (side, took) = (&mut self.sides[last], now.saturating_duration_since(began));
            // No batch of an open loop may fall due while it waits for the last answers of a turn.
            let stops_early = self.is_open_loop && side.threads > 0;
            side.clock += if stops_early { took.min(TURN) } else { took };
            order = [1 - last, last];
        }
        let next = order.into_iter().find(|it| self.sides[*it].threads > 0);
        self.turn = next.map(|next| (next, now + GAP));
        if let Some(next) = next {
            self.sides[next].running = self.sides[next].threads;
        }
    }
}

/// What a paused thread does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Its turn began at `began`, when its clock showed `clock`.
    Send {
        began: Instant,
        clock: Duration,
    },
    WaitUntil(Instant),
}

/// One load's handle on the alternation.
#[derive(Debug, Clone)]
pub(crate) struct Seat {
    table: Arc<Mutex<Table>>,
    side: usize,
}

impl Seat {
    /// Seats for two loads of `threads` threads each. The first turn begins once all of these have paused.
    pub(crate) fn pair(threads: usize, is_open_loop: bool) -> [Self; 2] {
        let side = Side {
            threads,
            running: threads,
            clock: Duration::ZERO,
        };
        let table = Arc::new(Mutex::new(Table {
            sides: [side; 2],
            turn: None,
            is_open_loop,
        }));
        [0, 1].map(|side| Self {
            table: Arc::clone(&table),
            side,
        })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    fn update(&self, now: Instant, change: impl FnOnce(&mut Side)) {
        let mut table = self.table();
        change(&mut table.sides[self.side]);
        table.advance(now);
    }

    /// A thread has nothing in flight, and waits for its next turn. Returns what [`Self::next`] takes as `last`.
    pub(super) fn pause(&self, now: Instant) -> Option<Instant> {
        let last = self.table().turn.map(|(_, began)| began);
        self.update(now, |side| side.running -= 1);
        last
    }

    /// A thread has ended its last turn.
    pub(super) fn finish(&self, now: Instant) {
        self.update(now, |side| {
            side.running -= 1;
            side.threads -= 1;
        });
    }

    /// Lets the other load go on alone. Call it when this load has no threads left, however they ended.
    pub(crate) fn leave(&self, now: Instant) {
        self.update(now, |side| (side.threads, side.running) = (0, 0));
    }

    /// `last` is the beginning of the turn in which the thread paused.
    pub(super) fn next(&self, last: Option<Instant>, now: Instant) -> Next {
        let table = self.table();
        match table.turn {
            Some((side, began)) if side == self.side && Some(began) != last => match began <= now {
                true => Next::Send {
                    began,
                    clock: table.sides[side].clock,
                },
                false => Next::WaitUntil(began),
            },
            Some((_, began)) => Next::WaitUntil((began + TURN).max(now + POLL)),
            None => Next::WaitUntil(now + POLL),
        }
    }

    /// The time on this load's clock; `None` before the first turn.
    pub(super) fn elapsed(&self, now: Instant) -> Option<Duration> {
        let table = self.table();
        let clock = table.sides[self.side].clock;
        match table.turn {
            Some((side, began)) if side == self.side => {
                Some(clock + now.saturating_duration_since(began))
            }
            _ => (!clock.is_zero()).then_some(clock),
        }
    }

    /// Blocks until both loads have ended, so that reading one's records back does not slow the other.
    pub(crate) fn await_end(&self) {
        while self.table().turn.is_some() {
            std::thread::sleep(TURN);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sends(seat: &Seat, last: Option<Instant>, now: Instant) -> bool {
        matches!(seat.next(last, now), Next::Send { .. })
    }

    #[test]
    fn a_turn_passes_when_every_thread_has_paused_and_only_its_own_clock_runs() {
        for (is_open_loop, counted) in [(false, 2 * TURN), (true, TURN)] {
            let ([a, b], mut now) = (Seat::pair(2, is_open_loop), Instant::now());
            for seat in [&a, &a, &b, &b] {
                assert!(!sends(&a, None, now + GAP));
                seat.pause(now);
            }
            now += GAP;
            assert!(sends(&a, None, now) && !sends(&b, None, now));
            let last = a.pause(now + TURN);
            now += 2 * TURN;
            assert!(!sends(&a, last, now) && !sends(&b, None, now));
            a.pause(now);
            now += GAP + TURN;
            assert!(!sends(&a, last, now) && sends(&b, None, now));
            assert_eq!([a.elapsed(now), b.elapsed(now)], [counted, TURN].map(Some));
        }
    }

    #[test]
    fn a_load_goes_on_alone_when_the_other_has_failed() {
        let ([a, b], now) = (Seat::pair(1, false), Instant::now());
        b.pause(now);
        a.leave(now);
        assert!(sends(&b, None, now + GAP));
        let last = b.pause(now + TURN);
        assert!(sends(&b, last, now + TURN + GAP));
        b.finish(now + 2 * TURN);
        assert_eq!(b.table().turn, None);
    }
}
