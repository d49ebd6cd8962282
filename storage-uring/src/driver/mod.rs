//! The driver: one core's storage over the io_uring of the core's executor.
//!
//! Carries out the commit machine's actions, feeds the results back, and serves reads. The machine alone decides what
//! goes into each commit group. Tasks of the executor wait for results and for the helper threads.
//!
//! Invariants: single-threaded; no call blocks on the device; I/O results are processed in `turn`, which every public
//! method that depends on them calls.

mod ahead;
mod blocks;
mod core;
mod damage;
mod device_queue;
mod fetch;
mod opener;
mod read;
mod reading;
mod repaired;
mod retired;
mod rewriting;
mod ring;

use std::cell::{OnceCell, Ref, RefCell, RefMut};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use shard_executor::Signal;
use shard_executor::rt::{EventFd, IoQueue, Task, spawn_local, yield_if_needed, yield_now};

use crate::config::StorageConfig;
use crate::error::{AppendError, LogError, ReadError, StorageError};
use crate::fair_queue::LATENCY_GOAL;
use crate::machine::{
    Append, CommitMachine, Completion, ControlEvent, LogRef, LogView, ReadBatch, Retention, Trim,
};
use crate::name::LogName;
use crate::recovery::{RecoveredSet, RecoveryReport};
use crate::stats::{ScrubStatus, StorageStats};
use core::Core;

/// Interval between two runs of the reclaim sweep.
const RECLAIM_TICK: Duration = Duration::from_millis(200);

struct Shared {
    core: RefCell<Core>,
    /// Set when *completions*, the outcomes of appends and control events, are waiting to be polled.
    completions: Signal,
    /// Set after a result, a helper thread or a timer has caused a `turn`. `open` and `close` wait on it.
    progress: Signal,
    watcher: RefCell<Option<Task<()>>>,
    /// Cancelled when the storage is dropped.
    reaper: OnceCell<Task<()>>,
}

/// One core's storage. Clones share it, and it cannot leave its core.
#[derive(Clone)]
pub struct Storage {
    shared: Rc<Shared>,
}

impl Storage {
    /// Opens the core log of `config.core_index` after recovery. Waits until the first segment is ready or the disk is
    /// known to be full: a full disk does not keep a broker from serving reads.
    pub async fn open(
        config: StorageConfig,
        recovered: Arc<RecoveredSet>,
    ) -> Result<Self, StorageError> {
        config.check()?;
        let mut core = Core::open(config, recovered)?;
        core.adopt_logs();
        let eventfd = core.ring.clone_eventfd().and_then(EventFd::new);
        let eventfd = eventfd.map_err(StorageError::Ring)?;
        let queue = Rc::clone(&core.ring.queue);
        let shared = Rc::new(Shared {
            core: RefCell::new(core),
            completions: Signal::new(),
            progress: Signal::new(),
            watcher: RefCell::new(None),
            reaper: OnceCell::new(),
        });
        let watcher = spawn_local(watch(eventfd, Rc::downgrade(&shared)));
        *shared.watcher.borrow_mut() = Some(watcher);
        shared
            .reaper
            .get_or_init(|| spawn_local(reap(queue, Rc::downgrade(&shared))));
        spawn_local(reclaim(Rc::downgrade(&shared))).detach();
        let storage = Self { shared };
        loop {
            storage.kick();
            if storage.shared.core.borrow().has_pool_event {
                break;
            }
            storage.shared.progress.wait_take().await;
        }
        Ok(storage)
    }

    /// What recovery found, over all cores.
    pub fn recovery_report(&self) -> RecoveryReport {
        self.shared.core.borrow().recovered.report().clone()
    }

    /// Opens a log; an empty one when it was never written. No I/O.
    pub fn open_log(&self, name: &LogName) -> Result<LogRef, LogError> {
        self.shared.core.borrow_mut().open_log(name)
    }

    /// Names of the logs that recovery found, on any core. After the number of cores has changed, each core must open
    /// the logs that it now owns: a log's segments cannot be freed until it is open. After
    /// [`RecoveredSet::assign_logs`], only this core's are listed.
    pub fn recovered_logs(&self) -> Vec<LogName> {
        let core = self.shared.core.borrow();
        let assigned = core.recovered.assigned_to(core.config.core_index);
        let mut names = assigned.unwrap_or_else(|| core.recovered.log_names());
        names.retain(|name| core.recovered.knows(name));
        names
    }

