//! Rewriting a segment: the new file is written beside the old one, synced, read back, and renamed over it. A file
//! for which readers wait is verified as it is written instead, which saves them a third of the device's reads.
//!
//! The segment thread works in steps, and between them serves the core's requests for new segments and for freeing old
//! ones. It takes the share of the disk that its debt gives it (`disk_share`).
//! If the disk has no room for a new file, the rewrite overwrites a spare, and the old file takes that spare's place.
//! The file of a failed attempt is removed, by the next start at the latest.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::files::write_aligned;
use super::recycling::OldFile;
use super::{PoolEvent, RewrittenSegment, TICK, Worker};
use crate::atomic_file::lacks_space;
use crate::disk_share::{DiskShare, FOREGROUND_WEIGHT, MAX_WEIGHT};
use crate::error::StorageError;
use crate::faults::FaultOp;
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::own_blocks::own_bytes;
use crate::recovery::{FileSource, Window};
use crate::rewrite::{
    RewriteFault, RewriteJob, RewritePlan, RewriteTotals, Rewriter, STEP_BYTES, Verified, Verifier,
    read_back,
};
use crate::segment_index::file::Stamp;

/// Free space that a rewrite must leave. It may use the reserve, because it frees more than it takes, but must not
/// fill the file system.
const FREE_BYTES_LEFT: u64 = 256 << 10;

/// The file that the last rewrite replaced.
pub(super) struct Replaced {
    file: File,
    link: Option<OldFile>,
    /// When it may be closed; `None` while the core reads it.
    pub due: Option<Instant>,
}

/// Why a rewrite failed.
enum Fault {
    /// The segment is damaged, holds too much needed data to be worth rewriting, or is too large for the free space.
    Segment(RewriteFault),
    /// The disk is too full to regroup, or the thread is stopping.
    Interrupted,
    Io(io::Error),
    /// The directory sync after the rename failed, so a power cut may leave the old file or the new one. This fails the
    /// core log, which cannot go on without knowing which file recovery will find.
    Directory(io::Error),
}

impl Fault {
    fn lacks_room(&self) -> bool {
        match self {
            Self::Segment(fault) => *fault == RewriteFault::NoRoom,
            Self::Io(error) => lacks_space(error),
            Self::Interrupted | Self::Directory(_) => false,
        }
    }
}

