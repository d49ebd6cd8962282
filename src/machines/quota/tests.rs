//! Tests quotas on three simulated brokers of two cores. Once a simulated second, each core recomputes its share of the
//! tenant's rate limit.

use std::time::Duration;

use felix_uring_protocol::ids::{NodeId, TenantId};

use super::*;
use crate::MonoTime;

const RATE: u64 = 6_000_000;
const CORES: usize = 6;
const UNLIMITED: u64 = u64::MAX;

fn tenant() -> TenantId {
    TenantId::new("t").unwrap()
}

fn node(index: usize) -> NodeId {
    NodeId::new(&format!("n{index}")).unwrap()
}

fn at_s(seconds: u64) -> MonoTime {
    MonoTime::ZERO + Duration::from_secs(seconds)
}

struct Cluster {
    quotas: Quotas,
    ledgers: [Ledger; 3],
    limiters: [Limiter<()>; CORES],
    /// Bytes that the clients of each core want to send.
    backlog: [u64; CORES],
    frame_bytes: u64,
    phases_ms: [u64; CORES],
    now_ms: u64,
}

impl Cluster {
    fn new(seed: u64, frame_bytes: u64) -> Self {
        Self {
            quotas: Quotas {
                in_bytes_per_s: Some(RATE),
                ..Quotas::default()
            },
            ledgers: Default::default(),
            limiters: std::array::from_fn(|_| Limiter::new(RATE / CORES as u64, MonoTime::ZERO)),
            backlog: [0; CORES],
            frame_bytes,
            phases_ms: std::array::from_fn(|core| (seed * 7 + 3) * (core as u64 * 131 + 17) % 1000),
            now_ms: 0,
        }
    }

    /// Runs for `seconds` while each core's clients try to send `offered` bytes a second. Returns the rate that each
    /// core let pass.
    fn run(&mut self, seconds: u64, offered: [u64; CORES]) -> [u64; CORES] {
        let mut passed = [0; CORES];
        self.backlog = [0; CORES];
        for _ in 0..seconds * 1000 {
            self.now_ms += 1;
            let now = MonoTime::from_micros(self.now_ms * 1000);
            for core in 0..CORES {
                let (limiter, backlog) = (&mut self.limiters[core], &mut self.backlog[core]);
                *backlog = backlog.saturating_add(offered[core] / 1000);
                limiter.release(now);
                while *backlog >= self.frame_bytes && !limiter.is_awaited() {
                    if limiter.has_credit(now) {
                        limiter.charge(self.frame_bytes, now);
                        *backlog -= self.frame_bytes;
                        passed[core] += self.frame_bytes;
                    } else {
                        limiter.wait((), None);
                    }
                }
                if self.now_ms % 1000 == self.phases_ms[core] {
                    self.round(core, now);
                }
            }
        }
        passed.map(|bytes| bytes / seconds)
    }

    fn round(&mut self, core: usize, now: MonoTime) {
        let (broker, limiter) = (core / 2, &mut self.limiters[core]);
        let used = Use {
            connections: 1,
            demand: [limiter.take_demand(now), Demand::default()],
            ..Use::default()
        };
        let place = (core as u16 % 2, CORES as u64);
        let ledger = &mut self.ledgers[broker];
        let allowance = ledger.enter((&tenant(), self.quotas), place, entry(used));
        limiter.set_rate(allowance.bytes_per_s[0].unwrap(), now);
        if place.0 == 0 {
            ledger.end_round(now, |_| true);
            for peer in (0..3).filter(|peer| *peer != broker) {
                let rows = self.ledgers[peer].report();
                self.ledgers[broker].on_report(&node(peer), rows, now);
            }
        }
    }
}

fn entry(used: Use) -> CoreUse {
    CoreUse {
        used,
        ..CoreUse::default()
    }
}

#[track_caller]
fn assert_near(rate: u64, expected: u64, percent: u64) {
    let is_near = rate.abs_diff(expected) * 100 <= expected * percent;
    assert!(is_near, "{rate} bytes a second, not {expected}");
}

#[test]
fn a_rate_holds_wherever_the_load_is_and_however_it_moves() {
    let (u, low) = (UNLIMITED, RATE / 10);
    let loads = [
        [u; CORES],
        [0, 0, 0, u, 0, 0],
        [u, u, 0, 0, u, 0],
        [low, u, low, low, low, low],
    ];
    for (seed, frame_bytes) in (0..8).zip([1000, 65_536, 1 << 20].into_iter().cycle()) {
        let mut cluster = Cluster::new(seed, frame_bytes);
        for load in loads {
            cluster.run(4, load);
            assert_near(cluster.run(20, load).iter().sum(), RATE, 8);
        }
    }
}

#[test]
fn clients_that_use_little_are_not_slowed_by_those_that_use_much() {
    let mut cluster = Cluster::new(1, 1000);
    let load = [RATE / 10, UNLIMITED, UNLIMITED, 0, RATE / 10, 0];
    cluster.run(10, load);
    let passed = cluster.run(10, load);
    for (core, tenths) in [(0, 1), (1, 4), (2, 4), (4, 1)] {
        assert_near(passed[core], RATE / 10 * tenths, 15);
    }
}

