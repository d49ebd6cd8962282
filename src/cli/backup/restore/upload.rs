//! Writes the logs of one saved shard to all its future replicas.

use std::collections::VecDeque;

use felix_uring_machines::backup::{Block, SavedLog, TimeLimit, rebase_groups, renumber};
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::wire::internal::{BackupOp, ReplicaLog};

use crate::backup::directory::Directory;
use crate::backup::files::read_blocks;
use crate::remote::cluster::Cluster;
use crate::remote::link::{IN_FLIGHT, LogAt};
use crate::remote::workers::{Attempt, Fault, Worker};

/// No further block of a log is sent while this much is not durable on all replicas.
const IN_FLIGHT_BYTES: usize = 4 << 20;

pub(super) struct Upload<'a> {
    pub cluster: &'a Cluster,
    pub directory: &'a Directory,
    /// The shard's name in the backup.
    pub source: ShardId,
    pub target: ShardId,
    pub saved: &'a [SavedLog],
    pub replicas: &'a [NodeId],
    pub generation: Generation,
    pub restore_id: u64,
    pub until_us: Option<u64>,
    /// What is added to the offsets of the main log.
    pub shift: u64,
    pub is_small: bool,
}

impl Upload<'_> {
    fn logs(&self) -> impl Iterator<Item = (LogAt<'_>, &SavedLog)> {
        let at = |&log| LogAt {
            shard: &self.target,
            log,
            generation: self.generation,
        };
        logs_of(self.target.kind).iter().map(at).zip(self.saved)
    }

    /// The amount added to each saved offset when it is sent to a replica. All other offsets here are saved offsets.
    fn shift_of(&self, at: LogAt) -> u64 {
        if at.log == logs_of(self.target.kind)[0] {
            self.shift
        } else {
            0
        }
    }

    /// Sends a request to every replica, and returns the lowest durable tail.
    fn call_all(&self, worker: &mut Worker, at: LogAt, op: BackupOp, base: u64) -> Attempt<u64> {
        self.send_all(worker, at, op, base, None)?;
        self.receive_all(worker, at)
    }

    fn send_all(
        &self,
        worker: &mut Worker,
        at: LogAt,
        op: BackupOp,
        offset: u64,
        block: Option<&Block>,
    ) -> Attempt<()> {
        let offset = offset + self.shift_of(at);
        let data = block.map(Block::bytes).cloned().unwrap_or_default();
        self.replicas.iter().try_for_each(|node| {
            worker
                .link(self.cluster, node)?
                .send(at, op, offset, self.restore_id, data.clone())
        })
    }

    fn receive_all(&self, worker: &mut Worker, at: LogAt) -> Attempt<u64> {
        self.replicas.iter().try_fold(u64::MAX, |tail, node| {
            let end = worker.link(self.cluster, node)?.receive()?.end;
            Ok(tail.min(end.saturating_sub(self.shift_of(at))))
        })
    }

    /// Fails if a replica holds other records under the name.
    pub(super) fn check(&self, worker: &mut Worker) -> Attempt<()> {
        self.logs()
            .try_for_each(|(at, _)| self.call_all(worker, at, BackupOp::Check, 0).map(drop))
    }

    /// Sends what the replicas lack. Returns the end of each log, which is then durable on all of them.
    pub(super) fn run(&self, worker: &mut Worker) -> Attempt<Vec<u64>> {
        let main = &self.saved[0];
        let mut limit = self.until_us.map(|it| TimeLimit::new(it, main.base));
        let mut ends = Vec::new();
        for (at, saved) in self.logs() {
            let events_end = limit.as_ref().and_then(TimeLimit::cut).unwrap_or(main.end);
            ends.push(self.write_log(worker, at, saved, |first, block| {
                match (at.log, &mut limit) {
                    (ReplicaLog::Stream, Some(limit)) => limit.apply(first, &block),
                    (ReplicaLog::GroupCursors | ReplicaLog::GroupDeadLetters, _) => {
                        rebase_groups(&block, at.log, main, events_end, self.generation)
                    }
                    _ => Some(block),
                }
            })?);
        }
        Ok(ends)
    }

    /// Fails unless every replica still holds the logs up to `ends`: a disk may have been replaced since [`Self::run`].
    pub(super) fn confirm(&self, worker: &mut Worker, ends: &[u64]) -> Attempt<()> {
        for ((at, saved), end) in self.logs().zip(ends) {
            if self.call_all(worker, at, BackupOp::Open, saved.base)? != *end {
                self.run(worker)?;
                return Err(Fault::transient("a replica does not hold what it was sent"));
            }
        }
        Ok(())
    }

    fn write_log(
        &self,
        worker: &mut Worker,
        at: LogAt,
        saved: &SavedLog,
        mut rewrite: impl FnMut(u64, Block) -> Option<Block>,
    ) -> Attempt<u64> {
        let mut stored = self.call_all(worker, at, BackupOp::Open, saved.base)?;
        // A time limit has to see every record in order to find its cut again.
        let from = if self.until_us.is_some() {
            saved.base
        } else {
            stored.min(saved.end)
        };
        let (mut next, mut in_flight) = (from, VecDeque::new());
        let dir = self.directory.log_dir(&self.source, at.log);
        read_blocks::<Fault>(&dir, &saved.files, from, |first, block| {
            let Some(block) =
                rewrite(first, block).and_then(|it| renumber(it, at.log, first, self.shift))
            else {
                return Ok(true);
            };
            if next + block.count() > stored {
                worker.pace(&block)?;
                self.send_all(worker, at, BackupOp::Append, next, Some(&block))?;
                in_flight.push_back(block.bytes().len());
            }
            next += block.count();
            while in_flight.len() >= IN_FLIGHT || in_flight.iter().sum::<usize>() >= IN_FLIGHT_BYTES
            {
                stored = self.receive_all(worker, at)?;
                in_flight.pop_front();
                worker.note_progress();
            }
            Ok(true)
        })?;
        in_flight
            .iter()
            .try_for_each(|_| self.receive_all(worker, at).map(drop))?;
        Ok(next)
    }
}
