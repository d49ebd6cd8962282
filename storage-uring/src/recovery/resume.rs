//! Resumes writing to a recovered core directory: creates its commit machine and its *segment thread*, which prepares
//! and removes segment files.

use std::sync::Arc;

use super::RecoveredSet;
use crate::config::{StorageConfig, SyncMethod};
use crate::error::StorageError;
use crate::machine::{CommitMachine, MachineConfig};
use crate::segment_index::scrub::{ScrubGauges, Scrubber};
use crate::segment_pool::{OldContent, SegmentPool, SegmentPoolConfig};

impl RecoveredSet {
    /// Starts the scrubber of a core directory. Call it once per directory.
    pub(crate) fn start_scrub(
        &self,
        config: &StorageConfig,
        gauges: Arc<ScrubGauges>,
        pool: &SegmentPool,
    ) -> Result<Scrubber, StorageError> {
        let mut segments = self.segments.lock();
        let sealed = std::mem::take(&mut segments.entry(config.core_index).or_default().sealed);
        let foreground = Arc::clone(&pool.gauges.foreground);
        Scrubber::start(
            Arc::clone(&self.data_dir),
            config,
            sealed,
            gauges,
            foreground,
        )
    }

    /// Creates a core directory's commit machine and segment thread. Call it once per directory. The thread calls
    /// `wake` whenever it has a result for the core.
    pub(crate) fn resume_core(
        &self,
        config: &StorageConfig,
        old_content: OldContent,
        wake: impl Fn() + Send + 'static,
    ) -> Result<(CommitMachine, SegmentPool), StorageError> {
        let end = self.core_end(config.core_index);
        let o_dsync = config.sync == SyncMethod::ODsync;
        let pool = SegmentPool::start(
            SegmentPoolConfig {
                data_dir: Arc::clone(&self.data_dir),
                core: config.core_index,
                core_count: config.core_count,
                segment_bytes: config.segment_bytes,
                spares: config.prewritten_segments,
                refill_below: config.refill_below_segments,
                zeros: config.segment_zeros,
                reserve_bytes: config.reserve_bytes,
                low_space_bytes: config.low_space_bytes,
                direct_io: config.direct_io,
                o_dsync,
                first_seq: end.next_segment,
                faults: config.faults.clone(),
            },
            old_content,
            wake,
        )?;
        let mut machine = CommitMachine::new(MachineConfig {
            uuid: self.data_dir.meta.uuid,
            core: config.core_index,
            boot_epoch: self.data_dir.meta.boot_epoch,
            segment_bytes: config.segment_bytes,
            commit_max_bytes: config.commit_max_bytes,
            early_commit_bytes: config.early_commit_bytes,
            commit_max_delay_us: config.commit_max_delay_us,
            commits_in_flight: config.commits_in_flight,
            max_transfer_bytes: config.max_transfer_bytes,
            max_queued_bytes: config.max_queued_bytes,
            recent_bytes: config.recent_bytes,
            flush_after_write: !o_dsync,
            next_group: end.next_group,
            log_end: end.log_end,
        });
        let (segments, freed) = self.take_segments(config.core_index);
        machine.adopt_segments(segments, freed);
        Ok((machine, pool))
    }
}
