//! A weighted fair queue: decides which class of work may use a resource next. It holds no work and reads no clock.
//!
//! A core has one for its time, one for its disk and one for each link. Costs are in the resource's unit, such as
//! nanoseconds or bytes. Each class has a virtual time, which is what it has used divided by its weight, and classes
//! that are behind go first. A class saves nothing up while it has no work, and one that is alone gets everything.
//!
//! Either ask [`FairQueue::next`] for each piece of work, or serve in rounds with [`FairQueue::start_round`] and
//! [`FairQueue::may_run`]. Times are durations since any fixed moment.

use std::time::Duration;

/// How long one class may keep a resource from the others.
pub const LATENCY_GOAL: Duration = Duration::from_millis(1);

/// The longest that one decision holds a class back, whether for a rate, for an overrun or for upkeep. It bounds the harm
/// of a stale rate, of a suspended process and of upkeep that is stuck.
pub const LONGEST_WAIT: Duration = Duration::from_millis(100);

/// Virtual time has this many fraction bits, so that a small cost at a large weight still counts.
const FRACTION_BITS: u32 = 16;

/// A token bucket. While it has credit, work of any cost may start, and may overdraw it.
#[derive(Debug, Clone)]
pub struct Rate {
    per_second: f64,
    burst: Duration,
    credit: f64,
    refilled_at: Duration,
}

impl Rate {
    /// A full bucket, which holds what accrues in `burst`.
    pub fn new(per_second: u64, burst: Duration, now: Duration) -> Self {
        let per_second = per_second.max(1) as f64;
        Self {
            per_second,
            burst,
            credit: per_second * burst.as_secs_f64(),
            refilled_at: now,
        }
    }

    /// Changes the rate from `now` on.
    pub fn set(&mut self, per_second: u64, now: Duration) {
        self.charge(0, now);
        self.per_second = per_second.max(1) as f64;
    }

    /// What may still be spent; negative after an overdraft.
    pub fn credit(&self, now: Duration) -> f64 {
        let accrued = self.per_second * now.saturating_sub(self.refilled_at).as_secs_f64();
        (self.credit + accrued).min(self.per_second * self.burst.as_secs_f64())
    }

    /// Spends `cost`.
    pub fn charge(&mut self, cost: u64, now: Duration) {
        self.credit = self.credit(now) - cost as f64;
        self.refilled_at = self.refilled_at.max(now);
    }

    /// How long it takes from `now` until the bucket has `credit`.
    pub fn wait_for(&self, credit: u64, now: Duration) -> Duration {
        let missing = (credit as f64 - self.credit(now)).max(0.0);
        Duration::from_micros((missing / self.per_second * 1e6).ceil() as u64)
    }
}

#[derive(Debug, Clone)]
struct Class {
    weight: u32,
    virtual_time: u128,
    rate: Option<Rate>,
}

const NEW_CLASS: Class = Class {
    weight: 1,
    virtual_time: 0,
    rate: None,
};

/// Classes are small numbers. Each starts with the weight 1 and no rate.
#[derive(Debug, Clone, Default)]
pub struct FairQueue {
    classes: Vec<Class>,
    /// The virtual time at which a class continues after it had no work.
    floor: u128,
    /// Classes may run in this round until they reach this virtual time.
    horizon: u128,
}

impl FairQueue {
    #[inline]
    fn class(&self, class: usize) -> &Class {
        self.classes.get(class).unwrap_or(&NEW_CLASS)
    }

    fn class_mut(&mut self, class: usize) -> &mut Class {
        if class >= self.classes.len() {
            self.classes.resize(class + 1, NEW_CLASS);
        }
        &mut self.classes[class]
    }

    #[inline]
    fn virtual_time(&self, class: usize) -> u128 {
        self.class(class).virtual_time.max(self.floor)
    }

    /// Classes that all have work share the resource in proportion to their weights. A weight of 0 counts as 1.
    pub fn set_weight(&mut self, class: usize, weight: u32) {
        self.class_mut(class).weight = weight.max(1);
    }

