//! The fast way of a forwarded publish: the small batches that a turn has read for one owner travel as a *run*.
//!
//! A run is one request of its link, with one timeout. Each batch is an *entry*, with its client's credential and its own place
//! in its [window](super::admission) and its [chain](super::order). A batch that has to wait joins no run, and an entry that is
//! not stored becomes a [`Pending`] forward in the same place. So a run has no rules for waiting or retries.
//!
//! Invariant: the open runs hold at most one batch of each chain, and nothing later of that chain is sent before them. So the
//! order of the open runs does not matter.

use std::rc::Rc;
use std::sync::Arc;

use felix_uring_catalog::{NodeIdx, ShardRoute};
use felix_uring_machines::MonoTime;
use felix_uring_machines::admission::Permit;
use felix_uring_machines::convert::{PeerReply, failure_of_entry};
use felix_uring_machines::forward_order::Turn;
use felix_uring_machines::outcome::{ForwardKind, SendResult, Target, UnknownCause};
use felix_uring_machines::peer::StreamSlot;
use felix_uring_machines::shares::Tenant;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::wire::internal::{
    EntryOutcome, MAX_RUN_ENTRIES, OutgoingSection, Payloads, RunAnswer, RunEntry,
};

use super::admission::{Admitted, Unsent};
use super::order::{EntryPlace, OrderKey};
use super::pending::{Pending, stream_of_origin};
use super::{ForwardBody, ForwardWork, Forwards, Sender};
use crate::event_loop::context::{ClientBatch, Context, FULL_RUN_BYTES, StoredBatch, push_growing};
use crate::event_loop::host::Host;
use crate::event_loop::internal_fault::internal_fault;
use crate::event_loop::links::{LinkId, LinkPlace, Links, OutgoingRun};
use crate::event_loop::replication::Leader;
use crate::metrics::FrameFault;

/// A larger batch gains too little to be worth a copy, and travels alone.
pub(super) const MAX_ENTRY_BYTES: usize = 32 << 10;
/// Bounds the search for a batch's run when many tenants write at once.
const MAX_OPEN_RUNS: usize = 32;

/// A client's batch that has to be forwarded.
pub(crate) struct ForwardedBatch<'a> {
    pub route: &'a ShardRoute,
    pub tenant: Tenant,
    pub sender: &'a Rc<Sender>,
    pub payloads: Payloads,
    pub batch: ClientBatch,
}

impl ForwardedBatch<'_> {
    fn alone(self, cx: &Context<impl Host>) -> Unsent {
        Unsent {
            target: Target {
                node: cx.node_id(self.route.leader).clone(),
                generation: self.route.generation,
            },
            body: ForwardBody {
                shard_id: Arc::clone(&self.route.shard_id),
                sender: Rc::clone(self.sender),
                origin: self.batch.origin,
                work: ForwardWork::Publish(self.payloads, self.batch),
            },
            since: cx.mono,
        }
    }
}

/// Counts how often the open runs have been sent. A client stream remembers the round of its last read.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RunRound(u64);

/// The runs until [`Forwards::send_runs`], which comes before any change of the routes.
#[derive(Default)]
pub(super) struct OpenRuns {
    round: RunRound,
    runs: Vec<OpenRun>,
    /// One of them is full, or there are too many.
    are_due: bool,
}

struct OpenRun {
    owner: NodeIdx,
    link: LinkId,
    stream: StreamSlot,
    tenant: Tenant,
    bytes: usize,
    senders: Vec<(u8, Rc<Sender>)>,
    sections: Vec<OutgoingSection>,
    waiting: Vec<Option<Waiting>>,
}

/// What waits for the answer to an entry.
struct Waiting {
    batch: ClientBatch,
    generation: Generation,
    permit: Option<Box<Permit>>,
    place: EntryPlace,
}

/// What a run has sent. It is kept for the entries that are tried again.
struct Content {
    owner: NodeId,
    /// The sender of the entries from each id on.
    senders: Vec<(u8, Rc<Sender>)>,
    sent_at: MonoTime,
    sections: Vec<OutgoingSection>,
}

