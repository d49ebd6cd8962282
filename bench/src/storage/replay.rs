//! Measures the bytes read from the device to *replay* a log of small records, that is, to read it from its start. In
//! one case each record has its own commit group; in the other, each commit group holds one record of every log.

use std::path::Path;
use std::time::{Duration, Instant};

use shard_executor::rt::{sleep, spawn_local, yield_now};
use storage_uring::datadir::Layout;
use storage_uring::{LogRef, Storage, StorageError};

use super::reads::{on_core, payload, write};
use super::{ReadBench, Result, failed, in_scratch_dir};

const PAYLOAD_BYTES: usize = 100;
const REWRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The bytes stored for a log, and the bytes read from the device to replay it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplayReport {
    /// Disk space that the log's records take, in bytes, including headers and padding.
    pub stored: u64,
    /// Bytes read for a subscriber, which consumes every record of each read.
    pub subscriber: u64,
    /// Bytes read for a consumer group that takes ten records at a time.
    pub group: u64,
}

/// Writes `records` (16,000 at most) of 100 bytes, each in its own commit group, and replays them before and after
/// their segment is rewritten; blocks the caller.
pub(crate) fn bench_replay(dir: &Path, records: u64) -> Result<[ReplayReport; 2]> {
    in_scratch_dir(dir, "replay", |dir| run(dir, records))
}

fn run(dir: &Path, records: u64) -> Result<[ReplayReport; 2]> {
    let one = ReadBench {
        shards: 2,
        payload_bytes: PAYLOAD_BYTES,
        batch: 1,
        total_bytes: PAYLOAD_BYTES as u64,
        read_bytes: 0,
        cpu: None,
    };
    let written = on_core(dir, &one, async move |storage, logs, one| {
        for _ in 0..records {
            write(storage, logs, one).await?;
        }
        replay(storage, logs[0], storage.committed().1).await
    })?;
    let segment = Layout::new(dir).segment(0, 1);
    let rewritten = on_core(dir, &one, async move |storage, logs, one| {
        // The first write after reopening seals the first segment, which the sweep then rewrites as it is mostly
        // padding.
        write(storage, &logs[1..], one).await?;
        until_rewritten(storage, 1).await?;
        replay(storage, logs[0], segment.metadata().map_err(failed)?.len()).await
    })?;
    Ok([written, rewritten])
}

async fn replay(storage: &Storage, log: LogRef, stored: u64) -> Result<ReplayReport> {
    let bytes_read = async |at_a_time: usize| {
        let (before, mut from) = (storage.stats().read_bytes, 0);
        while from < storage.durable_tail(log) {
            let batch = storage.read(log, from, 1 << 20).await.map_err(failed)?;
            from += batch.records.len().min(at_a_time) as u64;
        }
        Ok::<_, StorageError>(storage.stats().read_bytes - before)
    };
    Ok(ReplayReport {
        stored,
        subscriber: bytes_read(usize::MAX).await?,
        group: bytes_read(10).await?,
    })
}

/// The read amplification of replays (bytes read from the device per byte of payload), and the cost of regrouping.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardedReplayReport {
    /// With a reader on every log at once.
    pub all_logs: f64,
    /// With a reader on one log.
    pub one_log: f64,
    /// With a reader on every log, once the segments are regrouped.
    pub all_logs_regrouped: f64,
    /// With a reader on one log, once the segments are regrouped.
    pub one_log_regrouped: f64,
    /// Bytes that regrouping wrote, for each byte of the original commit groups.
    pub regrouping_writes: f64,
}

/// Writes `records` of 200 bytes to each of `logs` logs, one to each in every commit group, and replays them before and
/// after regrouping; blocks the caller.
///
/// # Errors
/// When the storage fails, or a record comes back other than it was written.
pub(crate) fn bench_sharded_replay(
    dir: &Path,
    logs: u32,
    records: u64,
) -> Result<ShardedReplayReport> {
    let round = ReadBench {
        shards: logs,
        payload_bytes: 200,
        batch: 1,
        total_bytes: 200 * u64::from(logs),
        read_bytes: 1 << 20,
        cpu: None,
    };
    in_scratch_dir(dir, "sharded", |dir| run_sharded(dir, &round, records))
}

