//! Switches a core's readers to a rewritten segment. The rewrite drops unneeded extents, so the old file stays in use
//! until the reads that began before it have ended.

use super::core::Core;
use crate::rewrite::RewritePlan;
use crate::segment_pool::RewrittenSegment;

#[derive(Default)]
pub(super) struct PendingRewrite {
    /// Reads are numbered as they begin; those below this number may need the data that the rewrite drops.
    reads_before: u64,
    /// The new file, once it has replaced the old one on disk.
    pub done: Option<Box<RewrittenSegment>>,
}

impl Core {
    /// Asks the `SegmentPool` thread to rewrite a segment.
    pub(super) fn start_rewriting(&mut self, plan: Box<RewritePlan>) {
        let segment = plan.segment;
        self.update_pool_gauges();
        self.rewriting.reads_before = self.next_read + 1;
        if !self.pool.request_job(self.machine.rewrite_job(plan)) {
            self.machine.on_rewrite_failed(segment, None);
        }
    }

    /// Switches readers to the new file, once no read in flight may need the dropped data.
    pub(super) fn end_rewriting(&mut self) {
        let oldest_read = self.reads_in_flight.first().copied();
        if oldest_read.is_some_and(|serial| serial < self.rewriting.reads_before) {
            return;
        }
        let Some(rewritten) = self.rewriting.done.take() else {
            return;
        };
        let (core, seq) = (self.config.core_index, rewritten.seq);
        // Drop the write handle of the old file, if there still is one, so that its disk space can be released.
        self.files.remove(&seq);
        self.reading
            .replace(core, seq, rewritten.file, rewritten.map);
        self.pool.close_replaced();
        self.machine.on_segment_rewritten(seq, &rewritten.totals);
    }
}
