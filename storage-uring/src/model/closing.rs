//! Tests that closed logs leave the disk and the memory, and that their names can be used again at any moment.

use super::{Rng, Sim, SimOptions, name, payload, recover};
use crate::error::AppendError;
use crate::machine::{Append, ControlEvent, LogRef};

/// Its records are trimmed at once, so that segments turn over.
const BUSY: u32 = 0;
/// Its records stay, and with them their segments.
const KEPT: u32 = 1;
const REMOVED: u32 = 2;

struct Rig {
    sim: Sim,
    generation: u64,
}

impl Rig {
    fn new() -> Self {
        let mut sim = Sim::new(SimOptions::default());
        sim.keeps_shadows = false;
        Self { sim, generation: 0 }
    }

    fn event(&mut self, shard: u32, event: ControlEvent<'_>) -> Result<(), AppendError> {
        let log = self.sim.log(shard);
        self.sim.machine.push_control(log, event, 0, 0, 0)?;
        self.sim.settle();
        Ok(())
    }

    fn append(&mut self, shard: u32, record: &[u8]) {
        let log = self.sim.log(shard);
        let records = std::iter::once(record);
        (self.sim.machine)
            .append(Append::new(log, self.generation, 7, records, 0), 0)
            .unwrap();
        self.sim.settle();
    }

    /// Begins a new use of the shard's name, with one record that names its generation.
    fn create(&mut self, shard: u32) {
        self.generation += 1;
        let (generation, leader) = (self.generation, "n1");
        while self
            .event(shard, ControlEvent::Begin { generation, leader })
            .is_err()
        {
            self.sweep();
        }
        self.append(shard, &generation.to_le_bytes());
    }

    fn remove(&mut self, shard: u32) -> LogRef {
        self.event(shard, ControlEvent::Place(0)).unwrap();
        let log = self.sim.logs.remove(&shard).unwrap();
        while !self.sim.machine.close_log(log, 0, 0) {
            self.sim.settle();
        }
        log
    }

    /// Fills the newest segment with records that nobody needs.
    fn next_segment(&mut self) {
        let before = self.sim.machine.durable_segment();
        while self.sim.machine.durable_segment() == before {
            self.append(BUSY, &payload(&mut Rng(0), 3000));
        }
        let tail = self.sim.machine.tail(self.sim.logs[&BUSY]);
        self.event(BUSY, ControlEvent::Base(tail)).unwrap();
    }

    fn sweep(&mut self) {
        self.sim.machine.reclaim(0, 0, 10_000);
        self.sim.settle();
    }

    fn free_all(&mut self) {
        for _ in 0..20 {
            self.sweep();
            self.sim.rewrite_waiting();
            while self.sim.free_next().is_some() {}
        }
    }

    /// The shard's records as a start would find them; `None` if it would not find the log.
    fn recovered(&self, shard: u32) -> Option<Vec<Vec<u8>>> {
        let (seed, records) = recover(self.sim.durable.clone()).logs.remove(&shard)?;
        assert_eq!(seed.damage, None);
        Some(records)
    }
}

#[test]
fn a_closed_log_goes_with_its_segments_and_is_not_written_again() {
    for segments in [1, 3] {
        let mut rig = Rig::new();
        rig.create(REMOVED);
        (1..segments).for_each(|_| rig.next_segment());
        rig.remove(REMOVED);
        assert_eq!(rig.recovered(REMOVED), Some(vec![]));
        rig.next_segment();
        rig.free_all();
        assert_eq!(rig.recovered(REMOVED), None, "{segments} segments");
        assert_eq!(rig.sim.machine.log_count(), 1);
        assert_eq!(rig.sim.machine.closed_log_count(), 0);
    }
}

#[test]
fn records_in_a_segment_that_stays_never_return() {
    let mut rig = Rig::new();
    rig.create(REMOVED);
    // So much that the segment is not rewritten either.
    while rig.sim.machine.durable_segment() == 1 {
        rig.append(KEPT, &payload(&mut Rng(1), 3000));
    }
    rig.next_segment();
    rig.remove(REMOVED);
    let last = rig.sim.machine.durable_segment();
    rig.next_segment();
    rig.free_all();
    assert!(!rig.sim.durable.contains_key(&last));
    assert_eq!(rig.sim.machine.closed_log_count(), 1);
    assert_eq!(rig.recovered(REMOVED), Some(vec![]));
}

#[test]
fn a_name_is_used_again_while_its_last_segment_is_being_freed() {
    let mut rig = Rig::new();
    rig.create(REMOVED);
    rig.remove(REMOVED);
    rig.next_segment();
    while rig.sim.leaving.is_empty() {
        rig.sweep();
    }
    rig.create(REMOVED);
    let second_use = Some(vec![2_u64.to_le_bytes().to_vec()]);
    assert_eq!(rig.recovered(REMOVED), second_use);
    assert_eq!(rig.sim.free_next(), Some(1));
    assert_eq!(rig.recovered(REMOVED), second_use);
}

#[test]
fn a_closed_logs_place_is_used_again_and_its_handle_writes_nothing() {
    let mut rig = Rig::new();
    rig.create(REMOVED);
    let stale = rig.remove(REMOVED);
    rig.create(KEPT);
    let (machine, log) = (&mut rig.sim.machine, rig.sim.logs[&KEPT]);
    assert_eq!(log.index(), stale.index());
    assert_eq!(machine.find_log(&name(REMOVED)), Ok(None));
    assert!(
        machine
            .append(Append::new(stale, 9, 0, [&b"x"[..]], 0), 0)
            .is_err()
    );
    assert!(
        machine
            .push_control(stale, ControlEvent::Place(0), 0, 0, 0)
            .is_err()
    );
    let read = machine.read_recent(log, 0, 100).unwrap();
    assert_eq!(read.records, [&2_u64.to_le_bytes()[..]]);
}

#[test]
fn no_history_of_removals_damages_a_log_or_brings_a_record_back() {
    for seed in 0..super::count("FELIX_MODEL_HISTORIES", 40) {
        let (mut rig, mut rng) = (Rig::new(), Rng(seed));
        // The generation of each name that is in use.
        let mut uses = [None; 3];
        for _ in 0..60 {
            let at = rng.below(3) as usize;
            let shard = REMOVED + at as u32;
            match (rng.below(12), uses[at]) {
                (0..4, None) => {
                    rig.create(shard);
                    uses[at] = Some(rig.generation);
                }
                (0..4, Some(_)) => {
                    rig.remove(shard);
                    uses[at] = None;
                }
                (4..6, _) => rig.next_segment(),
                (6, _) if rng.below(4) == 0 => rig.append(KEPT, b"kept"),
                (6..9, _) => rig.sweep(),
                (9, _) => _ = rig.sim.rewrite_next(),
                _ => _ = rig.sim.free_next(),
            }
            let mut found = recover(rig.sim.durable.clone()).logs;
            for (shard, used) in (REMOVED..).zip(uses) {
                let (log, records) = found.remove(&shard).unwrap_or_default();
                let expected = Vec::from_iter(used.map(|it| it.to_le_bytes().to_vec()));
                assert_eq!((log.damage, records), (None, expected), "seed {seed}");
            }
        }
    }
}
