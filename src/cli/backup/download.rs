//! Reads from each shard's leader the committed records that the directory lacks.
//!
//! The ends of all logs of a shard are fixed before any of them is read, so that the backup shows one moment.
//!
//! All logs of a shard are read from one leader at one generation. After a failover the shard starts over, and reuses
//! the files whose last record the new leader confirms. A later backup finds what is new in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::view::View;
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId, ShardKind};
use felix_uring_protocol::wire::internal::{BackupAnswer, BackupOp, ReplicaLog};
use parking_lot::Mutex;
use storage_uring::segment_pool::free_bytes;

use super::directory::{Directory, Files};
use super::files::{LogWriter, check_file};
use super::format::{Block, DataFile, SavedLog, SavedShard, UNPINNED};
use super::{CommandError, size};
use crate::remote::cluster::Cluster;
use crate::remote::link::{Link, LogAt};
use crate::remote::workers::{Attempt, Fault, Worker};

/// How often retention or compaction may overtake the reading of one shard.
const MAX_RESTARTS: usize = 16;
/// How often a stream's pin is renewed while the logs of its groups are read.
const PIN_PERIOD: Duration = Duration::from_secs(5);

pub(super) struct Download<'a> {
    pub cluster: &'a Cluster,
    pub directory: &'a Directory,
    /// The selected part of the catalog when the backup began.
    pub catalog: &'a View,
    /// The files that earlier backups have lost.
    pub lost: &'a Files,
    pub trusts_files: bool,
    pub kept_free_bytes: u64,
    /// Tells this backup's pins from those of others.
    pub id: u64,
    /// The files that this run has written, or read and found whole.
    pub checked: Mutex<BTreeSet<PathBuf>>,
    pub written_bytes: AtomicU64,
}

struct LogReader<'a, 'pool> {
    download: &'a Download<'a>,
    worker: &'a mut Worker<'pool>,
    leader: &'a NodeId,
    at: LogAt<'a>,
    dir: PathBuf,
    /// When the pin of the shard's records was last renewed.
    pinned_at: Instant,
}

/// The order in which the ends of a shard's logs are fixed. Each log comes before those that it refers to.
const fn in_order_of_reference(kind: ShardKind) -> &'static [ReplicaLog] {
    match kind {
        // A position passes a failed record only once its dead letter is stored, and both name stored records.
        ShardKind::Stream => &[
            ReplicaLog::GroupCursors,
            ReplicaLog::GroupDeadLetters,
            ReplicaLog::Stream,
        ],
        // A value may hold a number that a counter gave out, which the restored counter must not give out again.
        ShardKind::Cache => &[ReplicaLog::Cache, ReplicaLog::Counters],
    }
}

impl Download<'_> {
    /// `None` if the name has been removed since the backup began.
    pub(super) fn shard(
        &self,
        worker: &mut Worker,
        shard: &ShardId,
    ) -> Attempt<Option<SavedShard>> {
        let (view, name) = (self.cluster.view(), Name::of(shard));
        let first_generation = |view: &View| view.specs.get(&name).map(|it| it.first_generation);
        let is_same_use = first_generation(&view) == first_generation(self.catalog);
        let Some(state) = view.shards.get(shard).filter(|_| is_same_use) else {
            return match is_same_use || view.unreadable.contains_key(&Key::Spec(name.clone())) {
                true => Err(Fault::transient("the catalog does not name its leader")),
                false => Ok(None),
            };
        };
        let at = LogAt::main(shard, state.generation);
        let mut reader = LogReader {
            download: self,
            worker,
            leader: &state.leader.node,
            at,
            dir: self.directory.log_dir(shard, at.log),
            pinned_at: Instant::now(),
        };
        // What is still needed of trimmed records has been copied to the log's tail, so a trim calls for new bounds.
        for _ in 0..MAX_RESTARTS {
            if let Some(saved) = reader.save_all()? {
                return Ok(Some(saved));
            }
            reader.worker.is_urgent = true;
        }
        let text = "its records are trimmed faster than they are read; raise or drop --rate, or keep them longer";
        Err(CommandError::failed(text).into())
    }
}

impl LogReader<'_, '_> {
    fn link(&mut self) -> Attempt<&mut Link> {
        self.worker.link(self.download.cluster, self.leader)
    }

    fn turn_to(&mut self, log: ReplicaLog) {
        self.at.log = log;
        self.dir = self.download.directory.log_dir(self.at.shard, log);
    }

    /// Sends a request that also keeps retention from trimming a stream at `from` and above.
    fn send_pinning(&mut self, at: LogAt, op: BackupOp, from: u64, end: u64) -> Attempt<()> {
        let data = match at.log {
            ReplicaLog::Stream => Bytes::copy_from_slice(&self.download.id.to_be_bytes()),
            _ => Bytes::new(),
        };
        self.link()?.send(at, op, from, end, data)
    }

    /// Moves the pin of a stream's records to `from`. No request may be in flight.
    fn pin(&mut self, from: u64) -> Attempt<()> {
        let at = LogAt::main(self.at.shard, self.at.generation);
        if at.log == ReplicaLog::Stream {
            self.send_pinning(at, BackupOp::Read, from, 0)?;
            self.link()?.receive()?;
            self.pinned_at = Instant::now();
        }
        Ok(())
    }

    /// Keeps all records of the stream while another log is read: the saved positions may need any of them.
    fn keep_all_pinned(&mut self) -> Attempt<()> {
        if self.at.log != ReplicaLog::Stream && self.pinned_at.elapsed() >= PIN_PERIOD {
            self.pin(0)?;
        }
        Ok(())
    }

