//! Sends the [runs](super::context::Run) of a turn, serves a run on the core of its shards, and delivers its replies.
//!
//! An entry that nothing would hold or refuse takes the *short way*: it is appended without a request of its own. Any other
//! becomes a request, and takes the general way through [`EventLoop::serve_now`].
//!
//! Invariant: the short way changes no outcome. The simulator runs the same seeds with and without it, and compares them.

use std::sync::Arc;

use super::EventLoop;
use super::context::{
    BatchWaiter, ClientBatch, Entry, Failure, Request, Run, RunReply, StoredBatch, Ticket, Waiter,
    Work,
};
use super::groups::Backlog;
use super::host::Host;
use super::internal_fault::internal_fault;
use super::peers::EndedPeerEntry;

/// The batches that one reply has ended, by what becomes of them. Empty between replies.
#[derive(Default)]
pub(super) struct EndedBatches {
    stored: Vec<StoredBatch>,
    failed: Vec<(ClientBatch, Failure)>,
    of_peers: Vec<EndedPeerEntry>,
}

impl<H: Host> EventLoop<H> {
    /// Sends what has been gathered for other brokers and for this one's cores.
    #[inline]
    pub(super) fn send_runs(&mut self) {
        if self.forwards.has_open_runs() || self.cx.has_open_runs() {
            self.forwards
                .send_runs(&mut self.cx, &mut self.links, &mut self.leader);
            self.cx.send_open_runs();
            self.dispatch();
        }
    }

    /// The waiter of a run stays until its last reply.
    pub(super) fn deliver_to_run(&mut self, id: u64, reply: RunReply) {
        let cx = &mut self.cx;
        let Some(&Waiter::Run(token)) = cx.waiter(id) else {
            return internal_fault(&cx.metrics, "another request got the reply of a run");
        };
        if reply.is_last {
            cx.take_waiter(id);
        }
        let EndedBatches {
            stored,
            failed,
            of_peers,
        } = &mut self.ended_batches;
        cx.end_batches(token, reply, |waiter, result| match (waiter, result) {
            (BatchWaiter::Client(batch, generation), Ok(offsets)) => stored.push(StoredBatch {
                batch,
                first_offset: offsets.first_written(),
                generation,
            }),
            (BatchWaiter::Client(batch, _), Err(failure)) => failed.push((batch, failure)),
            (BatchWaiter::Peer { run, id }, result) => {
                of_peers.push(EndedPeerEntry { run, id, result })
            }
        });
        for (batch, failure) in failed.drain(..) {
            self.clients
                .handle_failed(cx, &batch, &failure.to_client(true));
        }
        self.clients.handle_stored(cx, None, stored);
        stored.clear();
        self.peers.handle_ended_entries(cx, of_peers);
        of_peers.clear();
    }

    /// Call it when the run's tenant has its turn. `request` is the one that brought the run.
    pub(super) fn serve_run(&mut self, ticket: Ticket, request: &Request, run: &Run) {
        let ticket_of = self.cx.begin_run(ticket, run);
        let may_take_short_way = self.cx.limits.has_short_appends && !self.cx.is_overdue(request);
        for (id, entry) in run.entries() {
            self.serve_released();
            let ticket = ticket_of(id);
            if may_take_short_way && self.admits_at_once(ticket, entry) {
                self.append_entry(ticket, request, entry);
            } else {
                self.serve_now(ticket, request_for(entry, request));
            }
        }
    }

    /// The checks of `serve_now`, in its order. If they pass, the entry has its place in the shard's window.
    #[inline]
    fn admits_at_once(&mut self, ticket: Ticket, entry: &Entry) -> bool {
        let cx = &mut self.cx;
        !cx.writes.admission.holds(&entry.shard)
            && (!cx.is_on_etcd()
                || self
                    .leader
                    .passes_append(cx, &entry.shard, entry.generation))
            && cx.admit_write(ticket, &entry.shard, entry.payloads.as_wire().len())
    }

    #[inline]
    fn append_entry(&mut self, ticket: Ticket, of_run: &Request, entry: &Entry) {
        let cx = &mut self.leader.with(&mut self.cx);
        let Entry {
            shard,
            generation,
            payloads,
            publishers,
        } = entry;
        let appended = match self.groups.check_backlog(cx, &mut self.caches, shard) {
            Backlog::HasRoom => {
                self.logs
                    .handle_append(cx, ticket, shard, *generation, payloads, publishers)
            }
            Backlog::Loading => return cx.pause_writes(ticket, request_for(entry, of_run)),
            Backlog::Full(full) => Err(cx.refuse_for_backlog(shard, full)),
        };
        if let Err(failure) = appended {
            cx.reply(ticket, Err(failure));
        }
    }
}

/// The request with which an entry takes the general way.
fn request_for(entry: &Entry, of_run: &Request) -> Request {
    Request {
        shard: Arc::clone(&entry.shard),
        generation: entry.generation,
        work: Work::Append(entry.payloads.clone(), entry.publishers.clone()),
        ..*of_run
    }
}
