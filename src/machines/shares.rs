//! How tenants share a core: [`Pool`] divides a limited resource, and [`Queues`] orders their work.
//!
//! A pool uses dynamic thresholds: a tenant may take more while it holds less than [`HELD_TO_FREE`] times what is free.
//! The first tenant to take all it can gets three quarters of a limit, the second gets three quarters of the rest, and
//! so on. Tenants that compete converge on equal shares. Nothing is set aside for a tenant that takes nothing.

use std::collections::VecDeque;
use std::time::Duration;

use storage_uring::fair_queue::FairQueue;

const HELD_TO_FREE: usize = 3;

/// A tenant's index in one core's per-tenant tables.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Tenant(pub usize);

impl Tenant {
    /// Stands for the broker itself, and for clients that have not authenticated.
    pub const NONE: Self = Self(0);
}

/// The total amount of a limited resource, and whether the catalog has several tenants that share it.
#[derive(Debug, Clone, Copy)]
pub struct Cap {
    pub max: usize,
    pub is_shared: bool,
}

impl Cap {
    /// Whether a tenant that holds `own`, while all tenants together hold `total`, may take more.
    pub fn admits(self, own: usize, total: usize) -> bool {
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
pub struct Pool {
    total: usize,
    by_tenant: Vec<usize>,
}

impl Pool {
    pub fn total(&self) -> usize {
        self.total
    }

    pub fn held_by(&self, Tenant(index): Tenant) -> usize {
        self.by_tenant.get(index).copied().unwrap_or(0)
    }

    /// Whether the tenant holds less than its share of the resource. It may then make one more allocation, even one
    /// that takes it past its share.
    pub fn has_room(&self, tenant: Tenant, cap: Cap) -> bool {
        self.fits(tenant, 1, cap)
    }

    /// Like [`Self::has_room`], but counts other tenants only up to their shares, so that one oversized item of theirs
    /// cannot shut `tenant` out.
    pub fn has_room_despite_overshoot(&self, tenant: Tenant, cap: Cap) -> bool {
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
    pub fn fits(&self, tenant: Tenant, amount: usize, cap: Cap) -> bool {
        let rest = amount.saturating_sub(1);
        cap.admits(self.held_by(tenant) + rest, self.total + rest)
    }

    #[inline]
    pub fn take(&mut self, tenant: Tenant, amount: usize) {
        self.replace(tenant, 0, amount);
    }

    #[inline]
    pub fn release(&mut self, tenant: Tenant, amount: usize) {
        self.replace(tenant, amount, 0);
    }

    /// Records that an item which the tenant holds has changed its size from `old` to `new`.
    #[inline]
    pub fn replace(&mut self, tenant: Tenant, old: usize, new: usize) {
        if old != new {
            let held = entry(&mut self.by_tenant, tenant);
            *held = *held - old + new;
            self.total = self.total - old + new;
        }
    }

    /// The tenant that holds most.
    pub fn largest(&self) -> Tenant {
        let all = (0..self.by_tenant.len()).map(Tenant);
        all.max_by_key(|it| self.held_by(*it)).unwrap_or_default()
    }
}

/// A queue for each tenant, served round robin.
#[derive(Debug)]
pub struct Queues<T> {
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
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The tenants that have something queued.
    pub fn tenants(&self) -> impl Iterator<Item = Tenant> + '_ {
        self.waiting.iter().copied()
    }

    pub fn holds(&self, Tenant(index): Tenant) -> bool {
        self.len > 0 && self.by_tenant.get(index).is_some_and(|it| !it.is_empty())
    }

    /// The tenant's queue, unless it is empty.
    pub fn of(&self, tenant: Tenant) -> Option<&VecDeque<T>> {
        self.holds(tenant).then(|| &self.by_tenant[tenant.0])
    }

    /// The items of all tenants.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        let waiting = self.waiting.iter();
        waiting.flat_map(|tenant| &self.by_tenant[tenant.0])
    }

    pub fn push(&mut self, tenant: Tenant, item: T) {
        self.count_one_more(tenant).push_back(item);
    }

    pub fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.by_tenant.iter_mut().for_each(|it| it.retain(&keep));
        self.waiting.retain(|it| !self.by_tenant[it.0].is_empty());
        self.len = self.by_tenant.iter().map(VecDeque::len).sum();
    }

    /// Puts an unfinished item back at the front of its tenant's queue.
    pub fn push_front(&mut self, tenant: Tenant, item: T) {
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

    /// Removes the oldest item of the tenant that is furthest behind in `order`, of those for which `may_go` returns
    /// true. Its classes are the tenants' indexes.
    pub fn pop_fair(
        &mut self,
        order: &mut FairQueue,
        may_go: impl Fn(Tenant) -> bool,
    ) -> Option<T> {
        let first = *self.waiting.front()?;
        let queue = &mut self.by_tenant[first.0];
        // A tenant that is alone, and has more to come, leaves the list of waiting ones as it is.
        if self.waiting.len() == 1 && queue.len() > 1 {
            order.next(may_go(first).then_some(first.0), Duration::ZERO)?;
            self.len -= 1;
            return queue.pop_front();
        }
        let ready = self.tenants().filter(|it| may_go(*it)).map(|it| it.0);
        let next = order.next(ready, Duration::ZERO)?;
        self.pop(|it| it.0 == next)
    }

    /// Removes the oldest item of the next tenant for which `may_go` returns true.
    pub fn pop(&mut self, mut may_go: impl FnMut(Tenant) -> bool) -> Option<T> {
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
}