pub(super) struct SentRun {
    content: Rc<Content>,
    /// By the id of the entry. One that has been answered is `None`.
    waiting: Vec<Option<Waiting>>,
    place: LinkPlace,
}

impl OpenRuns {
    /// The link to the shard's owner, if a run can carry the batch there.
    #[inline]
    fn link_for(
        &self,
        cx: &Context<impl Host>,
        links: &Links,
        publish: &ForwardedBatch<'_>,
    ) -> Option<LinkId> {
        if publish.payloads.as_wire().len() > MAX_ENTRY_BYTES {
            return None;
        }
        let owner = publish.route.leader;
        match self.runs.iter().find(|run| run.owner == owner) {
            Some(run) => Some(run.link),
            None => links.link_for_runs(cx.node_id(owner)),
        }
    }

    /// The run that takes the batch on this stream of the owner's link.
    #[inline]
    fn run_for(
        &mut self,
        publish: &ForwardedBatch<'_>,
        link: LinkId,
        stream: StreamSlot,
    ) -> &mut OpenRun {
        let takes_it = |run: &OpenRun| {
            run.link == link
                && run.stream == stream
                && run.tenant == publish.tenant
                && !run.is_full()
        };
        let index = self.runs.iter().position(takes_it).unwrap_or_else(|| {
            self.runs.push(OpenRun {
                owner: publish.route.leader,
                link,
                stream,
                tenant: publish.tenant,
                bytes: 0,
                senders: Vec::new(),
                sections: Vec::new(),
                waiting: Vec::new(),
            });
            self.are_due |= self.runs.len() >= MAX_OPEN_RUNS;
            self.runs.len() - 1
        });
        &mut self.runs[index]
    }

    pub(super) fn entries(&self) -> usize {
        self.runs.iter().map(|run| run.waiting.len()).sum()
    }
}

impl OpenRun {
    fn is_full(&self) -> bool {
        self.bytes >= FULL_RUN_BYTES || self.waiting.len() == MAX_RUN_ENTRIES
    }

    fn ends_with(&self, sender: &Rc<Sender>) -> bool {
        let last = self.senders.last();
        last.is_some_and(|(_, last)| Rc::ptr_eq(last, sender))
    }

    #[inline]
    fn push(&mut self, publish: ForwardedBatch<'_>, permit: Option<Permit>, place: EntryPlace) {
        let ForwardedBatch {
            route,
            sender,
            payloads,
            batch,
            ..
        } = publish;
        let id = self.waiting.len() as u8;
        if !self.ends_with(sender) {
            self.senders.push((id, Rc::clone(sender)));
        }
        let entry = RunEntry {
            id,
            shard: route.shard_id.shard,
            generation: route.generation,
            payloads,
        };
        push_growing(&mut self.section_for(&route.shard_id).entries, entry);
        self.bytes += batch.bytes;
        let waiting = Waiting {
            batch,
            generation: route.generation,
            permit: permit.map(Box::new),
            place,
        };
        push_growing(&mut self.waiting, Some(waiting));
    }

    #[inline]
    fn section_for(&mut self, shard: &Arc<ShardId>) -> &mut OutgoingSection {
        let is_same_stream = |section: &OutgoingSection| {
            section.stream.name == shard.name && section.stream.namespace == shard.namespace
        };
        if !self.sections.last().is_some_and(is_same_stream) {
            self.sections.push(OutgoingSection {
                stream: Arc::clone(shard),
                entries: Vec::new(),
            });
        }
        self.sections.last_mut().expect("there is one by now")
    }
}

impl Content {
    fn sender_of(&self, id: u8) -> &Rc<Sender> {
        let found = self.senders.iter().rfind(|(first_id, _)| *first_id <= id);
        &found.expect("the first sender starts at id 0").1
    }

