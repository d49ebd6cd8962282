//! The scrub thread: maintains a core directory's index files, which let recovery skip reading segments, and reads its
//! sealed segments to find damage.
//!
//! It removes the index of a damaged segment, so that the next start reads the segment and refuses the logs concerned.
//! Nothing waits for this thread.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use parking_lot::{Mutex, MutexGuard};

use super::SegmentIndex;
use super::file::{self, Stamp};
use super::verify::{Unverified, verify};
use crate::config::StorageConfig;
use crate::datadir::DataDir;
use crate::disk_share::{DiskShare, FOREGROUND_WEIGHT, Foreground};
use crate::error::StorageError;
use crate::fair_queue::{LATENCY_GOAL, Rate};
use crate::machine::CommitMachine;
use crate::recovery::{FileSource, Window, read_freed, restated};
use crate::rewrite::RewriteFault;
use crate::segment_pool::{PoolEvent, free_bytes};
use crate::stats::ScrubStatus;

/// The routine scrub reads at least this many bytes a second over all cores, and more if a `PERIOD` needs more.
const MIN_BYTES_PER_S: u64 = 8 << 20;
/// Size of one scrub read. A write to the core log may have to wait at the disk behind one such read.
const READ_BYTES: usize = 256 << 10;
/// Delay before the scrub reads a segment that was just sealed, or could not be opened.
const SOON: Duration = Duration::from_secs(60);
/// Interval between two scrubs of a segment.
const PERIOD: Duration = Duration::from_secs(24 * 3600);
/// An index is written only if this much disk space stays free, for the writes that reclaim space.
const FREE_BYTES_LEFT: u64 = 4 << 20;
/// How often the free space is read while an index waits for room.
const ROOM_POLL: Duration = Duration::from_secs(1);
const QUEUE: usize = 256;

pub(crate) enum Notice {
    Sealed(u64, Box<SegmentIndex>),
    /// With the new file's index, and the stamp that it had then.
    Rewritten(u64, Option<Box<(SegmentIndex, Stamp)>>),
    Freed(u64),
    /// A read of a segment failed, so it may be damaged. Holds its core directory's number and its sequence.
    Suspect(u16, u64),
    /// No log suffers from the damage at these locations any more.
    Repaired(crate::recovery::accepted::Places),
    /// Every log has a state extent after this commit group.
    Restated(u64),
    Stop,
}

/// A sealed segment in which recovery found no damage.
pub(crate) struct SealedSegment {
    pub seq: u64,
    pub end: u64,
    pub is_indexed: bool,
}

/// What one or more scrub threads report: bytes read, segments without an index, and damaged segments.
#[derive(Default)]
pub(crate) struct ScrubGauges {
    pub bytes: AtomicU64,
    pub unindexed: AtomicU64,
    damaged: Mutex<BTreeMap<(u16, u64), String>>,
}

impl ScrubGauges {
    pub(crate) fn damaged(&self) -> MutexGuard<'_, BTreeMap<(u16, u64), String>> {
        self.damaged.lock()
    }
}

pub(crate) struct Scrubber {
    core: u16,
    notices: Sender<Notice>,
    thread: Option<JoinHandle<()>>,
}

impl Scrubber {
    pub(crate) fn start(
        data_dir: Arc<DataDir>,
        config: &StorageConfig,
        sealed: Vec<SealedSegment>,
        gauges: Arc<ScrubGauges>,
        foreground: Arc<Foreground>,
    ) -> Result<Self, StorageError> {
        let (notices, inbox) = bounded(QUEUE);
        // The directory of a former core has no core count.
        let cores = config.core_count.max(config.core_index + 1);
        let worker = ScrubWorker {
            data_dir,
            core: config.core_index,
            min_bytes_per_s: MIN_BYTES_PER_S / u64::from(cores),
            foreground,
            inbox,
            gauges,
            segments: BTreeMap::new(),
            urgent: BTreeSet::new(),
            awaiting_room: BTreeMap::new(),
            unsealed_suspect: None,
            stopped: false,
        };
        let thread = crate::thread::spawn("felix-scrub", move || worker.run(sealed))?;
        Ok(Self {
            core: config.core_index,
            notices,
            thread: Some(thread),
        })
    }

    /// Sends the scrub thread the indexes of the segments that the commit machine has sealed.
    #[inline]
    pub(crate) fn take_sealed(&self, machine: &mut CommitMachine) {
        while let Some((seq, index)) = machine.poll_sealed() {
            self.notify(Notice::Sealed(seq, Box::new(index)));
        }
    }

