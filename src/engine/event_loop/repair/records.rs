//! Carries out a [`Pass`]: reads, fetches and patches the unreadable records of one log.

use std::time::Duration;

use felix_uring_machines::backup::Block;
use felix_uring_machines::repair::{Pass, Step, Supply, same_below};
use felix_uring_machines::stream::Labels;
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::{FetchForm, ReplicaLog};
use storage_uring::offsets::Offsets;
use storage_uring::{LogRef, ReadError};

use super::{Input, Job, Purpose, REST, Task};
use crate::event_loop::EventLoop;
use crate::event_loop::context::Writer;
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::links::{FetchResult, NoAnswer};
use crate::event_loop::replication::state_of;

/// About one extent.
const READ_BYTES: usize = 64 << 10;
/// Damage that stays is read again in case its cause has passed, after a time that doubles up to this.
const MAX_REREAD_GAP: Duration = Duration::from_secs(60);

impl<H: Host> EventLoop<H> {
    pub(super) fn start_pass(&mut self, job: &Job) -> Option<Task> {
        let state = self.repairs.logs.get_mut(&(job.log, Purpose::Own))?;
        if self.cx.mono >= state.reread_at {
            state.confirmed = Offsets::default();
            state.reread_gap = (2 * state.reread_gap).clamp(REST, MAX_REREAD_GAP);
            state.reread_at = self.cx.mono + state.reread_gap;
        }
        let pass = Pass::new(job.others.len(), state.confirmed.clone());
        // The failures that have led to this pass confirm nothing.
        self.cx.storage.take_failed(job.log);
        self.repair_records(job, Box::new(pass), 0, Input::Start)
    }

    /// If a recent pass has failed to read the record, the end of that damage.
    pub(in super::super) fn confirmed_damage_end(&self, log: LogRef, offset: u64) -> Option<u64> {
        let state = self.repairs.logs.get(&(log, Purpose::Own))?;
        let end = state.confirmed.end_of(offset)?;
        Some(end.min(self.unreadable(log).end_of(offset)?))
    }

    pub(super) fn repair_records(
        &mut self,
        job: &Job,
        mut pass: Box<Pass>,
        mut repaired: u64,
        input: Input,
    ) -> Option<Task> {
        match input {
            Input::Start => {}
            Input::Read(Err(ReadError::Overloaded | ReadError::LogDamaged)) => return None,
            Input::Read(_) => pass.on_read(&self.cx.storage.take_failed(job.log)),
            Input::Fetched(result) => match self.store_fetched(job, &pass, result) {
                Ok(()) => return Some(Task::Records(pass, repaired)),
                Err(supply) => pass.on_supply(supply),
            },
            Input::Written(done) => {
                done.result.ok()?;
                let records = pass.damaged_among(done.range.clone());
                repaired += records;
                self.repairs.repaired += records;
                pass.on_supply(Supply::Stored(done.range.end));
            }
        }
        match pass.next(self.unreadable(job.log)) {
            Step::Read(offset) => self.read_for(job, offset, READ_BYTES),
            Step::Fetch(source, offsets) => {
                self.fetch_for(job, &job.others[source], FetchForm::Records, offsets)?
            }
            Step::Done => {
                if repaired > 0 {
                    self.cx.metrics.follower_rebuilds.inc();
                    tracing::warn!(log = %job.key, records = repaired, "damaged records were repaired from other replicas; check this disk");
                }
                if let Some(offset) = pass.irreparable() {
                    self.follower
                        .handle_irreparable(&job.key, job.generation, offset);
                }
                let state = self.repairs.logs.get_mut(&(job.log, Purpose::Own))?;
                state.confirmed.clone_from(pass.confirmed());
                self.note_lost(job, pass.into_lost());
                return None;
            }
        }
        Some(Task::Records(pass, repaired))
    }

    /// Queues a patch with those records of an answer that are known to be the damaged ones.
    fn store_fetched(&mut self, job: &Job, pass: &Pass, result: FetchResult) -> Result<(), Supply> {
        let shard = &job.key.shard;
        let from = pass.wanted().start;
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
        let unreadable = self.unreadable(job.log);
        unreadable.end_of(from).ok_or(Supply::Unknown)?;
        let usable = from..same_below(&ours, &theirs, from, trusts_commits).min(theirs.next);
        // Good records between damaged ones are stored again, so that one patch serves.
        let end = unreadable
            .within(usable)
            .last()
            .map_or(from, |last| last.end);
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
