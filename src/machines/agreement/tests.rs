//! Simulates brokers whose clocks and retention limits differ, in steps of one second.

use super::*;

const SECOND: u64 = 1_000_000;
const EPOCH_S: i64 = 1_700_000_000;
const AGE_S: u64 = 1800;
const STREAM: u64 = 7;
const WRONG_S: i64 = 2700;

fn age(seconds: u64) -> Limits {
    Limits {
        bytes: Some(0),
        age_us: Some(seconds * SECOND),
    }
}

struct Broker {
    survey: Survey,
    agreement: Agreement,
    started_s: u64,
    wall_offset_s: i64,
    defaults: Limits,
    declared: Limits,
}

struct Cluster {
    now_s: u64,
    brokers: Vec<Option<Broker>>,
}

fn name(at: usize) -> NodeId {
    NodeId::new(&format!("n{at}")).unwrap()
}

impl Broker {
    fn clocks(&self, now_s: u64) -> (MonoTime, u64) {
        let wall_s = EPOCH_S + now_s as i64 + self.wall_offset_s;
        let mono = MonoTime::from_micros((now_s - self.started_s) * SECOND);
        (mono, wall_s as u64 * SECOND)
    }
}

impl Cluster {
    fn new(size: usize) -> Self {
        let brokers = (0..size).map(|_| None).collect();
        let mut cluster = Self { now_s: 0, brokers };
        (0..size).for_each(|at| cluster.start(at, 0));
        cluster.run(3);
        cluster
    }

    fn start(&mut self, at: usize, wall_offset_s: i64) {
        let time = Time::starting_at((EPOCH_S + self.now_s as i64 + wall_offset_s) as u64 * SECOND);
        self.brokers[at] = Some(Broker {
            survey: Survey::new(time.clone(), Duration::from_secs(300)),
            agreement: Agreement {
                time,
                ..Agreement::default()
            },
            started_s: self.now_s,
            wall_offset_s,
            defaults: age(0),
            declared: age(AGE_S),
        });
    }

    fn at(&mut self, at: usize) -> &mut Broker {
        self.brokers[at].as_mut().unwrap()
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now_s += 1;
            for at in 0..self.brokers.len() {
                if let Some(mut broker) = self.brokers[at].take() {
                    self.turn(at, &mut broker);
                    self.brokers[at] = Some(broker);
                }
            }
        }
    }

    fn turn(&self, at: usize, broker: &mut Broker) {
        let (now, wall_us) = broker.clocks(self.now_s);
        let others = (0..self.brokers.len()).filter(|it| *it != at);
        let own = LimitTable::new(broker.defaults, vec![(STREAM, broker.declared)]);
        broker
            .survey
            .on_catalog(own, others.map(name).collect(), now);
        for node in broker.survey.take_due(now) {
            let known = broker.survey.on_sent(&node, now);
            let Some(peer) = &self.brokers[node.as_str()[1..].parse::<usize>().unwrap()] else {
                broker.survey.on_lost(&node);
                continue;
            };
            let (mono, wall_us) = peer.clocks(self.now_s);
            let report = peer.agreement.report(mono, wall_us).encode(known);
            broker
                .survey
                .on_report(&node, Report::decode(&report).unwrap(), now);
        }
        broker.agreement = broker.survey.conclude(now, wall_us);
    }

    /// Seconds by which the broker's record timestamps are ahead of the true time.
    fn stamp_error_s(&mut self, at: usize) -> i64 {
        let now_s = self.now_s;
        let (mono, wall_us) = self.at(at).clocks(now_s);
        (self.at(at).agreement.time.stamp_us(mono, wall_us) / SECOND) as i64
            - EPOCH_S
            - now_s as i64
    }

    /// Seconds by which the broker's time for tokens is ahead of the true time, and whether it declines to lead.
    fn civil(&mut self, at: usize) -> (i64, bool) {
        let now_s = self.now_s;
        let broker = self.at(at);
        let time = &broker.agreement.time;
        let civil_s = time.civil_s(broker.clocks(now_s).0) as i64;
        (civil_s - EPOCH_S - now_s as i64, time.is_wall_far_off())
    }

    /// The real age at which the broker deletes a correctly timestamped record; `None` if it deletes nothing.
    fn deletes_at_s(&mut self, at: usize) -> Option<i64> {
        let now_s = self.now_s;
        let broker = self.at(at);
        let (mono, agreement) = (broker.clocks(now_s).0, &broker.agreement);
        let limits = agreement.limits(STREAM, broker.declared, broker.defaults, mono);
        let ahead_s = (agreement.time.steady_us(mono) / SECOND) as i64 - EPOCH_S - now_s as i64;
        let age_us = limits.age_us.filter(|it| *it > 0)?;
        Some((age_us / SECOND) as i64 - ahead_s)
    }
}

