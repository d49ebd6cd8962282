//! The fast way of a forwarded publish: the small batches that one read of a client holds for one owner travel as a *run*.
//!
//! A run is one request of its link, with one credential and one timeout. Each batch is an *entry*, with its own place in
//! its [window](super::admission) and its [chain](super::order). A batch that has to wait joins no run, and an entry that is
//! not stored becomes a [`Pending`] forward in the same place. So a run has no rules for waiting or retries.

use std::rc::Rc;
use std::sync::Arc;

use felix_uring_protocol::catalog::{NodeIdx, ShardRoute};
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::machines::admission::Permit;
use felix_uring_protocol::machines::convert::{failure_of_entry, PeerReply};
use felix_uring_protocol::machines::forward_order::Turn;
use felix_uring_protocol::machines::outcome::{ForwardKind, SendResult, Target, UnknownCause};
use felix_uring_protocol::machines::peer::StreamSlot;
use felix_uring_protocol::machines::MonoTime;
use felix_uring_protocol::wire::internal::{
    EntryOutcome, OutgoingSection, Payloads, RunAnswer, RunEntry,
};

use super::admission::{Admitted, Unsent};
use super::order::{EntryPlace, OrderKey};
use super::pending::{stream_of_origin, Pending};
use super::{ForwardBody, ForwardWork, Forwards, Sender};
use crate::event_loop::context::{ClientBatch, Context, StoredBatch, FULL_RUN_BYTES};
use crate::event_loop::host::Host;
use crate::event_loop::links::{LinkId, LinkPlace, Links, OutgoingRun};
use crate::event_loop::replication::Leader;
use crate::metrics::FrameFault;
use crate::transport::{ConnId, StreamId};

/// A larger batch gains too little to be worth a copy, and travels alone.
pub(super) const MAX_ENTRY_BYTES: usize = 32 << 10;

/// A client's batch that has to be forwarded.
pub(crate) struct Publish<'a> {
    pub route: &'a ShardRoute,
    pub payloads: Payloads,
    pub batch: ClientBatch,
}

impl Publish<'_> {
    fn alone(self, cx: &Context<impl Host>, sender: &Rc<Sender>) -> Unsent {
        Unsent {
            target: Target {
                node: cx.node_id(self.route.leader).clone(),
                generation: self.route.generation,
            },
            body: ForwardBody {
                shard_id: Arc::clone(&self.route.shard_id),
                sender: Rc::clone(sender),
                origin: self.batch.origin,
                work: ForwardWork::Publish(self.payloads, self.batch),
            },
            since: cx.mono,
        }
    }
}

/// The runs of one read until [`Forwards::send_runs`]. It takes at most one batch for each shard, and 256 in all.
pub(crate) struct OpenRuns<'a> {
    sender: &'a Rc<Sender>,
    /// The link's stream for entries that follow nothing in flight. It is the same for each read of a client's stream, so
    /// that an entry can mostly follow its predecessor without leaving its run.
    usual_stream: StreamSlot,
    /// How many batches the read has.
    batches: usize,
    runs: Vec<OpenRun>,
}

struct OpenRun {
    owner: NodeIdx,
    link: LinkId,
    stream: StreamSlot,
    bytes: usize,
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
    sender: Rc<Sender>,
    sent_at: MonoTime,
    sections: Vec<OutgoingSection>,
}

pub(super) struct SentRun {
    content: Rc<Content>,
    /// By the id of the entry. One that has been answered is `None`.
    waiting: Vec<Option<Waiting>>,
    place: LinkPlace,
}

impl<'a> OpenRuns<'a> {
    pub(crate) fn new(
        cx: &Context<impl Host>,
        sender: &'a Rc<Sender>,
        origin: (ConnId, StreamId),
        batches: usize,
    ) -> Self {
        Self {
            sender,
            usual_stream: stream_of_origin(cx, origin, 0),
            batches,
            runs: Vec::new(),
        }
    }

