//! Tests that a commit offset is stored with the next commit group, not by its own write, and never exceeds the tail.

use super::{Sim, SimOptions, recover};
use crate::machine::{ControlEvent, LogRef};

fn ten_records() -> (Sim, LogRef) {
    let mut sim = Sim::new(SimOptions::default());
    sim.append(0, &vec![vec![1]; 10]);
    sim.settle();
    let log = sim.log(0);
    (sim, log)
}

fn stored(sim: &mut Sim) -> u64 {
    sim.settle();
    recover(sim.durable.clone()).logs[&0].0.control.commit
}

#[test]
fn a_commit_offset_is_stored_with_the_next_commit_and_at_a_stop() {
    let (mut sim, log) = ten_records();
    sim.machine.note_commit(log, 7);
    sim.machine.note_commit(log, 3);
    assert_eq!(stored(&mut sim), 0);
    sim.append(1, &[vec![2]]);
    assert_eq!(stored(&mut sim), 7);
    assert_eq!(sim.machine.stats().commits, 2);
    sim.machine.note_commit(log, 99);
    sim.machine.request_close();
    assert_eq!(stored(&mut sim), 10);
    assert!(sim.machine.is_closed());
}

#[test]
fn a_truncation_lowers_the_commit_offset_and_a_placement_resets_it() {
    for (event, left) in [(ControlEvent::Truncate(4), 4), (ControlEvent::Place(20), 0)] {
        let (mut sim, log) = ten_records();
        sim.machine.note_commit(log, 7);
        sim.append(1, &[vec![2]]);
        assert_eq!(stored(&mut sim), 7);
        sim.machine
            .push_control(log, event, 0, 0, 9)
            .expect("queued");
        assert_eq!(sim.machine.commit_offset(log), left);
        assert_eq!(stored(&mut sim), left);
    }
}
