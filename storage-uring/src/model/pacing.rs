//! Tests when the commit interval makes appends wait, on a device that takes no time.

use super::{Sim, SimOptions};
use crate::Append;

const INTERVAL_US: u64 = 250;

struct Rig {
    sim: Sim,
    /// When each append that has not completed was made.
    waiting_since_us: Vec<u64>,
    longest_wait_us: u64,
}

impl Rig {
    fn new() -> Self {
        let mut sim = Sim::new(SimOptions::default());
        sim.keeps_shadows = false;
        sim.machine.set_commit_interval_us(INTERVAL_US as u32);
        sim.now_us = 1_000_000;
        Self {
            sim,
            waiting_since_us: Vec::new(),
            longest_wait_us: 0,
        }
    }

    fn append(&mut self, records: &[&[u8]]) {
        let log = self.sim.log(0);
        let now_us = self.sim.now_us;
        let records = records.iter().copied();
        let machine = &mut self.sim.machine;
        machine
            .append(Append::new(log, 0, 7, records, 0), now_us)
            .unwrap();
        self.waiting_since_us.push(now_us);
        self.pass(0);
    }

    fn pass(&mut self, us: u64) {
        let end_us = self.sim.now_us + us;
        if let Some(due_us) = self.sim.machine.paced_until_us() {
            self.sim.now_us = due_us.clamp(self.sim.now_us, end_us);
        }
        let now_us = self.sim.now_us;
        self.sim.settle();
        let completed = self.sim.completions.drain(..).count();
        for since_us in self.waiting_since_us.drain(..completed) {
            self.longest_wait_us = self.longest_wait_us.max(now_us - since_us);
        }
        self.sim.now_us = end_us;
    }

    /// Makes so many small appends, `gap_us` apart. Returns how many commits they take.
    fn trickle(&mut self, appends: u64, gap_us: u64) -> u64 {
        let before = self.sim.machine.stats().commits;
        self.longest_wait_us = 0;
        for _ in 0..appends {
            self.append(&[b"record"]);
            self.pass(gap_us);
        }
        self.sim.machine.stats().commits - before
    }

    /// A busy log whose last commit has just begun.
    fn after_a_commit() -> Self {
        let mut rig = Self::new();
        rig.trickle(50, 50);
        rig.pass(10 * INTERVAL_US);
        rig.append(&[b"record"]);
        assert!(rig.sim.machine.is_idle(), "an idle log commits at once");
        rig
    }
}

#[test]
fn frequent_appends_share_commits_and_wait_for_an_interval_at_most() {
    let mut rig = Rig::new();
    let commits = rig.trickle(200, 50);
    assert!((40..=41).contains(&commits), "{commits}");
    assert_eq!(rig.longest_wait_us, INTERVAL_US);
}

#[test]
fn appends_stop_waiting_when_waiting_gathers_nothing_and_start_again_in_a_burst() {
    let mut rig = Rig::new();
    rig.trickle(100, 50);
    let gap_us = INTERVAL_US * 3 / 4;
    rig.trickle(30, gap_us);
    rig.pass(INTERVAL_US);
    assert_eq!(rig.trickle(50, gap_us), 50);
    assert_eq!(rig.longest_wait_us, 0);
    assert!(rig.trickle(100, 50) < 30);
}

#[test]
fn a_group_that_fills_a_block_does_not_wait() {
    let mut rig = Rig::after_a_commit();
    rig.append(&[&[0; 3000]]);
    assert!(!rig.sim.machine.is_idle());
    rig.append(&[&[0; 1100]]);
    assert!(rig.sim.machine.is_idle());
}

#[test]
fn the_end_of_a_large_append_does_not_wait() {
    for records in 1..60 {
        let mut rig = Rig::after_a_commit();
        rig.append(&vec![&[0; 500][..]; 8 + records]);
        assert!(rig.sim.machine.is_idle(), "{records}");
    }
}

#[test]
fn a_waiting_group_is_committed_once_the_interval_is_turned_off_or_the_log_closes() {
    let endings: [fn(&mut Rig); 2] = [
        |rig| rig.sim.machine.set_commit_interval_us(0),
        |rig| rig.sim.machine.request_close(),
    ];
    for end in endings {
        let mut rig = Rig::after_a_commit();
        rig.append(&[b"record"]);
        assert_eq!(rig.waiting_since_us.len(), 1);
        end(&mut rig);
        rig.pass(0);
        assert_eq!(rig.waiting_since_us.len(), 0);
    }
}
