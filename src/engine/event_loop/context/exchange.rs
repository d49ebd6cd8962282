//! The way of a request to the core that owns its shard, and of the reply back.
//!
//! For a shard of this core both wait in local queues, which the loop empties after every input, or after a few
//! reads of cache requests.
//! A request that finds the queue to another core full is refused as overload. A reply never is: it
//! waits in a backlog that cannot grow beyond the requests the other core has outstanding here. Another
//! tenant may have filled the queue, so each of several has some places in the backlog too.
//!
//! Invariant INV-2: a waiter gets one reply, and a [run](super::run_tickets)'s waiter one for each entry at most;
//! a request id that was used names nothing.

use std::collections::VecDeque;
use std::sync::Arc;

use felix_uring_machines::shares::{Pool, Tenant};
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::limits::Limit;

use super::{Context, CoreMessage, Failure, Reply, Request, Response, Slots, Waiter, Work};
use crate::event_loop::host::{Host, Mesh};

/// Requests that wait for a full queue to another core, of all tenants together.
const BACKLOG_REQUESTS: usize = 4096;
/// So many cache requests pass each stage together, whose code then stays in the processor's caches.
const GATHERED_CACHE_REQUESTS: usize = 32;

/// Where a reply goes: the requesting core, and the request id there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub core: u16,
    pub id: u64,
    /// Set for an entry of a run that `core` is serving; `id` then names that run.
    pub entry: Option<u8>,
}

impl Ticket {
    pub(crate) fn new(core: u16, id: u64) -> Self {
        Self {
            core,
            id,
            entry: None,
        }
    }
}

#[derive(Default)]
pub(super) struct Exchange {
    waiters: Slots<Waiter>,
    /// How many of the waiters are reads.
    reads: usize,
    requests: VecDeque<(Ticket, Request)>,
    replies: VecDeque<(u64, Reply)>,
    /// By receiving core, each with the tenant whose place it takes.
    backlog: Vec<VecDeque<(CoreMessage, Option<Tenant>)>>,
    places: Pool,
}

impl Exchange {
    pub(super) fn new(cores: u16) -> Self {
        Self {
            backlog: (0..cores).map(|_| VecDeque::new()).collect(),
            ..Self::default()
        }
    }
}

/// The reply to a request that does not reach its core.
fn refusal_of(message: &CoreMessage, failure: Failure) -> Reply {
    if let CoreMessage::Request { request, .. } = message
        && let Work::Run(run) = &request.work
    {
        return Ok(Response::Run(run.refusal(failure)));
    }
    Err(failure)
}

impl<H: Host> Context<H> {
    /// Sends a request to the core that owns its shard and returns the request id.
    pub(crate) fn request(&mut self, core: u16, request: Request, waiter: Waiter) -> u64 {
        // A request must not overtake the publishes before it. The next read of a subscription follows none.
        if !matches!(waiter, Waiter::Subscription { .. }) {
            self.send_runs_to(core);
        }
        self.queue_request(core, request, waiter)
    }

    pub(super) fn queue_request(&mut self, core: u16, request: Request, waiter: Waiter) -> u64 {
        let is_read = waiter.is_read();
        let ticket = self.ticket(waiter);
        let tenant = self
            .has_several_tenants()
            .then(|| self.tenant(&request.shard.tenant));
        let cap = self.cap(BACKLOG_REQUESTS);
        match self.send_request(core, ticket, request) {
            Ok(()) => {}
            Err(message) if is_read => self.defer(core, message),
            Err(message) => match tenant.filter(|it| self.exchange.places.has_room(*it, cap)) {
                Some(tenant) => {
                    self.exchange.places.take(tenant, 1);
                    self.exchange.backlog[usize::from(core)].push_back((message, Some(tenant)));
                }
                None => {
                    self.metrics.lane_full.inc();
                    self.reply(
                        ticket,
                        refusal_of(&message, Failure::Full(Limit::CoreQueue)),
                    );
                }
            },
        }
        ticket.id
    }

