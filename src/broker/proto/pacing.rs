//! Pacing: while a light tenant uses a core, each busy tenant is held to a configured *share* of the core's time.
//!
//! Giving each tenant a time slice per turn is fair, but leaves the core saturated, together with its disk and its
//! followers, and a light tenant's request then queues for each of them. Pacing gives up throughput of the busy tenant
//! to keep those waits short.
//!
//! A tenant becomes *busy* when it uses more than the share within one [`PERIOD`]; any other tenant is *light*. Busy
//! tenants are paused between turns, by the generic cell rate algorithm (a token bucket kept as a point in time).

use std::time::{Duration, Instant};

use super::shares::{entry, Tenant};

const PERIOD: Duration = Duration::from_millis(100);
/// How long a tenant stays busy after it last exceeded the share or was paused.
const BUSY_FOR: Duration = Duration::from_secs(1);
/// How long pacing lasts after a light tenant's request. Rare requests therefore cost busy tenants little.
const PACED_FOR: Duration = Duration::from_millis(20);
/// How far a busy tenant may run ahead of its share. It makes up for timers that fire late.
const BURST: Duration = Duration::from_millis(1);
/// The most time that one call of `charge` or `observe` counts. Longer work probably means a preempted thread.
const MAX_CHARGE: Duration = Duration::from_millis(4);
/// The time charged per byte, to cover encryption, checksums and copies, which are not timed per tenant.
const NANOS_PER_BYTE: u64 = 2;
/// The longest pause, however far a tenant is ahead of its share.
const MAX_PAUSE: Duration = Duration::from_millis(100);

pub(crate) fn cost_of_bytes(bytes: u64) -> Duration {
    Duration::from_nanos(bytes * NANOS_PER_BYTE)
}

#[derive(Debug, Default)]
struct Account {
    /// The end of the current period, and the time used in it.
    period: Option<(Instant, Duration)>,
    busy_until: Option<Instant>,
    /// When the tenant's charged work is paid off. At a share of 10 %, each 1 ms of work moves this 10 ms later.
    covered_at: Option<Instant>,
    /// The same for the bytes of complete frames; see [`Pacer::charge_frame`].
    frames_covered_at: Option<Instant>,
}