impl From<RewriteFault> for Fault {
    fn from(fault: RewriteFault) -> Self {
        Self::Segment(fault)
    }
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl Worker {
    /// Whether there is space for a spare. A freed segment's file can be recycled even on a full disk.
    fn can_make_spares(&self) -> bool {
        !self.gauges.no_space.load(Ordering::Relaxed) || !self.to_erase.is_empty()
    }

    fn is_waited_for(&self) -> bool {
        self.pending > 0 && self.spares.is_empty() && self.can_make_spares()
    }

    /// While the core waits for a segment that cannot be created, sends it `NoSpace` once per `TICK`. The core then
    /// fails the appends that have waited too long.
    fn notify_no_space(&mut self, told: &mut Option<Instant>) {
        if told.is_some_and(|told| told.elapsed() < TICK) {
            return;
        }
        *told = Some(Instant::now());
        self.check_free_space();
        if self.pending > 0 && self.spares.is_empty() && !self.can_make_spares() {
            self.notify(PoolEvent::NoSpace);
        }
    }

    /// Closes the replaced file a moment after the core has switched to the new one. The last close frees the file's
    /// blocks, which is slow, so it should happen on this thread.
    pub(super) fn close_replaced_when_due(&mut self, now: Instant) {
        let due = self.replaced.as_ref().and_then(|replaced| replaced.due);
        if due.is_some_and(|due| due <= now) {
            self.close_replaced();
        }
    }

    pub(super) fn close_replaced(&mut self) {
        let Some(Replaced { file, link, .. }) = self.replaced.take() else {
            return;
        };
        drop(file);
        if let Some(Err(error)) = link.map(|old| self.release_replaced(old)) {
            tracing::error!(core = self.config.core, %error, "the old file of a rewritten segment stays until the next start");
        }
    }

    pub(super) fn rewrite(&mut self, job: &RewriteJob) {
        let plan = &job.plan;
        let (core, seq) = (self.config.core, plan.segment);
        let layout = &self.config.data_dir.layout;
        let (old, new) = (layout.segment(core, seq), layout.rewriting(core, seq));
        // Remove what an earlier attempt may have left.
        drop(std::fs::remove_file(&new));
        let mut rewritten = self.write_and_replace(job, &old, &new);
        if rewritten.as_ref().is_err_and(Fault::lacks_room) && self.lend_spare(plan, &old, &new) {
            rewritten = self.write_and_replace(job, &old, &new);
            // A file system that copies on write gains room only by the removal of the spare.
            let is_refused =
                |fault: &Fault| matches!(fault, Fault::Io(error) if lacks_space(error));
            if rewritten.as_ref().is_err_and(|fault| !is_refused(fault)) {
                // If this fails, the file is removed below.
                drop(self.keep_for_rewrite(&new));
            }
        }
        let fault = match rewritten {
            Ok(rewritten) => return self.notify(PoolEvent::Rewritten(Box::new(rewritten))),
            Err(fault) => fault,
        };
        if !matches!(fault, Fault::Directory(_)) {
            // If this fails, the next start removes the file.
            drop(std::fs::remove_file(&new));
        }
        if !matches!(
            fault,
            Fault::Interrupted | Fault::Segment(RewriteFault::NotWorth | RewriteFault::NoRoom)
        ) {
            self.gauges.rewrite_failures.fetch_add(1, Ordering::Relaxed);
        }
        let fault = match fault {
            Fault::Segment(fault) => {
                if let RewriteFault::Source(reason) = fault {
                    tracing::error!(
                        core,
                        segment = seq,
                        reason,
                        "a segment is damaged and is not rewritten; that is tried again after a repair of this core's logs, \
                         and otherwise the segment stays whole until none of its records is needed"
                    );
                }
                if fault == RewriteFault::NoRoom && plan.frees_space() {
                    let bytes = plan.expected_bytes + FREE_BYTES_LEFT;
                    let error = format!(
                        "its remaining records have to be copied; free {bytes} bytes on the file system"
                    );
                    self.warn_of_owed_space(seq, "rewritten", error);
                }
                Some(fault)
            }
            Fault::Interrupted => None,
            Fault::Io(error) => {
                self.warn_of_owed_space(seq, "rewritten", error);
                None
            }
            Fault::Directory(error) => return self.on_directory_error(&error),
        };
        self.notify(PoolEvent::NotRewritten { seq, fault });
    }

    /// Gives a spare the name `new`, so that the rewrite of `old` needs no free block. Returns false if there is none.
    fn lend_spare(&mut self, plan: &RewritePlan, old: &Path, new: &Path) -> bool {
        // A small file would return too little to take the spare's place.
        if !plan.frees_space() || own_bytes(old) <= self.large_reserve_file_bytes() {
            return false;
        }
        // The old file of the previous rewrite may be the only spare.
        if let Some(due) = self.replaced.as_ref().and_then(|replaced| replaced.due) {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            self.close_replaced();
        }
        let spare = self.take_spare_file();
        spare.is_some_and(|spare| std::fs::rename(spare, new).is_ok())
    }

    /// `new` is missing, or is a spare.
    fn write_and_replace(
        &mut self,
        job: &RewriteJob,
        old: &Path,
        new: &Path,
    ) -> Result<RewrittenSegment, Fault> {
        let plan = &job.plan;
        let spare_bytes = own_bytes(new);
        if plan.expected_bytes > spare_bytes {
            self.check_room(plan, plan.expected_bytes - spare_bytes)?;
        }
        let replaced = File::open(old)?;
        let file = self.open(new, !new.exists(), false)?;
        let commits = self.meter.recent(Instant::now(), &self.gauges);
        let transfer_bytes = commits.transfer_bytes();
        let is_awaited = !plan.frees_space() && self.gauges.has_read_demand.load(Ordering::Relaxed);
        let mut verifier = is_awaited.then(|| Verifier::new(self.config.data_dir.meta.uuid, plan));
        let verify = |bytes: &[u8]| {
            verifier
                .as_mut()
                .map_or(Some(()), |verifier| verifier.take(bytes))
        };
        let written = self.write_rewritten(job, old, &file, spare_bytes, transfer_bytes, verify)?;
        self.check_fault(FaultOp::SyncRewritten)?;
        file.sync_all()?;
        let Verified { map, totals, index } = match verifier {
            Some(verifier) => verifier
                .finish(file.metadata()?.len())
                .ok_or_else(not_the_same)?,
            None => self.read_back(plan, new, transfer_bytes)?,
        };
        if totals != written {
            return Err(not_the_same());
        }
        if self.stopped {
            return Err(Fault::Interrupted);
        }
        self.close_replaced();
        let link = self.replace(plan.segment, old, new)?;
        self.replaced = Some(Replaced {
            file: replaced,
            link,
            due: None,
        });
        let stamp = Stamp::of(&self.config.data_dir.layout, self.config.core, plan.segment);
        Ok(RewrittenSegment {
            index: stamp.ok().map(|stamp| Box::new((index, stamp))),
            seq: plan.segment,
            file,
            map,
            totals,
        })
    }

    /// Durably renames `new` over `old`. The old file keeps the name of a spare, if the file system allows that.
    fn replace(&mut self, seq: u64, old: &Path, new: &Path) -> Result<Option<OldFile>, Fault> {
        let fingerprints = self.take_fingerprints(seq);
        let path = self.next_spare_path();
        let is_linked = std::fs::hard_link(old, &path).is_ok();
        if let Err(error) = std::fs::rename(new, old) {
            // If this fails, the next start removes the link.
            drop(std::fs::remove_file(path));
            return Err(error.into());
        }
        self.sync_directory().map_err(Fault::Directory)?;
        Ok(is_linked.then_some(OldFile { path, fingerprints }))
    }

    fn write_rewritten(
        &mut self,
        job: &RewriteJob,
        old: &Path,
        file: &File,
        spare_bytes: u64,
        transfer_bytes: usize,
        mut verify: impl FnMut(&[u8]) -> Option<()>,
    ) -> Result<RewriteTotals, Fault> {
        let plan = &job.plan;
        let uuid = self.config.data_dir.meta.uuid;
        let mut source = open_window(old, transfer_bytes)?;
        let rewriter = Rewriter::new(uuid, self.config.core, job.clone(), &mut source);
        opened(&mut source, old)?;
        let mut rewriter = rewriter?;
        let first_block = rewriter.first_block();
        verify(&first_block).ok_or_else(not_the_same)?;
        write_aligned(file, 0, &first_block)?;
        let mut position = SEGMENT_HEADER_BYTES;
        // When `notify_no_space` last checked the free space. Starts as `None`, so that a core that waits for a segment
        // can get `NoSpace` right after the first step.
        let mut told = None;
        let mut share = self.begin_job();
        loop {
            let io_bytes = rewriter.io_bytes();
            let frames = rewriter.step(&mut source);
            opened(&mut source, old)?;
            let Some(frames) = frames? else {
                // A spare is longer than what was written.
                file.set_len(position)?;
                return Ok(rewriter.into_totals());
            };
            if !frames.is_empty() && position + frames.len() as u64 > spare_bytes {
                self.check_room(plan, frames.len() as u64)?;
            }
            verify(&frames).ok_or_else(not_the_same)?;
            for transfer in frames.chunks(transfer_bytes) {
                write_aligned(file, position, transfer)?;
                position += transfer.len() as u64;
            }
            self.end_rewrite_step(&mut share, plan, rewriter.io_bytes() - io_bytes);
            self.notify_no_space(&mut told);
            let is_urgent = self.gauges.no_space.load(Ordering::Relaxed);
            if self.stopped || is_urgent && !plan.frees_space() {
                return Err(Fault::Interrupted);
            }
        }
    }

    /// Serves the core's requests, and creates a segment if no spare is left. A rewrite that was abandoned for each new
    /// segment would never finish under load.
    fn end_rewrite_step(&mut self, share: &mut DiskShare, plan: &RewritePlan, bytes: u64) {
        let is_urgent = self.gauges.no_space.load(Ordering::Relaxed)
            || plan.frees_space() && self.gauges.low_space.load(Ordering::Relaxed);
        let least_weight = if is_urgent {
            MAX_WEIGHT
        } else if self.gauges.has_read_demand.load(Ordering::Relaxed) {
            // This rewrite, or one that waits behind it, takes the place of the readers' own reads.
            FOREGROUND_WEIGHT
        } else {
            1
        };
        self.end_step(share, bytes, least_weight);
        if self.is_waited_for() && !self.stopped {
            self.add_spare();
            self.serve();
        }
    }

    fn check_room(&self, plan: &RewritePlan, bytes: u64) -> Result<(), Fault> {
        let config = &self.config;
        let left = match plan.frees_space() {
            true => FREE_BYTES_LEFT,
            // A rewrite that only regroups must leave the reserve, and room for every core's next segment.
            false => (config.segment_bytes * u64::from(config.core_count))
                .saturating_add(config.reserve_bytes)
                .max(config.low_space_bytes),
        };
        match self.free_bytes()? < bytes.saturating_add(left) {
            true => Err(Fault::Segment(RewriteFault::NoRoom)),
            false => Ok(()),
        }
    }

    fn read_back(
        &mut self,
        plan: &RewritePlan,
        new: &Path,
        transfer_bytes: usize,
    ) -> Result<Verified, Fault> {
        let mut window = open_window(new, transfer_bytes)?;
        let mut share = self.begin_job();
        let found = read_back(self.config.data_dir.meta.uuid, plan, &mut window, |bytes| {
            self.end_rewrite_step(&mut share, plan, bytes);
        });
        opened(&mut window, new)?;
        found.ok_or_else(not_the_same)
    }
}

/// Reads ahead only one step, so that the reads keep to the pace of the steps.
fn open_window(file: &Path, transfer_bytes: usize) -> io::Result<Window> {
    let mut source = FileSource::new(file)?;
    source.transfer_bytes = transfer_bytes;
    let mut window = Window::new(Box::new(source));
    window.read_ahead = STEP_BYTES;
    Ok(window)
}

fn not_the_same() -> Fault {
    Fault::Io(io::Error::other(
        "the new file does not read back as it was written",
    ))
}

/// Turns a failure to open the file into an I/O fault, so that it is not taken for damage.
fn opened(window: &mut Window, file: &Path) -> Result<(), Fault> {
    match window.check(file) {
        Ok(()) => Ok(()),
        Err(StorageError::Io { source, .. }) => Err(Fault::Io(source)),
        Err(error) => Err(Fault::Io(io::Error::other(error.to_string()))),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::{CLOSE_AFTER, PoolEvent, Request, SegmentPoolConfig};
    use super::*;
    use crate::config::SegmentZeros;
    use crate::datadir::DataDir;
    use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader};
    use crate::format::reuse::Fingerprints;
    use crate::format::rewritten::Rewritten;
    use crate::format::segment::SegmentHeader;

    /// A `Worker` without its thread, a segment with one group, and a plan to rewrite it.
    struct Bench {
        worker: Worker,
        events: crossbeam_channel::Receiver<PoolEvent>,
        job: RewriteJob,
        _dir: tempfile::TempDir,
    }

    fn bench() -> Bench {
        let dir = tempfile::tempdir().expect("a directory");
        let data_dir = Arc::new(DataDir::open(dir.path()).expect("opens"));
        let meta = data_dir.meta;
        let header = SegmentHeader {
            uuid: meta.uuid,
            core: 0,
            core_count: 1,
            seq: 1,
            boot_epoch: meta.boot_epoch,
            segment_bytes: 1 << 20,
            rewritten: None,
        };
        let mut group = vec![0; 4096];
        let sealed = GroupHeader {
            total_len: 4096,
            used_len: GROUP_HEADER_BYTES as u64,
            segment: 1,
            boot_epoch: meta.boot_epoch,
            group: 1,
            ..GroupHeader::default()
        };
        sealed.seal(&meta.uuid, &mut group);
        let mut image = header.encode();
        image.extend(group);
        image.resize(1 << 20, 0);
        std::fs::create_dir_all(data_dir.layout.core(0)).expect("makes it");
        std::fs::write(data_dir.layout.segment(0, 1), image).expect("writes");
        let config = SegmentPoolConfig {
            data_dir,
            core: 0,
            core_count: 1,
            segment_bytes: 1 << 20,
            spares: 2,
            refill_below: 1,
            zeros: SegmentZeros::WhileTheyPay,
            reserve_bytes: 0,
            low_space_bytes: 0,
            direct_io: false,
            o_dsync: true,
            first_seq: 2,
            faults: None,
        };
        let (worker, _, events) = Worker::new(config, Box::new(|| {}));
        let plan = RewritePlan {
            segment: 1,
            whole: Rewritten {
                first_group: 1,
                last_group: 1,
                link: (0, 0),
                end: 8192,
                newest_time_us: 0,
                durable_group: 1,
            },
            logs: Vec::new(),
            file_bytes: 1 << 20,
            expected_bytes: 8192,
            max_bytes: 1 << 19,
        };
        Bench {
            worker,
            events,
            job: Box::new(plan).into(),
            _dir: dir,
        }
    }

    /// The read calls of this thread so far; `None` on a kernel that does not count them.
    fn read_calls() -> Option<u64> {
        let counts = std::fs::read_to_string("/proc/thread-self/io").ok()?;
        let calls = counts.lines().find_map(|line| line.strip_prefix("syscr: "));
        calls?.parse().ok()
    }

    #[test]
    fn a_long_group_is_read_in_several_transfers() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let content = Vec::from_iter((0..262_200u32).flat_map(u32::to_le_bytes));
        std::fs::write(&file, &content).expect("writes");
        let mut window = open_window(file.path(), 32 << 10).expect("opens");
        let before = read_calls();
        assert!(window.get(0, 2 << 20) == content);
        if let Some((before, after)) = before.zip(read_calls()) {
            assert!(after - before > 32, "{before} to {after}");
        }
    }

