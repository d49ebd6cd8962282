//! What a leader does before it has a replica discarded: it lets a closed one reopen with its records, and failing
//! that reads its own log, so that the replica holds no last good copy (FIX-3).

use felix_uring_machines::replication::leader::Stuck;
use felix_uring_protocol::wire::internal::FetchForm;
use storage_uring::ReadError;

use super::{Input, Job, Task};
use crate::event_loop::EventLoop;
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::links::NoAnswer;

const READ_BYTES: usize = 256 << 10;

impl<H: Host> EventLoop<H> {
    pub(super) fn attend_followers(
        &mut self,
        job: &Job,
        mut stuck: Vec<Stuck>,
        input: Input,
    ) -> Option<Task> {
        if let Input::Fetched(result) = input {
            let asked = stuck.iter().position(|it| it.is_closed)?;
            match result.map(|it| it.is_damaged) {
                Ok(true) | Err(NoAnswer::Unsupported) => stuck[asked].is_closed = false,
                Err(NoAnswer::Failed) => drop(stuck.remove(asked)),
                Ok(false) => {
                    let node = stuck.remove(asked).node;
                    self.leader
                        .drive_shard(&mut self.cx, &job.key.shard, |it| it.on_reopened(&node));
                }
            }
        }
        if let Some(closed) = stuck.iter().find(|it| it.is_closed) {
            let form = match closed.is_dispensable {
                true => FetchForm::Reopen,
                false => FetchForm::Records,
            };
            self.fetch_for(job, &closed.node, form, 0..0)?;
            return Some(Task::Followers(stuck));
        }
        stuck.iter().find(|it| it.is_dispensable)?;
        self.prove_readable(job, self.cx.storage.durable_tail(job.log), Input::Start)
    }

    pub(super) fn prove_readable(&mut self, job: &Job, end: u64, input: Input) -> Option<Task> {
        let from = match input {
            _ if !self.cx.storage.unreadable(job.log).is_empty() => return None,
            Input::Start | Input::Read(Err(ReadError::Trimmed { .. })) => {
                self.cx.storage.base(job.log)
            }
            Input::Read(Ok(batch)) if !batch.records.is_empty() => batch.next_offset,
            _ => return None,
        };
        if from < end {
            self.read_for(job, from, READ_BYTES);
            return Some(Task::Proof(end));
        }
        let now = self.cx.mono;
        self.leader.drive_shard(&mut self.cx, &job.key.shard, |it| {
            it.on_log_read(job.key.log, now)
        });
        None
    }
}
