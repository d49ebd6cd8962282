//! A record's label and time are read back at whatever offset a read begins: from memory, from the disk, and after a
//! restart.

use super::{Rng, Sim, SimOptions, name, payload};
use crate::error::AppendError;
use crate::format::record::MAX_LABEL_BYTES;
use crate::machine::{Append, ReadBatch};
use crate::sim::recovered::read_images;

/// Time, label and payload.
type Record = (u64, Vec<u8>, Vec<u8>);

fn records(batch: &ReadBatch) -> Vec<Record> {
    let each = batch.runs().flat_map(|(run, stamp)| {
        let payloads = batch.records[run].iter();
        payloads.map(|it| (stamp.time_us, stamp.label.to_vec(), it.to_vec()))
    });
    each.collect()
}

fn append(sim: &mut Sim, shard: u32, batch: &[Record]) -> Result<(), AppendError> {
    let starts = (0..batch.len()).filter(|at| *at == 0 || batch[at - 1].1 != batch[*at].1);
    let labels: Vec<_> = starts.map(|at| (at, &batch[at].1[..])).collect();
    let payloads = batch.iter().map(|it| &it.2[..]);
    let mut append = Append::new(sim.log(shard), 1, batch[0].0, payloads, 0);
    append.labels = &labels;
    sim.machine.append(append, sim.now_us)?;
    Ok(())
}

fn without_shadows() -> Sim {
    let mut sim = Sim::new(SimOptions::default());
    sim.keeps_shadows = false;
    sim
}

#[test]
fn every_read_brings_the_labels_and_times_of_its_records() {
    let (mut sim, mut rng) = (without_shadows(), Rng(7));
    let labels = [vec![], vec![1], vec![2], vec![3; MAX_LABEL_BYTES]];
    let mut logs: [Vec<Record>; 2] = Default::default();
    let mut from_memory = 0;
    let assert_read = |log: &[Record], batch: ReadBatch| {
        let read = records(&batch);
        assert!(read.len() == batch.records.len() && !read.is_empty());
        assert!(read == log[batch.first_offset as usize..][..read.len()]);
    };
    for time_us in 1..200 {
        let (shard, mut label) = (rng.below(2) as usize, rng.below(4) as usize);
        let batch = (0..=rng.below(12)).map(|_| {
            label = (label + usize::from(rng.below(4) == 0)) % 4;
            let len = rng.below(600) as usize;
            (time_us, labels[label].clone(), payload(&mut rng, len))
        });
        let batch: Vec<_> = batch.collect();
        append(&mut sim, shard as u32, &batch).unwrap();
        logs[shard].extend(batch);
        if rng.below(4) == 0 {
            sim.settle();
            let (log, last) = (sim.log(shard as u32), logs[shard].len() as u64 - 1);
            let from = last.saturating_sub(rng.below(12));
            if let Some(batch) = sim.machine.read_recent(log, from, 2000) {
                assert_read(&logs[shard], batch);
                from_memory += 1;
            }
        }
    }
    assert!(from_memory > 10);
    sim.settle();
    for _ in 0..2 {
        for (shard, log) in (0..).zip(&logs) {
            sim.log(shard);
            for from in 0..log.len() as u64 {
                assert_read(log, sim.read_device(shard, from, 2000).unwrap());
            }
        }
        sim.restart(|_, _| true);
    }
}

#[test]
fn the_newest_records_are_visited_once_durable_and_within_the_limit() {
    let mut sim = without_shadows();
    let record = |time_us, label: &[u8]| (time_us, label.to_vec(), vec![7; 100]);
    let appended = [
        record(5, b"a"),
        record(5, b"a"),
        record(6, b""),
        record(6, b"b"),
    ];
    let visit = |sim: &mut Sim, from, max_bytes| {
        let (log, mut visited) = (sim.log(0), Vec::new());
        sim.machine.visit_newest(log, from, max_bytes, |record| {
            visited.push((
                record.time_us,
                record.label.to_vec(),
                record.payload.to_vec(),
            ))
        })?;
        Some(visited)
    };
    append(&mut sim, 0, &appended[..2]).unwrap();
    sim.settle();
    append(&mut sim, 0, &appended[2..]).unwrap();
    sim.pump();
    assert_eq!(visit(&mut sim, 0, 1000).unwrap(), appended[..2]);
    assert_eq!(visit(&mut sim, 2, 1000), None);
    sim.settle();
    assert_eq!(visit(&mut sim, 0, 1000).unwrap(), appended);
    assert_eq!(visit(&mut sim, 2, 300).unwrap(), appended[2..]);
    assert_eq!(visit(&mut sim, 0, 300), None);
    assert_eq!(visit(&mut sim, 3, 1000), None);
    let log = sim.log(0);
    assert!(sim.machine.is_newest_within(log, 2, 300));
    assert!(!sim.machine.is_newest_within(log, 0, 300));
}

#[test]
fn a_label_is_stored_once_and_its_damage_fails_all_who_share_it() {
    let (mut sim, label) = (without_shadows(), b"a label to find");
    append(&mut sim, 0, &vec![(1, label.to_vec(), vec![7]); 5]).unwrap();
    sim.settle();
    let mut found = 0;
    for image in sim.durable.values_mut() {
        while let Some(at) = image.windows(label.len()).position(|it| it == label) {
            image[at] ^= 1;
            found += 1;
        }
    }
    assert_eq!(found, 1);
    let log = sim.log(0);
    for from in 0..5 {
        let interval = sim.machine.log_state(log).index.interval(from, 5).unwrap();
        assert!(read_images(&sim.durable, &name(0), interval, from, 1).is_err());
    }
}

#[test]
fn a_label_that_is_too_long_is_refused() {
    let record = (1, vec![0; MAX_LABEL_BYTES + 1], vec![]);
    let refused = append(&mut without_shadows(), 0, &[record]);
    assert!(matches!(refused, Err(AppendError::TooLarge { .. })));
}
