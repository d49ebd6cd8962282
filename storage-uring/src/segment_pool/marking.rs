//! Keeps a core directory's end marker up to date, on the thread that creates its segments (the *segment thread*).

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;

use super::{PoolGauges, Worker};
use crate::datadir::sync_dir;
use crate::end_marker::EndMarker;
use crate::machine::CommitMachine;

/// The marker that recovery left in `dir`. In a new directory, creates the first one.
pub(super) fn first_marker(dir: &Path, first_segment: u64) -> io::Result<EndMarker> {
    if let Some(marker) = EndMarker::read(dir)? {
        return Ok(marker);
    }
    let marker = EndMarker::at_start(first_segment, 0);
    marker.store(dir)?;
    sync_dir(dir).map(|()| marker)
}

impl PoolGauges {
    /// Tells the segment thread how far the core log is durable, for the next end marker.
    pub(crate) fn note_durable(&self, machine: &CommitMachine) {
        self.durable_group
            .store(machine.needed_group(), Ordering::Relaxed);
        self.durable_segment
            .store(machine.durable_segment(), Ordering::Relaxed);
    }
}

impl Worker {
    /// Advances the end marker to what is durable now. An outdated marker is still valid, so a failure is only logged.
    pub(super) fn advance_marker(&mut self, sync: bool) {
        let Some(old) = self.marker else { return };
        let durable = self.gauges.durable_group.load(Ordering::Relaxed);
        let segment = self.gauges.durable_segment.load(Ordering::Relaxed);
        let new = old.advanced(self.next_seq, durable, segment);
        let core = self.config.core;
        let stored = new
            .replace(&old, &self.config.data_dir.layout.core(core))
            .and_then(|()| {
                self.marker = Some(new);
                if sync { self.sync_own_dir() } else { Ok(()) }
            });
        if let Err(error) = stored {
            tracing::warn!(core, %error, "the end marker cannot be advanced");
        }
    }
}
