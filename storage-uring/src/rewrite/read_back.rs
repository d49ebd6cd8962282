//! Verifies a rewritten file before it replaces the old one.

use super::map::RewrittenMap;
use super::plan::RewritePlan;
use super::rewriter::{RewriteTotals, STEP_BYTES};
use crate::format::extent::ExtentHeader;
use crate::format::rewritten::{FRAME_HEADER_BYTES, FrameHeader};
use crate::format::segment::{SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::format::{ALIGN, DataUuid};
use crate::recovery::Window;
use crate::segment_index::SegmentIndex;
use crate::segment_index::verify::Indexer;

/// What a valid rewritten file holds.
pub(crate) struct Verified {
    pub map: RewrittenMap,
    pub totals: RewriteTotals,
    pub index: SegmentIndex,
}

/// Verifies a rewritten file from its start to its end: as the scrub does, and also against the plan.
pub(crate) struct Verifier<'a> {
    uuid: DataUuid,
    plan: &'a RewritePlan,
    /// The boot epoch in the first block and the indexer of the frames, once that block has passed.
    begun: Option<(u64, Indexer)>,
    position: u64,
    has_ended: bool,
    totals: RewriteTotals,
}

impl<'a> Verifier<'a> {
    pub(crate) fn new(uuid: DataUuid, plan: &'a RewritePlan) -> Self {
        Self {
            uuid,
            plan,
            begun: None,
            position: SEGMENT_HEADER_BYTES,
            has_ended: false,
            totals: RewriteTotals::default(),
        }
    }

    /// Takes the file's first block, and after that whole frames. `None` if they are invalid.
    pub(crate) fn take(&mut self, mut bytes: &[u8]) -> Option<()> {
        let Some((boot_epoch, indexer)) = &mut self.begun else {
            let header = SegmentHeader::decode(bytes).ok()?;
            let indexer = Indexer::new(&self.uuid, header.core, header.seq);
            self.begun = Some((header.boot_epoch, indexer));
            let is_planned =
                header.seq == self.plan.segment && header.rewritten == Some(self.plan.whole);
            return is_planned.then_some(());
        };
        while !bytes.is_empty() {
            let frame = FrameHeader::decode(&self.uuid, bytes).ok()?;
            if self.has_ended || frame.whole != self.plan.whole || frame.boot_epoch != *boot_epoch {
                return None;
            }
            let is_kept = |extent: &ExtentHeader| {
                self.totals.note(extent);
                self.plan.keeps(extent) == Some(true)
            };
            indexer.add_frame(&frame, bytes.get(..frame.used_len as usize)?, is_kept)?;
            self.position += frame.total_len();
            self.has_ended = frame.is_last;
            bytes = bytes.get(frame.total_len() as usize..).unwrap_or_default();
        }
        Some(())
    }

    /// `None` unless the frames so far make up a complete file of `file_bytes`.
    pub(crate) fn finish(mut self, file_bytes: u64) -> Option<Verified> {
        let is_complete = self.has_ended && self.position == file_bytes;
        let index = self.begun.filter(|_| is_complete)?.1.finish();
        self.totals.file_bytes = file_bytes;
        let frames = index.frames.clone();
        Some(Verified {
            map: RewrittenMap::new(self.uuid, self.plan.segment, index.end, frames, file_bytes),
            totals: self.totals,
            index,
        })
    }
}

/// Reads a whole rewritten file through a [`Verifier`]; `None` if the file is invalid. Calls `on_step` with the bytes
/// read, after about every [`STEP_BYTES`].
pub(crate) fn read_back(
    uuid: DataUuid,
    plan: &RewritePlan,
    file: &mut Window,
    mut on_step: impl FnMut(u64),
) -> Option<Verified> {
    let mut verifier = Verifier::new(uuid, plan);
    verifier.take(file.get(0, ALIGN))?;
    let mut step_start = verifier.position;
    while !verifier.has_ended {
        let position = verifier.position;
        if position - step_start >= STEP_BYTES as u64 {
            on_step(position - step_start);
            step_start = position;
        }
        let frame = FrameHeader::decode(&uuid, file.get(position, FRAME_HEADER_BYTES)).ok()?;
        let bytes = file.get(position, frame.used_len as usize);
        verifier.take(Some(bytes).filter(|bytes| !bytes.is_empty())?)?;
    }
    verifier.finish(file.len())
}
