//! The storage of a real core: io_uring, with a task for each read from disk.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use felix_uring_engine::delegate;
use felix_uring_engine::event_loop::host::Storage;
use storage_uring::offsets::Offsets;
use storage_uring::{
    Append, AppendError, Completion, ControlEvent, LogError, LogName, LogRef, LogView, Loss,
    MachineStats, ReadBatch, ReadError, RecentRecord, Retention, ScrubStatus, StorageStats, Trim,
};

/// Verifying damaged segments rests for this long.
const VERIFY_PAUSE: Duration = Duration::from_millis(500);

type FinishedRead = (u64, Result<ReadBatch, ReadError>);

pub(super) struct Disk {
    pub logs: storage_uring::Storage,
    finished_reads: Rc<RefCell<VecDeque<FinishedRead>>>,
    /// When damaged segments may be verified again; `None` while they are.
    verify_from: Rc<Cell<Option<Instant>>>,
}

impl Disk {
    pub(super) fn new(logs: storage_uring::Storage) -> Self {
        Self {
            logs,
            finished_reads: Rc::default(),
            verify_from: Rc::new(Cell::new(Some(Instant::now()))),
        }
    }
}

impl Storage for Disk {
    fn start_read(&self, log: LogRef, from: u64, max_bytes: usize, ticket: u64) {
        let (logs, finished) = (self.logs.clone(), Rc::clone(&self.finished_reads));
        shard_executor::rt::spawn_local(async move {
            let result = logs.read(log, from, max_bytes).await;
            finished.borrow_mut().push_back((ticket, result));
            logs.signal().set();
        })
        .detach();
    }

    fn verify_damaged_segments(&self) {
        if self
            .verify_from
            .get()
            .is_none_or(|from| Instant::now() < from)
        {
            return;
        }
        self.verify_from.set(None);
        let (logs, from) = (self.logs.clone(), Rc::clone(&self.verify_from));
        shard_executor::rt::spawn_local(async move {
            logs.verify_damaged_segments().await;
            from.set(Some(Instant::now() + VERIFY_PAUSE));
        })
        .detach();
    }

    fn poll_read(&self) -> Option<FinishedRead> {
        self.finished_reads.borrow_mut().pop_front()
    }

    fn append<'a>(
        &self,
        append: Append<'_, impl ExactSizeIterator<Item = &'a [u8]> + Clone>,
    ) -> Result<Range<u64>, AppendError> {
        self.logs.append(append)
    }

    fn patch<'a>(
        &self,
        at: (LogRef, u64),
        time_us: u64,
        payloads: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        labels: &[(usize, &[u8])],
        token: u64,
    ) -> Result<(), AppendError> {
        self.logs.patch(at, time_us, payloads, labels, token)
    }

    fn stats(&self) -> StorageStats {
        self.logs.quick_stats()
    }

    delegate! {
        to logs;
        fn open_log(&self, name: &LogName) -> Result<LogRef, LogError>;
        fn holds(&self, name: &LogName) -> bool;
        fn recovered_logs(&self) -> Vec<LogName>;
        fn close_log(&self, log: LogRef, now_us: u64) -> bool;
        fn control(
            &self, log: LogRef, event: ControlEvent<'_>, now_us: u64, token: u64
        ) -> Result<(), AppendError>;
        fn note_commit(&self, log: LogRef, offset: u64);
        fn set_commit_interval_us(&self, interval_us: u32);
        fn kick(&self);
        fn poll_completions(&self, out: &mut Vec<Completion>);
        fn read_recent_range(&self, log: LogRef, offsets: Range<u64>, max_bytes: usize) -> Option<ReadBatch>;
        fn is_newest_within(&self, log: LogRef, from: u64, max_bytes: usize) -> bool;
        fn visit_newest(
            &self, log: LogRef, from: u64, max_bytes: usize, each: impl FnMut(RecentRecord<'_>)
        ) -> Option<u64>;
        fn set_retention(&self, log: LogRef, retention: Retention);
        fn set_retention_bound(&self, log: LogRef, below: u64);
        fn retention(&self, log: LogRef) -> Retention;
        fn set_retention_time(&self, time_us: u64);
        fn retention_due(&self, log: LogRef) -> u64;
        fn hold_retention(&self, log: LogRef, from: u64);
        fn pin_retention(&self, log: LogRef, from: u64);
        fn exempt_from_limit(&self, log: LogRef, bytes: u64);
        fn bytes_from(&self, log: LogRef, offset: u64) -> u64;
        fn stored_bytes(&self, log: LogRef) -> u64;
        fn is_out_of_segments(&self) -> bool;
        fn is_full(&self) -> bool;
        fn loss(&self, log: LogRef) -> Option<Loss>;
        fn reopen(&self, log: LogRef, tail: u64) -> bool;
        fn unreadable(&self, log: LogRef) -> Vec<Range<u64>>;
        fn take_failed(&self, log: LogRef) -> Offsets;
        fn on_known_logs_opened(&self);
        fn take_trim(&self, log: LogRef) -> Option<Trim>;
        fn poll_raised(&self, out: &mut Vec<LogRef>);
        fn base(&self, log: LogRef) -> u64;
        fn tail(&self, log: LogRef) -> u64;
        fn durable_tail(&self, log: LogRef) -> u64;
        fn is_settled(&self, log: LogRef) -> bool;
        fn state(&self, log: LogRef) -> LogView;
        fn queue_depth(&self) -> usize;
        fn queued_bytes(&self) -> usize;
        fn max_queued_bytes(&self) -> usize;
        fn undos(&self) -> u64;
        fn device_writes(&self) -> u64;
        fn machine_stats(&self) -> MachineStats;
        fn damage(&self, log: LogRef) -> Option<String>;
        fn damaged_logs(&self) -> Vec<(LogName, String)>;
        fn owed_bytes(&self) -> u64;
        fn shortage(&self) -> Option<storage_uring::Shortage>;
        fn upkeep_holds(&self) -> u64;
        fn scrub_status(&self) -> ScrubStatus;
        fn unattributed_loss(&self) -> Option<String>;
        fn failure(&self) -> Option<String>;
        fn fail(&self, reason: String);
    }
}
