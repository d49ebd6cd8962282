//! Discards data of a stopped broker: reduces damaged logs to intact records (*accepts the loss*), or deletes logs.
//!
//! Both act like a broker start: they recover the directory and append events. Each log changes atomically, and an
//! interrupted command can be run again.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::blocking::BlockingCore;
use crate::datadir::DataDir;
use crate::error::StorageError;
use crate::machine::LogSeed;
use crate::name::LogName;
use crate::recovery::scan::{ScanOptions, Since};
use crate::recovery::{
    Logs, RecoveredSet, RecoveryProgress, accepted, check_not_emptied, recover_locked, scan_all,
};
use crate::segment_pool::restore_held_files;

/// Which records to keep of a log with *holes* (offsets lost to damage). A log must be one unbroken run of offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// The records after the last hole. No offset that is known to have been assigned is reused.
    Newest,
    /// The records before the first hole. The offsets from there on are reused.
    Oldest,
}

impl Keep {
    pub(crate) fn of(self, seed: &LogSeed) -> Range<u64> {
        match self {
            Self::Newest => seed.intact.newest.clone(),
            Self::Oldest => seed.intact.oldest.clone(),
        }
    }
}

/// A data directory locked against brokers, and not changed yet.
pub struct Editor {
    data_dir: Arc<DataDir>,
    threads: usize,
}

impl Editor {
    /// Locks `dir`; scans will use up to `threads` threads.
    pub fn lock(dir: &Path, threads: usize) -> Result<Self, StorageError> {
        Ok(Self {
            data_dir: Arc::new(DataDir::lock(dir)?),
            threads,
        })
    }

    /// Reduces every damaged log to the records that `keep` selects, and records all current damage as accepted, so
    /// that recovery no longer refuses logs for it.
    pub fn accept_loss(self, keep: Keep) -> Result<(), StorageError> {
        let recovered = self.recover()?;
        // Pass the undamaged logs too: they keep all records, but get a state extent that stores their tail. Recovery
        // then notices if the accepted damaged area later grows and destroys their records.
        self.reduce(&recovered, recovered.take_all(), keep)?;
        // Recovery recognises accepted damage by its segment and position. The commit groups just written can change
        // the position that a scan reports, so scan again before storing the positions.
        let DataDir { layout, meta, .. } = &*self.data_dir;
        let options = ScanOptions {
            in_use: false,
            since: Since::epoch(meta.boot_epoch),
            progress: &RecoveryProgress::default(),
        };
        for scan in scan_all(layout, meta, self.threads, options)? {
            accepted::store(layout, scan.core, &scan.places)?;
        }
        Ok(())
    }

    /// Empties each log and restarts it at the given offset, even if recovery did not find it. The logs keep their
    /// accepted generation. The broker reclaims the space once it runs again.
    pub fn delete(self, logs: &[(LogName, u64)]) -> Result<(), StorageError> {
        check_not_emptied(&self.data_dir)?;
        let recovered = self.recover()?;
        let mut found = recovered.take_all();
        let logs = logs.iter().map(|(name, offset)| {
            let (_, mut seed) = found.remove(&name.id()).unwrap_or_default();
            seed.intact.newest = *offset..*offset;
            seed.control.commit = 0;
            seed.control.history.clear();
            (name.id(), (Some(name.clone()), seed))
        });
        self.reduce(&recovered, logs.collect(), Keep::Newest)
    }

    fn recover(&self) -> Result<Arc<RecoveredSet>, StorageError> {
        let progress = RecoveryProgress::default();
        recover_locked(Arc::clone(&self.data_dir), self.threads, &progress, None)
    }

    fn reduce(
        &self,
        recovered: &RecoveredSet,
        mut logs: Logs,
        keep: Keep,
    ) -> Result<(), StorageError> {
        for core in self.data_dir.layout.cores()? {
            let mut writer = BlockingCore::open(recovered, core, None)?;
            writer.machine.force_group();
            let here: Logs;
            (here, logs) = logs
                .into_iter()
                .partition(|(_, (_, seed))| seed.home.is_none_or(|(home, _)| home == core));
            for (id, (name, seed)) in here {
                let kept = keep.of(&seed);
                let log = match name {
                    Some(name) => writer
                        .machine
                        .add_log(&name, seed)
                        .map_err(|error| StorageError::Config(error.to_string()))?,
                    None => writer.machine.add_unnamed_log(id, seed),
                };
                writer.machine.reduce(log, kept);
            }
            writer.machine.request_close();
            writer.settle()?;
            drop(writer);
            // On a full disk, the edit has used a part of the reserve file, and the broker needs the rest to start.
            restore_held_files(&self.data_dir.layout, core);
        }
        Ok(())
    }
}
