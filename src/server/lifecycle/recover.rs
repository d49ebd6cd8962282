//! Recovering the logs at start, off the control thread, which meanwhile says how far that is: `/ready` at any
//! time, the log every few seconds.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use felix_uring_catalog::Catalog;
use felix_uring_engine::event_loop::shard_of;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardId;
use storage_uring::{Placement, RecoveredSet, RecoveryProgress, StorageError};

use super::serve::ServeError;
use crate::admin::SharedState;
use crate::config::Config;

/// How often readiness is told how far it is.
const LOOK_PERIOD: Duration = Duration::from_millis(50);
/// How often a long recovery says so in the log.
const LOG_PERIOD: Duration = Duration::from_secs(5);
/// The hold on readiness.
const HOLD: &str = "recovery";

/// Recovers the logs on threads of their own, while readiness and the log say how far that is.
pub(super) fn recover(
    config: &Config,
    core_count: usize,
    state: &SharedState,
) -> Result<Arc<RecoveredSet>, ServeError> {
    let started = Instant::now();
    let progress = RecoveryProgress::default();
    let (ended_tx, ended) = mpsc::channel();
    let recovered = std::thread::scope(|scope| {
        let (dir, shown) = (&config.data_dir, &progress);
        scope.spawn(move || {
            let recovered = storage_uring::recover_with(dir, core_count, shown);
            // The receiver waits below for exactly this.
            let _ = ended_tx.send(recovered);
        });
        let mut log_at = started + LOG_PERIOD;
        loop {
            let view = progress.view();
            state.hold(HOLD, &format!("recovering the logs: {view}"));
            if Instant::now() >= log_at {
                log_at = Instant::now() + LOG_PERIOD;
                tracing::info!("recovering the logs: {view}");
            }
            match ended.recv_timeout(LOOK_PERIOD) {
                Ok(recovered) => break Some(recovered),
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => break None,
            }
        }
    });
    let recovered = recovered
        .ok_or_else(|| ServeError::Start("the recovery of the logs ended early".to_owned()))?
        .map_err(storage_error)?;
    state.release(HOLD);
    let report = recovered.report();
    let seconds = started.elapsed().as_secs_f64();
    tracing::info!(
        took_ms = started.elapsed().as_millis() as u64,
        logs = report.logs,
        records = report.counts.records,
        mib_per_s = (report.counts.bytes as f64 / f64::from(1 << 20) / seconds) as u64,
        "logs recovered"
    );
    Ok(recovered)
}

/// Gives each recovered log to its shard's core, and builds the first routes.
pub(super) fn assign_logs(
    config: &Config,
    recovered: &RecoveredSet,
    catalog: &Arc<Catalog>,
    state: &SharedState,
) {
    let (cores, pins) = (config.executor.cores.count() as u16, &state.routing.pins);
    let placement = Placement::new(cores, catalog.digest_of_cores(cores));
    // Logs that were written under this placement stay. While etcd is away, the catalog may not know their shards yet.
    for (log, core) in recovered.homes(placement) {
        if let Some(shard) = shard_of(&log) {
            pins.pin(&shard, core);
        }
    }
    state.routing.routes(catalog, &config.node_id, cores);
    if let Some(view) = catalog.view() {
        let is_removed = |shard: &ShardId, accepted: u64| {
            let deleted = view.deleted_for_good(&Name::of(shard), state.saved_revision());
            deleted
                .is_some_and(|(shards, below)| shards.contains(&shard.shard) && accepted < below.0)
        };
        recovered.note_removed(|log, accepted| {
            shard_of(log).is_some_and(|shard| is_removed(&shard, accepted))
        });
    }
    recovered.assign_logs(placement, |log| {
        shard_of(log).map_or(0, |it| pins.pin(&it, catalog.core_of_unrouted(&it, cores)))
    });
}

pub fn storage_error(error: StorageError) -> ServeError {
    match error {
        StorageError::MetaDamaged { .. }
        | StorageError::MetaMissing { .. }
        | StorageError::CoreMissing { .. }
        | StorageError::SequencesUsedUp { .. } => ServeError::Damaged(error.to_string()),
        // Starting again does not help.
        StorageError::UnknownVersion { .. } | StorageError::CoreEmpty { .. } => {
            ServeError::CatalogTooOld(error.to_string())
        }
        StorageError::Locked { .. }
        | StorageError::NotAFile { .. }
        | StorageError::Io { .. }
        | StorageError::Config(_)
        | StorageError::Ring(_)
        | StorageError::Failed(_)
        | StorageError::SegmentThread(_) => ServeError::Start(error.to_string()),
    }
}
