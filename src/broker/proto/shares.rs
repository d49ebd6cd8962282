//! How tenants share a core: [`Pool`] divides a limited resource, [`Queues`] orders their work, [`Slices`] divides CPU
//! time.
//!
//! A pool uses dynamic thresholds: a tenant may take more while it holds less than [`HELD_TO_FREE`] times what is free.
//! The first tenant to take all it can gets three quarters of a limit, the second gets three quarters of the rest, and
//! so on. Tenants that compete converge on equal shares. Nothing is set aside for a tenant that takes nothing.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::pacing::Pacer;

const HELD_TO_FREE: usize = 3;

/// The time slice that a tenant gets for each [`Activity`] in a turn, while other tenants use the core.
const CONTENDED_SLICE: Duration = Duration::from_micros(100);
/// How many times a scanning tenant's work counts against its slices. Prefix watches fill the slices of nearly every
/// activity at once, and another tenant's request would wait for all of them in each of the turns that it takes.
const SCANNING_WEIGHT: u32 = 4;
/// How long that weight lasts after a step of a scan, so that it also covers sending what the scan found.
const SCANNING_FOR: Duration = Duration::from_millis(100);
/// The slice of a tenant that has the core to itself. It is bounded so that the core still handles replication
/// heartbeats and renews leader leases in time.
const SOLE_SLICE: Duration = Duration::from_millis(10);
/// How long after its last work a tenant counts as using the core.
const ACTIVE_FOR: Duration = Duration::from_secs(1);
/// The most time that a tenant must pay back after overrunning its slice. A longer overrun probably means that the
/// process was suspended.
const MAX_DEBT: Duration = Duration::from_millis(50);

/// A tenant's index in one core's per-tenant tables.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tenant(pub usize);

impl Tenant {
    /// Stands for the broker itself, and for clients that have not authenticated.
    pub(crate) const NONE: Self = Self(0);
}

/// The total amount of a limited resource, and whether the catalog has several tenants that share it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cap {
    pub max: usize,
    pub is_shared: bool,
}

impl Cap {
    /// Whether a tenant that holds `own`, while all tenants together hold `total`, may take more.
    pub(crate) fn admits(self, own: usize, total: usize) -> bool {
        let free = self.max.saturating_sub(total);
        free > 0 && (!self.is_shared || own < free.saturating_mul(HELD_TO_FREE))
    }
}

pub(super) fn entry<T: Default>(by_tenant: &mut Vec<T>, Tenant(index): Tenant) -> &mut T {
    if index >= by_tenant.len() {
        by_tenant.resize_with(index + 1, T::default);
    }
    &mut by_tenant[index]
}

/// How much each tenant holds of one limited resource.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    total: usize,
    by_tenant: Vec<usize>,
}

impl Pool {
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn held_by(&self, Tenant(index): Tenant) -> usize {
        self.by_tenant.get(index).copied().unwrap_or(0)
    }

    /// Whether the tenant holds less than its share of the resource. It may then make one more allocation, even one
    /// that takes it past its share.
    pub(crate) fn has_room(&self, tenant: Tenant, cap: Cap) -> bool {
        self.fits(tenant, 1, cap)
    }

    /// Like [`Self::has_room`], but counts other tenants only up to their shares, so that one oversized item of theirs
    /// cannot shut `tenant` out.
    pub(crate) fn has_room_despite_overshoot(&self, tenant: Tenant, cap: Cap) -> bool {
        let own = self.held_by(tenant);
        let share = |free: usize| free - free.div_ceil(HELD_TO_FREE + 1);
        self.has_room(tenant, cap) || {
            let others = self
                .by_tenant
                .iter()
                .enumerate()
                .filter(|it| it.0 != tenant.0);
            let mut others: Vec<usize> = others.map(|it| *it.1).filter(|it| *it > 0).collect();
            others.sort_unstable();
            let free = others
                .iter()
                .rfold(cap.max, |free, held| free - share(free).min(*held));
            cap.admits(own, cap.max - free + own)
        }
    }

    /// Whether all of `amount` is within the tenant's share.
    pub(crate) fn fits(&self, tenant: Tenant, amount: usize, cap: Cap) -> bool {
        let rest = amount.saturating_sub(1);
        cap.admits(self.held_by(tenant) + rest, self.total + rest)
    }

    pub(crate) fn take(&mut self, tenant: Tenant, amount: usize) {
        self.replace(tenant, 0, amount);
    }

    pub(crate) fn release(&mut self, tenant: Tenant, amount: usize) {
        self.replace(tenant, amount, 0);
    }

    /// Records that an item which the tenant holds has changed its size from `old` to `new`.
    #[inline]
    pub(crate) fn replace(&mut self, tenant: Tenant, old: usize, new: usize) {
        if old != new {
            let held = entry(&mut self.by_tenant, tenant);
            *held = *held - old + new;
            self.total = self.total - old + new;
        }
    }