fn run_sharded(dir: &Path, round: &ReadBench, records: u64) -> Result<ShardedReplayReport> {
    let (one_log, all_logs, written) = on_core(dir, round, async move |storage, logs, round| {
        for _ in 0..records {
            write(storage, logs, round).await?;
        }
        let one_log = replay_side_by_side(storage, &logs[..1], round).await?;
        let all_logs = replay_side_by_side(storage, logs, round).await?;
        Ok((one_log, all_logs, storage.committed().1))
    })?;
    on_core(dir, round, async move |storage, logs, round| {
        let sealed = storage.stats().segments;
        storage.regroup_after(Some(Duration::ZERO));
        // Only sealed segments are regrouped, and the first write after reopening seals the last old segment.
        write(storage, logs, round).await?;
        until_rewritten(storage, sealed).await?;
        Ok(ShardedReplayReport {
            one_log,
            all_logs,
            one_log_regrouped: replay_side_by_side(storage, &logs[..1], round).await?,
            all_logs_regrouped: replay_side_by_side(storage, logs, round).await?,
            regrouping_writes: storage.machine_stats().rewrite_copied_bytes as f64 / written as f64,
        })
    })
}

async fn until_rewritten(storage: &Storage, segments: u64) -> Result<()> {
    let started = Instant::now();
    while storage.machine_stats().segments_rewritten < segments {
        if started.elapsed() > REWRITE_TIMEOUT {
            return Err(failed("a segment was not rewritten"));
        }
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Replays `logs` concurrently. Returns the bytes read from the device per byte of payload.
async fn replay_side_by_side(storage: &Storage, logs: &[LogRef], bench: &ReadBench) -> Result<f64> {
    let before = storage.stats().read_bytes;
    let start = |&log: &LogRef| {
        let (storage, bench) = (storage.clone(), bench.clone());
        spawn_local(async move {
            let (mut from, written) = (0, payload(&bench));
            while from < storage.durable_tail(log) {
                let batch = storage.read(log, from, bench.read_bytes).await;
                let batch = batch.map_err(failed)?;
                if batch.records.is_empty() || batch.records.iter().any(|it| *it != written) {
                    return Err(failed("a record is not as it was written"));
                }
                from = batch.next_offset;
                yield_now().await;
            }
            Ok(from * bench.payload_bytes as u64)
        })
    };
    let mut payload_bytes = 0;
    for reader in logs.iter().map(start).collect::<Vec<_>>() {
        payload_bytes += reader.await?;
    }
    Ok((storage.stats().read_bytes - before) as f64 / payload_bytes.max(1) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Beside the test program, because the system's temporary directory may not support direct I/O.
    fn disk_dir() -> tempfile::TempDir {
        let program = std::env::current_exe().unwrap();
        tempfile::tempdir_in(program.parent().unwrap()).unwrap()
    }

    #[test]
    fn a_replay_of_lone_records_reads_little_more_than_their_blocks() {
        let [written, rewritten] = bench_replay(disk_dir().path(), 900).expect("runs");
        assert!(written.subscriber < written.stored * 11 / 10, "{written:?}");
        assert!(rewritten.subscriber < rewritten.stored * 3, "{rewritten:?}");
        assert!(written.group < written.stored * 4, "{written:?}");
    }

    #[test]
    fn logs_that_are_replayed_side_by_side_share_their_blocks() {
        let replay = bench_sharded_replay(disk_dir().path(), 64, 600).expect("runs");
        assert!(replay.all_logs < 3.0, "{replay:?}");
        assert!(replay.one_log > 10.0, "{replay:?}");
        assert!(replay.one_log_regrouped < 3.0, "{replay:?}");
        assert!(replay.all_logs_regrouped < 3.0, "{replay:?}");
    }
}
