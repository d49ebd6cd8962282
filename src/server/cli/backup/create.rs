//! `backup create`: reads from each shard's leader the committed records that the directory lacks.
//!
//! All logs of a shard are read from one leader at one generation. After a failover the shard starts over, and reuses
//! the files whose last record the new leader confirms. A later backup finds what is new in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use bytes::{Buf, Bytes};
use clap::Args;
use serde_json::json;

use super::directory::{files_in, Directory, LogWriter, Mode};
use super::format::{Block, DataFile, Manifest, SavedLog, SavedShard};
use super::{now_s, selector_text, size, CommandError, Common, Result, Transfer};
use crate::catalog::engine::key::Name;
use crate::catalog::engine::view::View;
use crate::cli::remote::cluster::Cluster;
use crate::cli::remote::link::{Link, LogAt};
use crate::cli::remote::workers::{Attempt, Fault, Pool, Worker};
use crate::ids::{NodeId, ShardId};
use crate::proto::replication::types::logs_of;
use crate::wire::internal::{BackupAnswer, BackupOp};

/// How often retention or compaction may overtake the reading of one log.
const MAX_RESTARTS: usize = 8;

#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    #[command(flatten)]
    common: Common,
    /// Bytes a second to read from all brokers together; 0 is no limit
    #[arg(long, value_name = "SIZE", default_value = "16MiB", value_parser = crate::units::parse_size)]
    rate: u64,
    #[command(flatten)]
    transfer: Transfer,
}

struct Backup<'a> {
    cluster: &'a Cluster,
    directory: Directory,
    /// The selected part of the catalog when the backup began.
    catalog: View,
    written_bytes: AtomicU64,
}

pub(super) fn run(args: &CreateArgs, out: &mut dyn Write) -> Result<()> {
    let (transfer, started_s, began) = (&args.transfer, now_s(), Instant::now());
    let cluster = Cluster::open(&transfer.peer)?;
    let mut backup = Backup {
        cluster: &cluster,
        catalog: transfer.selection.served(&cluster.view())?,
        directory: Directory::open(&args.common.dir, Mode::Create)?,
        written_bytes: 0.into(),
    };
    let specs = backup.catalog.specs.iter();
    let shards: Vec<_> = specs
        .flat_map(|(name, spec)| (0..spec.shards).map(|it| name.shard(it)))
        .collect();
    let pool = Pool::new(transfer.jobs, args.rate);
    let saved = pool.run("shards saved", &shards, |worker, shard| {
        worker.retry(&cluster, shard, transfer.timeout, |worker| {
            backup.save_shard(worker, shard)
        })
    })?;

    let (mut names, mut removed) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
    for (name, saved) in shards.iter().map(Name::of).zip(saved) {
        match saved {
            Some(saved) => names.entry(name.to_string()).or_default().push(saved),
            None => _ = removed.insert(name),
        }
    }
    for name in &removed {
        tracing::warn!("{name} was removed during the backup, and is left out");
        names.remove(&name.to_string());
        backup.catalog.specs.remove(name);
    }
    if let Some(name) = transfer.selection.missing_from(&backup.catalog) {
        return Err(CommandError::failed(format!(
            "no backup was made, because {name} is gone"
        )));
    }
    let selection: BTreeSet<_> = transfer.selection.names.iter().map(selector_text).collect();
    let manifest = Manifest {
        started_s,
        selection: selection.into_iter().collect(),
        catalog: backup.catalog.snapshot(),
        names,
    };
    let id = backup.directory.add_manifest(&manifest)?;

    let (read, written, seconds) = (
        pool.bytes(),
        backup.written_bytes.into_inner(),
        began.elapsed().as_secs_f64(),
    );
    let (count, bytes) = (manifest.names.len(), manifest.bytes());
    let json = json!({"id": id, "names": count, "bytes": bytes, "read_bytes": read, "written_bytes": written, "seconds": seconds});
    let [bytes, read, written] = [bytes, read, written].map(size);
    let text = format!("backup {id} holds {count} streams and caches in {bytes}; read {read} and wrote {written} in {seconds:.1} s");
    args.common.print(out, &json, &text)
}