    #[test]
    fn a_core_that_waits_for_space_is_notified_during_a_rewrite() {
        let mut bench = bench();
        bench.worker.pending = 1;
        bench.worker.gauges.no_space.store(true, Ordering::Relaxed);
        bench.worker.rewrite(&bench.job);
        let events: Vec<PoolEvent> = bench.events.try_iter().collect();
        let [PoolEvent::NoSpace, PoolEvent::Rewritten(done)] = &events[..] else {
            panic!("{events:?}");
        };
        assert_eq!((done.seq, done.totals.file_bytes), (1, 8192));
    }

    #[test]
    fn a_rewrite_creates_the_segment_that_the_core_requests_and_continues() {
        for is_full in [false, true] {
            let mut bench = bench();
            let worker = &mut bench.worker;
            worker.pending = 1;
            if is_full {
                // A freed segment's file can be recycled even on a full disk.
                let used = worker.next_spare_path();
                File::create(&used).expect("creates");
                worker.to_erase.push(used);
                worker.gauges.no_space.store(true, Ordering::Relaxed);
            }
            worker.rewrite(&bench.job);
            let events: Vec<PoolEvent> = bench.events.try_iter().collect();
            assert!(
                matches!(
                    events[..],
                    [PoolEvent::Segment { .. }, PoolEvent::Rewritten(_)]
                ),
                "{events:?}"
            );
        }
    }

