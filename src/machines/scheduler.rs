//! Divides a core's time among tenants, by a [`FairQueue`] whose rounds are the turns of the event loop.
//!
//! In each turn a tenant's requests get one [`LATENCY_GOAL`], and its bulk reads twice that, so that a subscriber that
//! lags gains on the tenant's publishers. Work that overruns skips turns until it has paid that back. No time is lost by
//! this, because a turn that everyone skips takes microseconds. Only [`Pacing`] leaves the core idle while work waits.
//!
//! Replication, except for [`CATCH_UP`], and the broker's own requests are served in every turn; the windows of their
//! links bound them.

use std::time::Duration;

use storage_uring::fair_queue::{FairQueue, LATENCY_GOAL, LONGEST_WAIT, Rate};

use super::shares::{Tenant, entry};

/// The bytes that one tenant may have in a queue that others wait behind: a few latency goals of a fast disk or link.
/// It is fixed, because a window that follows a measured rate also limits that rate, and may never grow back.
pub const IN_FLIGHT_BYTES: usize = 8 << 20;

/// The weights of a tenant's two classes. The activities of a class that have to wait divide its weight.
const REQUESTS_WEIGHT: u32 = 6;
const READS_WEIGHT: u32 = 12;
/// The class of backups, which work for no tenant. Beside one busy tenant's requests it gets a quarter of the core.
pub const BACKGROUND: (Tenant, Activity) = (Tenant::NONE, Activity::Scanning);
const BACKGROUND_WEIGHT: u32 = 2;
/// The class that sends lagging followers their backlog. It has the weight of backups.
pub const CATCH_UP: (Tenant, Activity) = (Tenant::NONE, Activity::Delivering);
/// The time charged per byte from or to a client, for encryption and system calls, which are not timed per tenant.
const NANOS_PER_BYTE: u64 = 2;
/// How long pacing lasts after a light tenant's request. Rare requests therefore cost busy tenants little.
const PACED_FOR: Duration = Duration::from_millis(20);

/// A stage of a tenant's work. Each is scheduled by itself, so that none starves those that come later in a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// Reading and decoding frames of clients.
    Receiving,
    /// Executing requests on their shards.
    Serving,
    /// Encoding answers.
    Answering,
    /// Reading records for subscribers, watchers and groups.
    Reading,
    /// Encoding records for delivery to subscribers.
    Delivering,
    /// Scans of a cache's keys.
    Scanning,
}

impl Activity {
    const COUNT: usize = Self::Scanning as usize + 1;

    /// The weight of this activity's class, and the class's activities as bits.
    fn class(self) -> (u32, u8) {
        match self {
            Self::Receiving | Self::Serving | Self::Answering => (REQUESTS_WEIGHT, 0b000_111),
            Self::Reading | Self::Delivering | Self::Scanning => (READS_WEIGHT, 0b111_000),
        }
    }

    fn index(self, Tenant(tenant): Tenant) -> usize {
        tenant * Self::COUNT + self as usize
    }
}

/// The activities of a tenant that were told to wait, as bits.
#[derive(Debug, Default)]
struct Waiting {
    turn: u64,
    in_turn: u8,
    in_turn_before: u8,
}

/// Times are durations since the core's start.
#[derive(Debug)]
pub struct Scheduler {
    queue: FairQueue,
    turn: u64,
    waiting: Vec<Waiting>,
    running: Option<(Tenant, Activity, Duration)>,
    pacing: Option<Pacing>,
}

impl Scheduler {
    /// `busy_percent` is the setting `busy-tenant-percent`; only 1 to 99 limit anyone.
    pub fn new(busy_percent: u32) -> Self {
        let mut scheduler = Self {
            queue: FairQueue::default(),
            turn: 0,
            waiting: Vec::new(),
            running: None,
            pacing: (1..100).contains(&busy_percent).then(|| Pacing {
                nanos_per_s: u64::from(busy_percent) * 10_000_000,
                ..Pacing::default()
            }),
        };
        scheduler.on_turn(Duration::ZERO);
        scheduler
    }

