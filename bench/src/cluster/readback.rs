//! Reads the stream back after a run, to check that every acknowledged record is there once, unchanged and in order.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use storage_uring::name::{LogKind, LogName};
use storage_uring::offline::Reader;

use super::destination::Destination;
use crate::client::read_shard;
use crate::load::Verify;
use crate::verify::{Ledger, ShardCheck, VerifyCounts};

/// Bytes of payload read at once.
pub(super) const READ_BYTES: usize = 4 << 20;
/// The label of the copy records in which a broker checkpoints idempotent producers; see `docs/storage-format.md`.
const COPY_LABEL: &[u8] = b"\x84\x05\xFFcopy";
/// How many shards are read back concurrently by subscribing. Shards share disk blocks, so one disk read by the broker
/// then serves several subscribers.
const SUBSCRIBERS: usize = 16;

/// Reads every shard back and compares its records with `ledger`. The brokers must be stopped for [`Verify::Log`] and
/// running for [`Verify::Subscribe`].
pub(crate) fn read_back(
    destination: &Destination,
    ledger: Ledger,
    mode: Verify,
) -> Result<VerifyCounts> {
    match mode {
        Verify::None => Ok(VerifyCounts::default()),
        Verify::Log => from_files(destination, &ledger, 0..destination.shards),
        Verify::Subscribe => by_subscribing(destination, ledger),
    }
}

fn from_files(
    destination: &Destination,
    ledger: &Ledger,
    shards: impl IntoIterator<Item = u32>,
) -> Result<VerifyCounts> {
    let mut by_dir: BTreeMap<PathBuf, Vec<u32>> = BTreeMap::new();
    for shard in shards {
        let dir = destination
            .data_dir_of(shard)
            .context("the files of this cluster are not ours to read")?;
        by_dir.entry(dir).or_default().push(shard);
    }
    let mut counts = VerifyCounts::default();
    for (dir, shards) in by_dir {
        let mut reader = open_reader(&dir)?;
        for shard in shards {
            counts.absorb(check_log(&mut reader, destination, ledger, shard)?);
        }
    }
    Ok(counts)
}

/// Reads one shard back from the files of the stopped brokers.
pub(crate) fn read_back_shard(
    destination: &Destination,
    ledger: &Ledger,
    shard: u32,
) -> Result<VerifyCounts> {
    from_files(destination, ledger, [shard])
}

fn check_log(
    reader: &mut Reader,
    destination: &Destination,
    ledger: &Ledger,
    shard: u32,
) -> Result<VerifyCounts> {
    let mut check = ShardCheck::new(ledger, shard, false);
    // A shard nothing was published to has no log.
    if let Some(log) = reader.log(&log_name(destination, shard)) {
        let mut next = log.base;
        while next < log.tail {
            let batch = reader
                .read(log.id, next, READ_BYTES)
                .with_context(|| format!("shard {shard} cannot be read from offset {next} on"))?;
            if batch.records.is_empty() {
                bail!(
                    "shard {shard} has nothing at offset {next}, below its end {}",
                    log.tail
                );
            }
            let events = batch
                .runs()
                .filter(|(_, it)| !it.label.starts_with(COPY_LABEL));
            for at in events.flat_map(|(records, _)| records) {
                check.on_record(batch.first_offset + at as u64, &batch.records[at]);
            }
            next = batch.next_offset;
        }
    }
    Ok(check.finish())
}

fn by_subscribing(destination: &Destination, ledger: Ledger) -> Result<VerifyCounts> {
    let ledger = Arc::new(ledger);
    let plan = destination.read_plan();
    let read = |(shard, from): (u32, u64)| {
        let check = ShardCheck::new(Arc::clone(&ledger), shard, false);
        read_shard(&plan, shard, from, check, ShardCheck::on_record)
            .with_context(|| format!("shard {shard} cannot be read back"))
    };
    // Skip the shards on which no record was acknowledged.
    let shards = (0..).zip(ledger.shards());
    let starts: Vec<_> = shards
        .filter_map(|(shard, it)| Some((shard, it.first_offset?)))
        .collect();
    let mut counts = VerifyCounts::default();
    for starts in starts.chunks(SUBSCRIBERS) {
        std::thread::scope(|scope| {
            let readers: Vec<_> = starts.iter().map(|it| scope.spawn(|| read(*it))).collect();
            readers.into_iter().try_for_each(|reader| {
                let check = reader.join().map_err(|_| anyhow!("a reader panicked"))??;
                counts.absorb(check.finish());
                anyhow::Ok(())
            })
        })?;
    }
    Ok(counts)
}

pub(super) fn open_reader(dir: &Path) -> Result<Reader> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    Reader::open(dir, threads)
        .map(Reader::through_page_cache)
        .with_context(|| format!("the log in {} cannot be read", dir.display()))
}

pub(super) fn log_name(destination: &Destination, shard: u32) -> LogName {
    LogName {
        kind: LogKind::Stream,
        tenant: destination.names.tenant.clone(),
        namespace: destination.names.namespace.clone(),
        name: destination.names.stream.clone(),
        shard,
    }
}
