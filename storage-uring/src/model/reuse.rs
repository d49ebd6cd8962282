//! Torn writes, lost writes and flipped bits in a segment whose old content is as much like the new one as it can be.

use super::{Images, Rng, SEGMENT_BYTES, SimOptions, UUID, payload, recover};
use crate::format::extent::EXTENT_HEADER_BYTES;
use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader};
use crate::format::{ALIGN, SECTOR};
use crate::recovery::{ImageSource, Window};
use crate::segment_index::verify::verify;
use crate::sim::plain::Op;
use crate::sim::reuse::NewFiles;
use crate::sim::rig::Rig;

const STEPS: u64 = 3;
/// The payload that fills a group's first sector exactly, once its log has been named.
const FILLS_SECTOR: usize = SECTOR - GROUP_HEADER_BYTES - EXTENT_HEADER_BYTES - 16;

/// Starts the write of one group. Runs with another `base` store the same payloads in the same places, at other offsets
/// and with other generations.
fn submit(rig: &mut Rig, step: u64, base: u64) {
    match step {
        0 => {
            rig.control(0, Op::Place(base));
            rig.control(1, Op::Place(base));
            rig.append(0, &[vec![7; 3000], vec![0; 1500]]);
        }
        1 => {
            // The second sector holds only an extent header, which the group's CRC cannot tell from any other.
            rig.append(0, &[vec![8; FILLS_SECTOR]]);
            rig.control(1, Op::Accept(base + 10));
        }
        _ => {
            rig.append(0, &[vec![8; FILLS_SECTOR]]);
            rig.append(1, &[vec![9; 1200]]);
        }
    }
    rig.sim.pump();
}

fn rig_on(files: NewFiles) -> Rig {
    let mut rig = Rig::new(SimOptions::default());
    rig.sim.new_files = files;
    rig
}

fn written(files: NewFiles, base: u64) -> Rig {
    let mut rig = rig_on(files);
    for step in 0..STEPS {
        submit(&mut rig, step, base);
        rig.settle();
    }
    rig
}

fn first_segment(base: u64) -> Vec<u8> {
    written(NewFiles::Zeroed, base).sim.durable[&1].clone()
}

/// For a run with base 50.
fn old_contents() -> [NewFiles; 5] {
    let equal_payloads = first_segment(1);
    let the_same_segment = written(NewFiles::Reused, 50).sim.durable[&1].clone();
    let a_segment_as_payload = [vec![1; ALIGN], first_segment(50)].concat();
    let noise = payload(&mut Rng(1), SEGMENT_BYTES as usize);
    let zeros = vec![0; SEGMENT_BYTES as usize];
    [
        equal_payloads,
        the_same_segment,
        a_segment_as_payload,
        noise,
        zeros,
    ]
    .map(NewFiles::Holding)
}

/// The used bytes of the group in flight, as positions in its segment.
fn in_flight(rig: &Rig) -> std::ops::Range<usize> {
    let (_, position, data) = rig.sim.pending[0].action.as_write().expect("a write");
    let header = GroupHeader::decode(&UUID, data.as_ref()).expect("a group");
    position as usize..(position + header.used_len) as usize
}

/// Calls `check` with each group in flight, over each old content.
fn for_each_group(mut check: impl FnMut(&mut Rig)) {
    for files in old_contents() {
        let mut rig = rig_on(files);
        for step in 0..STEPS {
            submit(&mut rig, step, 50);
            check(&mut rig);
            rig.settle();
        }
    }
}

/// `FELIX_ALL_SECTORS=1` tries every subset of a write's sectors.
#[test]
fn a_torn_write_is_cut_and_brings_back_nothing_old() {
    let tries_all = super::count("FELIX_ALL_SECTORS", 0) > 0;
    let mut cuts = 0;
    for_each_group(|rig| {
        for sector_bytes in [SECTOR, ALIGN] {
            let sectors = in_flight(rig).len().div_ceil(sector_bytes) as u32;
            let is_tried = |lost: &u32| {
                let kept = sectors - lost.count_ones();
                tries_all || kept <= 1 || kept + 1 >= sectors
            };
            for lost in (0..1 << sectors).filter(is_tried) {
                let survives =
                    |_, sector: usize| lost & (1u32 << (sector * SECTOR / sector_bytes)) == 0;
                cuts += rig.check_cut(rig.sim.cut_power(survives), &mut Rng(1)).cuts;
            }
        }
    });
    assert!(cuts > 50, "{cuts}");
}

