//! Damages single records on the simulated disk, and reads logs that may be damaged.

use super::UUID;
use super::device::Sim;
use super::recovered::walk_images;
use crate::error::ReadError;
use crate::format::extent::ExtentHeader;
use crate::format::{Place, record};
use crate::machine::{LogRef, ReadBatch};
use crate::recovery::{ImageSource, Window};
use crate::survey::Survey;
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
            let Some(mut walk) = self.plan_walk(log, from, max_bytes) else {
                return Ok(ReadBatch::empty_at(from));
            };
            let read = walk_images(&self.durable, self.machine.log_name(log), &mut walk);
            if walk
                .broken_link()
                .is_some_and(|broken| self.relink(log, from, broken))
            {
                continue;
            }
            if let Some(met) = walk.unreadable(&read) {
                self.machine.on_unreadable(log, &met);
            }
            if let Ok(batch) = &read {
                // The driver would repeat a failed read without the locations, as was done above.
                let _ = self.check_located(log, max_bytes, batch);
                self.machine.forget_unreadable(log, from..batch.next_offset);
            }
            return read;
        }
    }

    /// Whether the device holds an intact copy of a record. The commit machine learns nothing from this.
    pub fn is_readable(&self, log: LogRef, offset: u64) -> bool {
        self.plan_walk(log, offset, 1).is_some_and(|mut walk| {
            let read = walk_images(&self.durable, self.machine.log_name(log), &mut walk);
            read.is_ok_and(|batch| !batch.records.is_empty())
        })
    }

    fn plan_walk(&self, log: LogRef, from: u64, max_bytes: usize) -> Option<ReadWalk> {
        let state = self.machine.log_state(log);
        let tail = self.machine.durable_tail(log);
        let interval = state.index.interval(from, tail).filter(|_| from < tail)?;
        Some(ReadWalk::new(state.id, from, max_bytes, interval))
    }

    pub(crate) fn survey(&self, seq: u64) -> Survey {
        let image = self.durable.get(&seq).cloned().unwrap_or_default();
        Survey::read(
            &UUID,
            (0, seq),
            u64::MAX,
            &mut Window::new(Box::new(ImageSource(image))),
        )
    }

    fn relink(&mut self, log: LogRef, from: u64, broken: Place) -> bool {
        let found = self
            .machine
            .plan_search(log, from, broken)
            .and_then(|search| {
                let mut limits = search.limits.iter();
                limits.find_map(|limit| search.newest_in(&self.survey(limit.segment), *limit))
            });
        found.is_some_and(|found| self.machine.relink(log, from, broken, found))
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
