//! The real commit machine on a device that keeps nothing. Readers are served from the machine's recent groups.

use std::cell::{Cell, RefCell, RefMut};
use std::ops::Range;
use std::rc::Rc;

use felix_uring_engine::event_loop::host::Storage;
use storage_uring::machine::{Action, CommitMachine, LogSeed, MachineConfig, ReadySegment};
use storage_uring::offsets::Offsets;
use storage_uring::sim::reuse::note_zeroed;
use storage_uring::{
    Append, AppendError, Completion, ControlEvent, LogError, LogName, LogRef, LogView, Loss,
    MachineStats, ReadBatch, ReadError, RecentRecord, Retention, StorageConfig, StorageStats, Trim,
};

use super::Scene;
use super::host::Clock;
use crate::disk::delegate::{common_storage_methods, to_machine};

/// The writes that the commit machine has started.
#[derive(Default)]
pub(super) struct Device {
    in_flight: Vec<Action>,
    /// Writes that have ended since the core's last turn.
    synced: Vec<Action>,
    /// When the commit interval releases the group that it holds back.
    pub paced_until_us: Option<u64>,
}

impl Device {
    pub(super) fn sync(&mut self) {
        self.synced.append(&mut self.in_flight);
    }

    pub(super) fn has_completions(&self) -> bool {
        !self.synced.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.paced_until_us.is_none()
    }
}

pub(super) struct ProfileDisk {
    machine: RefCell<CommitMachine>,
    device: Rc<RefCell<Device>>,
    clock: Clock,
    segments: Cell<u64>,
    segment_bytes: u64,
    queue_depth: usize,
    /// How often the core has consulted the machine, which it does for every log that it visits.
    pub lookups: Cell<usize>,
}

impl ProfileDisk {
    pub(super) fn new(core: u16, scene: &Scene, device: Rc<RefCell<Device>>, clock: Clock) -> Self {
        let mut defaults = StorageConfig::new("", core, 0);
        if matches!(scene.work, super::Work::Group { .. } | super::Work::Replay) {
            // There is no device from which a backlog could be read.
            defaults.recent_bytes = 128 << 20;
        }
        let machine = CommitMachine::new(MachineConfig {
            uuid: [1; 16],
            core,
            boot_epoch: 1,
            segment_bytes: defaults.segment_bytes,
            commit_max_bytes: defaults.commit_max_bytes,
            early_commit_bytes: defaults.early_commit_bytes,
            commit_max_delay_us: defaults.commit_max_delay_us,
            commits_in_flight: defaults.commits_in_flight,
            max_transfer_bytes: defaults.max_transfer_bytes,
            max_queued_bytes: defaults.max_queued_bytes,
            recent_bytes: defaults.recent_bytes,
            flush_after_write: false,
            next_group: 1,
            log_end: (0, 0),
        });
        Self {
            machine: machine.into(),
            device,
            clock,
            segments: Cell::new(0),
            segment_bytes: defaults.segment_bytes,
            queue_depth: defaults.queue_depth as usize,
            lookups: Cell::new(0),
        }
    }

    fn machine(&self) -> RefMut<'_, CommitMachine> {
        self.lookups.set(self.lookups.get() + 1);
        self.machine.borrow_mut()
    }
}

impl Storage for ProfileDisk {
    common_storage_methods!();

    to_machine! {
        fn read_recent_range(&self, log: LogRef, offsets: Range<u64>, max_bytes: usize) -> Option<ReadBatch>;
        fn is_newest_within(&self, log: LogRef, from: u64, max_bytes: usize) -> bool;
        fn visit_newest(
            &self, log: LogRef, from: u64, max_bytes: usize, each: impl FnMut(RecentRecord<'_>)
        ) -> Option<u64>;
        fn retention_due(&self, log: LogRef) -> u64;
        fn stored_bytes(&self, log: LogRef) -> u64;
        fn max_queued_bytes(&self) -> usize;
        fn is_full(&self) -> bool;
    }

    fn open_log(&self, name: &LogName) -> Result<LogRef, LogError> {
        let mut machine = self.machine.borrow_mut();
        match machine.find_log(name)? {
            Some(log) => Ok(log),
            None => machine.add_log(name, LogSeed::default()),
        }
    }

    fn holds(&self, name: &LogName) -> bool {
        matches!(self.machine.borrow().find_log(name), Ok(Some(_)))
    }

    fn recovered_logs(&self) -> Vec<LogName> {
        Vec::new()
    }

    fn close_log(&self, log: LogRef, now_us: u64) -> bool {
        self.machine().close_log(log, now_us, self.clock.get())
    }

    fn append<'a>(
        &self,
        append: Append<'_, impl ExactSizeIterator<Item = &'a [u8]> + Clone>,
    ) -> Result<Range<u64>, AppendError> {
        self.machine.borrow_mut().append(append, self.clock.get())
    }

    fn control(
        &self,
        log: LogRef,
        event: ControlEvent<'_>,
        time_us: u64,
        token: u64,
    ) -> Result<(), AppendError> {
        let mut machine = self.machine.borrow_mut();
        machine.push_control(log, event, time_us, self.clock.get(), token)
    }

    fn kick(&self) {
        let mut machine = self.machine.borrow_mut();
        if machine.ready_segments() == 0 {
            let seq = self.segments.get() + 1;
            self.segments.set(seq);
            note_zeroed(&mut machine, seq, self.segment_bytes);
            machine.on_segment_ready(ReadySegment { seq });
        }
        let actions = std::iter::from_fn(|| machine.poll_action(self.clock.get()));
        let mut device = self.device.borrow_mut();
        device.in_flight.extend(actions);
        device.paced_until_us = machine.paced_until_us().filter(|_| machine.has_free_slot());
    }

    fn poll_completions(&self, out: &mut Vec<Completion>) {
        let mut machine = self.machine.borrow_mut();
        for action in self.device.borrow_mut().synced.drain(..) {
            if let Action::Write { id, data, .. } = &action {
                machine.on_write_done(*id, &action, Ok(data.len()), self.clock.get());
            }
        }
        machine.take_completions(out);
    }

    fn start_read(&self, log: LogRef, from: u64, _: usize, _: u64) {
        panic!("{log:?} is read from the device at {from}, although all its records are recent");
    }

    fn poll_read(&self) -> Option<(u64, Result<ReadBatch, ReadError>)> {
        None
    }

    fn set_retention_time(&self, _: u64) {}

    fn queue_depth(&self) -> usize {
        self.queue_depth
    }

    fn stats(&self) -> StorageStats {
        StorageStats {
            machine: self.machine_stats(),
            ..StorageStats::default()
        }
    }

    fn patch<'a>(
        &self,
        at: (LogRef, u64),
        _: u64,
        _: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        _: &[(usize, &[u8])],
        _: u64,
    ) -> Result<(), AppendError> {
        panic!("{at:?} is repaired without damage");
    }

    fn damaged_logs(&self) -> Vec<(LogName, String)> {
        Vec::new()
    }

    fn unattributed_loss(&self) -> Option<String> {
        None
    }
}