    /// Limits a class even when the resource is idle.
    pub fn set_rate(&mut self, class: usize, rate: Option<Rate>) {
        self.class_mut(class).rate = rate;
    }

    /// How long the class has to wait for its rate; zero if it need not.
    #[inline]
    pub fn wait(&self, class: usize, now: Duration) -> Duration {
        let rate = self.class(class).rate.as_ref();
        rate.map_or(Duration::ZERO, |it| it.wait_for(0, now))
    }

    /// Counts work of a class, before or after it is done.
    pub fn charge(&mut self, class: usize, cost: u64, now: Duration) {
        let start = self.virtual_time(class);
        let class = self.class_mut(class);
        let mut weighted = cost.saturating_mul(1 << FRACTION_BITS);
        // A link is charged for every batch, at the weight 1, and a division is slow.
        if class.weight > 1 {
            weighted /= u64::from(class.weight);
        }
        class.virtual_time = start + u128::from(weighted);
        if let Some(rate) = &mut class.rate {
            rate.charge(cost, now);
        }
    }

    /// Of the classes that have work, the one to serve now: that which is furthest behind, and the first of equals.
    /// `None` if all wait for their rates.
    pub fn next(
        &mut self,
        with_work: impl IntoIterator<Item = usize>,
        now: Duration,
    ) -> Option<usize> {
        let ready = with_work.into_iter();
        let class = ready
            .filter(|it| self.wait(*it, now).is_zero())
            .min_by_key(|it| self.virtual_time(*it))?;
        self.floor = self.virtual_time(class);
        Some(class)
    }

    /// Gives every class `quantum` times its weight. One that has overrun earlier rounds pays that back first.
    pub fn start_round(&mut self, quantum: u64) {
        self.floor = self.floor.max(self.horizon);
        self.horizon = self.floor + (u128::from(quantum) << FRACTION_BITS);
    }

    /// Whether the class has some of its quantum left in this round, and is within its rate.
    pub fn may_run(&self, class: usize, now: Duration) -> bool {
        self.virtual_time(class) < self.horizon && self.wait(class, now).is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Serves one piece each millisecond, and returns what each class has used. `None` has no work.
    fn serve(queue: &mut FairQueue, costs: [Option<u64>; 3], pieces: u32) -> [u64; 3] {
        let mut used = [0; 3];
        for now in (0..pieces).map(|it| it * MS) {
            if let Some(class) = queue.next((0..3).filter(|it| costs[*it].is_some()), now) {
                queue.charge(class, costs[class].unwrap(), now);
                used[class] += costs[class].unwrap();
            }
        }
        used
    }

    #[test]
    fn classes_share_by_weight_whatever_their_pieces_cost() {
        let mut queue = FairQueue::default();
        queue.set_weight(2, 4);
        let used = serve(&mut queue, [Some(1), Some(100), Some(10)], 1410);
        assert_eq!(used, [1000, 1000, 4000]);
    }

    #[test]
    fn a_class_that_was_idle_has_saved_nothing_up() {
        let mut queue = FairQueue::default();
        assert_eq!(serve(&mut queue, [Some(1), None, None], 1000)[0], 1000);
        assert_eq!(serve(&mut queue, [Some(1), Some(1), None], 9), [4, 5, 0]);
    }

    #[test]
    fn what_a_rate_leaves_goes_to_the_others() {
        let mut queue = FairQueue::default();
        queue.set_rate(0, Some(Rate::new(100, Duration::ZERO, Duration::ZERO)));
        let [limited, other, _] = serve(&mut queue, [Some(1), Some(1), None], 1000);
        assert!((90..=100).contains(&limited), "{limited}");
        assert_eq!(limited + other, 1000);
    }

    #[test]
    fn an_overrun_is_paid_back_in_later_rounds() {
        let mut queue = FairQueue::default();
        queue.start_round(10);
        queue.charge(0, 35, MS);
        let rounds = [(); 4].map(|()| {
            let may_run = [0, 1].map(|it| queue.may_run(it, MS));
            queue.start_round(10);
            may_run
        });
        assert_eq!(rounds[..3], [[false, true]; 3]);
        assert_eq!(rounds[3], [true, true]);
    }
}
