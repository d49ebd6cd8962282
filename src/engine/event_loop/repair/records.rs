//! Carries out a [`Pass`]: reads, fetches and patches the unreadable records of one log.

use felix_uring_protocol::backup::Block;
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::machines::repair::{same_below, Pass, Step, Supply};
use felix_uring_protocol::machines::stream::Labels;
use felix_uring_protocol::wire::internal::{FetchForm, ReplicaLog};
use storage_uring::ReadError;

use super::{Input, Job, Task};
use crate::event_loop::context::Writer;
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::links::{FetchResult, NoAnswer};
use crate::event_loop::replication::state_of;
use crate::event_loop::EventLoop;

impl<H: Host> EventLoop<H> {
    pub(super) fn repair_records(
        &mut self,
        job: &Job,
        mut pass: Pass,
        mut repaired: u64,
        input: Input,
    ) -> Option<Task> {
        match input {
            Input::Start => {}
            Input::Read(Ok(_) | Err(ReadError::Trimmed { .. })) => pass.on_read(false),
            Input::Read(Err(ReadError::Damaged { .. } | ReadError::Io(_))) => pass.on_read(true),
            Input::Read(Err(ReadError::Overloaded | ReadError::LogDamaged)) => return None,
            Input::Fetched(result) => match self.store_fetched(job, &pass, result) {
                Ok(()) => return Some(Task::Records(pass, repaired)),
                Err(supply) => pass.on_supply(supply),
            },
            Input::Written(done) => {
                done.result.ok()?;
                repaired += done.range.end - done.range.start;
                self.repairs.repaired += done.range.end - done.range.start;
                pass.on_supply(Supply::Stored(done.range.end));
            }
        }
        let unreadable = self.cx.storage.unreadable(job.log);
        match pass.next(&unreadable) {
            Step::Read(offset) => self.read_for(job, offset, 1),
            Step::Fetch(source, offsets) => {
                self.fetch_for(job, &job.others[source], FetchForm::Records, offsets)?
            }
            Step::Done => {
                if repaired > 0 {
                    self.cx.metrics.follower_rebuilds.inc();
                    tracing::warn!(log = %job.key, records = repaired, "damaged records were repaired from other replicas; check this disk");
                }
                if let Some(offset) = pass.irreparable(&unreadable) {
                    self.follower
                        .handle_irreparable(&job.key, job.generation, offset);
                }
                self.note_lost(job, pass.into_lost());
                return None;
            }
        }
        Some(Task::Records(pass, repaired))
    }

    /// Queues a patch with those records of an answer that are known to be the damaged ones.
    fn store_fetched(&mut self, job: &Job, pass: &Pass, result: FetchResult) -> Result<(), Supply> {
        let (shard, from) = (&job.key.shard, pass.wanted().start);
        if result == Err(NoAnswer::Unsupported) && self.cx.is_on_etcd() {
            // A replica of an older release supplies no records, but it can serve them as the leader.
            self.leader.give_up(&mut self.cx, shard);
        }
        let theirs = result.map_err(|_| Supply::Unknown)?;
        let block =
            Block::decode(theirs.data.clone()).map_err(|_| Supply::of_empty(&theirs, from))?;
        let mut ours = self.replica_offsets(&job.key, Some(job.log), from);
        // Their record may be stored under the generation that sent it. Up to where that generation ends in this log,
        // both hold the records of its leader.
        let history = self.cx.storage.state(job.log).history;
        if history
            .iter()
            .any(|it| Some(Generation(it.generation)) == theirs.writer)
        {
            ours.writer = ours.writer.max(theirs.writer);
        }
        let trusts_commits =
            state_of(&self.cx.routes, shard).is_none_or(|it| it.accepted_loss.is_none());
        // The log may have been truncated and refilled since the request.
        let unreadable = self.cx.storage.unreadable(job.log);
        let damaged = unreadable
            .iter()
            .find(|it| it.contains(&from))
            .ok_or(Supply::Unknown)?;
        let end = same_below(&ours, &theirs, from, trusts_commits).min(damaged.end);
        if end == from {
            // The copy may be a former leader's surplus, or good and stored under the generation that sent it.
            tracing::warn!(log = %job.key, offset = from, "another replica has a record for this damaged offset, but it is not known to be the same; if this lasts, see docs/repair.md");
            return Err(match from < theirs.settled() {
                true => Supply::Doubtful,
                false => Supply::Unknown,
            });
        }
        let labels = match job.key.log {
            ReplicaLog::Stream => Labels::of_marks(&block.marks, 0),
            _ => Labels::default(),
        };
        let records = block.payloads.iter().take((end - from) as usize);
        let queued = self
            .cx
            .write_patch((job.log, from), records, &labels, Writer::Repair(job.id));
        queued.map_err(|_| Supply::Unknown)
    }
}
