//! Damages single records on the simulated disk, and reads logs that may be damaged.

use super::device::Sim;
use super::recovered::walk_images;
use crate::error::ReadError;
use crate::format::extent::ExtentHeader;
use crate::format::{record, Place};
use crate::machine::{LogRef, ReadBatch};
use crate::recovery::{ImageSource, Window};
use crate::walk::ReadWalk;

impl Sim {
    /// Reads from the device as the driver does, and tells the commit machine what is unreadable.
    pub fn read(
        &mut self,
        log: LogRef,
        from: u64,
        max_bytes: usize,
    ) -> Result<ReadBatch, ReadError> {
        loop {
            let (read, broken) = self.walk(log, from, max_bytes);
            if broken.and_then(|it| self.relink(log, from, it)).is_some() {
                continue;
            }
            match &read {
                Ok(batch) => self.machine.forget_unreadable(log, from..batch.next_offset),
                Err(error) => self
                    .machine
                    .note_unreadable(log, from..from + 1, &error.to_string()),
            }
            return read;
        }
    }

    /// Whether the device holds an intact copy of a record. The commit machine learns nothing from this.
    pub fn is_readable(&self, log: LogRef, offset: u64) -> bool {
        let (read, _) = self.walk(log, offset, 1);
        read.is_ok_and(|it| !it.records.is_empty())
    }

    fn walk(
        &self,
        log: LogRef,
        from: u64,
        max_bytes: usize,
    ) -> (Result<ReadBatch, ReadError>, Option<Place>) {
        let (state, tail) = (self.machine.log_state(log), self.machine.durable_tail(log));
        let Some(interval) = state.index.interval(from, tail).filter(|_| from < tail) else {
            return (Ok(ReadBatch::empty_at(from)), None);
        };
        let mut walk = ReadWalk::new(state.id, from, max_bytes, interval);
        let read = walk_images(&self.durable, &state.name, &mut walk);
        (read, walk.broken_link())
    }

    fn relink(&mut self, log: LogRef, from: u64, broken: Place) -> Option<()> {
        let open = |at: Place| {
            Some(Window::new(Box::new(ImageSource(
                self.durable.get(&at.segment)?.clone(),
            ))))
        };
        let found = self.machine.plan_search(log, from, broken)?.run(open)?;
        self.machine.relink(log, from, broken, found);
        Some(())
    }

    /// Flips the lowest bit of a durable record's checksum, and returns its segment and position. `None` if there is no
    /// such record, or its segment was rewritten.
    pub fn flip_record(&mut self, log: LogRef, offset: u64) -> Option<(u64, usize)> {
        let (index, tail) = (
            &self.machine.log_state(log).index,
            self.machine.durable_tail(log),
        );
        let mut place = index
            .interval(offset, tail)
            .filter(|_| offset < tail)?
            .newest;
        loop {
            let bytes = self
                .durable
                .get_mut(&place.segment)?
                .get_mut(place.position as usize..)?;
            let extent = ExtentHeader::decode(bytes).ok()?;
            if extent.first_offset <= offset {
                let skip = |at, _| Some(record::skip(bytes, at).ok()?.end);
                let at = (extent.first_offset..offset).try_fold(extent.records_at(), skip)?;
                bytes[at + 4] ^= 1;
                return Some((place.segment, place.position as usize + at + 4));
            }
            place = extent.prev;
        }
    }
}
