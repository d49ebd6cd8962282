//! A peer's run of publishes. Each entry is checked under its own credential, and joins the run that this turn gathers for
//! its shard's core. Entries are answered as they end, so neither a shard nor a core that stalls holds up the others.
//!
//! A run counts as one request of its stream and of its tenant.

use std::rc::Rc;
use std::sync::Arc;

use felix_uring_catalog::StreamRoute;
use felix_uring_catalog::auth::Grant;
use felix_uring_machines::MonoTime;
use felix_uring_machines::outcome::{Appended, PeerCode};
use felix_uring_machines::shares::Tenant;
use felix_uring_protocol::ids::{CorrelationId, ShardKind};
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::wire::internal::{
    EntryAnswer, EntryOutcome, HandleFault, Kind, Message, RunAnswer, RunEntry, RunSender,
    SharedRun, Text,
};

use super::Peers;
use super::forwards::{Denial, Presented, may_publish};
use super::requests::{find_stream, refusal_of_write};
use super::senders::{KnownSender, VerdictTime};
use super::stream::{PeerRefusal, PeerStream};
use crate::event_loop::context::{BatchWaiter, Context, Failure};
use crate::event_loop::host::Host;
use crate::event_loop::replication::Leader;
use crate::transport::{ConnId, StreamId};

/// A run that has not had its last answer.
#[derive(Clone, Copy)]
pub(super) struct PeerRun {
    origin: (ConnId, StreamId),
    correlation: CorrelationId,
    tenant: Tenant,
    read_at: MonoTime,
    /// How many of its admitted entries have not ended.
    open_entries: usize,
}

/// The outcome of the entry `id` of the peer's run with the token `run`.
pub(crate) struct EndedPeerEntry {
    pub run: u64,
    pub id: u8,
    pub result: Result<Appended, Failure>,
}

/// The place of a run among the requests in flight.
#[derive(Clone, Copy)]
struct Place {
    token: u64,
    tenant: Tenant,
}

/// A run while its entries are admitted.
struct Admitting<'a> {
    correlation: CorrelationId,
    tenant: &'a str,
    time: VerdictTime,
    /// Only a verified credential proves the tenant, so a run asks for its place with its first valid entry.
    place: Option<Result<Place, Failure>>,
    admitted: usize,
    denied: Vec<EntryAnswer>,
}

/// The stream of a section, or why it has none.
type FoundStream<'r> = Result<Option<&'r StreamRoute>, PeerRefusal<'static>>;