    /// Begins a turn, and returns how many tenants are newly paused.
    pub fn on_turn(&mut self, now: Duration) -> u64 {
        self.turn += 1;
        let quantum = LATENCY_GOAL.as_nanos() as u64 / u64::from(REQUESTS_WEIGHT);
        self.queue.start_round(quantum);
        self.pacing.as_mut().map_or(0, |it| it.on_turn(now))
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Whether the activity is being charged now.
    pub fn is_charging(&self, tenant: Tenant, activity: Activity) -> bool {
        self.running
            .is_some_and(|it| (it.0, it.1) == (tenant, activity))
    }

    /// Whether the activity has time left in this turn. If so, it is charged from `now` until the next `start` or `stop`.
    pub fn start(&mut self, tenant: Tenant, activity: Activity, now: Duration) -> bool {
        self.stop(now);
        if let (Some(pacing), Activity::Receiving | Activity::Serving) =
            (&mut self.pacing, activity)
        {
            pacing.on_request(tenant, now);
        }
        let may_run = self.queue.may_run(activity.index(tenant), now) && !self.is_paused(tenant);
        match may_run {
            true => self.running = Some((tenant, activity, now)),
            false => self.waiting(tenant).in_turn |= 1 << activity as u8,
        }
        may_run
    }

    pub fn stop(&mut self, now: Duration) {
        if let Some((tenant, activity, since)) = self.running.take() {
            let nanos = now.saturating_sub(since).min(LONGEST_WAIT).as_nanos() as u64;
            self.charge(tenant, activity, nanos, now);
        }
    }

    pub fn charge_bytes(&mut self, of: (Tenant, Activity), bytes: u64, now: Duration) {
        self.charge(of.0, of.1, bytes * NANOS_PER_BYTE, now);
    }

    fn charge(&mut self, tenant: Tenant, activity: Activity, nanos: u64, now: Duration) {
        let ((weight, members), index) = (activity.class(), activity.index(tenant));
        let sharers = self.waiting(tenant).in_turn_before & members | 1 << activity as u8;
        let weight = match (tenant, activity) {
            BACKGROUND | CATCH_UP => BACKGROUND_WEIGHT,
            _ => weight / sharers.count_ones(),
        };
        self.queue.set_weight(index, weight);
        self.queue.charge(index, nanos, now);
        if let Some(pacing) = &mut self.pacing {
            pacing.charge(tenant, nanos, now);
        }
    }

    fn waiting(&mut self, tenant: Tenant) -> &mut Waiting {
        let it = entry(&mut self.waiting, tenant);
        if it.turn != self.turn {
            let is_next = it.turn + 1 == self.turn;
            it.in_turn_before = std::mem::take(&mut it.in_turn) * u8::from(is_next);
            it.turn = self.turn;
        }
        it
    }

    pub fn is_paused(&self, tenant: Tenant) -> bool {
        let pacing = self.pacing.as_ref();
        pacing.is_some_and(|it| it.paused.iter().any(|it| it.0 == tenant))
    }

    /// When the first pause ends.
    pub fn next_resume(&self) -> Option<Duration> {
        self.pacing.as_ref()?.paused.iter().map(|it| it.1).min()
    }
}

/// Holds each busy tenant to a rate of the core's time while a light tenant sends requests. A tenant is busy once it has
/// emptied its bucket, and light while the bucket is more than half full.
#[derive(Debug, Default)]
struct Pacing {
    nanos_per_s: u64,
    rates: Vec<Option<Rate>>,
    /// The light tenant that sent the latest request, and until when others are paced for its sake.
    light: Option<(Tenant, Duration)>,
    /// The tenants that have overdrawn their rates in this turn.
    overdrawn: Vec<Tenant>,
    /// Paused tenants, and when each resumes.
    paused: Vec<(Tenant, Duration)>,
}

impl Pacing {
    fn rate(&mut self, tenant: Tenant, now: Duration) -> &mut Rate {
        let new = || Rate::new(self.nanos_per_s, LONGEST_WAIT, now);
        entry(&mut self.rates, tenant).get_or_insert_with(new)
    }

    /// Pauses begin only here: one in mid-turn would always skip the activities that come late in a turn.
    fn on_turn(&mut self, now: Duration) -> u64 {
        self.light.take_if(|(_, until)| *until <= now);
        self.paused.retain(|(_, until)| now < *until);
        let before = self.paused.len();
        while let Some(tenant) = self.overdrawn.pop() {
            let wait = self.rate(tenant, now).wait_for(0, now).min(LONGEST_WAIT);
            if !wait.is_zero() && self.paused.iter().all(|it| it.0 != tenant) {
                self.paused.push((tenant, now + wait));
            }
        }
        (self.paused.len() - before) as u64
    }

