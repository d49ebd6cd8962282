//! Gives logs to other cores. A simulated core reads only its own device, so their content is copied there; a real core
//! reads the older records where they lie.

use super::machine::number;
use super::{Change, Journal, LogImage, LogKey, Operation};

impl Journal {
    /// Whether every log is open and every record readable.
    pub(crate) fn is_intact(&self) -> bool {
        let is_readable = |(key, image): (&LogKey, &LogImage)| {
            let has_rotted = self.storage.disk().rotten.contains(key);
            !has_rotted || (image.base..image.tail()).all(|offset| self.is_readable(*key, offset))
        };
        self.damaged.is_empty() && self.disk.iter().all(is_readable)
    }

    /// A new disk with the chosen logs of a stopped broker's intact `disks`.
    pub(crate) fn gather(disks: &[Self], is_chosen: impl Fn(LogKey) -> bool) -> Self {
        let mut gathered = Self::default();
        for source in disks {
            for (key, image) in &source.disk {
                if image.exists && is_chosen(*key) {
                    gathered.copy_log(source, *key, image.clone());
                }
            }
        }
        gathered.storage.disk().sim.machine.request_close();
        gathered.storage.disk().sim.settle();
        gathered.recover(|| false);
        gathered
    }

    /// Copies a log with its records' times and labels, and its commit offset.
    fn copy_log(&mut self, source: &Self, key: LogKey, mut image: LogImage) {
        let stamps = source.stamps(key);
        let mut disk = self.storage.disk();
        let mut last_us = 0;
        for change in image.changes() {
            let stamp = match &change {
                Change::Append { first, .. } => stamps.get(first),
                _ => None,
            };
            let time_us = stamp.map_or(last_us, |stamp| stamp.time_us);
            // An extent stores its records' times as short distances from the first, so a jump needs a new one.
            if !(last_us..last_us + 10_000_000).contains(&time_us) {
                disk.sim.settle();
            }
            last_us = time_us;
            let mut operation = Operation::new(key, change, 0);
            operation.time_us = Some(time_us);
            operation
                .labels
                .extend(stamp.map(|stamp| (0, stamp.label.to_vec())));
            disk.queue(&operation).expect("an image is a valid log");
        }
        disk.sim.settle();
        let old = source.storage.disk();
        let commit = old
            .find(key)
            .map_or(0, |log| old.sim.machine.commit_offset(log));
        let log = disk.sim.log(number(key));
        disk.sim.machine.note_commit(log, commit);
        // The copy lacks the history entries of generations that end at the log's base.
        image.apply(&Change::RaiseBase { base: image.base });
        self.disk.insert(key, image);
    }
}