    /// The shard and the payloads of the entry with this id.
    fn entry(&self, id: u8) -> (ShardId, Payloads) {
        let found = self.sections.iter().find_map(|section| {
            let entry = section.entries.iter().find(|entry| entry.id == id)?;
            let shard = ShardId {
                shard: entry.shard,
                ..ShardId::clone(&section.stream)
            };
            Some((shard, entry.payloads.clone()))
        });
        found.expect("INV: only an entry of the run is waited for")
    }
}

/// The entries that have had no answer, with their ids.
fn unanswered(waiting: Vec<Option<Waiting>>) -> impl Iterator<Item = (u8, Waiting)> {
    let by_id = (0..=u8::MAX).zip(waiting);
    by_id.filter_map(|(id, waiting)| Some((id, waiting?)))
}

impl Forwards {
    /// Call it before the batches of a read, which has at most one for each shard. `last` belongs to the client's stream.
    #[inline]
    pub(crate) fn begin_read<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
        last: &mut RunRound,
    ) {
        // The stream may have batches in the open runs, which the new ones must follow.
        if *last == self.open.round || self.open.are_due {
            self.send_runs(cx, links, leader);
        }
        *last = self.open.round;
    }

    /// Adds a batch to a run, or else starts it as a forward of its own.
    #[inline]
    pub(crate) fn publish<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
        publish: ForwardedBatch<'_>,
    ) {
        cx.metrics.forwards_in_flight.add(publish.batch.count());
        let route = publish.route;
        let owner = cx.node_id(route.leader);
        let link = self.open.link_for(cx, links, &publish);
        let Some(link) = link.filter(|_| !self.is_too_late(cx, owner)) else {
            let forward = publish.alone(cx);
            return self.offer(cx, links, leader, forward);
        };
        let bytes = publish.payloads.as_wire().len();
        let Some(Admitted(permit)) = self.try_admit(cx, &route.shard_id, owner, bytes) else {
            let forward = publish.alone(cx);
            return self.wait_for_room(cx, forward);
        };
        let origin = publish.batch.origin;
        let key = OrderKey::new(origin, &route.shard_id);
        // A client stream always prefers the same stream of the link, so that an entry can mostly follow its predecessor
        // there. That also divides the credentials among the streams' tables.
        let usual_stream = stream_of_origin(cx, origin, 0);
        let Some((place, stream)) = self.orders.try_begin_entry(key, owner, usual_stream) else {
            let forward = publish.alone(cx);
            return self.begin(cx, links, leader, forward, permit);
        };
        let run = self.open.run_for(&publish, link, stream);
        run.push(publish, permit, place);
        self.open.are_due |= run.is_full();
    }

    pub(crate) fn has_open_runs(&self) -> bool {
        !self.open.runs.is_empty()
    }

    pub(crate) fn send_runs<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
    ) {
        self.open.round.0 += 1;
        self.open.are_due = false;
        let mut runs = std::mem::take(&mut self.open.runs);
        for run in runs.drain(..) {
            // A link sends at once only if it has nothing else to report or to write.
            self.serve_links(cx, links, leader);
            let content = Rc::new(Content {
                owner: cx.node_id(run.owner).clone(),
                senders: run.senders,
                sent_at: cx.mono,
                sections: run.sections,
            });
            let senders = content.senders.iter();
            let outgoing = OutgoingRun {
                token: self.runs.next_token(),
                stream: run.stream,
                tenant: &content.sender_of(0).grant.tenant,
                senders: senders.map(|(first_id, sender)| (*first_id, &sender.credential)),
                sections: &content.sections,
            };
            let Some(place) = links.send_run(cx, run.link, outgoing) else {
                // Each entry finds out for itself why the link takes nothing, and what to do about that.
                for (entry, waiting) in unanswered(run.waiting) {
                    let id = self.take_out(&content, entry, waiting);
                    self.attempt(cx, links, id, ForwardKind::Authorized, Turn::Send);
                }
                self.serve_links(cx, links, leader);
                continue;
            };
            let publishes = run
                .waiting
                .iter()
                .flatten()
                .map(|waiting| waiting.batch.count())
                .sum();
            cx.metrics.forward_runs.inc();
            cx.metrics.forwards_shared.add(publishes);
            cx.metrics.forwards_sent.add(publishes);
            self.runs.insert(SentRun {
                content,
                waiting: run.waiting,
                place,
            });
        }
        self.open.runs = runs;
    }

    /// Ends the entries that are stored and returns them, with their owner. The other entries of the answer go on alone.
    pub(crate) fn handle_run_answer(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        run: u64,
        answer: RunAnswer,
    ) -> Option<(NodeId, Vec<StoredBatch>)> {
        let Some(sent) = self.runs.get(run) else {
            internal_fault(
                &cx.metrics,
                "a link has an answer for a run that it has ended",
            );
            return None;
        };
        let content = Rc::clone(&sent.content);
        let mut stored = Vec::with_capacity(answer.entries.len());
        for entry in answer.entries {
            let sent = self.runs.get_mut(run);
            let by_id = &mut sent.expect("only its link ends a run").waiting;
            let Some(waiting) = by_id.get_mut(usize::from(entry.id)).and_then(Option::take) else {
                cx.metrics.frames_refused.inc(FrameFault::PeerLateAnswer);
                continue;
            };
            if let EntryOutcome::Stored { first_offset } = entry.outcome {
                if let Some(permit) = waiting.permit {
                    self.admission.release(*permit, true, cx.mono);
                }
                self.orders.on_entry_stored(waiting.place);
                stored.push(StoredBatch {
                    batch: waiting.batch,
                    first_offset: Some(first_offset),
                    generation: waiting.generation,
                });
            } else if let Some(failure) = failure_of_entry(&entry.outcome) {
                let id = self.take_out(&content, entry.id, waiting);
                self.handle_result(cx, links, id, ForwardKind::Authorized, failure);
            }
        }
        let publishes = stored.iter().map(|stored| stored.batch.count()).sum();
        let took_us = cx.micros_since(content.sent_at);
        cx.metrics
            .forward_round_trip_us
            .record_many_us(took_us, stored.len() as u64);
        cx.metrics.forwards_acked.add(publishes);
        cx.metrics.forwards_in_flight.sub(publishes);
        Some((content.owner.clone(), stored))
    }

    /// The run gets no further answer. `result` is that of each entry that has had none.
    pub(super) fn end_run(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        run: u64,
        result: SendResult<PeerReply>,
    ) {
        let run = self.runs.remove(run);
        let run = run.expect("INV-2: a link ends each request once");
        links.release_place(run.place);
        let result = match result {
            // Only an answer that names an entry can say that it is stored.
            SendResult::Ok(_) => SendResult::Unknown(UnknownCause::ProtocolViolation),
            failure => failure,
        };
        for (entry, waiting) in unanswered(run.waiting) {
            let id = self.take_out(&run.content, entry, waiting);
            self.handle_result(cx, links, id, ForwardKind::Authorized, result.clone());
        }
    }

    /// Makes a forward of an entry, as if it had been one from its start. Returns its token.
    #[cold]
    fn take_out(&mut self, run: &Content, entry: u8, waiting: Waiting) -> u64 {
        let (shard, payloads) = run.entry(entry);
        let forward = Unsent {
            target: Target {
                node: run.owner.clone(),
                generation: waiting.generation,
            },
            body: ForwardBody {
                shard_id: Arc::new(shard),
                sender: Rc::clone(run.sender_of(entry)),
                origin: waiting.batch.origin,
                work: ForwardWork::Publish(payloads, waiting.batch),
            },
            since: run.sent_at,
        };
        let chain = self
            .orders
            .rename_entry(waiting.place, self.pending.next_token());
        self.pending.insert(Pending::new(
            forward,
            run.sent_at,
            waiting.permit,
            Some(chain),
        ))
    }
}

impl SentRun {
    /// To whom it was sent, and when.
    pub(super) fn sent(&self) -> (&NodeId, MonoTime) {
        (&self.content.owner, self.content.sent_at)
    }

    /// How many entries have had no answer.
    pub(super) fn unanswered(&self) -> usize {
        self.waiting.iter().flatten().count()
    }
}
