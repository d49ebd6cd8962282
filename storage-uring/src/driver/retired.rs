//! The thread that frees and rewrites segments in the directories of *former cores*, left by a run with more cores.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use super::RECLAIM_TICK;
use super::repaired::RepairRecorder;
use crate::blocking::BlockingCore;
use crate::config::StorageConfig;
use crate::error::StorageError;
use crate::recovery::RecoveredSet;
use crate::segment_index::scrub::ScrubGauges;

#[derive(Default)]
struct SweepState {
    stop: AtomicBool,
    scrub: Arc<ScrubGauges>,
    totals: [AtomicU64; 3],
}

pub(super) struct RetiredCores {
    shared: Arc<SweepState>,
    thread: Option<JoinHandle<()>>,
}

impl RetiredCores {
    /// Starts the thread, but only on core 0 and only if directories of former cores hold data.
    pub(super) fn start(
        recovered: &Arc<RecoveredSet>,
        config: &StorageConfig,
        scrub: &Arc<ScrubGauges>,
    ) -> Result<Option<Self>, StorageError> {
        let cores = recovered.retired_cores(config.core_count);
        if config.core_index != 0 || cores.is_empty() {
            return Ok(None);
        }
        let shared = Arc::new(SweepState {
            scrub: Arc::clone(scrub),
            ..SweepState::default()
        });
        let (recovered, of_thread) = (Arc::clone(recovered), Arc::clone(&shared));
        let core_count = config.core_count;
        let thread = crate::thread::spawn("felix-retired", move || {
            if let Err(error) = sweep(&recovered, &cores, core_count, &of_thread) {
                tracing::error!(%error, "segments of former cores are kept until the next start");
            }
        })?;
        Ok(Some(Self {
            shared,
            thread: Some(thread),
        }))
    }

    /// Totals for the directories of former cores: number of segments, bytes of their files, and bytes of the records
    /// still needed.
    pub(super) fn totals(&self) -> [u64; 3] {
        self.shared
            .totals
            .each_ref()
            .map(|total| total.load(Ordering::Relaxed))
    }
}

fn sweep(
    recovered: &RecoveredSet,
    cores: &[u16],
    core_count: u16,
    shared: &SweepState,
) -> Result<(), StorageError> {
    let mut recorders = Vec::from_iter(
        cores
            .iter()
            .map(|core| RepairRecorder::new(*core, core_count)),
    );
    let opened = cores
        .iter()
        .map(|core| BlockingCore::open(recovered, *core, Some(Arc::clone(&shared.scrub))));
    let mut cores = opened.collect::<Result<Vec<_>, _>>()?;
    let goes_on = || !shared.stop.load(Ordering::Relaxed);
    while goes_on() {
        let mut totals = [0; 3];
        for (core, recorder) in cores.iter_mut().zip(&mut recorders) {
            if let Some(scrubber) = &core.scrubber {
                recorder.on_tick(&mut core.machine, recovered, scrubber);
            }
            core.machine.leave_newest_segment();
            core.machine.exchange_releases(&recovered.releases);
            core.machine.reclaim(0, 0, usize::MAX);
            while goes_on() && core.step()? {}
            totals[0] += core.machine.segment_count() as u64;
            totals[1] += core.machine.segment_bytes();
            totals[2] += core.machine.held_bytes();
        }
        for (shown, total) in shared.totals.iter().zip(totals) {
            shown.store(total, Ordering::Relaxed);
        }
        std::thread::park_timeout(RECLAIM_TICK);
    }
    Ok(())
}

impl Drop for RetiredCores {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            if thread.join().is_err() {
                tracing::error!("the thread for former cores panicked");
            }
        }
    }
}