impl Account {
    fn is_busy(&self, now: Instant) -> bool {
        self.busy_until.is_some_and(|until| now < until)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Pacer {
    /// The share in percent; `None` turns pacing off.
    percent: Option<u32>,
    accounts: Vec<Account>,
    /// The light tenant that sent the latest request, and until when busy tenants are paced for its sake.
    protected: Option<(Tenant, Instant)>,
    /// Busy tenants that were charged in this turn.
    charged: Vec<Tenant>,
    /// Paused tenants, and when each resumes.
    paused: Vec<(Tenant, Instant)>,
    last_pause: Option<Instant>,
}

impl Pacer {
    /// Begins a turn: sets the share to `percent`, pauses busy tenants that are ahead of it, and returns how many.
    /// Pauses begin only here: a pause in mid-turn would always skip the kinds of work that come late in a turn.
    pub(crate) fn on_turn(&mut self, percent: Option<u32>, now: Instant) -> u64 {
        self.percent = percent.filter(|it| (1..100).contains(it));
        self.protected.take_if(|(_, until)| *until <= now);
        self.last_pause.take_if(|at| *at + BUSY_FOR <= now);
        self.paused.retain(|(_, until)| now < *until);
        let before = self.paused.len();
        while let Some(tenant) = self.charged.pop() {
            let account = &self.accounts[tenant.0];
            let covered_at = account
                .covered_at
                .max(account.frames_covered_at)
                .unwrap_or(now);
            if covered_at > now + BURST && !self.is_paused(tenant) {
                self.accounts[tenant.0].busy_until = Some(now + BUSY_FOR);
                self.paused.push((tenant, covered_at - BURST));
                self.last_pause = Some(now);
            }
        }
        (self.paused.len() - before) as u64
    }

    pub(crate) fn on_request(&mut self, tenant: Tenant, now: Instant) {
        if self.percent_of(tenant).is_some() && !entry(&mut self.accounts, tenant).is_busy(now) {
            self.protected = Some((tenant, now + PACED_FOR));
        }
    }

    /// Adds `used` to the tenant's time in this period, which may make it busy. Unlike `charge`, it causes no pause.
    pub(crate) fn observe(&mut self, tenant: Tenant, used: Duration, now: Instant) {
        let Some(percent) = self.percent_of(tenant) else {
            return;
        };
        let account = entry(&mut self.accounts, tenant);
        account.period.take_if(|(end, _)| *end <= now);
        let (_, total) = account.period.get_or_insert((now + PERIOD, Duration::ZERO));
        *total += used.min(MAX_CHARGE);
        if *total * 100 > PERIOD * percent {
            account.busy_until = Some(now + BUSY_FOR);
            self.protected.take_if(|(light, _)| *light == tenant);
        }
    }

    /// Charges work to the tenant's share.
    pub(crate) fn charge(&mut self, tenant: Tenant, used: Duration, now: Instant) {
        self.observe(tenant, used, now);
        self.fill_bucket(tenant, used, now, |it| &mut it.covered_at);
    }

    /// Spaces out a tenant's frames. Large frames that arrive interleaved on many QUIC streams become complete at
    /// about the same time, and would be decoded, written and replicated in one burst. Their bytes were charged on
    /// arrival, so they go into a bucket of their own.
    pub(crate) fn charge_frame(&mut self, tenant: Tenant, bytes: u64, now: Instant) {
        self.fill_bucket(tenant, cost_of_bytes(bytes), now, |it| {
            &mut it.frames_covered_at
        });
    }

    fn fill_bucket(
        &mut self,
        tenant: Tenant,
        used: Duration,
        now: Instant,
        bucket: fn(&mut Account) -> &mut Option<Instant>,
    ) {
        let Some(percent) = self.percent_of(tenant) else {
            return;
        };
        let account = entry(&mut self.accounts, tenant);
        if self.protected.is_some() && account.is_busy(now) {
            let covered_at = bucket(account);
            let start = covered_at.map_or(now, |at| at.max(now));
            let end = start + used.min(MAX_CHARGE) * 100 / percent;
            *covered_at = Some(end.min(now + MAX_PAUSE));
            if !self.charged.contains(&tenant) {
                self.charged.push(tenant);
            }
        }
    }

    fn percent_of(&self, tenant: Tenant) -> Option<u32> {
        self.percent.filter(|_| tenant != Tenant::NONE)
    }

    pub(crate) fn is_paused(&self, tenant: Tenant) -> bool {
        self.paused.iter().any(|(paused, _)| *paused == tenant)
    }

    pub(crate) fn next_resume(&self) -> Option<Instant> {
        self.paused.iter().map(|(_, until)| *until).min()
    }

    /// Whether a light tenant is active, and a busy one has been paused lately.
    #[cfg(feature = "runtime")]
    pub(crate) fn is_pacing(&self) -> bool {
        self.protected.is_some() && self.last_pause.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TURN: Duration = Duration::from_micros(100);
    const BUSY: Tenant = Tenant(1);
    const OTHER: Tenant = Tenant(2);

    /// The percentage of 10 s that `BUSY` gets while `OTHER` does `work` once every `turns` turns.
    fn percent_of_busy(share: Option<u32>, turns: u32, work: Duration) -> u32 {
        let (mut pacer, start, mut served) = (Pacer::default(), Instant::now(), 0);
        for turn in 0..100_000 {
            let now = start + TURN * turn;
            pacer.on_turn(share, now);
            assert!(!pacer.is_paused(OTHER));
            assert_eq!(pacer.is_paused(BUSY), pacer.next_resume().is_some());
            if turn % turns == 0 {
                pacer.on_request(OTHER, now);
                pacer.charge(OTHER, work, now);
            }
            if !pacer.is_paused(BUSY) {
                pacer.on_request(BUSY, now);
                pacer.charge(BUSY, TURN, now);
                served += 1;
            }
        }
        (served + 500) / 1000
    }

    #[test]
    fn a_busy_tenant_gets_its_share_beside_a_light_one() {
        for share in [10, 50, 100] {
            assert_eq!(percent_of_busy(Some(share), 10, TURN / 5), share);
        }
        assert_eq!(percent_of_busy(None, 10, TURN / 5), 100);
    }

    #[test]
    fn frames_that_arrived_together_are_spaced_out_and_not_charged_twice() {
        let (mut pacer, mut now) = (Pacer::default(), Instant::now());
        pacer.on_turn(Some(10), now);
        (0..3).for_each(|_| pacer.observe(BUSY, MAX_CHARGE, now));
        for arriving_bytes in [0, 0, 1_000_000] {
            pacer.on_request(OTHER, now);
            pacer.charge(BUSY, cost_of_bytes(arriving_bytes), now);
            pacer.charge_frame(BUSY, 1_000_000, now);
            pacer.charge_frame(OTHER, 1_000_000, now);
            assert_eq!(pacer.on_turn(Some(10), now), 1);
            now += Duration::from_millis(20);
            assert_eq!(pacer.next_resume(), Some(now - BURST));
        }
    }

    #[test]
    fn a_request_a_second_costs_a_busy_tenant_little() {
        assert_eq!(percent_of_busy(Some(10), 10_000, TURN), 98);
    }

    #[test]
    fn busy_tenants_are_not_paced_for_each_other() {
        assert_eq!(percent_of_busy(Some(10), 2, TURN), 100);
    }

    #[test]
    fn a_preempted_thread_does_not_make_a_tenant_busy() {
        assert_eq!(percent_of_busy(Some(10), 10_000, PERIOD), 98);
    }
}