    #[test]
    fn rewriting_and_zeroing_wait_only_for_a_busy_core() {
        for (is_busy, zeroes) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut bench = bench();
            let gauges = &bench.worker.gauges;
            gauges.segments_made.store(2, Ordering::Relaxed);
            gauges.foreground.is_busy.store(is_busy, Ordering::Relaxed);
            match zeroes {
                true => bench.worker.add_spare(),
                false => bench.worker.rewrite(&bench.job),
            }
            // The bench has closed the request queue. Only a wait notices that, and then stops the worker.
            assert_eq!(bench.worker.stopped, is_busy);
            assert!(bench.worker.gauges.upkeep_cost.load(Ordering::Relaxed) > 0);
        }
    }

    #[test]
    fn a_rewrite_does_not_wait_for_spares() {
        let mut bench = bench();
        bench.worker.take(Request::Rewrite(bench.job));
        bench.worker.pending = 4;
        // The bench has closed the request queue, so the worker stops when it first waits or pauses.
        bench.worker.run();
        let mut events = bench.events.try_iter();
        assert!(events.any(|it| matches!(it, PoolEvent::Rewritten(_))));
    }

    #[test]
    fn the_thread_holds_the_old_file_longer_than_readers_do() {
        let mut bench = bench();
        bench.worker.rewrite(&bench.job);
        let worker = &mut bench.worker;
        let start = Instant::now();
        worker.close_replaced_when_due(start + CLOSE_AFTER);
        assert!(worker.replaced.is_some(), "readers may have it");
        worker.take(Request::Replaced);
        worker.close_replaced_when_due(start);
        assert!(worker.replaced.is_some(), "and a moment longer");
        worker.close_replaced_when_due(Instant::now() + CLOSE_AFTER);
        assert!(worker.replaced.is_none());
    }

    #[test]
    fn the_old_file_is_reused_unless_somebody_still_reads_it() {
        for is_read in [false, true] {
            let mut bench = bench();
            let layout = bench.worker.config.data_dir.layout.clone();
            let _reader = is_read.then(|| File::open(layout.segment(0, 1)).expect("opens"));
            let worker = &mut bench.worker;
            worker.fingerprints = Some(crossbeam_channel::bounded(1).0);
            worker.store_fingerprints(1, &Fingerprints::of_zeros(1 << 20));
            worker.rewrite(&bench.job);
            worker.close_replaced();
            assert_eq!(worker.spares.is_empty(), is_read);
            assert_eq!(layout.spares(0).expect("lists").is_empty(), is_read);
        }
    }
}
