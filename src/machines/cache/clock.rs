//! The clock by which a cache shard's leader expires entries.

use crate::MonoTime;

/// Wall time in milliseconds that never runs backwards within a process.
///
/// After the wall clock is set back, time advances by the monotonic clock, so no expired entry returns and none
/// outlives its TTL. A step forward expires entries early, which a cache is allowed to do.
#[derive(Debug, Clone, Copy, Default)]
pub struct OwnerClock {
    latest_ms: u64,
    /// The highest value seen of wall time minus monotonic time.
    origin_us: u64,
    is_step_reported: bool,
}

/// The smallest backward step of the wall clock that `take_step_back` returns. Less may be measurement jitter.
const REPORTED_STEP_MS: u64 = 1000;

impl OwnerClock {
    /// The current time in milliseconds since 1970, from readings of both clocks.
    pub fn at(&mut self, wall_us: u64, mono: MonoTime) -> u64 {
        self.origin_us = self.origin_us.max(wall_us.saturating_sub(mono.as_micros()));
        self.at_wall_us(self.origin_us.saturating_add(mono.as_micros()))
    }

    /// By how many milliseconds the wall clock was set back. Returned once, then `None` until that clock catches up.
    pub fn take_step_back(&mut self, wall_us: u64) -> Option<u64> {
        let behind_ms = self.latest_ms.saturating_sub(wall_us / 1000);
        let is_new = behind_ms >= REPORTED_STEP_MS && !self.is_step_reported;
        self.is_step_reported =
            is_new || (self.is_step_reported && behind_ms > REPORTED_STEP_MS / 2);
        is_new.then_some(behind_ms)
    }

    /// The current time from the wall clock alone. After a step back it stands still until that clock catches up.
    pub fn at_wall_us(&mut self, wall_us: u64) -> u64 {
        self.latest_ms = self.latest_ms.max(wall_us / 1000);
        self.latest_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_goes_on_after_a_step_back_which_is_reported_once() {
        let mut clock = OwnerClock::default();
        for (wall_s, mono_s, now_s, step_ms) in [
            (5000, 1, 5000, None),
            (1401, 2, 5001, Some(3_600_000)),
            (1411, 12, 5011, None),
            (6000, 13, 6000, None),
            (5991, 14, 6001, Some(10_000)),
        ] {
            let (wall_us, mono) = (
                wall_s * 1_000_000,
                MonoTime::from_micros(mono_s * 1_000_000),
            );
            assert_eq!(clock.at(wall_us, mono), now_s * 1000);
            assert_eq!(clock.take_step_back(wall_us), step_ms);
        }
    }

    #[test]
    fn it_holds_still_while_the_wall_clock_is_behind() {
        let mut clock = OwnerClock::default();
        assert_eq!(clock.at_wall_us(5_000_999), 5_000);
        assert_eq!(clock.at_wall_us(1_000_000), 5_000);
        assert_eq!(clock.at_wall_us(u64::MAX), u64::MAX / 1000);
        assert_eq!(clock.at_wall_us(0), u64::MAX / 1000);
    }
}
