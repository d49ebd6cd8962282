//! Compares a recovery that uses segment indexes (stored summaries of sealed segments) with one that reads every
//! segment. `Rig::check_cut` tests indexes under power cuts.

use std::collections::BTreeMap;

use super::damaged_copies::{damage, written};
use super::{
    Images, Rng, SimOptions, Since, UNKNOWN_EPOCH, count, name, payload, recover, scan_since,
};
use crate::recovery::assembly::assemble;
use crate::recovery::scan::CoreScan;
use crate::segment_index::{SegmentIndex, file::Stamp};
use crate::sim::plain::Op;
use crate::sim::recovered::{indexes_of, loader, read_images, recover_indexed};
use crate::sim::rig::Rig;

fn scan(images: &Images, indexes: &Images) -> CoreScan {
    scan_since(
        images,
        Since {
            indexes: Some(&loader(indexes)),
            ..Since::epoch(UNKNOWN_EPOCH)
        },
    )
}

/// The result of a recovery, for comparison. Leaves out each log's offset index, whose entries may differ.
fn outcome(images: &Images, indexes: &Images) -> impl PartialEq + use<> {
    let found = recover_indexed(images.clone(), Since::epoch(UNKNOWN_EPOCH), indexes);
    let logs = found.logs.into_values().map(|(mut seed, records)| {
        seed.index.clear();
        (
            format!("{seed:?}"),
            seed.damage.is_none().then_some(records),
        )
    });
    let CoreScan {
        counts,
        maps,
        chapters,
        ..
    } = scan(images, indexes);
    let logs: Vec<_> = logs.collect();
    (
        logs,
        found.notes,
        found.marker,
        found.segments.into_segments(),
        counts,
        maps,
        chapters.names,
    )
}

fn indexed(seed: u64) -> (Images, Images) {
    let images = written(&mut Rng(seed), seed.is_multiple_of(2)).images;
    let indexes = indexes_of(&images, &recover(images.clone()).segments);
    (images, indexes)
}

#[test]
fn the_machine_builds_the_index_that_reading_builds() {
    let (mut rig, mut rng) = (Rig::new(SimOptions::default()), Rng(5));
    for step in 1..600 {
        let shard = rng.below(8).saturating_sub(5) as u32;
        rig.append(shard, &[payload(&mut rng, step * 7 % 3000)]);
        match rng.below(60) {
            0 => rig.control(shard, Op::Truncate(rig.logs[&shard].submitted.tail() - 1)),
            1 => rig.control(shard, Op::Begin(step as u64, "a")),
            2..10 => rig.settle(),
            _ => {}
        }
    }
    rig.settle();
    let images = &rig.sim.durable;
    let mut read = indexes_of(images, &recover(images.clone()).segments);
    read.pop_last();
    assert!(read.len() > 5 && read == rig.sim.indexes);
    assert!(scan(images, &read).indexed.iter().eq(read.keys()));
    assert!(outcome(images, &read) == outcome(images, &Images::new()));
}

#[test]
fn torn_foreign_and_contradicting_indexes_are_not_used() {
    for seed in 1..3 {
        let ((images, good), (_, foreign)) = (indexed(seed), indexed(seed + 10));
        let read = outcome(&images, &Images::new());
        assert_eq!(scan(&images, &good).indexed.len(), good.len() - 1);
        assert!(outcome(&images, &good) == read);
        let mut rng = Rng(seed);
        for kind in 0..9 {
            let mut bad = good.clone();
            for (seq, bytes) in &mut bad {
                let at = rng.below(bytes.len() as u64) as usize;
                let mut index = SegmentIndex::decode(bytes, Stamp::default()).expect("whole");
                match kind {
                    0 => bytes.truncate(at),
                    1 => bytes[at] ^= 1 << rng.below(8),
                    2 => *bytes = foreign.get(seq).cloned().unwrap_or_default(),
                    3 => *bytes = good.get(&(seq + 1)).cloned().unwrap_or_default(),
                    4 => index.end += 4096,
                    5 => index.records += 1,
                    6 => index.bytes += 1 << 20,
                    7 if seed % 2 == 1 => index.groups += 1,
                    _ => index.first_header[at % 128] ^= 1,
                }
                if kind >= 4 {
                    *bytes = index.encode(Stamp::default());
                }
            }
            assert!(scan(&images, &bad).indexed.is_empty(), "{seed} {kind}");
            assert!(outcome(&images, &bad) == read, "{seed} {kind}");
        }
    }
}

/// Recovery trusts a segment's index while the segment's inode, length and modification time are unchanged. Corruption
/// by the disk changes none of these, so reads and the scrub must detect it.
#[test]
fn hidden_damage_yields_no_wrong_record_and_the_scrub_finds_it() {
    let mut failed_reads = 0;
    for seed in 0..count("FELIX_DAMAGED_COPIES", 120).div_ceil(30) {
        let (images, indexes) = indexed(seed + 1);
        let (whole, mut rng) = (recover(images.clone()), Rng(seed + 100));
        for _ in 0..30 {
            let mut copy = images.clone();
            let what = format!("seed {seed}, {}", damage(&mut copy, &mut rng));
            let scrubbed = indexes_of(&copy, &whole.segments);
            assert!(
                outcome(&copy, &scrubbed) == outcome(&copy, &Images::new()),
                "{what}"
            );
            let found = scan(&copy, &indexes);
            if found.end != whole.end {
                continue;
            }
            let counts = found.core_counts.into_iter().collect();
            let logs = assemble(vec![(0, found.chapters)], &found.losses, &counts);
            let served = logs
                .into_iter()
                .filter(|(_, (_, seed))| seed.damage.is_none());
            let served: BTreeMap<_, _> = served.collect();
            for (shard, (was, records)) in &whole.logs {
                let Some((_, log)) = served.get(&name(*shard).id()) else {
                    continue;
                };
                assert_eq!((log.base, log.tail), (was.base, was.tail), "{what}");
                for (offset, record) in (log.base..).zip(records) {
                    let interval = log.index.interval(offset, log.tail).expect("indexed");
                    match read_images(&copy, &name(*shard), interval, offset, 1) {
                        Ok(batch) => assert_eq!(batch.records[0], record, "{what}"),
                        Err(_) => {
                            assert!(scrubbed.len() < indexes.len(), "{what}");
                            failed_reads += 1;
                        }
                    }
                }
            }
        }
    }
    assert!(failed_reads > 0);
}
