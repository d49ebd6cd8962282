//! Drives a `CommitMachine` with blocking I/O: for offline edits, and for core logs left over from a run with more
//! cores.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::config::{SegmentZeros, StorageConfig};
use crate::error::StorageError;
use crate::format::segment::MIN_SEGMENT_BYTES;
use crate::machine::{Action, CommitMachine, ReadySegment};
use crate::recovery::RecoveredSet;
use crate::segment_index::scrub::{ScrubGauges, Scrubber};
use crate::segment_pool::{OldContent, PoolEvent, SegmentPool};

pub(crate) struct BlockingCore {
    pub machine: CommitMachine,
    pool: SegmentPool,
    pub scrubber: Option<Scrubber>,
    files: HashMap<u64, File>,
    /// Number of unanswered requests to the thread that creates, frees and rewrites segments.
    pending: usize,
}

impl BlockingCore {
    /// Opens the core log of `core` for appending, with new segments of the smallest size. With `scrub`, also starts
    /// the thread that indexes and scrubs the core's segments.
    pub(crate) fn open(
        recovered: &RecoveredSet,
        core: u16,
        scrub: Option<Arc<ScrubGauges>>,
    ) -> Result<Self, StorageError> {
        // Pass 0 as the core count, which segment headers record. If it matched a later run's core count, recovery
        // would assume that `core` still owns the logs written here.
        let config = StorageConfig {
            segment_bytes: MIN_SEGMENT_BYTES,
            commits_in_flight: 1,
            direct_io: false,
            prewritten_segments: 1,
            segment_zeros: SegmentZeros::Never,
            recent_bytes: 0,
            reserve_bytes: 0,
            low_space_bytes: 0,
            ..StorageConfig::new(recovered.data_dir.layout.dir(), core, 0)
        };
        let (machine, pool) = recovered.resume_core(&config, OldContent::Erased, || {})?;
        Ok(Self {
            scrubber: scrub
                .map(|it| recovered.start_scrub(&config, it, &pool))
                .transpose()?,
            machine,
            pool,
            files: HashMap::new(),
            pending: 0,
        })
    }

    /// Carries out actions until everything queued is durable. After an error, `self` must not be used again.
    pub(crate) fn settle(&mut self) -> Result<(), StorageError> {
        while self.step()? {}
        if self.pending > 0 {
            let reason = "no segment can be created; free 1 MiB on the file system";
            return Err(StorageError::Failed(reason.to_owned()));
        }
        Ok(())
    }

    /// Carries out one action of the machine, or waits for one reply of the segment thread. Returns false if idle, or
    /// while the disk has no space for a segment.
    pub(crate) fn step(&mut self) -> Result<bool, StorageError> {
        if let Some(action) = self.machine.poll_action(0) {
            self.carry_out(action)?;
        } else if self.pending > 0 {
            return self.wait();
        } else if self.machine.is_idle() {
            return Ok(false);
        } else {
            self.pending += usize::from(self.pool.request_next());
            return self.wait();
        }
        Ok(true)
    }

    fn carry_out(&mut self, action: Action) -> Result<(), StorageError> {
        match action {
            Action::Write {
                id,
                segment,
                position,
                ref data,
            } => {
                let written = self.files[&segment].write_all_at(data.as_ref(), position);
                written.map_err(|error| StorageError::Failed(error.to_string()))?;
                self.machine.on_write_done(id, &action, Ok(data.len()), 0);
                self.pool.gauges.note_durable(&self.machine);
            }
            Action::Flush { .. } => unreachable!("INV: segments are open with O_DSYNC"),
            Action::SegmentDone { segment } => drop(self.files.remove(&segment)),
            Action::Free { segment, record } => {
                self.pending += usize::from(self.pool.request_free(segment, record))
            }
            Action::Rewrite { plan } => {
                self.pending += usize::from(self.pool.request_rewrite(plan))
            }
        }
        Ok(())
    }

    /// Returns false if the reply is that the disk has no space.
    fn wait(&mut self) -> Result<bool, StorageError> {
        let mut event = self.pool.wait_event();
        // `NoSpace` is repeated until there is space, so a later event outdates it.
        while matches!(event, PoolEvent::NoSpace) {
            match self.pool.poll_event() {
                Some(later) => event = later,
                None => break,
            }
        }
        if let Some(scrubber) = &self.scrubber {
            scrubber.take_sealed(&mut self.machine);
            scrubber.on_pool_event(&mut event);
        }
        match event {
            PoolEvent::Segment { seq, file, .. } => {
                self.files.insert(seq, file);
                self.machine.on_segment_ready(ReadySegment { seq });
            }
            PoolEvent::Freed { seq } => self.machine.on_segment_freed(seq),
            PoolEvent::NotFreed => self.machine.on_free_failed(),
            PoolEvent::Rewritten(done) => {
                self.pool.close_replaced();
                self.machine.on_segment_rewritten(done.seq, &done.totals);
            }
            PoolEvent::NotRewritten { seq, fault } => self.machine.on_rewrite_failed(seq, fault),
            PoolEvent::NoSpace => {
                self.pool
                    .gauges
                    .needs_reserve
                    .store(true, Ordering::Relaxed);
                return Ok(false);
            }
            PoolEvent::Failed(reason) => return Err(StorageError::Failed(reason)),
        }
        self.pending -= 1;
        Ok(true)
    }
}