#[test]
fn moving_the_load_faster_than_the_reports_travel_gains_nothing() {
    for (seed, seconds) in (0..12).zip([1, 2, 3, 5].into_iter().cycle()) {
        let mut cluster = Cluster::new(seed, 1000);
        let mut sum = 0;
        for turn in 0..30 {
            let load = std::array::from_fn(|core| UNLIMITED * u64::from(core % 3 == turn % 3));
            sum += cluster.run(seconds, load).iter().sum::<u64>();
        }
        assert!(sum / 30 <= RATE + RATE / 10, "{} at {seconds} s", sum / 30);
    }
}

#[test]
fn a_changed_rate_holds_within_seconds() {
    let mut cluster = Cluster::new(2, 1000);
    for rate in [RATE, RATE / 20, RATE * 3] {
        cluster.quotas.in_bytes_per_s = Some(rate);
        cluster.run(3, [UNLIMITED; CORES]);
        assert_near(cluster.run(5, [UNLIMITED; CORES]).iter().sum(), rate, 5);
    }
}

#[test]
fn waiters_are_released_in_order_and_before_newcomers_get_credit() {
    let mut limiter = Limiter::new(100_000, MonoTime::ZERO);
    limiter.charge(125_000, MonoTime::ZERO);
    (0..3).for_each(|waiter| limiter.wait(waiter, None));
    assert_eq!(limiter.release(at_s(1)), [0; 0]);
    assert!(!limiter.has_credit(at_s(2)));
    assert_eq!(limiter.release(at_s(2)), [0]);
    assert_eq!(limiter.release(at_s(3)), [1]);
    limiter.retain(|waiter| *waiter != 2);
    assert_eq!(limiter.next_release(at_s(3)), None);
}

#[test]
fn small_and_large_answers_share_a_rate_by_bytes() {
    let mut limiter = Limiter::new(1 << 20, MonoTime::ZERO);
    (0..8).for_each(|_| limiter.wait(4 << 20, Some(4 << 20)));
    let mut sent = Vec::new();
    let mut now = MonoTime::ZERO;
    while let Some(due) = limiter.next_release(now) {
        now = due;
        for bytes in limiter.release(now) {
            limiter.charge(bytes, now);
            sent.push(bytes);
            if sent.len() == 1 {
                (0..100).for_each(|_| limiter.wait(1, None));
            }
        }
    }
    let large = sent.iter().enumerate().filter(|it| *it.1 > 1);
    assert_eq!(Vec::from_iter(large.map(|it| it.0).take(3)), [0, 66, 102]);
}

#[test]
fn stored_bytes_and_connections_count_over_all_brokers_until_one_is_silent() {
    let quotas = Quotas {
        stored_bytes: Some(100),
        connections: Some(5),
        ..Quotas::default()
    };
    let used = |stored_bytes, connections| Use {
        stored_bytes,
        connections,
        ..Use::default()
    };
    let mut ledger = Ledger::default();
    ledger.on_report(&node(1), vec![(tenant(), used(60, 3))], at_s(0));
    let enter = |ledger: &mut Ledger, core, bytes| {
        let it = ledger.enter((&tenant(), quotas), (core, 4), entry(used(bytes, 1)));
        (it.full_at, it.broker_connections)
    };
    assert_eq!(enter(&mut ledger, 0, 39), (None, Some(2)));
    assert_eq!(enter(&mut ledger, 1, 1), (Some(100), Some(2)));
    ledger.end_round(at_s(5), |_| true);
    assert_eq!(enter(&mut ledger, 1, 1), (None, Some(5)));
}

#[test]
fn labels_are_bounded_and_the_sum_of_the_rest_never_falls() {
    let mut ledger = Ledger::default();
    let mut one_byte = CoreUse::default();
    one_byte.added.bytes[0] = 1;
    for number in 0..300 {
        let tenant = TenantId::new(&number.to_string()).unwrap();
        ledger.enter((&tenant, Quotas::default()), (0, 1), one_byte);
    }
    assert_eq!(ledger.report(), [], "none has a quota");
    let rows_and_rest = |ledger: &Ledger| {
        let rows = ledger.labelled();
        (rows.len(), rows.last().unwrap().2.bytes[0])
    };
    assert_eq!(rows_and_rest(&ledger), (257, 44));
    ledger.end_round(at_s(1), |_| false);
    ledger.enter((&tenant(), Quotas::default()), (0, 1), one_byte);
    assert_eq!(rows_and_rest(&ledger), (2, 44));
}

#[test]
fn a_report_round_trips_and_is_refused_when_cut() {
    let demand = |bytes_per_s, is_throttled| Demand {
        bytes_per_s,
        is_throttled,
    };
    let used = Use {
        stored_bytes: 1,
        connections: 2,
        demand: [demand(3, true), demand(u64::MAX, false)],
    };
    let (rows, mut bytes) = (vec![(tenant(), used); 2], Vec::new());
    encode_report(&rows, &mut bytes);
    assert_eq!(decode_report(&bytes), Some(rows));
    assert!((1..bytes.len()).all(|end| decode_report(&bytes[..end]).is_none()));
    assert_eq!(decode_report(&[]), Some(Vec::new()), "an older broker's");
}
