//! What each tenant's clients use of this core, and who waits for a tenant's rate.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use felix_uring_catalog::{NameMap, Quotas};
use felix_uring_machines::MonoTime;
use felix_uring_machines::quota::{Allowance, CoreUse, Direction, Limiter, Totals, Use};
use felix_uring_machines::scheduler::Activity;
use felix_uring_protocol::ids::{ShardId, TenantId};

use super::{Context, Timer};
use crate::event_loop::host::Host;
use crate::shared::usage::Sample;
use crate::transport::{ConnId, StreamId};

/// What waits for a rate.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Throttled {
    Stream((ConnId, StreamId)),
    Subscription(u64),
    /// The next large answer of a connection, and its bytes.
    Answer(ConnId, u64),
}

#[derive(Default)]
pub struct Meters {
    pub by_tenant: NameMap<TenantId, Rc<Meter>>,
    /// The traffic by stream, while an operator asks for it.
    pub sample: Option<Sample>,
    /// Sweeps until the stored bytes are added up again.
    pub sweeps_to_weighing: u32,
    /// The stored bytes by tenant, while a sweep adds them up.
    pub weights: Option<std::collections::BTreeMap<TenantId, u64>>,
}

/// One tenant on one core.
pub struct Meter {
    pub tenant: TenantId,
    bytes: [Cell<u64>; 2],
    pub stored_bytes: Cell<u64>,
    connections: Cell<u64>,
    broker_connections: Arc<AtomicU64>,
    allowance: Cell<Allowance>,
    /// Whether requests have to be looked at; false without quotas.
    is_limited: Cell<bool>,
    /// All but the bytes, since the last entry in the ledger.
    events: RefCell<Totals>,
    limiters: [RefCell<Option<Limiter<Throttled>>>; 2],
    has_timer: [Cell<bool>; 2],
}

/// Counts a connection for a tenant until it is dropped.
pub(crate) struct Admission(pub Rc<Meter>);

