//! `--replay`: subscribers reread the stream from its start during alternate rounds of publishing, to show how
//! much that slows the publishers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::client::{LoadError, ReadPlan, replay_shards};

/// By default, the most shards that are replayed at once, each by one subscriber.
pub(super) const READERS: u32 = 8;
/// The most threads that the subscribers share.
const THREADS: u32 = 8;

/// Runs `round` while subscribers replay the first `shards` shards. Returns its result and the subscribers' MB/s.
pub(super) fn beside<T>(
    plan: &ReadPlan,
    shards: u32,
    round: impl FnOnce() -> Result<T, LoadError>,
) -> Result<(T, f64), LoadError> {
    let (is_over, started) = (std::sync::Arc::new(AtomicBool::new(false)), Instant::now());
    std::thread::scope(|scope| {
        let start = |first| {
            let own = (first..shards).step_by(THREADS as usize).collect();
            let is_over = is_over.clone();
            scope.spawn(move || replay_shards(plan.clone(), own, is_over))
        };
        let readers: Vec<_> = (0..shards.min(THREADS)).map(start).collect();
        let result = round();
        is_over.store(true, Ordering::Relaxed);
        let (seconds, mut bytes) = (started.elapsed().as_secs_f64(), 0);
        for reader in readers {
            let read = reader.join();
            bytes += read.map_err(|_| LoadError::Setup("a reader panicked".into()))??;
        }
        Ok((result?, bytes as f64 / seconds / 1e6))
    })
}
