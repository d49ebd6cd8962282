//! The batches of a shared frame. One that continues its replica's matched log is appended straight from the frame; any
//! other is a request like those that come alone.

use std::sync::Arc;

use felix_uring_machines::MonoTime;
use felix_uring_machines::replication::follower::{FollowerRequest, NextBatch};
use felix_uring_machines::replication::{ReplicaLogKey, ReplicateBody};
use felix_uring_protocol::wire::internal::BatchInFrame;

use super::replies::ReplyTo;
use super::{Append, Follower};
use crate::event_loop::context::{Context, SharedBatches, Ticket, Writer};
use crate::event_loop::host::{Decision, Host};

impl Follower {
    pub(crate) fn handle_shared(
        &mut self,
        cx: &mut Context<impl Host>,
        ticket: Ticket,
        shared: SharedBatches,
    ) {
        let frame = self.replies.begin_frame(ticket, shared.batches.len());
        let arrived_at = cx.exact_mono();
        for (index, (key, batch)) in shared.batches.iter().enumerate() {
            let to = ReplyTo::Batch { frame, index };
            if self
                .try_append(cx, to, &shared, key, batch, arrived_at)
                .is_none()
            {
                let from = (Arc::clone(&shared.sender), shared.connection);
                let body = ReplicateBody::of_shared(batch.to_batch(&shared.body));
                self.handle_request(cx, to, key.clone(), from, batch.head.generation, body);
            }
        }
    }

    /// `None` if the batch needs the full rule; nothing has changed then.
    #[inline]
    fn try_append(
        &mut self,
        cx: &mut Context<impl Host>,
        to: ReplyTo,
        shared: &SharedBatches,
        key: &ReplicaLogKey,
        batch: &BatchInFrame,
        arrived_at: MonoTime,
    ) -> Option<()> {
        let id = *self.by_key.get(key)?;
        let replica = self.replicas.get_mut(id)?;
        let head = &batch.head;
        let next = NextBatch {
            sender: &shared.sender,
            connection: shared.connection,
            generation: head.generation,
            offsets: head.first_offset..head.first_offset.checked_add(batch.record_count())?,
            commit: head.commit,
            passes_checksum: batch.passes_checksum(&shared.body),
        };
        if !replica.machine.is_next(&next) {
            return None;
        }
        replica.asked_at = replica.asked_at.max(arrived_at);
        let request = self.replies.requests.insert(to);
        cx.host.observe(Decision::ReplicaAppends {
            key,
            machine: &replica.machine,
            request: &|| FollowerRequest {
                request,
                sender: Arc::clone(&shared.sender),
                connection: shared.connection,
                generation: head.generation,
                body: ReplicateBody::of_shared(batch.to_batch(&shared.body)),
            },
        });
        let work = replica.machine.append_next(request, &next);
        let append = Append {
            generation: head.generation,
            first_offset: head.first_offset,
            records: batch.records(&shared.body),
            marks: Some(batch.marks(&shared.body)),
            skip: 0,
        };
        let writer = Writer::Replica { replica: id, work };
        if let Err(error) = replica.append(cx, append, writer, &mut self.labels) {
            replica.machine.on_disk_done(work, Err(error));
            self.carry_out(cx, id);
        }
        Some(())
    }
}