    /// The tenant that holds most.
    pub(crate) fn largest(&self) -> Tenant {
        let all = (0..self.by_tenant.len()).map(Tenant);
        all.max_by_key(|it| self.held_by(*it)).unwrap_or_default()
    }
}

/// A queue for each tenant, served round robin.
#[derive(Debug)]
pub(crate) struct Queues<T> {
    by_tenant: Vec<VecDeque<T>>,
    /// The tenants whose queues are not empty.
    waiting: VecDeque<Tenant>,
    len: usize,
}

impl<T> Default for Queues<T> {
    fn default() -> Self {
        Self {
            by_tenant: Vec::new(),
            waiting: VecDeque::new(),
            len: 0,
        }
    }
}

impl<T> Queues<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The tenants that have something queued.
    pub(crate) fn tenants(&self) -> impl Iterator<Item = Tenant> + '_ {
        self.waiting.iter().copied()
    }

    pub(crate) fn holds(&self, Tenant(index): Tenant) -> bool {
        self.len > 0 && self.by_tenant.get(index).is_some_and(|it| !it.is_empty())
    }

    pub(crate) fn push(&mut self, tenant: Tenant, item: T) {
        self.count_one_more(tenant).push_back(item);
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.by_tenant.iter_mut().for_each(|it| it.retain(&keep));
        self.waiting.retain(|it| !self.by_tenant[it.0].is_empty());
        self.len = self.by_tenant.iter().map(VecDeque::len).sum();
    }

    /// Puts an unfinished item back at the front of its tenant's queue.
    pub(crate) fn push_front(&mut self, tenant: Tenant, item: T) {
        self.count_one_more(tenant).push_front(item);
    }

    fn count_one_more(&mut self, tenant: Tenant) -> &mut VecDeque<T> {
        let queue = entry(&mut self.by_tenant, tenant);
        if queue.is_empty() {
            self.waiting.push_back(tenant);
        }
        self.len += 1;
        queue
    }

    /// Removes the oldest item of the next tenant for which `may_go` returns true.
    pub(crate) fn pop(&mut self, mut may_go: impl FnMut(Tenant) -> bool) -> Option<T> {
        for _ in 0..self.waiting.len() {
            let tenant = self.waiting.pop_front()?;
            let queue = &mut self.by_tenant[tenant.0];
            let item = may_go(tenant).then(|| queue.pop_front()).flatten();
            if !queue.is_empty() {
                self.waiting.push_back(tenant);
            }
            if item.is_some() {
                self.len -= 1;
                return item;
            }
        }
        None
    }
}

/// A kind of work. Each has a slice of its own, so that a tenant's publishers cannot starve its subscribers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Activity {
    /// Reading and decoding frames of clients.
    Receiving,
    /// Executing requests on their shards.
    Serving,
    /// Encoding answers.
    Answering,
    /// Encoding records for delivery to subscribers.
    Delivering,
    /// Handling completed disk reads for clients.
    Reading,
    /// Scans of a cache's keys.
    Scanning,
}

#[derive(Debug, Default)]
struct Account {
    /// The time used for each activity. Every turn subtracts one slice.
    spent: [Duration; Activity::Scanning as usize + 1],
    scanning_until: Option<Instant>,
    turn: u64,
}

/// Deficit round robin over a core's time. A tenant that overruns its slice skips turns until the excess is paid back.
/// This wastes almost no time, because a turn that all tenants skip takes microseconds. Only the [`Pacer`], which
/// pauses busy tenants to keep latency low for the rest, can leave the core idle while work waits.
#[derive(Debug, Default)]
pub(crate) struct Slices {
    accounts: Vec<Account>,
    turn: u64,
    running: Option<(Tenant, Activity, Instant)>,
    last_active: Option<(Tenant, Instant)>,
    contended_until: Option<Instant>,
    pub pacer: Pacer,
}

impl Slices {
    pub(crate) fn on_turn(&mut self, now: Instant) {
        self.turn += 1;
        self.contended_until.take_if(|until| *until <= now);
    }

    /// Whether several tenants have used the core lately.
    pub(crate) fn is_contended(&self) -> bool {
        self.contended_until.is_some()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) fn note_active(&mut self, tenant: Tenant, now: Instant) {
        if tenant == Tenant::NONE {
            return;
        }
        match self.last_active.replace((tenant, now)) {
            Some((other, at)) if other != tenant && now < at + ACTIVE_FOR => {
                self.contended_until = Some(at + ACTIVE_FOR);
            }
            Some(_) | None => {}
        }
    }

    /// Whether the tenant has time left in this turn. If so, it is charged from `now` until the next `start` or `stop`.
    pub(crate) fn start(&mut self, tenant: Tenant, activity: Activity, now: Instant) -> bool {
        self.stop(now);
        self.note_active(tenant, now);
        if matches!(activity, Activity::Receiving) {
            self.pacer.on_request(tenant, now);
        }
        let slice = match self.is_contended() {
            true => CONTENDED_SLICE,
            false => SOLE_SLICE,
        };
        let account = entry(&mut self.accounts, tenant);
        let turns = self.turn - std::mem::replace(&mut account.turn, self.turn);
        if turns > 0 {
            let credit = slice.saturating_mul(u32::try_from(turns).unwrap_or(u32::MAX));
            account.spent = account.spent.map(|it| it.saturating_sub(credit));
        }
        let has_time = account.spent[activity as usize] < slice && !self.pacer.is_paused(tenant);
        self.running = has_time.then_some((tenant, activity, now));
        has_time
    }