    /// The log's committed offsets, without files.
    fn bounds(&mut self) -> Attempt<SavedLog> {
        self.send_pinning(self.at, BackupOp::Bounds, 0, 0)?;
        let BackupAnswer {
            base,
            end,
            mut data,
        } = self.link()?.receive()?;
        let history = std::iter::from_fn(|| data.try_get_u64().ok().zip(data.try_get_u64().ok()));
        Ok(SavedLog {
            base,
            end,
            history: history.collect(),
            files: Vec::new(),
        })
    }

    /// `None` if records of a log were trimmed before they were read.
    fn save_all(&mut self) -> Attempt<Option<SavedShard>> {
        let kind = self.at.shard.kind;
        let mut logs = Vec::new();
        for &log in in_order_of_reference(kind) {
            self.turn_to(log);
            logs.push((log, self.bounds()?));
        }
        logs.sort_by_key(|(log, _)| logs_of(kind).iter().position(|listed| listed == log));
        // The main log is read last: the others are small, and compaction soon replaces their records.
        for (log, saved) in logs.iter_mut().rev() {
            self.turn_to(*log);
            saved.files = self.reuse(saved.base..saved.end)?;
            let last = saved.files.last();
            let from = last.map_or(saved.base, |file| file.end);
            let Some(new) = self.copy(from..saved.end, LogWriter::after(&self.dir, last))? else {
                return Ok(None);
            };
            saved.files.extend(new);
        }
        self.pin(UNPINNED)?;
        Ok(Some(logs.into_iter().map(|(_, saved)| saved).collect()))
    }

    /// The chain of whole files that the backup continues. Lost files are read again, which mends earlier backups too.
    fn reuse(&mut self, offsets: Range<u64>) -> Attempt<Vec<DataFile>> {
        let (download, dir) = (self.download, self.dir.clone());
        let known = download
            .lost
            .range(dir.clone()..)
            .take_while(|it| it.0.starts_with(&dir));
        let mut lost = Vec::from_iter(known.map(|(_, it)| it.1));
        loop {
            lost.sort();
            for file in std::mem::take(&mut lost) {
                let is_mended = download
                    .directory
                    .usable_files(&dir)?
                    .iter()
                    .any(|it| it.is_equivalent(&file));
                if !is_mended
                    && offsets.start <= file.first
                    && file.end <= offsets.end
                    && self.is_in_log(&file)?
                {
                    self.copy(file.first..file.end, LogWriter::replacing(&dir, &file))?;
                }
            }
            let usable = download.directory.usable_files(&dir)?;
            let chain = reusable_files(usable, offsets.clone(), |it| self.is_in_log(it))?;
            for file in chain.iter().filter(|_| !download.trusts_files) {
                match self.at.log {
                    ReplicaLog::Stream => self.pin(lost.first().unwrap_or(file).first)?,
                    _ => self.keep_all_pinned()?,
                }
                lost.extend((!self.is_whole(file)).then_some(file));
            }
            if lost.is_empty() {
                return Ok(chain);
            }
        }
    }

    fn is_whole(&self, file: &DataFile) -> bool {
        let (download, path) = (self.download, self.dir.join(file.to_string()));
        let is_new = download.checked.lock().insert(path.clone());
        let Some(Err(error)) = is_new.then(|| check_file(&path, *file, false)) else {
            return true;
        };
        tracing::warn!(
            "{} {error}; reading from {} what it still has of it",
            path.display(),
            self.at.shard
        );
        download.directory.mark(&path, true);
        false
    }

    /// Whether the leader has the file's last record.
    fn is_in_log(&mut self, file: &DataFile) -> Attempt<bool> {
        let at = self.at;
        let link = self.link()?;
        link.send(at, BackupOp::Read, file.end - 1, file.end, Bytes::new())?;
        Ok(receive_block(link)?.is_some_and(|it| it.fingerprint() == file.last))
    }

    /// Returns the new files, or `None` if some of the records were trimmed before they were read.
    fn copy(
        &mut self,
        offsets: Range<u64>,
        mut writer: LogWriter,
    ) -> Attempt<Option<Vec<DataFile>>> {
        let is_whole = self.copy_blocks(offsets, &mut writer);
        let files = writer.finish()?;
        for path in files.iter().map(|it| self.dir.join(it.to_string())) {
            self.download.directory.mark(&path, false);
            self.download.checked.lock().insert(path);
        }
        Ok(is_whole?.then_some(files))
    }

    fn copy_blocks(&mut self, offsets: Range<u64>, writer: &mut LogWriter) -> Attempt<bool> {
        let request = |reader: &mut Self, from| match from < offsets.end {
            true => reader.send_pinning(reader.at, BackupOp::Read, from, offsets.end),
            false => Ok(()),
        };
        let mut next = offsets.start;
        request(self, next)?;
        while next < offsets.end {
            let Some(block) = receive_block(self.link()?)? else {
                return Ok(false);
            };
            let first = next;
            next += block.count();
            self.keep_all_pinned()?;
            // The broker reads the next block while this one is compressed and written.
            request(self, next)?;
            self.worker.pace(&block)?;
            self.check_space()?;
            self.download
                .written_bytes
                .fetch_add(writer.push(first, block)?, Relaxed);
            self.worker.note_progress();
        }
        Ok(true)
    }

    fn check_space(&self) -> Attempt<()> {
        let (kept, data) = (
            self.download.kept_free_bytes,
            self.dir.parent().unwrap_or(&self.dir),
        );
        if kept > 0 && free_bytes(data).is_ok_and(|free| free < kept) {
            let text = format!(
                "the directory is on a broker's disk, whose last {} are kept for clients; prune, or use another disk",
                size(kept)
            );
            return Err(CommandError::failed(text).into());
        }
        Ok(())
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
    offsets: Range<u64>,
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