    /// See [`CommitMachine::close_log`]. `now_us` is the wall time, in microseconds since 1970.
    pub fn close_log(&self, log: LogRef, now_us: u64) -> bool {
        self.shared.core.borrow_mut().close_log(log, now_us)
    }

    /// The name and damage of each open log that recovery refused or in which a read found damage.
    pub fn damaged_logs(&self) -> Vec<(LogName, String)> {
        self.shared.core.borrow().damaged_logs()
    }

    /// Disk space, in bytes, that this core has yet to return by freeing and rewriting segments.
    pub fn owed_bytes(&self) -> u64 {
        self.machine().owed_bytes()
    }

    /// How many write operations the device has answered. A large append takes many.
    pub fn device_writes(&self) -> u64 {
        self.machine().device_writes()
    }

    /// How often commits were held back because segments were freed too slowly.
    pub fn upkeep_holds(&self) -> u64 {
        self.machine().upkeep_holds()
    }

    /// Progress and findings of the scrub. Core 0 also reports on the core logs left over from a run with more cores.
    pub fn scrub_status(&self) -> ScrubStatus {
        let scrub = &self.shared.core.borrow().scrub;
        let damaged_segments = scrub.damaged().values().cloned().collect();
        ScrubStatus {
            bytes: scrub.bytes.load(Ordering::Relaxed),
            unindexed_segments: scrub.unindexed.load(Ordering::Relaxed),
            damaged_segments,
        }
    }

    /// Describes lost data that recovery could not attribute to a log, if there is any. This core then refuses every
    /// log that recovery did not find, because the lost data may have been that log's, until
    /// [`Self::on_known_logs_opened`].
    pub fn unattributed_loss(&self) -> Option<String> {
        let core = self.shared.core.borrow();
        let seed = core
            .recovered
            .unknown_seed(core.config.core_index, Some(core.config.core_count));
        seed.damage.as_deref().map(str::to_owned)
    }

    /// The most operations that may be in the kernel at once.
    pub fn queue_depth(&self) -> usize {
        self.shared.core.borrow().ring.depth
    }