    pub(crate) fn on_pool_event(&self, event: &mut PoolEvent) {
        self.notify(match event {
            PoolEvent::Freed { seq } => Notice::Freed(*seq),
            PoolEvent::Rewritten(new) => Notice::Rewritten(new.seq, new.index.take()),
            PoolEvent::NotRewritten {
                seq,
                fault: Some(RewriteFault::Source(_)),
            } => Notice::Suspect(self.core, *seq),
            _ => return,
        });
    }

    /// Sends the scrub thread a notice about a segment, or drops the notice if the queue is full. The next start or
    /// scrub then reads the segment.
    pub(crate) fn notify(&self, notice: Notice) {
        drop(self.notices.try_send(notice));
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        drop(self.notices.send(Notice::Stop));
        if self.thread.take().is_some_and(|it| it.join().is_err()) {
            tracing::error!("the scrub thread panicked");
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Entry {
    end: u64,
    due: Instant,
    is_indexed: bool,
}

struct ScrubWorker {
    data_dir: Arc<DataDir>,
    core: u16,
    min_bytes_per_s: u64,
    foreground: Arc<Foreground>,
    inbox: Receiver<Notice>,
    gauges: Arc<ScrubGauges>,
    /// Sealed segments that are not known to be damaged.
    segments: BTreeMap<u64, Entry>,
    /// Segments that are read first and faster: those without an index, or suspected of damage.
    urgent: BTreeSet<u64>,
    /// Segments whose index the disk had no room for, with the free space that it needs.
    awaiting_room: BTreeMap<u64, u64>,
    unsealed_suspect: Option<u64>,
    stopped: bool,
}

impl ScrubWorker {
    fn run(mut self, mut sealed: Vec<SealedSegment>) {
        // An index file's mtime is when its segment was last scrubbed. Oldest first, so that restarts starve no
        // segment.
        sealed.sort_by_cached_key(|it| {
            let index = file::path(&self.data_dir.layout, self.core, it.seq);
            index.metadata().and_then(|it| it.modified()).ok()
        });
        let mut due = Instant::now();
        for it in sealed {
            due += Duration::from_nanos(1);
            self.schedule_at(it.seq, it.end, due, it.is_indexed);
            self.urgent.extend((!it.is_indexed).then_some(it.seq));
        }
        while !self.stopped {
            if let Some(seq) = self.urgent.pop_first() {
                self.check(seq, true);
                continue;
            }
            let now = Instant::now();
            match self.segments.iter().map(|(seq, it)| (it.due, *seq)).min() {
                Some((due, seq)) if due <= now => self.check(seq, false),
                _ if !self.awaiting_room.is_empty() => {
                    self.take_notice(now + ROOM_POLL);
                    self.retry_with_room();
                }
                next => _ = self.take_notice(next.map_or(now + PERIOD, |(due, _)| due)),
            }
        }
    }

    /// Indexes the segments again whose index now fits on the disk.
    fn retry_with_room(&mut self) {
        let free = free_bytes(&self.data_dir.layout.core(self.core)).unwrap_or(0);
        let fitting = self
            .awaiting_room
            .extract_if(.., |_, needed| *needed <= free);
        self.urgent.extend(fitting.map(|(seq, _)| seq));
    }

    fn set(&mut self, seq: u64, entry: Option<Entry>) {
        let count = |entry: Option<Entry>| u64::from(entry.is_some_and(|it| !it.is_indexed));
        let old = self.segments.remove(&seq);
        self.segments.extend(entry.map(|it| (seq, it)));
        let change = count(entry).wrapping_sub(count(old));
        self.gauges.unindexed.fetch_add(change, Ordering::Relaxed);
    }

    fn schedule(&mut self, seq: u64, end: u64, after: Duration, is_indexed: bool) {
        self.schedule_at(seq, end, Instant::now() + after, is_indexed);
    }

    fn schedule_at(&mut self, seq: u64, end: u64, due: Instant, is_indexed: bool) {
        let entry = Entry {
            end,
            due,
            is_indexed,
        };
        self.set(seq, Some(entry));
    }

    /// Waits until `until` for a notice and handles it. Returns false on a timeout, or if the thread must stop.
    fn take_notice(&mut self, until: Instant) -> bool {
        match self.inbox.recv_deadline(until) {
            Ok(Notice::Sealed(seq, index)) if self.unsealed_suspect == Some(seq) => {
                self.schedule(seq, index.end, SOON, false);
                self.urgent.insert(seq);
            }
            Ok(Notice::Sealed(seq, index)) => {
                let stamp = Stamp::of(&self.data_dir.layout, self.core, seq);
                let is_stored = stamp.is_ok_and(|stamp| self.store(seq, &index, stamp));
                self.schedule(seq, index.end, SOON, is_stored);
            }
            Ok(Notice::Rewritten(seq, Some(new))) if self.is_sound(seq) => {
                let (index, stamp) = *new;
                let is_stored = self.store(seq, &index, stamp);
                self.schedule(seq, index.end, SOON, is_stored);
            }
            Ok(Notice::Rewritten(seq, _)) => self.index_again(seq),
            Ok(Notice::Freed(seq)) => self.forget(seq),
            Ok(Notice::Suspect(core, seq)) => {
                file::revoke(&self.data_dir.layout, core, seq);
                match self.segments.get(&seq) {
                    _ if core != self.core => {}
                    Some(entry) if entry.is_indexed => self.index_again(seq),
                    // Keep the `Entry`: changing it aborts the segment's running scrub. Each failed read sends this
                    // notice, so a retrying client could keep the scrub from ever finishing.
                    Some(_) => _ = self.urgent.insert(seq),
                    None => self.unsealed_suspect = self.unsealed_suspect.max(Some(seq)),
                }
            }
            Ok(Notice::Repaired(places)) => {
                if let Err(error) =
                    crate::recovery::accepted::store(&self.data_dir.layout, self.core, &places)
                {
                    tracing::warn!(%error, "repaired damage cannot be recorded; the next start reports it again");
                }
            }
            Ok(Notice::Restated(group)) => {
                if let Err(error) = restated::store(&self.data_dir.layout, self.core, group) {
                    tracing::warn!(%error, "a repair cannot be recorded; the next start may close empty logs");
                }
            }
            Ok(Notice::Stop) | Err(RecvTimeoutError::Disconnected) => self.stopped = true,
            Err(RecvTimeoutError::Timeout) => return false,
        }
        !self.stopped
    }

    /// Whether the segment is sealed, and neither damaged nor suspected of it. A suspicion also removes its index.
    fn is_sound(&self, seq: u64) -> bool {
        self.segments
            .get(&seq)
            .is_some_and(|entry| entry.is_indexed)
    }

    fn index_again(&mut self, seq: u64) {
        if let Some(entry) = self.segments.get(&seq) {
            self.schedule(seq, entry.end, SOON, false);
            self.urgent.insert(seq);
        }
    }

    fn forget(&mut self, seq: u64) {
        self.set(seq, None);
        self.awaiting_room.remove(&seq);
        self.gauges.damaged().remove(&(self.core, seq));
        // If this fails, the next start removes the index.
        drop(file::remove(&self.data_dir.layout, self.core, seq));
    }

    fn store(&mut self, seq: u64, index: &SegmentIndex, stamp: Stamp) -> bool {
        let (layout, core, bytes) = (&self.data_dir.layout, self.core, index.encode(stamp));
        let needed = bytes.len() as u64 + FREE_BYTES_LEFT;
        if !free_bytes(&layout.core(core)).is_ok_and(|free| free >= needed) {
            self.awaiting_room.insert(seq, needed);
            return false;
        }
        file::store(layout, core, seq, &bytes)
            .inspect_err(
                |error| tracing::warn!(core, segment = seq, %error, "an index cannot be stored"),
            )
            .is_ok()
    }

    fn check(&mut self, seq: u64, is_urgent: bool) {
        let Some(entry) = self.segments.get(&seq).copied() else {
            return;
        };
        let checked = self.try_check(seq, entry, is_urgent);
        if checked.is_err() && self.segments.get(&seq) == Some(&entry) {
            self.schedule(seq, entry.end, SOON, entry.is_indexed);
        }
    }

    /// Scrubs a segment and stores its index. An error means that the scrub must be repeated, not that there is damage.
    fn try_check(&mut self, seq: u64, entry: Entry, is_urgent: bool) -> io::Result<()> {
        let data_dir = Arc::clone(&self.data_dir);
        let (layout, core) = (&data_dir.layout, self.core);
        let stamp = match Stamp::of(layout, core, seq) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return self.on_missing(seq),
            stamp => stamp?,
        };
        let found = self.read(seq, entry, is_urgent)?;
        let stored = file::load(layout, core, seq);
        if Stamp::of(layout, core, seq)? != stamp {
            // The segment was rewritten during the read, or freed and reused.
            return Err(io::ErrorKind::Interrupted.into());
        }
        match (found, stored) {
            (Err(Unverified::Interrupted), _) => {}
            (Err(Unverified::DamagedAt(position)), _) => {
                self.report(seq, &format!("is damaged at {position}"))
            }
            (Ok(index), Some(stored)) if index == stored => {
                self.schedule(seq, entry.end, PERIOD, true);
                File::open(file::path(layout, core, seq))?.set_modified(SystemTime::now())?;
            }
            (Ok(index), Some(stored))
                if entry.is_indexed && index.first_header == stored.first_header =>
            {
                self.report(seq, "contradicts its index");
            }
            (Ok(index), _) => {
                // Sync the segment before indexing it: a killed broker's last writes can be readable but not yet
                // durable.
                File::open(layout.segment(core, seq))?.sync_all()?;
                let is_stored = self.store(seq, &index, stamp);
                self.schedule(seq, entry.end, PERIOD, is_stored);
            }
        }
        Ok(())
    }

    /// Handles a segment without a file. A segment is listed in the `freed` file before its own file is removed, so an
    /// unlisted segment is lost.
    fn on_missing(&mut self, seq: u64) -> io::Result<()> {
        let DataDir { layout, meta, .. } = &*self.data_dir;
        let (freed, _) = read_freed(layout, &meta.uuid, self.core).map_err(io::Error::other)?;
        match freed.run_of(seq) {
            Some(_) => self.forget(seq),
            None => self.report(seq, "is missing"),
        }
        Ok(())
    }

    /// Verifies a segment's checksums within the scrub's share of the disk, and handles notices in the pauses.
    fn read(
        &mut self,
        seq: u64,
        entry: Entry,
        is_urgent: bool,
    ) -> io::Result<Result<SegmentIndex, Unverified>> {
        let (uuid, path) = (
            self.data_dir.meta.uuid,
            self.data_dir.layout.segment(self.core, seq),
        );
        let mut window = Window::new(Box::new(FileSource::new(&path)?));
        window.read_ahead = READ_BYTES;
        let stored: u64 = self.segments.values().map(|it| it.end).sum();
        let bytes_per_s = self.min_bytes_per_s.max(stored / PERIOD.as_secs());
        let mut share = DiskShare::new(self.foreground.usage());
        share.set_weights(1, FOREGROUND_WEIGHT);
        share.set_rate(Some(Rate::new(bytes_per_s, LATENCY_GOAL, Duration::ZERO)));
        let (began, mut counted, mut paced) = (Instant::now(), 0, 0);
        let found = verify(&uuid, self.core, seq, entry.end, &mut window, |bytes| {
            self.gauges
                .bytes
                .fetch_add(bytes - counted, Ordering::Relaxed);
            // Pause after every `READ_BYTES`, and also after the first group or frame, so that tiny segments are paced
            // too.
            if std::mem::replace(&mut counted, bytes) > 0 && bytes - paced < READ_BYTES as u64 {
                return true;
            }
            if is_urgent || !self.urgent.is_empty() {
                share.set_rate(None);
                share.set_weights(FOREGROUND_WEIGHT / 4, FOREGROUND_WEIGHT);
            }
            share.charge((bytes - paced).max(READ_BYTES as u64), began.elapsed());
            paced = bytes;
            while self.take_notice(Instant::now()) {}
            while let Some(wait) = share.poll_wait(self.foreground.usage(), began.elapsed()) {
                self.take_notice(Instant::now() + wait);
                if self.stopped {
                    break;
                }
            }
            !self.stopped && self.segments.get(&seq) == Some(&entry)
        });
        window.check(&path).map_err(io::Error::other)?;
        Ok(found)
    }

    fn report(&mut self, seq: u64, what: &str) {
        let (layout, core) = (&self.data_dir.layout, self.core);
        file::revoke(layout, core, seq);
        let detail = format!("{} {what}", layout.segment(core, seq).display());
        tracing::error!(
            core,
            detail,
            remedy = ScrubStatus::REMEDY,
            "the scrub found damage"
        );
        self.gauges.damaged().insert((core, seq), detail);
        self.set(seq, None);
    }
}
