//! Runs: the publishes that a turn has [gathered](super::gather) for the shards of one core, as one request.
//!
//! A run crosses to that core and takes its tenant's turn as a whole. There each *entry*, an append to one shard, is served
//! under a ticket that points here. The entries that end in one turn share a reply, so a shard that
//! stalls holds up no other.
//!
//! Invariant INV-2, for runs: each entry is in exactly one reply, and the last reply says so.

use std::sync::Arc;

use felix_uring_machines::outcome::Appended;
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::wire::internal::Payloads;

use super::{Context, Failure, Publishers, Reply, Request, Response, Slots, Ticket, Work};
use crate::event_loop::host::Host;
use crate::event_loop::internal_fault::internal_fault;

/// A run of this size takes no further entry. That bounds the work between two looks at its tenant's share.
pub(crate) const FULL_RUN_BYTES: usize = 32 << 10;

/// A run that has a few entries is likely to get about so many.
const LIKELY_ENTRIES: usize = 64;

/// Adds to a list of a run. Growing step by step would move its items each time.
#[inline]
pub(crate) fn push_growing<T>(list: &mut Vec<T>, item: T) {
    if list.len() == list.capacity() && !list.is_empty() {
        list.reserve(LIKELY_ENTRIES.max(list.len()));
    }
    list.push(item);
}

/// Publishes of one tenant.
pub struct Run {
    /// From 1 to 256. An entry's index is its id in replies.
    pub entries: Vec<Entry>,
}

pub struct Entry {
    pub shard: Arc<ShardId>,
    /// The generation that it was admitted at.
    pub generation: Generation,
    pub payloads: Payloads,
    pub publishers: Publishers,
}

/// The entries of a run that have ended since its previous reply.
pub struct RunReply {
    pub ended: Vec<EndedEntry>,
    pub is_last: bool,
}

pub struct EndedEntry {
    pub id: u8,
    pub result: Result<Appended, Failure>,
}

impl Run {
    /// The request names the first entry's shard, which tells the tenant.
    pub(crate) fn into_request(self) -> Request {
        let first = &self.entries[0];
        Request::new(Arc::clone(&first.shard), first.generation, Work::Run(self))
    }

    /// Each with its id.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (u8, &Entry)> {
        (0..=u8::MAX).zip(&self.entries)
    }

    pub(super) fn held_bytes(&self) -> usize {
        let sections = self.entries.iter().map(|entry| entry.payloads.as_wire());
        sections.map(|section| section.len()).sum()
    }

    /// The only reply to a run that is refused whole.
    pub(super) fn refusal(&self, failure: Failure) -> RunReply {
        let refuse = |(id, _)| EndedEntry {
            id,
            result: Err(failure.clone()),
        };
        RunReply {
            ended: self.entries().map(refuse).collect(),
            is_last: true,
        }
    }
}

/// A run whose entries this core is serving.
struct ServedRun {
    /// Where its replies go.
    ticket: Ticket,
    /// How many entries have not ended.
    open: usize,
    /// For the next reply.
    ended: Vec<EndedEntry>,
}

#[derive(Default)]
pub(super) struct Runs {
    served: Slots<ServedRun>,
    /// The runs with entries for a reply.
    due: Vec<u64>,
}

impl<H: Host> Context<H> {
    /// Takes on the run with this ticket. Returns what gives the ticket of an entry, from its id.
    pub(crate) fn begin_run(
        &mut self,
        ticket: Ticket,
        run: &Run,
    ) -> impl Fn(u8) -> Ticket + use<H> {
        let core = self.index;
        let id = self.runs.served.insert(ServedRun {
            ticket,
            open: run.entries.len(),
            ended: Vec::new(),
        });
        move |entry| Ticket {
            core,
            id,
            entry: Some(entry),
        }
    }

    #[inline]
    pub(super) fn end_entry(&mut self, run: u64, id: u8, reply: Reply) {
        let Some(served) = self.runs.served.get_mut(run) else {
            return internal_fault(&self.metrics, "an entry of a run got a second reply");
        };
        let result = reply.and_then(|response| match response {
            Response::Appended(offsets) => Ok(offsets),
            _ => {
                internal_fault(&self.metrics, "a publish got a reply of another kind");
                Err(Failure::StorageFailed)
            }
        });
        if served.ended.is_empty() {
            served.ended.reserve(served.open);
            self.runs.due.push(run);
        }
        served.open -= 1;
        served.ended.push(EndedEntry { id, result });
    }

    /// Replies with the entries that have ended. Call it once a turn.
    pub(crate) fn reply_to_runs(&mut self) {
        let mut due = std::mem::take(&mut self.runs.due);
        for run in due.drain(..) {
            let served = self.runs.served.get_mut(run);
            let served = served.expect("INV-2: a run is served until its last reply");
            let ticket = served.ticket;
            let reply = RunReply {
                ended: std::mem::take(&mut served.ended),
                is_last: served.open == 0,
            };
            if reply.is_last {
                self.runs.served.remove(run);
            }
            self.reply(ticket, Ok(Response::Run(reply)));
        }
        self.runs.due = due;
    }

    /// How many runs wait for [`Self::reply_to_runs`].
    pub(crate) fn due_runs(&self) -> usize {
        self.runs.due.len()
    }
}