    /// Queues records and returns their offsets. Never blocks; copies each payload once, and starts a commit if
    /// `early_commit_bytes` are queued and `commits_in_flight` allows. Call `kick` after a batch of appends.
    pub fn append<'a>(
        &self,
        append: Append<'_, impl ExactSizeIterator<Item = &'a [u8]> + Clone>,
    ) -> Result<Range<u64>, AppendError> {
        let mut core = self.shared.core.borrow_mut();
        let now_us = core.append_time_us();
        let range = core.machine.append(append, now_us)?;
        if core.has_early_commit() {
            drop(core);
            self.kick();
        }
        Ok(range)
    }

    /// Whether no further segment can be created without the reserve. The existing ones may still have room.
    pub fn is_out_of_segments(&self) -> bool {
        self.machine().is_out_of_segments()
    }

    /// Why no new segment file can be created now. Prewritten segments may still take appends.
    pub fn shortage(&self) -> Option<crate::Shortage> {
        self.shared.core.borrow().pool.gauges.shortage()
    }

    /// Whether appends that may not use the reserve are refused for lack of space.
    pub fn is_full(&self) -> bool {
        self.machine().is_full()
    }

    /// Bytes of a log's records on disk. Retention lowers it a segment at a time.
    pub fn stored_bytes(&self, log: LogRef) -> u64 {
        self.machine().stored_bytes(log)
    }

    /// Queues an event of the log, such as a truncation, in order with the log's appends. Its outcome comes as a
    /// completion with `token` and an empty range of offsets. `now_us` is stored as the event's time.
    pub fn control(
        &self,
        log: LogRef,
        event: ControlEvent<'_>,
        now_us: u64,
        token: u64,
    ) -> Result<(), AppendError> {
        let mut core = self.shared.core.borrow_mut();
        let now = core.now_us();
        core.machine.push_control(log, event, now_us, now, token)
    }

    /// Raises the commit offset of a log, at most to its durable tail. No I/O: it is stored with a later commit group
    /// and at an orderly stop. A truncation lowers it to the new tail; [`ControlEvent::Place`] resets it to 0.
    pub fn note_commit(&self, log: LogRef, offset: u64) {
        self.machine_mut().note_commit(log, offset);
    }

    /// Keeps small commits so many microseconds apart while appends are frequent; see
    /// [`CommitMachine::set_commit_interval_us`](crate::machine::CommitMachine::set_commit_interval_us).
    pub fn set_commit_interval_us(&self, interval_us: u32) {
        self.machine_mut().set_commit_interval_us(interval_us);
    }

    /// Starts writing the commit groups that are due, as far as `commits_in_flight` allows.
    pub fn kick(&self) {
        turn(&self.shared);
    }

    /// Moves the waiting completions to the end of `out`, in append order.
    pub fn poll_completions(&self, out: &mut Vec<Completion>) {
        self.kick();
        self.machine_mut().take_completions(out);
    }

    /// A signal that is set when completions are waiting.
    pub fn signal(&self) -> Signal {
        self.shared.completions.clone()
    }

    /// What recovery found wrong with a log; `None` for one that can be used. A damaged log accepts only
    /// [`ControlEvent::Place`], which discards its records so that it can be rebuilt from another replica.
    pub fn damage(&self, log: LogRef) -> Option<String> {
        self.machine().damage(log).map(str::to_owned)
    }

    /// One past the last appended record, durable or not.
    pub fn tail(&self, log: LogRef) -> u64 {
        self.machine().tail(log)
    }

    /// The log start offset: the first offset that is not trimmed.
    pub fn base(&self, log: LogRef) -> u64 {
        self.machine().base(log)
    }

    /// One past the last durable record. While a *truncate* or *place* event is pending, this excludes the records that
    /// the event drops and those appended after it.
    pub fn durable_tail(&self, log: LogRef) -> u64 {
        self.machine().durable_tail(log)
    }

    /// Whether the log has no pending records or events, so that [`Self::state`] describes what is on disk.
    pub fn is_settled(&self, log: LogRef) -> bool {
        self.machine().is_settled(log)
    }

    /// A log's base, tail, durable tail and accepted generation, and a copy of its generation history.
    pub fn state(&self, log: LogRef) -> LogView {
        self.machine().view(log)
    }

    /// Whether a log of this name is open on this core.
    pub fn holds(&self, name: &LogName) -> bool {
        matches!(self.machine().find_log(name), Ok(Some(_)))
    }

    /// Turns regrouping on: a sealed segment in which small records of several logs alternate is rewritten once,
    /// grouped by log, when its newest record is `delay` old. That makes one log cheap to read alone. `None`, the
    /// default, turns it off.
    pub fn regroup_after(&self, delay: Option<Duration>) {
        let delay_us = delay.map(|it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX));
        self.machine_mut().regroup_after(delay_us);
    }

    /// Sets how long records of a log are kept. The default is forever.
    pub fn set_retention(&self, log: LogRef, retention: Retention) {
        self.machine_mut().set_retention(log, retention);
    }

    /// Sets [`Retention::below`], the offset from which nothing of the log is trimmed, and leaves the age and byte
    /// limits as they are.
    pub fn set_retention_bound(&self, log: LogRef, below: u64) {
        let retention = self.retention(log);
        self.set_retention(log, Retention { below, ..retention });
    }

    /// How long records of a log are kept.
    pub fn retention(&self, log: LogRef) -> Retention {
        self.machine().retention(log)
    }

    /// Sets the clock of age-based retention, in microseconds since 1970; it then advances with the monotonic clock.
    /// Until the first call, retention uses the wall clock.
    pub fn set_retention_time(&self, time_us: u64) {
        self.shared.core.borrow_mut().set_retention_time(time_us);
    }

    /// The offset up to which the age and byte limits alone would trim a log, as of the latest sweep. Ignores
    /// `Retention::below` and `hold_retention`.
    pub fn retention_due(&self, log: LogRef) -> u64 {
        self.machine().retention_due(log)
    }

    /// Keeps retention from trimming at or above `from`, even if `Retention::below` allows it.
    pub fn hold_retention(&self, log: LogRef, from: u64) {
        self.machine_mut().hold_retention(log, from);
    }

    /// Like [`Self::hold_retention`], for a reader. The lower of the two offsets applies.
    pub fn pin_retention(&self, log: LogRef, from: u64) {
        self.machine_mut().pin_retention(log, from);
    }

    /// Sets how many bytes of the log do not count towards its retention limit in bytes, such as those of copy records.
    pub fn exempt_from_limit(&self, log: LogRef, bytes: u64) {
        self.machine_mut().exempt_from_limit(log, bytes);
    }

    /// An upper bound on the bytes that the log holds from `offset` on. The cost grows with the number of segments.
    pub fn bytes_from(&self, log: LogRef, offset: u64) -> u64 {
        self.machine().bytes_from(log, offset)
    }

    /// The offsets that retention has durably trimmed from a log since the last call, and whether by age or by size.
    pub fn take_trim(&self, log: LogRef) -> Option<Trim> {
        self.machine_mut().take_trim(log)
    }

    /// Adds to `out`, once each, the logs whose base has durably risen since the last call, by retention or through
    /// `control`.
    pub fn poll_raised(&self, out: &mut Vec<LogRef>) {
        let mut core = self.shared.core.borrow_mut();
        out.extend(std::iter::from_fn(|| core.machine.poll_raised()));
    }

    /// Durable records from memory; `None` when they are not there.
    pub fn read_recent(&self, log: LogRef, from: u64, max_bytes: usize) -> Option<ReadBatch> {
        self.machine().read_recent(log, from, max_bytes)
    }

    /// [`Self::read_recent`] that returns no record beyond `offsets`.
    pub fn read_recent_range(
        &self,
        log: LogRef,
        offsets: Range<u64>,
        max_bytes: usize,
    ) -> Option<ReadBatch> {
        self.machine().read_recent_range(log, offsets, max_bytes)
    }

    /// See [`CommitMachine::visit_newest`]. `each` must not use the storage.
    #[inline]
    pub fn visit_newest(
        &self,
        log: LogRef,
        from: u64,
        max_bytes: usize,
        each: impl FnMut(crate::RecentRecord<'_>),
    ) -> Option<u64> {
        self.machine().visit_newest(log, from, max_bytes, each)
    }

    /// See [`CommitMachine::is_newest_within`].
    #[inline]
    pub fn is_newest_within(&self, log: LogRef, from: u64, max_bytes: usize) -> bool {
        self.machine().is_newest_within(log, from, max_bytes)
    }

    /// Reads durable records from `from` on: at least one, unless `from` is the durable tail. May return less than
    /// `max_bytes`; continue at `next_offset`.
    pub async fn read(
        &self,
        log: LogRef,
        from: u64,
        max_bytes: usize,
    ) -> Result<ReadBatch, ReadError> {
        let batch = read::read(&self.shared, log, from, max_bytes).await?;
        self.machine_mut()
            .forget_unreadable(log, from..batch.next_offset);
        Ok(batch)
    }

    /// Registers `observer` to be called with the duration of each commit group's write, in microseconds. `observer`
    /// must not use the storage.
    pub fn observe_commits(&self, observer: Box<dyn Fn(u64) + Send + Sync>) {
        self.machine_mut().commit_observer = Some(observer);
    }

    /// Counters and gauges.
    pub fn stats(&self) -> StorageStats {
        self.shared.core.borrow().stats()
    }

    /// The same without `index_entries`, which takes a visit to every log.
    pub fn quick_stats(&self) -> StorageStats {
        self.shared.core.borrow().quick_stats()
    }

    /// How often a full disk caused an undo ([`MachineStats::undos`](crate::MachineStats::undos)); cheaper than
    /// `stats`.
    pub fn undos(&self) -> u64 {
        self.machine().stats().undos
    }

    /// The commit machine's counters ([`StorageStats::machine`]). Unlike `stats`, this does not visit every log.
    pub fn machine_stats(&self) -> crate::MachineStats {
        self.machine().stats().clone()
    }

    /// The appended bytes that are not yet durable: queued or being written.
    pub fn queued_bytes(&self) -> usize {
        self.machine().queued_bytes()
    }

    /// The limit on `queued_bytes`, beyond which appends are refused as overloaded.
    pub fn max_queued_bytes(&self) -> usize {
        self.machine().max_queued_bytes()
    }

    /// The number of durable commit groups and their bytes; cheaper than calling `stats`.
    pub fn committed(&self) -> (u64, u64) {
        let core = self.shared.core.borrow();
        let stats = core.machine.stats();
        (stats.commits, stats.committed_bytes)
    }

    /// Why the core log failed, if it did.
    pub fn failure(&self) -> Option<String> {
        self.machine().failure().map(str::to_owned)
    }

    /// Fails the core log for an external reason: every pending append fails, and new ones are refused until a
    /// restart.
    pub fn fail(&self, reason: String) {
        self.machine_mut().fail(reason);
        self.kick();
    }

    /// Commits everything queued and writes the closing group. Completions can still be polled afterwards.
    pub async fn close(&self) -> Result<(), StorageError> {
        self.machine_mut().request_close();
        loop {
            self.kick();
            if self.machine().is_closed() {
                break;
            }
            self.shared.progress.wait_take().await;
        }
        self.shared.core.borrow_mut().record_repairs();
        // Wait for read-aheads in flight, which would keep the storage alive and its directory locked.
        while !self.shared.core.borrow().ahead.is_idle() {
            self.kick();
            yield_now().await;
        }
        let watcher = self.shared.watcher.borrow_mut().take();
        if let Some(watcher) = watcher {
            self.shared.core.borrow_mut().stop();
            watcher.await;
        }
        match self.failure() {
            Some(reason) => Err(StorageError::Failed(reason)),
            None => Ok(()),
        }
    }

    fn machine(&self) -> Ref<'_, CommitMachine> {
        Ref::map(self.shared.core.borrow(), |core| &core.machine)
    }

    fn machine_mut(&self) -> RefMut<'_, CommitMachine> {
        RefMut::map(self.shared.core.borrow_mut(), |core| &mut core.machine)
    }
}

