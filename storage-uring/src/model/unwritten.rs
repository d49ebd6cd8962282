//! Damage where no group was written: behind the end of the core log, and in prepared segments. It closes no log.

use super::{Images, SEGMENT_BYTES, Sim, SimOptions, recover_since};
use crate::format::reuse::FINGERPRINT_BYTES;
use crate::format::{ALIGN, SECTOR};
use crate::recovery::scan::Since;
use crate::sim::reuse::NewFiles;

/// A run that ends early in its third segment. Each of its groups takes one block.
fn run(files: NewFiles, is_closed: bool) -> Sim {
    let mut sim = Sim::new(SimOptions::default());
    sim.new_files = files;
    while sim.machine.durable_segment() < 3 {
        sim.append(0, &[vec![7; 3000]]);
        sim.settle();
    }
    if is_closed {
        sim.machine.request_close();
        sim.settle();
    }
    sim
}

/// Runs on new and on reused files, which were stopped in order or killed.
fn runs() -> impl Iterator<Item = Sim> {
    let old = run(NewFiles::Zeroed, false).durable[&1].clone();
    [NewFiles::Zeroed, NewFiles::Holding(old)]
        .into_iter()
        .flat_map(|files| [run(files.clone(), false), run(files, true)])
}

fn since(sim: &Sim) -> Since<'static> {
    Since {
        marker: Some(sim.newest_marker()),
        ..Since::epoch(1)
    }
}

/// The segments and positions at which the next groups would have begun.
fn next_places(sim: &Sim) -> Vec<(u64, usize)> {
    let (newest, end) = recover_since(sim.durable.clone(), since(sim)).end;
    let prepared = sim
        .durable
        .range(newest + 1..)
        .map(|(seq, _)| (*seq, ALIGN));
    let places = Vec::from_iter([(newest, end as usize)].into_iter().chain(prepared));
    assert_eq!(places.len(), 3);
    places
}

fn assert_whole(sim: &Sim, images: Images, what: &str) {
    let first = recover_since(images, since(sim));
    let later = Since {
        marker: Some(first.marker),
        ..Since::epoch(2)
    };
    let second = recover_since(first.images.clone(), later);
    for found in [first, second] {
        assert_eq!(found.damages, 0, "{what}: {}", found.notes);
        assert!(found.logs[&0].1 == sim.shadows[&0].submitted, "{what}");
    }
}

fn assert_flips_are_harmless(positions: impl Fn(usize) -> Vec<usize>) {
    for sim in runs() {
        for (seq, next) in next_places(&sim) {
            for at in positions(next) {
                let mut images = sim.durable.clone();
                let image = images.get_mut(&seq).expect("exists");
                // A new file has no trailer.
                let Some(byte) = image.get_mut(at) else {
                    continue;
                };
                *byte ^= 1;
                assert_whole(&sim, images, &format!("byte {at} of segment {seq}"));
            }
        }
    }
}

#[test]
fn a_flipped_bit_in_old_content_or_zeros_is_no_damage() {
    let offsets = [0, 8, 32, 48, 127, 400, SECTOR, ALIGN, ALIGN + 400];
    assert_flips_are_harmless(|next| offsets.map(|offset| next + offset).into());
}

#[test]
fn a_flipped_bit_in_the_fingerprint_of_old_content_is_no_damage() {
    let entry = |position| SEGMENT_BYTES as usize + position / SECTOR * FINGERPRINT_BYTES;
    assert_flips_are_harmless(|next| vec![entry(next), entry(next + SECTOR), entry(next + ALIGN)]);
}

#[test]
fn a_flipped_bit_in_the_header_of_a_prepared_segment_is_no_damage() {
    assert_flips_are_harmless(|_| vec![0, 8, 16, 32, 200]);
}

#[test]
fn an_unreadable_block_is_damage_only_if_a_group_may_have_been_there() {
    for is_closed in [false, true] {
        let sim = run(NewFiles::Zeroed, is_closed);
        for (seq, next) in next_places(&sim) {
            let found = super::unreadable::scan(&sim, Some((seq, next as u64)), None);
            let damages = found.expect("scans").damages;
            assert_eq!(damages.is_empty(), is_closed, "{seq}: {damages:?}");
        }
    }
}

#[test]
fn an_orderly_stop_excuses_no_damage_of_the_next_run() {
    let closed = run(NewFiles::Zeroed, true);
    let recovered = recover_since(closed.durable.clone(), since(&closed));
    let mut sim = Sim::start(SimOptions::default(), recovered, 2);
    sim.append(0, &[vec![8; 100]]);
    sim.settle();
    let first_group = (sim.machine.durable_segment(), ALIGN as u64);
    let found = super::unreadable::scan(&sim, Some(first_group), None);
    assert_eq!(found.expect("scans").damages.len(), 1);
}
