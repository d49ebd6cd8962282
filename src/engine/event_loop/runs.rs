//! Serves a [run](super::context::Run) on the core of its shards.
//!
//! An entry that nothing would hold or refuse takes the *short way*: it is appended without a request of its own. Any other
//! becomes a request, and takes the general way through [`EventLoop::serve_now`].
//!
//! Invariant: the short way changes no outcome. The simulator runs the same seeds with and without it, and compares them.

use std::sync::Arc;

use felix_uring_protocol::auth::Grant;

use super::context::{Entry, Request, Run, Ticket, Work};
use super::host::Host;
use super::EventLoop;

impl<H: Host> EventLoop<H> {
    /// Call it when the run's tenant has its turn. `request` is the one that brought the run.
    pub(super) fn serve_run(&mut self, ticket: Ticket, request: &Request, run: &Run) {
        let ticket_of = self.cx.begin_run(ticket, run);
        let may_take_short_way = self.cx.limits.has_short_appends && !self.cx.is_overdue(request);
        for entry in &run.entries {
            self.serve_released();
            let ticket = ticket_of(entry.id);
            if may_take_short_way && self.admits_at_once(ticket, entry) {
                self.append_entry(ticket, entry, &run.grant);
            } else {
                let append = Request {
                    shard: Arc::clone(&entry.shard),
                    generation: entry.generation,
                    work: Work::Append(entry.payloads.clone(), Arc::clone(&run.grant)),
                    ..*request
                };
                self.serve_now(ticket, append);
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
    fn append_entry(&mut self, ticket: Ticket, entry: &Entry, grant: &Arc<Grant>) {
        let cx = &mut self.leader.with(&mut self.cx);
        let Entry {
            shard,
            generation,
            payloads,
            ..
        } = entry;
        if let Err(failure) =
            self.logs
                .handle_append(cx, ticket, shard, *generation, payloads, grant)
        {
            cx.reply(ticket, Err(failure));
        }
    }
}