    /// Notes that the running tenant scans a cache. Beside other tenants, all its slices then shrink for a while.
    pub(crate) fn note_scan(&mut self) {
        if let Some((tenant, _, since)) = self.running.filter(|_| self.is_contended()) {
            self.accounts[tenant.0].scanning_until = Some(since + SCANNING_FOR);
        }
    }

    pub(crate) fn stop(&mut self, now: Instant) {
        if let Some((tenant, activity, since)) = self.running.take() {
            let account = &mut self.accounts[tenant.0];
            account.scanning_until.take_if(|until| *until <= now);
            let weight = account.scanning_until.map_or(1, |_| SCANNING_WEIGHT);
            let spent = &mut account.spent[activity as usize];
            if now > since {
                *spent = MAX_DEBT.min(*spent + weight * (now - since));
                self.pacer.charge(tenant, now - since, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Tenant = Tenant(1);
    const B: Tenant = Tenant(2);

    fn fill(pool: &mut Pool, tenant: Tenant, cap: Cap) -> usize {
        while pool.has_room(tenant, cap) {
            pool.take(tenant, 1);
        }
        pool.held_by(tenant)
    }

    #[test]
    fn each_tenant_leaves_room_and_a_sole_one_takes_all() {
        let cap = |is_shared| Cap {
            max: 4096,
            is_shared,
        };
        let mut pool = Pool::default();
        let taken = [1, 2, 3, 4].map(|it| fill(&mut pool, Tenant(it), cap(true)));
        assert_eq!(taken, [3072, 768, 192, 48]);
        assert_eq!(fill(&mut Pool::default(), A, cap(false)), 4096);
    }

    #[test]
    fn an_overshoot_takes_nothing_from_the_next_tenants_share() {
        let (max, is_shared) = (4096, true);
        let (mut pool, cap) = (Pool::default(), Cap { max, is_shared });
        pool.take(A, 5000);
        assert!(!pool.has_room_despite_overshoot(A, cap));
        while pool.has_room_despite_overshoot(B, cap) {
            pool.take(B, 1);
        }
        assert_eq!(pool.held_by(B), 768);
    }

    #[test]
    fn competing_tenants_converge_on_equal_shares() {
        let (max, is_shared) = (700, true);
        let (mut pool, cap) = (Pool::default(), Cap { max, is_shared });
        fill(&mut pool, A, cap);
        for tenant in [A, B].into_iter().cycle().take(2000) {
            fill(&mut pool, tenant, cap);
            pool.release(tenant, 1);
        }
        assert!(pool.held_by(A).abs_diff(pool.held_by(B)) < 10, "{pool:?}");
    }

    #[test]
    fn queues_take_turns_and_keep_each_tenants_order() {
        let mut queues = Queues::default();
        for (tenant, item) in [(A, 1), (A, 2), (A, 3), (B, 4), (B, 5)] {
            queues.push(tenant, item);
        }
        assert_eq!(queues.pop(|_| false), None);
        assert_eq!(queues.pop(|it| it == B), Some(4));
        let rest: Vec<_> = std::iter::from_fn(|| queues.pop(|_| true)).collect();
        assert_eq!(rest, [1, 5, 2, 3]);
        assert!(queues.is_empty() && !queues.holds(A));
    }

    #[test]
    fn a_scan_shrinks_all_slices_of_its_tenant_for_a_while() {
        let (mut slices, mut now) = (Slices::default(), Instant::now());
        slices.note_active(B, now);
        assert!(slices.start(A, Activity::Scanning, now));
        slices.note_scan();
        for expected_steps in [25, 100] {
            let mut steps = 0;
            for _ in 0..100 {
                while slices.start(A, Activity::Serving, now) {
                    now += CONTENDED_SLICE;
                    steps += 1;
                }
                slices.on_turn(now);
            }
            assert_eq!(steps, expected_steps);
            now += SCANNING_FOR;
        }
    }

    #[test]
    fn an_overrun_is_made_up_for_while_others_go_on() {
        let (mut slices, start) = (Slices::default(), Instant::now());
        slices.note_active(B, start);
        assert!(slices.start(A, Activity::Serving, start));
        let now = start + 10 * CONTENDED_SLICE;
        assert!(slices.start(A, Activity::Delivering, now));
        let mut turns_sat_out = 0;
        while !slices.start(A, Activity::Serving, now) {
            assert!(slices.start(B, Activity::Serving, now));
            slices.on_turn(now);
            turns_sat_out += 1;
        }
        assert_eq!(turns_sat_out, 10);
        slices.on_turn(now + ACTIVE_FOR);
        assert!(!slices.is_contended());
    }
}