    fn on_request(&mut self, tenant: Tenant, now: Duration) {
        let half = self.nanos_per_s as f64 * LONGEST_WAIT.as_secs_f64() / 2.0;
        if tenant != Tenant::NONE && self.rate(tenant, now).credit(now) > half {
            self.light = Some((tenant, now + PACED_FOR));
        }
    }

    fn charge(&mut self, tenant: Tenant, nanos: u64, now: Duration) {
        let is_paced = tenant != Tenant::NONE && self.light.is_some_and(|it| it.0 != tenant);
        let rate = self.rate(tenant, now);
        // Time that nobody else wanted leaves no debt.
        let unpaced = nanos.min(rate.credit(now) as u64);
        rate.charge(if is_paced { nanos } else { unpaced }, now);
        if is_paced && unpaced < nanos && !self.overdrawn.contains(&tenant) {
            self.overdrawn.push(tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Activity::*;
    use super::*;

    const A: Tenant = Tenant(1);
    const B: Tenant = Tenant(2);
    const SPAN: Duration = Duration::from_secs(10);

    /// Work that comes in pieces of `piece_us`, one every `every_us`, or without end if that is 0.
    struct Load(Tenant, Activity, u64, u64);

    /// Runs a core for ten virtual seconds, and returns the percentage of them that each load has got.
    fn percentages<const N: usize>(busy_percent: u32, loads: [Load; N]) -> [u64; N] {
        let (mut scheduler, mut now) = (Scheduler::new(busy_percent), Duration::ZERO);
        let mut pieces = [0; N];
        while now < SPAN {
            scheduler.on_turn(now);
            for (Load(tenant, activity, piece_us, every_us), done) in loads.iter().zip(&mut pieces)
            {
                while Duration::from_micros(*done * every_us) <= now
                    && scheduler.start(*tenant, *activity, now)
                {
                    now += Duration::from_micros(*piece_us);
                    *done += 1;
                }
                scheduler.stop(now);
            }
            now += Duration::from_micros(2);
        }
        let total_us = now.as_micros() as u64;
        std::array::from_fn(|at| (pieces[at] * loads[at].2 * 100 + total_us / 2) / total_us)
    }

    #[test]
    fn a_sole_tenant_gets_the_core_whatever_its_pieces_take() {
        for piece_us in [10, 30_000] {
            assert_eq!(percentages(0, [Load(A, Serving, piece_us, 0)]), [100]);
        }
    }

    #[test]
    fn tenants_get_equal_time_whatever_their_pieces_and_activities() {
        let loads = [Load(A, Serving, 10, 0), Load(B, Serving, 20_000, 0)];
        assert_eq!(percentages(0, loads), [50, 50]);
        let [a, b, c] = [Receiving, Serving, Answering].map(|it| Load(B, it, 10, 0));
        let loads = [Load(A, Serving, 10, 0), a, b, c];
        assert_eq!(percentages(0, loads), [50, 17, 17, 17]);
    }

    #[test]
    fn a_reader_that_lags_gets_more_than_the_publishers() {
        let loads = [Load(A, Receiving, 10, 0), Load(A, Delivering, 3000, 0)];
        assert_eq!(percentages(0, loads), [33, 67]);
    }

    #[test]
    fn background_work_gets_what_tenants_leave_and_never_starves() {
        let beside = |every_us| {
            let background = Load(BACKGROUND.0, BACKGROUND.1, 3000, 0);
            percentages(0, [Load(A, Serving, 10, every_us), background])
        };
        assert_eq!([0, 20].map(beside), [[75, 25], [50, 50]]);
    }

    #[test]
    fn a_light_tenant_costs_a_busy_one_only_what_it_uses() {
        for unlimited in [0, 100] {
            let loads = [Load(A, Serving, 10, 0), Load(B, Serving, 200, 10_000)];
            assert_eq!(percentages(unlimited, loads), [98, 2]);
        }
    }

    #[test]
    fn an_explicit_share_holds_only_beside_a_light_tenant() {
        let beside = |percent, piece_us, every_us| {
            let other = Load(B, Receiving, piece_us, every_us);
            percentages(percent, [Load(A, Receiving, 10, 0), other])[0]
        };
        assert_eq!([10, 30].map(|it| beside(it, 20, 1000)), [10, 30]);
        assert!(beside(10, 20, 1_000_000) >= 97, "one request a second");
        assert_eq!(beside(10, 20, 0), 50, "both are busy");
        assert_eq!(percentages(10, [Load(A, Receiving, 10, 0)]), [100]);
    }
}
