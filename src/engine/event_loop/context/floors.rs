//! The floors that head trims have given this core's streams, in any role. [`Floor`] decides.
//!
//! A log that is known to have no trim has no entry here, and costs nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_machines::MonoTime;
use felix_uring_machines::stream::{Floor, HeadTrim, TrimSearch};
use storage_uring::{LogRef, ReadError};

use super::{Context, ReadResult, Reader};
use crate::event_loop::host::{Host, Storage};

/// How long a search that no reader waits for is put off: after the start, and after a read has failed.
const SEARCH_DELAY: Duration = Duration::from_secs(30);
/// The most searches that housekeeping keeps running.
const BACKGROUND_SEARCHES: usize = 16;

#[derive(Default)]
pub(super) struct Floors {
    by_log: BTreeMap<LogRef, Entry>,
    last_read: u64,
}

impl Floors {
    pub(super) fn forget(&mut self, log: LogRef) {
        self.by_log.remove(&log);
    }
}

#[derive(Default)]
struct Entry {
    floor: Floor,
    search: Search,
    /// The write that appended the newest trim, if this process made it.
    token: Option<u64>,
}

#[derive(Default)]
enum Search {
    #[default]
    Done,
    /// With the time from which housekeeping begins it.
    Owed(MonoTime),
    /// The same after a failed read. Readers do not wait, or one damaged record would hide all others.
    Failed(MonoTime),
    /// With the serial number of its read.
    Reading(Box<TrimSearch>, u64),
}

impl<H: Host> Context<H> {
    pub(crate) fn floor(&self, log: LogRef) -> Option<&Floor> {
        self.floors.by_log.get(&log).map(|it| &it.floor)
    }

    /// The floor of the log's newest trim, committed or not; 0 without one.
    pub(crate) fn newest_floor(&self, log: LogRef) -> u64 {
        self.floor(log)
            .and_then(Floor::newest)
            .map_or(0, |it| it.before)
    }

    /// Whether the log still stores records below the floor of its newest trim.
    pub(crate) fn is_trim_pending(&self, log: LogRef) -> bool {
        let floor = self.newest_floor(log);
        floor > 0 && floor > self.storage.base(log)
    }

    /// Whether the log's trims are known. If not, a search runs, and [`Self::handle_floor_read`] reports its end.
    pub(crate) fn find_floor(&mut self, log: LogRef) -> bool {
        match self.floors.by_log.get(&log).map(|it| &it.search) {
            None | Some(Search::Done | Search::Failed(_)) => true,
            Some(Search::Reading(..)) => false,
            Some(Search::Owed(_)) => self.begin_search(log),
        }
    }

    /// Searches the logs that nobody reads, so that their space is freed too. Call it in each round of housekeeping.
    pub(crate) fn find_floors(&mut self) {
        let all = || self.floors.by_log.iter();
        let running = all()
            .filter(|it| matches!(it.1.search, Search::Reading(..)))
            .count();
        let due = all().filter(
            |it| matches!(it.1.search, Search::Owed(at) | Search::Failed(at) if at <= self.mono),
        );
        for log in Vec::from_iter(
            due.map(|it| *it.0)
                .take(BACKGROUND_SEARCHES.saturating_sub(running)),
        ) {
            self.begin_search(log);
        }
    }

    /// The log may have a trim that this core has not seen appended.
    pub(super) fn owe_search(&mut self, log: LogRef) {
        self.floors.by_log.entry(log).or_default().search = Search::Owed(self.mono + SEARCH_DELAY);
    }

    #[cold]
    pub(super) fn note_trim(&mut self, log: LogRef, trim: HeadTrim, token: u64, is_own: bool) {
        let entry = self.floors.by_log.entry(log).or_default();
        entry.floor.on_trim(trim, is_own);
        entry.token = Some(token);
    }

    /// The log loses its records from offset `from` on.
    pub(super) fn forget_trims_from(&mut self, log: LogRef, from: u64) {
        self.search_again(log, |it| it.floor.newest().is_some_and(|it| it.at >= from));
    }

    /// A write has failed, and was undone in part or whole.
    pub(crate) fn forget_trim_of(&mut self, log: LogRef, token: u64) {
        self.search_again(log, |it| it.token == Some(token));
    }

    fn search_again(&mut self, log: LogRef, is_lost: impl Fn(&Entry) -> bool) {
        let Some(entry) = self.floors.by_log.get_mut(&log) else {
            return;
        };
        if is_lost(entry) {
            *entry = Entry::default();
        }
        if entry.floor.newest().is_none() {
            self.owe_search(log);
        }
    }

    fn begin_search(&mut self, log: LogRef) -> bool {
        let search = TrimSearch::new(self.storage.durable_tail(log), self.limits.stream_index);
        self.search_on(log, Box::new(search))
    }

    /// True if the search has ended.
    fn search_on(&mut self, log: LogRef, mut search: Box<TrimSearch>) -> bool {
        let next = search
            .next_read(self.storage.base(log))
            .zip(self.shard_of(log).cloned());
        let entry = self.floors.by_log.entry(log).or_default();
        match (next, entry.floor.newest()) {
            (_, Some(_)) => entry.search = Search::Done,
            // A repair may reopen it with more records.
            _ if self.storage.damage(log).is_some() => {
                entry.search = Search::Owed(self.mono + SEARCH_DELAY)
            }
            (None, None) => drop(self.floors.by_log.remove(&log)),
            (Some(((from, bytes), shard)), None) => {
                self.floors.last_read += 1;
                let serial = self.floors.last_read;
                entry.search = Search::Reading(search, serial);
                self.read_disk(&shard, log, from, bytes, Reader::Floor { log, serial });
                return false;
            }
        }
        true
    }

    /// True if those who wait for the floor should ask again.
    pub(crate) fn handle_floor_read(&mut self, log: LogRef, serial: u64, read: ReadResult) -> bool {
        let Some(entry) = self.floors.by_log.get_mut(&log) else {
            return true;
        };
        let mut search = match std::mem::take(&mut entry.search) {
            Search::Reading(search, awaited) if awaited == serial => search,
            other => {
                entry.search = other;
                return true;
            }
        };
        match read {
            Ok(batch) if !batch.records.is_empty() => {
                if let Some(trim) = search.on_records(&batch) {
                    entry.floor.on_trim(trim, false);
                }
            }
            Err(ReadError::Trimmed { .. }) => {}
            Ok(_) | Err(_) => {
                entry.search = Search::Failed(self.mono + SEARCH_DELAY);
                return true;
            }
        }
        self.search_on(log, search)
    }
}