#[test]
fn old_content_alone_is_neither_log_nor_torn_write() {
    for_each_group(|rig| {
        for loses_headers in [false, true] {
            let mut images = rig.sim.durable.clone();
            for image in images.values_mut().filter(|_| loses_headers) {
                image[..ALIGN].fill(0);
            }
            let found = recover(images);
            assert_eq!((found.cuts, found.damages), (0, 0), "{}", found.notes);
            assert_eq!(found.next_group, rig.sim.machine.durable_group() + 1);
        }
    });
}

#[test]
fn a_flipped_bit_in_the_last_acknowledged_group_is_damage() {
    for_each_group(|rig| {
        let group = in_flight(rig);
        rig.settle();
        for at in group.step_by(SECTOR) {
            let mut images = rig.sim.durable.clone();
            images.get_mut(&1).expect("exists")[at + 20] ^= 4;
            let found = recover(images);
            assert_eq!((found.cuts, found.damages), (0, 1), "{}", found.notes);
        }
    });
}

/// A log in which the device has lost all of one group's write but its first sector.
fn with_lost_write(step: usize) -> Rig {
    let old = first_segment(1);
    let mut rig = written(NewFiles::Holding(old.clone()), 50);
    rig.append(2, &[b"vouches for the rest".to_vec()]);
    rig.settle();
    let lost = (2 + step) * ALIGN + SECTOR..(3 + step) * ALIGN;
    rig.sim.durable.get_mut(&1).expect("exists")[lost.clone()].copy_from_slice(&old[lost]);
    rig
}

#[test]
fn a_lost_write_is_damage_at_every_start_and_in_the_scrub() {
    for step in [1, 2] {
        let mut images: Images = with_lost_write(step).sim.durable;
        let mut window = Window::new(Box::new(ImageSource(images[&1].clone())));
        assert!(verify(&UUID, 0, 1, 6 * ALIGN as u64, &mut window, |_| true).is_err());
        for _ in 0..2 {
            let found = recover(images);
            assert_eq!(found.damages, 1, "{}", found.notes);
            let (seed, _) = &found.logs[&1];
            assert_eq!(seed.base, 50);
            assert_ne!(seed.control.accepted, 11, "the old event");
            images = found.images;
        }
    }
}

#[test]
fn reads_and_repairs_do_not_take_an_old_extent_for_a_lost_one() {
    let mut rig = with_lost_write(2);
    let survey = rig.sim.survey(1);
    assert!(
        survey
            .extents_of(super::name(1).id(), 0..u32::MAX)
            .is_empty()
    );
    let read = rig.sim.read(rig.sim.logs[&1], 50, usize::MAX);
    assert!(read.is_err(), "{read:?}");
}

#[test]
fn a_damaged_trailer_costs_no_record() {
    let rig = written(NewFiles::Holding(first_segment(1)), 50);
    let mut images = rig.sim.durable.clone();
    images.get_mut(&1).expect("exists")[SEGMENT_BYTES as usize..].fill(3);
    rig.check_cut(images, &mut Rng(1));
}

/// The device compares all fingerprints that it gets back with their file.
#[test]
fn an_undone_write_leaves_no_wrong_fingerprints() {
    let mut rig = written(NewFiles::Reused, 50);
    submit(&mut rig, 2, 50);
    let write = rig.sim.pending.remove(0).action;
    rig.begin_refusal(&write);
    let machine = &mut rig.sim.machine;
    machine.on_write_done(super::write_id(&write), &write, Err(libc::ENOSPC), 0);
    rig.settle();
    submit(&mut rig, 2, 50);
    rig.settle();
    assert_eq!(rig.sim.machine.durable_segment(), 2);
}