impl Drop for Admission {
    fn drop(&mut self) {
        self.0.connections.update(|count| count - 1);
        self.0.broker_connections.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Meter {
    /// `None` if the tenant has all the connections that its quota allows.
    pub(crate) fn admit(self: &Rc<Self>) -> Option<Admission> {
        let before = self.broker_connections.fetch_add(1, Ordering::Relaxed);
        self.connections.update(|count| count + 1);
        let admission = Admission(Rc::clone(self));
        let most = self.allowance.get().broker_connections;
        let is_refused = most.is_some_and(|most| before >= most);
        self.events.borrow_mut().connections_refused += u64::from(is_refused);
        (!is_refused).then_some(admission)
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.is_limited.get()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.allowance.get().full_at.is_some()
    }

    /// Fails with the quota of stored bytes if the tenant has reached it.
    pub(crate) fn check_room(&self) -> Result<(), u64> {
        let full_at = self.allowance.get().full_at;
        self.events.borrow_mut().writes_refused += u64::from(full_at.is_some());
        full_at.map_or(Ok(()), Err)
    }

    /// Counts traffic for the tenant's metrics.
    #[inline]
    pub(crate) fn count(&self, direction: Direction, bytes: u64) {
        self.bytes[direction as usize].update(|sum| sum + bytes);
    }

    /// Spends credit of a rate. Only for traffic that waits for that rate: any other could run up a debt without a limit.
    #[inline]
    pub(crate) fn charge(&self, direction: Direction, bytes: u64, now: MonoTime) {
        if self.is_limited() {
            self.with_limiter(direction, |it| it.charge(bytes, now));
        }
    }

    pub(crate) fn has_credit(&self, direction: Direction, now: MonoTime) -> bool {
        self.with_limiter(direction, |it| it.has_credit(now)) != Some(false)
    }

    /// Whether nobody waits for the rate out, and `bytes` would not overdraw its credit.
    pub(crate) fn covers_output(&self, bytes: u64, now: MonoTime) -> bool {
        self.with_limiter(Direction::Out, |it| it.covers(bytes, now)) != Some(false)
    }

    /// Forgets the waiters that are gone.
    pub(crate) fn retain(&self, mut still_waits: impl FnMut(&Throttled) -> bool) {
        for direction in Direction::BOTH {
            self.with_limiter(direction, |it| it.retain(&mut still_waits));
        }
    }

    fn with_limiter<R>(
        &self,
        direction: Direction,
        work: impl FnOnce(&mut Limiter<Throttled>) -> R,
    ) -> Option<R> {
        let mut limiter = self.limiters[direction as usize].borrow_mut();
        limiter.as_mut().map(work)
    }

    fn take_use(&self, now: MonoTime) -> CoreUse {
        let demand = |direction| self.with_limiter(direction, |it| it.take_demand(now));
        CoreUse {
            used: Use {
                stored_bytes: self.stored_bytes.get(),
                connections: self.connections.get(),
                demand: Direction::BOTH.map(|it| demand(it).unwrap_or_default()),
            },
            added: Totals {
                bytes: self.bytes.each_ref().map(Cell::take),
                ..self.events.take()
            },
        }
    }

    /// Returns those that waited for a rate which is no longer limited.
    fn allow(&self, allowance: Allowance, now: MonoTime) -> Vec<Throttled> {
        self.allowance.set(allowance);
        let has_rates = allowance.bytes_per_s != [None; 2];
        self.is_limited
            .set(has_rates || allowance.full_at.is_some());
        let mut released = Vec::new();
        for (limiter, rate) in self.limiters.iter().zip(allowance.bytes_per_s) {
            let mut limiter = limiter.borrow_mut();
            match rate {
                Some(rate) => limiter
                    .get_or_insert_with(|| Limiter::new(rate, now))
                    .set_rate(rate, now),
                None => released.extend(limiter.take().into_iter().flat_map(Limiter::into_waiting)),
            }
        }
        released
    }
}

impl<H: Host> Context<H> {
    pub(crate) fn quotas(&self, tenant: &TenantId) -> Quotas {
        self.routes.quotas(tenant.as_str())
    }

    pub(crate) fn meter(&mut self, tenant: &TenantId) -> Rc<Meter> {
        if let Some(meter) = self.meters.by_tenant.get(tenant) {
            return Rc::clone(meter);
        }
        let broker_connections = self.state.usage.ledger().connections(tenant);
        let meter = Rc::new(Meter {
            tenant: tenant.clone(),
            bytes: Default::default(),
            stored_bytes: Cell::new(0),
            connections: Cell::new(0),
            broker_connections,
            allowance: Cell::default(),
            is_limited: Cell::new(false),
            events: RefCell::default(),
            limiters: Default::default(),
            has_timer: Default::default(),
        });
        self.renew_allowance(&meter);
        let meters = &mut self.meters.by_tenant;
        meters.insert(tenant.clone(), Rc::clone(&meter));
        meter
    }

    /// Enters a tenant's use in the broker's ledger. Returns those that need not wait any longer.
    pub(crate) fn renew_allowance(&self, meter: &Meter) -> Vec<Throttled> {
        let brokers = self.routes.catalog().nodes().len() as u64;
        let place = (self.index, brokers * u64::from(self.settings.cores));
        let tenant = (&meter.tenant, self.quotas(&meter.tenant));
        let entry = meter.take_use(self.mono);
        let allowance = self.state.usage.ledger().enter(tenant, place, entry);
        meter.allow(allowance, self.mono)
    }

    pub(crate) fn charge_events(&mut self, shard: &ShardId, connection: u64, bytes: u64) {
        self.charge_bytes(self.tenant(&shard.tenant), Activity::Delivering, bytes);
        if let Some(meter) = self.meters.by_tenant.get(&shard.tenant) {
            meter.count(Direction::Out, bytes);
            meter.charge(Direction::Out, bytes, self.mono);
        }
        if let Some(sample) = &mut self.meters.sample {
            sample.add(shard, connection, Direction::Out, bytes);
        }
    }

    /// Queues a waiter of a meter that has no credit.
    pub(crate) fn throttle(&mut self, meter: &Meter, direction: Direction, waiter: Throttled) {
        meter.events.borrow_mut().throttled[direction as usize] += 1;
        let large_bytes = match waiter {
            Throttled::Answer(_, bytes) => Some(bytes),
            Throttled::Stream(_) | Throttled::Subscription(_) => None,
        };
        meter.with_limiter(direction, |it| it.wait(waiter, large_bytes));
        if !meter.has_timer[direction as usize].get() {
            self.time_release(meter, direction);
        }
    }

    /// The waiters that may go on when the timer of a rate is due.
    pub(crate) fn release_throttled(
        &mut self,
        tenant: &TenantId,
        direction: Direction,
    ) -> Vec<Throttled> {
        let Some(meter) = self.meters.by_tenant.get(tenant).cloned() else {
            return Vec::new();
        };
        let released = meter.with_limiter(direction, |it| it.release(self.mono));
        self.time_release(&meter, direction);
        released.unwrap_or_default()
    }

    fn time_release(&mut self, meter: &Meter, direction: Direction) {
        let due = meter.with_limiter(direction, |it| it.next_release(self.mono));
        meter.has_timer[direction as usize].set(due.flatten().is_some());
        if let Some(at) = due.flatten() {
            let tenant = meter.tenant.clone();
            self.timers.push(at, Timer::Rate { tenant, direction });
        }
    }
}