    /// Withdraws a read or a poll, unless it has been answered.
    pub(crate) fn cancel(&mut self, core: u16, shard: &Arc<ShardId>, id: u64) {
        match self.take_waiter(id) {
            Some(Waiter::Group(poll)) => self.release_room(poll.room),
            Some(_) => {}
            None => return,
        }
        let request = Request::new(Arc::clone(shard), Generation(0), Work::Cancel);
        let ticket = Ticket::new(self.index, id);
        // It must arrive: a poll would claim records for nobody.
        if let Err(message) = self.send_request(core, ticket, request) {
            self.defer(core, message);
        }
    }

    pub(crate) fn reply(&mut self, ticket: Ticket, reply: Reply) {
        self.writes.on_reply(ticket, reply.is_ok(), self.mono);
        let Ticket { core, id, entry } = ticket;
        if let Some(entry) = entry {
            self.end_entry(id, entry, reply);
        } else if core == self.index {
            self.exchange.replies.push_back((id, reply));
        } else {
            if let Err(message) = self.try_send(core, CoreMessage::Reply { id, reply }) {
                self.defer(core, message);
            }
        }
    }

    /// Enters a waiter in the ticket table.
    pub(crate) fn ticket(&mut self, waiter: Waiter) -> Ticket {
        self.exchange.reads += usize::from(waiter.is_read());
        Ticket::new(self.index, self.exchange.waiters.insert(waiter))
    }

    pub(crate) fn waiter(&self, id: u64) -> Option<&Waiter> {
        self.exchange.waiters.get(id)
    }

    pub(crate) fn take_waiter(&mut self, id: u64) -> Option<Waiter> {
        let waiter = self.exchange.waiters.remove(id)?;
        self.exchange.reads -= usize::from(waiter.is_read());
        Some(waiter)
    }

    pub(crate) fn poll_request(&mut self) -> Option<(Ticket, Request)> {
        self.exchange.requests.pop_front()
    }

    /// The next request, if it is for a cache.
    pub(crate) fn poll_cache_request(&mut self) -> Option<(Ticket, Request)> {
        let requests = &mut self.exchange.requests;
        requests.pop_front_if(|(_, request)| matches!(request.work, Work::Cache(..)))
    }

    /// Whether the local queue should wait for the cache requests of further streams that are readable.
    pub(crate) fn is_gathering(&self) -> bool {
        let requests = &self.exchange.requests;
        let is_cache = |(_, request): &(Ticket, Request)| matches!(request.work, Work::Cache(..));
        requests.len() < GATHERED_CACHE_REQUESTS && requests.back().is_some_and(is_cache)
    }

    pub(crate) fn poll_reply(&mut self) -> Option<(u64, Reply)> {
        self.exchange.replies.pop_front()
    }

    /// Requests of this core without a reply, other than reads.
    pub(crate) fn pending_requests(&self) -> usize {
        self.exchange.waiters.len() - self.exchange.reads + self.open_runs()
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.exchange.backlog.iter().any(|queue| !queue.is_empty())
    }

    pub(crate) fn send_backlog(&mut self) {
        for (core, queue) in self.exchange.backlog.iter_mut().enumerate() {
            while let Some((message, tenant)) = queue.pop_front() {
                if let Err(message) = self.port.try_send(core, message) {
                    queue.push_front((message, tenant));
                    break;
                }
                if let Some(tenant) = tenant {
                    self.exchange.places.release(tenant, 1);
                }
                self.metrics.lane_sent.inc();
            }
        }
    }

    fn send_request(&mut self, to: u16, from: Ticket, request: Request) -> Result<(), CoreMessage> {
        if to == self.index {
            self.exchange.requests.push_back((from, request));
            return Ok(());
        }
        let (id, request) = (from.id, Box::new(request));
        self.try_send(to, CoreMessage::Request { id, request })
    }

    /// Nothing overtakes the backlog.
    fn try_send(&mut self, to: u16, message: CoreMessage) -> Result<(), CoreMessage> {
        if !self.exchange.backlog[usize::from(to)].is_empty() {
            return Err(message);
        }
        self.port.try_send(usize::from(to), message)?;
        self.metrics.lane_sent.inc();
        Ok(())
    }

    fn defer(&mut self, to: u16, message: CoreMessage) {
        self.exchange.backlog[usize::from(to)].push_back((message, None));
    }
}