/// Processes I/O results, starts new I/O, schedules another turn if one is needed, and signals waiting completions.
fn turn(shared: &Rc<Shared>) {
    let (timer, has_completions) = {
        let mut core = shared.core.borrow_mut();
        core.turn();
        (core.wanted_timer(), core.machine.has_completions())
    };
    if let Some(after) = timer {
        let shared = Rc::downgrade(shared);
        spawn_local(async move {
            shard_executor::rt::sleep(after).await;
            if let Some(shared) = shared.upgrade() {
                shared.core.borrow_mut().on_timer();
                turn(&shared);
                shared.progress.set();
            }
        })
        .detach();
    }
    if has_completions {
        shared.completions.set();
    }
}

/// Every `RECLAIM_TICK` while the storage is open: runs the sweep, drops idle read caches and closes idle segment
/// files. In between, works off the trimming and freeing that is due.
async fn reclaim(shared: Weak<Shared>) {
    let mut next_tick = Instant::now();
    while let Some(shared) = shared.upgrade() {
        if shared.core.borrow().stopped {
            break;
        }
        let now = Instant::now();
        shared.core.borrow_mut().reclaim(now >= next_tick);
        if now >= next_tick {
            next_tick = now + RECLAIM_TICK;
            shared.core.borrow_mut().review_damage();
            shared.core.borrow_mut().reading.on_tick();
            shared.core.borrow_mut().ahead.on_tick();
        }
        turn(&shared);
        let pause = match shared.core.borrow().machine.has_reclaim_backlog() {
            true => LATENCY_GOAL,
            false => next_tick - now,
        };
        drop(shared);
        shard_executor::rt::sleep(pause).await;
    }
}

/// Calls `turn` for the results that no caller of the storage has taken.
async fn reap(queue: Rc<IoQueue>, shared: Weak<Shared>) {
    loop {
        queue.completed().await;
        let Some(shared) = shared.upgrade() else {
            break;
        };
        if queue.has_completions() {
            turn(&shared);
        }
        shared.progress.set();
        // A fast device always has another result.
        drop(shared);
        yield_if_needed().await;
    }
}

/// Calls `turn` whenever a helper thread signals the eventfd.
async fn watch(mut eventfd: EventFd, shared: Weak<Shared>) {
    loop {
        if let Err(error) = eventfd.wait().await {
            tracing::error!(%error, "the storage's eventfd cannot be read");
            break;
        }
        let Some(shared) = shared.upgrade() else {
            break;
        };
        if shared.core.borrow().stopped {
            break;
        }
        turn(&shared);
        shared.progress.set();
    }
}
