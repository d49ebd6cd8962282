//! What the files of new segments hold on the simulated device.

use super::SEGMENT_BYTES;
use super::device::{Sim, blank_segment};
use super::recovered::{FREED, Images};
use super::violation::holds;
use crate::format::reuse::{FINGERPRINT_BYTES, Fingerprints};
use crate::format::segment::SegmentHeader;
use crate::format::{ALIGN, SECTOR, is_zero};
use crate::machine::CommitMachine;
use crate::recovery::{ImageSource, Window};

#[derive(Clone, Default)]
pub(crate) enum NewFiles {
    #[default]
    Zeroed,
    /// Each holds what an earlier segment of the device holds, like the file of a freed one.
    Reused,
    #[cfg(test)]
    Holding(Vec<u8>),
}

/// The file of a segment that `machine` will write over the `old` content. Tells the machine its fingerprints.
pub fn reused_segment(machine: &mut CommitMachine, header: &SegmentHeader, old: &[u8]) -> Vec<u8> {
    let mut image = vec![0xa5; header.segment_bytes as usize];
    let len = old.len().min(image.len());
    image[..len].copy_from_slice(&old[..len]);
    let fingerprints = Fingerprints::of_content(&image);
    image[..ALIGN].copy_from_slice(&header.encode_reused());
    image.extend(fingerprints.trailer());
    machine.on_fingerprints(header.seq, fingerprints);
    image
}

/// Tells `machine` that the file of segment `seq` is new, so that it computes fingerprints as in a broker with
/// retention.
pub fn note_zeroed(machine: &mut CommitMachine, seq: u64, segment_bytes: u64) {
    machine.expect_reuse();
    machine.on_fingerprints(seq, Fingerprints::of_zeros(segment_bytes));
}

/// Whether nothing has been written to a segment from `position` on.
pub(super) fn is_unwritten(image: &[u8], position: u64) -> bool {
    let mut window = Window::new(Box::new(ImageSource(image.to_vec())));
    is_zero(window.written(position, image.len()))
}

/// The newest segment before the current one and the ready one, or else the oldest.
fn earlier_content(images: &Images) -> &[u8] {
    let earlier = images.range(FREED + 1..).rev().take(3).last();
    earlier.map_or(&[], |(_, image)| image)
}

impl Sim {
    pub(super) fn new_file(&mut self, seq: u64, epoch: u64) -> Vec<u8> {
        let blank = blank_segment(seq, epoch);
        let old = match &self.new_files {
            NewFiles::Zeroed => {
                note_zeroed(&mut self.machine, seq, SEGMENT_BYTES);
                return blank;
            }
            NewFiles::Reused => earlier_content(&self.durable),
            #[cfg(test)]
            NewFiles::Holding(content) => content,
        };
        let header = SegmentHeader::decode(&blank).expect("was just encoded");
        reused_segment(&mut self.machine, &header, old)
    }

    /// I6: the fingerprints with which a file would be reused are those of its content. Users of zeroed files damage
    /// them under the running machine, so those are not compared.
    pub(super) fn collect_fingerprints(&mut self) {
        const OF_HEADER: usize = ALIGN / SECTOR * FINGERPRINT_BYTES;
        while let Some((seq, kept)) = self.machine.poll_fingerprints() {
            if matches!(self.new_files, NewFiles::Zeroed) {
                continue;
            }
            let found = Fingerprints::of_content(&self.durable[&seq][..SEGMENT_BYTES as usize]);
            let is_exact = kept.table()[OF_HEADER..] == found.table()[OF_HEADER..];
            holds!(
                6,
                is_exact,
                "segment {seq} does not hold what its fingerprints say"
            );
        }
    }
}
