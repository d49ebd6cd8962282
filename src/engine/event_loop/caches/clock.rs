//! The time by which entries of caches expire: the broker's steady clock.

use super::Caches;
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;

/// The steady clock is adjusted by less than this, or set by more.
const ADJUSTED_MS: u64 = 1000;

#[derive(Default)]
pub(super) struct TtlClock {
    latest_ms: u64,
    settled_ms: i64,
}

impl Caches {
    pub(super) fn now_ms(&mut self, cx: &Context<impl Host>) -> u64 {
        let (clock, now_ms) = (&mut self.clock, cx.agreed.steady_us() / 1000);
        let settled_ms = cx.agreed.latest.time.settled_us / 1000;
        if settled_ms != clock.settled_ms {
            let by_ms = settled_ms - std::mem::replace(&mut clock.settled_ms, settled_ms);
            let indexes = self.caches.values_mut().map(|it| it.index.values_mut());
            indexes.flatten().for_each(|it| it.on_clock_set(by_ms));
            // Their records would have expiry times from both sides of the step.
            self.abandon_standbys(None, "the clock was set");
        }
        let clock = &mut self.clock;
        // An adjustment brings no entry back.
        if !(now_ms..now_ms + ADJUSTED_MS).contains(&clock.latest_ms) {
            clock.latest_ms = now_ms;
        }
        clock.latest_ms
    }

    /// A delete is final, so it waits for the peers and goes by the earliest of their clocks.
    pub(super) fn deletion_time_ms(&mut self, cx: &Context<impl Host>) -> Option<u64> {
        let agreement = &cx.agreed.latest;
        let lag_ms = agreement.time.lag_us(0, cx.agreed.now) / 1000;
        let may_delete = agreement.may_delete();
        may_delete.then(|| self.now_ms(cx).saturating_sub(lag_ms))
    }
}