#[test]
fn no_step_of_any_number_of_wall_clocks_makes_records_older() {
    for (size, wrong) in [(1, 1), (2, 1), (2, 2), (3, 1), (3, 2), (3, 3)] {
        for step_s in [WRONG_S, -WRONG_S] {
            let mut cluster = Cluster::new(size);
            cluster.run(300);
            (0..wrong).for_each(|at| cluster.at(at).wall_offset_s = step_s);
            // For the whole retention age, no broker may delete the records written just before the wall clocks jumped.
            for _ in 0..AGE_S / 10 {
                cluster.run(10);
                for at in 0..size {
                    let deletes_at_s = cluster.deletes_at_s(at);
                    assert!(
                        deletes_at_s >= Some(AGE_S as i64),
                        "{size} {wrong} {step_s}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_wrong_wall_clock_is_outvoted_and_reported_by_all() {
    for (size, step_s) in [(2, WRONG_S), (3, WRONG_S), (3, -WRONG_S)] {
        let mut cluster = Cluster::new(size);
        cluster.at(0).wall_offset_s = step_s;
        cluster.run(1000);
        assert_eq!(cluster.stamp_error_s(0), 0);
        assert_eq!(cluster.deletes_at_s(0), Some(AGE_S as i64));
        let concern = |node| vec![Concern::Clock(node, step_s)];
        assert_eq!(cluster.at(0).survey.concerns(), concern(None));
        assert_eq!(cluster.at(1).survey.concerns(), concern(Some(name(0))));
    }
}

#[test]
fn a_broker_that_starts_with_a_wrong_clock_takes_the_time_of_a_peer() {
    for offset_s in [WRONG_S, -WRONG_S] {
        let mut cluster = Cluster::new(3);
        cluster.brokers[2] = None;
        cluster.start(0, offset_s);
        assert_eq!(cluster.deletes_at_s(0), None);
        cluster.run(2);
        assert_eq!(cluster.stamp_error_s(0), 0);
        assert!(cluster.deletes_at_s(0) >= Some(AGE_S as i64));
    }
}

#[test]
fn a_broker_alone_waits_after_its_start_so_that_its_clock_can_be_corrected() {
    let mut cluster = Cluster::new(1);
    cluster.start(0, WRONG_S);
    cluster.run(290);
    assert_eq!(cluster.deletes_at_s(0), None);
    cluster.at(0).wall_offset_s = 0;
    cluster.run(20);
    assert_eq!(cluster.deletes_at_s(0), Some(AGE_S as i64));
    cluster.run(300);
    assert_eq!(cluster.stamp_error_s(0), 0);
    assert_eq!(
        cluster.at(0).agreement.time.settled_us,
        -WRONG_S * SECOND as i64
    );
}

#[test]
fn a_lasting_step_is_followed_and_deletion_catches_up_one_age_later() {
    let mut cluster = Cluster::new(3);
    (0..3).for_each(|at| cluster.at(at).wall_offset_s = WRONG_S);
    cluster.run(310);
    for at in 0..3 {
        assert_eq!(cluster.stamp_error_s(at), WRONG_S);
        assert_eq!(cluster.at(at).survey.concerns(), []);
        assert_eq!(
            cluster.at(at).agreement.time.settled_us,
            WRONG_S * SECOND as i64
        );
    }
    cluster.run(AGE_S);
    assert_eq!(cluster.deletes_at_s(0), Some(AGE_S as i64 - WRONG_S));
}

#[test]
fn the_most_generous_default_counts_also_when_its_broker_is_gone() {
    let mut cluster = Cluster::new(3);
    (0..3).for_each(|at| cluster.at(at).declared = Limits::default());
    cluster.at(0).defaults = age(5);
    cluster.at(1).defaults = age(9);
    cluster.run(2);
    assert_eq!(cluster.deletes_at_s(0), None);
    assert_eq!(
        cluster.at(2).survey.concerns()[0],
        Concern::Defaults(name(0), age(5))
    );
    cluster.at(2).defaults = age(60);
    cluster.run(2);
    cluster.brokers[2] = None;
    cluster.run(1000);
    assert_eq!(cluster.deletes_at_s(0), Some(60));
}

#[test]
fn a_new_broker_keeps_to_the_grace_period_of_its_peers_but_not_of_dead_ones() {
    let mut cluster = Cluster::new(3);
    cluster.start(0, 0);
    cluster.at(0).declared = age(1);
    cluster.run(10);
    assert_eq!(cluster.deletes_at_s(0), Some(AGE_S as i64));
    cluster.at(1).declared = age(1);
    cluster.brokers[2] = None;
    cluster.run(290);
    assert_eq!(cluster.deletes_at_s(0), Some(AGE_S as i64));
    cluster.run(20);
    assert_eq!(cluster.deletes_at_s(0), Some(1));
}

#[test]
fn trims_wait_for_a_majority_and_are_off_beside_an_older_follower() {
    let (followers, now) = (
        ["a", "b"].map(|it| NodeId::new(it).unwrap()),
        MonoTime::ZERO,
    );
    let mut survey = Survey::new(Time::default(), Duration::from_secs(60));
    survey.on_catalog(LimitTable::default(), followers.to_vec(), now);
    assert_eq!(
        survey.conclude(now, 0).policy.obey_trims(followers.iter()),
        None
    );
    let report = Report {
        wall_us: 0,
        steady_us: 0,
        is_confirmed: false,
        limits: Some(Arc::new(LimitTable::new(Limits::default(), Vec::new()))),
    };
    survey.on_report(&followers[0], report, now);
    assert_eq!(
        survey.conclude(now, 0).policy.obey_trims(followers.iter()),
        Some(true)
    );
    survey.on_refused(&followers[1]);
    assert_eq!(
        survey.conclude(now, 0).policy.obey_trims(followers.iter()),
        Some(false)
    );
}

#[test]
fn tokens_never_go_by_a_wall_clock_that_is_outvoted() {
    for size in [2, 3, 5] {
        for (offset_s, is_far_off) in [(WRONG_S, true), (-WRONG_S, true), (10, false)] {
            for is_restarted in [false, true] {
                let mut cluster = Cluster::new(size);
                if is_restarted {
                    cluster.start(0, offset_s);
                } else {
                    cluster.at(0).wall_offset_s = offset_s;
                    assert_eq!(cluster.civil(0), (0, false));
                }
                for _ in 0..400 {
                    cluster.run(1);
                    assert_eq!(cluster.civil(0), (0, is_far_off), "{size} {offset_s}");
                    assert_eq!(cluster.civil(1), (0, false), "{size} {offset_s}");
                }
                cluster.at(0).wall_offset_s = 0;
                cluster.run(1);
                assert_eq!(cluster.civil(0), (0, false));
            }
        }
    }
}

#[test]
fn a_wall_clock_stays_outvoted_without_witnesses_until_it_is_set() {
    let mut cluster = Cluster::new(3);
    cluster.start(0, WRONG_S);
    cluster.run(2);
    cluster.brokers[1..].fill_with(|| None);
    cluster.run(30);
    assert_eq!(cluster.civil(0), (0, true));
    cluster.at(0).wall_offset_s = 100;
    cluster.run(1);
    assert_eq!(cluster.civil(0), (100, false));
}

#[test]
fn tokens_follow_at_once_when_all_wall_clocks_are_corrected() {
    for size in [1, 2, 3] {
        let mut cluster = Cluster::new(size);
        (0..size).for_each(|at| cluster.at(at).wall_offset_s = WRONG_S);
        cluster.run(1);
        (0..size).for_each(|at| assert_eq!(cluster.civil(at), (WRONG_S, false)));
    }
}
