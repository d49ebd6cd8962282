//! Lets a read-only scan go on while a running broker frees and rewrites the segments that it has listed.
//!
//! Starting again would never end beside a busy broker. So the scan skips a segment that has been freed, and reads the
//! new file of a rewritten one. It is then *overtaken*: it lacks records that were trimmed, and the events that say so
//! may lie beyond its listing.
//!
//! An open file stays as it is when it is removed or replaced. Only that of a freed segment may be written over, and
//! the broker lists it in `freed` before that.

use std::io::ErrorKind;

use super::read_freed;
use super::scan::Scanner;
use crate::datadir::Layout;
use crate::error::StorageError;
use crate::format::DataUuid;
use crate::format::freed::FreedRuns;

/// Tells which segments of a core directory have been freed since a point in time.
pub(crate) struct FreedSince {
    layout: Layout,
    uuid: DataUuid,
    core: u16,
    before: FreedRuns,
}

impl FreedSince {
    pub(crate) fn now(layout: &Layout, uuid: &DataUuid, core: u16) -> Result<Self, StorageError> {
        Ok(Self {
            layout: layout.clone(),
            uuid: *uuid,
            core,
            before: read_freed(layout, uuid, core)?.0,
        })
    }

    /// The present list, if it has changed and can be read.
    pub(super) fn changed(&self) -> Option<FreedRuns> {
        let (freed, damage) = read_freed(&self.layout, &self.uuid, self.core).ok()?;
        (damage.is_none() && freed != self.before).then_some(freed)
    }

    pub(crate) fn contains(&self, seq: u64) -> bool {
        self.before.run_of(seq).is_none()
            && self
                .changed()
                .is_some_and(|freed| freed.run_of(seq).is_some())
    }
}

impl Scanner<'_> {
    pub(super) fn was_freed_meanwhile(&self, seq: u64) -> bool {
        let freed = self.options.since.freed_since;
        freed.is_some_and(|freed| freed.contains(seq))
    }

    /// Opens the present file of `segments[at]`, which stays open while it is read. Returns false if it was freed.
    pub(super) fn open_current(&mut self, at: usize) -> Result<bool, StorageError> {
        let seq = self.segments[at].seq;
        match self.segments[at].reopen(&self.uuid, self.out.core) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::NotFound && self.was_freed_meanwhile(seq) => {
                return Ok(false);
            }
            Err(error) => return Err(StorageError::io("opening", &self.segments[at].file, error)),
        }
        let segment = &self.segments[at];
        self.out.chapters.is_overtaken |= segment.is_replaced;
        // A segment that was still empty when the links were followed does not know of freed ones before it.
        if segment.link().is_none() && self.was_freed_meanwhile(seq.saturating_sub(1)) {
            self.expected = None;
        }
        Ok(true)
    }

    /// Goes on after a segment that was freed before all its groups were read.
    pub(super) fn skip_freed(&mut self, at: usize) {
        self.expected = None;
        self.is_end_freed |= at + 1 == self.segments.len();
    }
}