impl<H: Host> PeerStream<'_, H> {
    pub(super) fn serve_run(&mut self, leader: &Leader, run: SharedRun) {
        let senders = match self.look_up_senders(run.senders) {
            Ok(senders) => senders,
            Err(fault) => return self.close_for_unreadable(fault.reason()),
        };
        if run.has_many_writers {
            self.cx.note_many_forwarded_writers();
        }
        let routes = Arc::clone(&self.cx.routes);
        let mut admitting = Admitting {
            correlation: run.correlation,
            tenant: run.tenant.as_str(),
            time: VerdictTime::now(self.cx),
            place: None,
            admitted: 0,
            denied: Vec::new(),
        };
        let mut senders = &senders[..];
        for section in run.sections {
            let names = [
                admitting.tenant,
                section.namespace.as_str(),
                section.stream.as_str(),
            ];
            let stream = find_stream(&routes, ShardKind::Stream, names);
            self.count_requests(Kind::AuthorizedForwardPublish, section.entries.len() as u64);
            let mut entries = section.entries.into_iter().peekable();
            while let Some(first) = entries.peek() {
                while senders.get(1).is_some_and(|(from, _)| *from <= first.id) {
                    senders = &senders[1..];
                }
                let end_id = senders.get(1).map(|(from, _)| *from);
                let is_of_sender = |entry: &RunEntry| end_id.is_none_or(|end| entry.id < end);
                let of_sender = std::iter::from_fn(|| entries.next_if(is_of_sender));
                self.admit_entries(
                    leader,
                    &mut admitting,
                    (names, stream),
                    &senders[0].1,
                    of_sender,
                );
            }
        }
        let Admitting {
            place,
            admitted,
            denied,
            ..
        } = admitting;
        let Some(Ok(place)) = place else {
            return self.answer_run(run.correlation, denied, Answered::Wholly);
        };
        let served = self.runs.get_mut(place.token);
        let served = served.expect("no reply is delivered during a read");
        served.open_entries = admitted;
        if !denied.is_empty() {
            self.answer_run(run.correlation, denied, Answered::Partly);
        }
    }

    /// Each sender with the id of its first entry.
    fn look_up_senders(
        &mut self,
        senders: Vec<RunSender>,
    ) -> Result<Vec<(u8, Rc<KnownSender>)>, HandleFault> {
        let state = &mut *self.state;
        let mut known = Vec::with_capacity(senders.len());
        for sender in senders {
            let first_id = sender.first_id;
            known.push((
                first_id,
                state.senders.look_up(&mut state.credentials, sender)?,
            ));
        }
        Ok(known)
    }

    /// Gathers or denies entries that have one stream and one sender.
    #[inline]
    fn admit_entries(
        &mut self,
        leader: &Leader,
        run: &mut Admitting<'_>,
        (names, stream): ([&str; 3], FoundStream<'_>),
        sender: &KnownSender,
        entries: impl Iterator<Item = RunEntry>,
    ) {
        let found = stream.ok().flatten();
        let known = found.and_then(|stream| sender.grant_for(stream, run.time));
        let mut is_permitted = known.is_some();
        let mut presented = match known {
            Some(grant) => Presented::verified(grant, run.tenant),
            None => Presented::new(Some(&sender.credential), run.tenant),
        };
        let mut may_publish = may_publish(names);
        for entry in entries {
            let route = stream.map(|stream| stream?.shards.get(entry.shard as usize));
            let allows = |grant: &Grant| is_permitted || may_publish(grant);
            let route = match self.judge(leader, route, entry.generation, &mut presented, allows) {
                Ok(route) => route,
                Err(denial) => {
                    run.denied.push(self.deny(entry.id, denial));
                    continue;
                }
            };
            let grant = presented.grant();
            let grant = grant.expect("OWN-1: a forward is served only with a valid credential");
            if let (false, Some(stream)) = (is_permitted, found) {
                sender.note_permit(stream, run.time, grant);
                is_permitted = true;
            }
            let take_place = || self.take_place(run.correlation, grant);
            match run.place.get_or_insert_with(take_place).clone() {
                Ok(Place { token, tenant }) => {
                    let waiter = BatchWaiter::Peer {
                        run: token,
                        id: entry.id,
                    };
                    self.cx.gather(tenant, route, entry.payloads, grant, waiter);
                    run.admitted += 1;
                }
                Err(full) => run
                    .denied
                    .push(self.deny(entry.id, Denial::Refuse(full.to_peer()))),
            }
        }
    }

    /// Fails if the tenant has its share of the requests in flight.
    fn take_place(&mut self, correlation: CorrelationId, grant: &Grant) -> Result<Place, Failure> {
        let tenant = self.cx.tenant(&grant.tenant);
        if !self.load.take(self.cx, self.state, tenant) {
            return Err(Failure::Full(Limit::PeerRequests));
        }
        let token = self.runs.insert(PeerRun {
            origin: self.id,
            correlation,
            tenant,
            read_at: self.cx.mono,
            open_entries: 0,
        });
        Ok(Place { token, tenant })
    }

    /// Counts an entry that is not stored, and returns its answer.
    #[cold]
    fn deny(&self, id: u8, denial: Denial) -> EntryAnswer {
        let outcome = match denial {
            Denial::Redirect(owner) => {
                self.count_redirect();
                EntryOutcome::Redirected {
                    node_id: Text::shortened(owner.node.as_str()),
                    generation: owner.generation,
                }
            }
            Denial::Refuse((code, detail)) => {
                self.count_refusal(code);
                let detail = Text::shortened(detail);
                EntryOutcome::Refused { code, detail }
            }
        };
        EntryAnswer { id, outcome }
    }

    #[inline]
    fn answer_of(&self, entry: &EndedPeerEntry) -> EntryAnswer {
        let id = entry.id;
        match entry.result.clone() {
            Ok(offsets) => EntryAnswer {
                id,
                outcome: EntryOutcome::Stored {
                    first_offset: offsets.first,
                },
            },
            Err(Failure::Backlog(full)) => {
                let code = PeerCode::Overload;
                self.count_refusal(code);
                let detail = Text::shortened(&full.to_string());
                let outcome = EntryOutcome::Refused { code, detail };
                EntryAnswer { id, outcome }
            }
            Err(failure) => self.deny(id, Denial::Refuse(refusal_of_write(failure))),
        }
    }

    pub(super) fn answer_run(
        &mut self,
        correlation: CorrelationId,
        entries: Vec<EntryAnswer>,
        answered: Answered,
    ) {
        self.answer(&Message::RunAnswer(RunAnswer {
            correlation,
            is_last: answered == Answered::Wholly,
            entries,
        }));
    }
}

/// How much of a run is answered after an answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Answered {
    Partly,
    Wholly,
}

impl Peers {
    /// Answers entries, with one frame for those of each run.
    pub(crate) fn handle_ended_entries(
        &mut self,
        cx: &mut Context<impl Host>,
        ended: &[EndedPeerEntry],
    ) {
        for of_one_run in ended.chunk_by(|a, b| a.run == b.run) {
            self.answer_entries(cx, of_one_run);
        }
    }

    fn answer_entries(&mut self, cx: &mut Context<impl Host>, ended: &[EndedPeerEntry]) {
        let token = ended[0].run;
        let run = self.runs.get_mut(token);
        let run = run.expect("INV-2: a peer's run is kept until its last entry has ended");
        run.open_entries -= ended.len();
        let run = *run;
        let answered = if run.open_entries == 0 {
            self.runs.remove(token);
            self.load.release(run.tenant);
            Answered::Wholly
        } else {
            Answered::Partly
        };
        let took_us = cx.micros_since(run.read_at);
        cx.metrics
            .peer_publish_us
            .record_many_us(took_us, ended.len() as u64);
        let sent = self.with_stream(cx, run.origin, |stream| {
            stream.state.in_flight -= usize::from(answered == Answered::Wholly);
            let entries = ended.iter().map(|ended| stream.answer_of(ended)).collect();
            stream.answer_run(run.correlation, entries, answered);
        });
        if sent.is_none() {
            cx.metrics.peer_answers_dropped.inc();
        }
    }
}