impl Backup<'_> {
    /// `None` if the name has been removed since the backup began.
    fn save_shard(&self, worker: &mut Worker, shard: &ShardId) -> Attempt<Option<SavedShard>> {
        let (view, name) = (self.cluster.view(), Name::of(shard));
        let first_generation = |view: &View| view.specs.get(&name).map(|it| it.first_generation);
        let is_same_use = first_generation(&view) == first_generation(&self.catalog);
        let Some(state) = view.shards.get(shard).filter(|_| is_same_use) else {
            return Ok(None);
        };
        // Positions come first, then dead letters, then records: each refers only to what was stored before it.
        let (main, others) = logs_of(shard.kind).split_at(1);
        let mut saved = Vec::new();
        for &log in others.iter().chain(main) {
            let at = LogAt {
                shard,
                log,
                generation: state.generation,
            };
            saved.push(self.save_log(worker, &state.leader.node, at)?);
        }
        saved.rotate_right(1);
        Ok(Some(saved))
    }

    fn save_log(&self, worker: &mut Worker, leader: &NodeId, at: LogAt) -> Attempt<SavedLog> {
        let dir = self.directory.log_dir(at.shard, at.log);
        // What is still needed of trimmed records has been copied to the log's tail, so a trim calls for new bounds.
        for _ in 0..MAX_RESTARTS {
            let link = worker.link(self.cluster, leader)?;
            let BackupAnswer {
                base,
                end,
                mut data,
            } = link.call(at, BackupOp::Bounds, 0, 0)?;
            let history =
                std::iter::from_fn(|| data.try_get_u64().ok().zip(data.try_get_u64().ok()))
                    .collect();
            let kept = reusable_files(files_in(&dir)?, base..end, |file| {
                link.send(at, BackupOp::Read, file.end - 1, file.end, Bytes::new())?;
                Ok(receive_block(link)?.is_some_and(|it| it.fingerprint() == file.last))
            })?;
            let from = kept.last().map_or(base, |it| it.end);
            let mut writer = LogWriter::new(dir.clone(), kept);
            let is_whole = self.download(worker, leader, at, from..end, &mut writer);
            let files = writer.finish()?;
            if is_whole? {
                return Ok(SavedLog {
                    base,
                    end,
                    history,
                    files,
                });
            }
        }
        Err(
            CommandError::failed("its records are trimmed faster than they are read; raise --rate")
                .into(),
        )
    }

    /// False if some of the records were trimmed before they were read.
    fn download(
        &self,
        worker: &mut Worker,
        leader: &NodeId,
        at: LogAt,
        offsets: std::ops::Range<u64>,
        writer: &mut LogWriter,
    ) -> Attempt<bool> {
        let request = |link: &mut Link, from| match from < offsets.end {
            true => link.send(at, BackupOp::Read, from, offsets.end, Bytes::new()),
            false => Ok(()),
        };
        let mut next = offsets.start;
        request(worker.link(self.cluster, leader)?, next)?;
        while next < offsets.end {
            let link = worker.link(self.cluster, leader)?;
            let Some(block) = receive_block(link)? else {
                return Ok(false);
            };
            let first = next;
            next += block.count();
            // The broker reads the next block while this one is compressed and written.
            request(link, next)?;
            worker.pace(&block)?;
            self.written_bytes
                .fetch_add(writer.push(first, block)?, Relaxed);
            worker.note_progress();
        }
        Ok(true)
    }
}

fn receive_block(link: &mut Link) -> Attempt<Option<Block>> {
    let data = Some(link.receive()?.data).filter(|it| !it.is_empty());
    data.map(Block::decode)
        .transpose()
        .map_err(|error| Fault::transient(format!("the leader's answer {error}")))
}

/// The longest chain of files that covers the start of `offsets` and whose last record is in the leader's log.
fn reusable_files(
    mut files: Vec<DataFile>,
    offsets: std::ops::Range<u64>,
    mut is_in_log: impl FnMut(&DataFile) -> Attempt<bool>,
) -> Attempt<Vec<DataFile>> {
    files.retain(|it| offsets.contains(&(it.end - 1)));
    files.sort_by_key(|it| it.end);
    let mut chained = BTreeMap::new();
    for file in files {
        if file.first <= offsets.start || chained.contains_key(&(file.first, file.previous)) {
            chained.insert((file.end, file.last), file);
        }
    }
    for last in chained.values().rev() {
        if is_in_log(last)? {
            let mut chain: Vec<_> =
                std::iter::successors(Some(last), |it| chained.get(&(it.first, it.previous)))
                    .copied()
                    .collect();
            chain.reverse();
            return Ok(chain);
        }
    }
    Ok(Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_chain_of_the_leaders_history_is_reused() {
        let file = |first, end, previous, last| DataFile {
            first,
            end,
            previous,
            last,
            ..DataFile::default()
        };
        let [a, b, c] = [file(0, 10, 0, 1), file(10, 20, 1, 2), file(20, 30, 2, 3)];
        let lost_in_failover = file(10, 40, 1, 9);
        let reused = |files: &[DataFile], offsets| {
            reusable_files(files.to_vec(), offsets, |it| Ok(it.last != 9))
                .ok()
                .unwrap()
        };
        assert_eq!(reused(&[c, lost_in_failover, a, b], 0..50), [a, b, c]);
        assert_eq!(reused(&[a, b, c], 15..50), [b, c], "the start was trimmed");
        assert_eq!(reused(&[a, b, c], 0..25), [a, b], "the log is shorter");
        assert_eq!(reused(&[a, c], 0..50), [a], "a file was deleted");
        assert_eq!(reused(&[a, file(10, 20, 1, 9), c], 0..50), [a]);
        assert_eq!(reused(&[a, b, c], 30..50), []);
    }
}