    /// The link to the shard's owner, if a run can carry the batch there.
    #[inline]
    fn link_for(
        &self,
        cx: &Context<impl Host>,
        links: &Links,
        publish: &Publish<'_>,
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

    /// The run that takes the next entry for this stream of the owner's link.
    #[inline]
    fn run_for(&mut self, owner: NodeIdx, link: LinkId, stream: StreamSlot) -> &mut OpenRun {
        let takes_it =
            |run: &OpenRun| run.link == link && run.stream == stream && run.bytes < FULL_RUN_BYTES;
        let index = self.runs.iter().position(takes_it).unwrap_or_else(|| {
            self.runs.push(OpenRun {
                owner,
                link,
                stream,
                bytes: 0,
                sections: Vec::new(),
                waiting: Vec::with_capacity(self.batches),
            });
            self.runs.len() - 1
        });
        &mut self.runs[index]
    }
}

impl OpenRun {
    #[inline]
    fn push(&mut self, publish: Publish<'_>, permit: Option<Permit>, place: EntryPlace) {
        let Publish {
            route,
            payloads,
            batch,
        } = publish;
        let entry = RunEntry {
            id: self.waiting.len() as u8,
            shard: route.shard_id.shard,
            generation: route.generation,
            payloads,
        };
        self.section_for(&route.shard_id).entries.push(entry);
        self.bytes += batch.bytes;
        self.waiting.push(Some(Waiting {
            batch,
            generation: route.generation,
            permit: permit.map(Box::new),
            place,
        }));
    }

    #[inline]
    fn section_for(&mut self, shard: &Arc<ShardId>) -> &mut OutgoingSection {
        let is_same_stream = |section: &OutgoingSection| {
            section.stream.name == shard.name && section.stream.namespace == shard.namespace
        };
        if !self.sections.last().is_some_and(is_same_stream) {
            // Most reads are for one stream, so the first section gets room for all entries.
            let likely = if self.sections.is_empty() {
                self.waiting.capacity()
            } else {
                1
            };
            self.sections.push(OutgoingSection {
                stream: Arc::clone(shard),
                entries: Vec::with_capacity(likely),
            });
        }
        self.sections.last_mut().expect("there is one by now")
    }
}

impl Content {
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
    /// Adds a batch to a run, or else starts it as a forward of its own.
    #[inline]
    pub(crate) fn publish<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
        open: &mut OpenRuns<'_>,
        publish: Publish<'_>,
    ) {
        cx.metrics.forwards_in_flight.add(publish.batch.count());
        let route = publish.route;
        let owner = cx.node_id(route.leader);
        let link = open.link_for(cx, links, &publish);
        let Some(link) = link.filter(|_| !self.is_too_late(cx, owner)) else {
            let forward = publish.alone(cx, open.sender);
            return self.offer(cx, links, leader, forward);
        };
        let bytes = publish.payloads.as_wire().len();
        let Some(Admitted(permit)) = self.try_admit(cx, &route.shard_id, owner, bytes) else {
            let forward = publish.alone(cx, open.sender);
            return self.wait_for_room(cx, forward);
        };
        let key = OrderKey::new(publish.batch.origin, &route.shard_id);
        let Some((place, stream)) = self.orders.try_begin_entry(key, owner, open.usual_stream)
        else {
            let forward = publish.alone(cx, open.sender);
            return self.begin(cx, links, leader, forward, permit);
        };
        open.run_for(route.leader, link, stream)
            .push(publish, permit, place);
    }

    pub(crate) fn send_runs<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
        open: OpenRuns<'_>,
    ) {
        for run in open.runs {
            // A link sends at once only if it has nothing else to report or to write.
            self.run(cx, links, leader);
            let content = Rc::new(Content {
                owner: cx.node_id(run.owner).clone(),
                sender: Rc::clone(open.sender),
                sent_at: cx.mono,
                sections: run.sections,
            });
            let outgoing = OutgoingRun {
                token: self.runs.next_token(),
                stream: run.stream,
                tenant: &content.sender.grant.tenant,
                credential: &content.sender.credential,
                sections: &content.sections,
            };
            let Some(place) = links.send_run(cx, run.link, &outgoing) else {
                // Each entry finds out for itself why the link takes nothing, and what to do about that.
                for (entry, waiting) in unanswered(run.waiting) {
                    let id = self.take_out(&content, entry, waiting);
                    self.attempt(cx, links, id, ForwardKind::Authorized, Turn::Send);
                }
                self.run(cx, links, leader);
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
    }

    /// Ends the entries that are stored and returns them, with their owner. The other entries of the answer go on alone.
    pub(crate) fn handle_run_answer(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        run: u64,
        answer: RunAnswer,
    ) -> Option<(NodeId, Vec<StoredBatch>)> {
        let content = Rc::clone(&self.runs.get(run)?.content);
        let mut stored = Vec::with_capacity(answer.entries.len());
        for entry in answer.entries {
            let by_id = &mut self.runs.get_mut(run)?.waiting;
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
        let Some(run) = self.runs.remove(run) else {
            return;
        };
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
                sender: Rc::clone(&run.sender),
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
