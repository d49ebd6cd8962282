//! The storage of a real core: io_uring, with a task for each read from disk.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use storage_uring::{
    AppendError, Completion, ControlEvent, LogError, LogName, LogRef, LogView, ReadBatch,
    ReadError, Retention, StorageStats,
};

use crate::driver::core::host::Storage;

type FinishedRead = (u64, Result<ReadBatch, ReadError>);

pub(super) struct Disk {
    pub logs: storage_uring::Storage,
    pub finished_reads: Rc<RefCell<VecDeque<FinishedRead>>>,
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

    fn poll_read(&self) -> Option<FinishedRead> {
        self.finished_reads.borrow_mut().pop_front()
    }

    fn open_log(&self, name: &LogName) -> Result<LogRef, LogError> {
        self.logs.open_log(name)
    }

    fn holds(&self, name: &LogName) -> bool {
        self.logs.holds(name)
    }

    fn recovered_logs(&self) -> Vec<LogName> {
        self.logs.recovered_logs()
    }

    fn append<'a>(
        &self,
        log: LogRef,
        generation: u64,
        now_us: u64,
        payloads: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        token: u64,
    ) -> Result<Range<u64>, AppendError> {
        self.logs.append(log, generation, now_us, payloads, token)
    }

    fn control(
        &self,
        log: LogRef,
        event: ControlEvent<'_>,
        now_us: u64,
        token: u64,
    ) -> Result<(), AppendError> {
        self.logs.control(log, event, now_us, token)
    }

    fn note_commit(&self, log: LogRef, offset: u64) {
        self.logs.note_commit(log, offset)
    }

    fn kick(&self) {
        self.logs.kick()
    }

    fn poll_completions(&self, out: &mut Vec<Completion>) {
        self.logs.poll_completions(out)
    }

    fn read_recent(&self, log: LogRef, from: u64, max_bytes: usize) -> Option<ReadBatch> {
        self.logs.read_recent(log, from, max_bytes)
    }

    fn set_retention(&self, log: LogRef, retention: Retention) {
        self.logs.set_retention(log, retention)
    }

    fn set_retention_bound(&self, log: LogRef, below: u64) {
        self.logs.set_retention_bound(log, below)
    }

    fn poll_raised(&self, out: &mut Vec<LogRef>) {
        self.logs.poll_raised(out)
    }

    fn base(&self, log: LogRef) -> u64 {
        self.logs.base(log)
    }

    fn tail(&self, log: LogRef) -> u64 {
        self.logs.tail(log)
    }

    fn durable_tail(&self, log: LogRef) -> u64 {
        self.logs.durable_tail(log)
    }

    fn is_settled(&self, log: LogRef) -> bool {
        self.logs.is_settled(log)
    }

    fn state(&self, log: LogRef) -> LogView {
        self.logs.state(log)
    }

    fn queue_depth(&self) -> usize {
        self.logs.queue_depth()
    }

    fn queued_bytes(&self) -> usize {
        self.logs.queued_bytes()
    }

    fn stats(&self) -> StorageStats {
        self.logs.stats()
    }

    fn damage(&self, log: LogRef) -> Option<String> {
        self.logs.damage(log)
    }

    fn damaged_logs(&self) -> Vec<(LogName, String)> {
        self.logs.damaged_logs()
    }

    fn unattributed_loss(&self) -> Option<String> {
        self.logs.unattributed_loss()
    }

    fn failure(&self) -> Option<String> {
        self.logs.failure()
    }

    fn fail(&self, reason: String) {
        self.logs.fail(reason)
    }
}
