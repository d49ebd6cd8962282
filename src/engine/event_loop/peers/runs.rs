//! A peer's run of publishes. Each entry is checked under its own credential, and joins the run that this turn gathers for
//! its shard's core. Entries are answered as they end, so neither a shard nor a core that stalls holds up the others.
//!
//! A run counts as one request of its stream and of its tenant.

use std::sync::Arc;

use felix_uring_protocol::auth::Grant;
use felix_uring_protocol::ids::{CorrelationId, ShardKind};
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::machines::outcome::Appended;
use felix_uring_protocol::machines::shares::Tenant;
use felix_uring_protocol::machines::MonoTime;
use felix_uring_protocol::wire::internal::{
    Credential, EntryAnswer, EntryOutcome, Extension, HandleFault, Kind, RunAnswer, RunSender,
    SharedRun, Text,
};

use super::forwards::{may_publish, Denial, Presented};
use super::requests::{find_stream, refusal_of_write};
use super::stream::PeerStream;
use super::Peers;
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

impl<H: Host> PeerStream<'_, H> {
    pub(super) fn serve_run(&mut self, leader: &Leader, run: SharedRun) {
        let credentials = match self.credentials_of(run.senders) {
            Ok(credentials) => credentials,
            Err(fault) => return self.close_for_unreadable(fault.reason()),
        };
        if run.has_many_writers {
            self.cx.note_many_forwarded_writers();
        }
        let routes = Arc::clone(&self.cx.routes);
        let tenant = run.tenant.as_str();
        let mut senders = credentials.iter().peekable();
        let mut presented = Presented::new(None, tenant);
        // Only a verified credential proves the tenant, so the run asks for its place with its first admitted entry.
        let mut place = None;
        let mut admitted = 0;
        let mut denied = Vec::new();
        for section in run.sections {
            let names = [tenant, section.namespace.as_str(), section.stream.as_str()];
            let stream = find_stream(&routes, ShardKind::Stream, names);
            let mut allows = may_publish(names);
            self.count_requests(Kind::AuthorizedForwardPublish, section.entries.len() as u64);
            for entry in section.entries {
                while let Some((_, credential)) = senders.next_if(|(first, _)| *first <= entry.id) {
                    presented = Presented::new(Some(credential), tenant);
                    allows = may_publish(names);
                }
                let route = stream.map(|stream| stream?.shards.get(entry.shard as usize));
                let judged =
                    self.judge(leader, route, entry.generation, &mut presented, &mut allows);
                let route = match judged {
                    Ok(route) => route,
                    Err(denial) => {
                        denied.push(self.deny(entry.id, denial));
                        continue;
                    }
                };
                let grant = presented.grant();
                let grant = grant.expect("OWN-1: a forward is served only with a valid credential");
                let taken = place.get_or_insert_with(|| self.take_place(run.correlation, grant));
                let Some(Place { token, tenant }) = *taken else {
                    let overload = Failure::Full(Limit::PeerRequests).to_peer();
                    denied.push(self.deny(entry.id, Denial::Refuse(overload)));
                    continue;
                };
                let waiter = BatchWaiter::Peer {
                    run: token,
                    id: entry.id,
                };
                self.cx.gather(tenant, route, entry.payloads, grant, waiter);
                admitted += 1;
            }
        }
        let Some(place) = place.flatten() else {
            return self.answer_run(run.correlation, denied, Answered::Wholly);
        };
        let served = self.runs.get_mut(place.token);
        served
            .expect("no reply is delivered during a read")
            .open_entries = admitted;
        if !denied.is_empty() {
            self.answer_run(run.correlation, denied, Answered::Partly);
        }
    }

    /// The first id and the credential of each sender.
    fn credentials_of(
        &mut self,
        senders: Vec<RunSender>,
    ) -> Result<Vec<(u8, Credential)>, HandleFault> {
        let table = &mut self.state.credentials;
        let look_up = |sender: RunSender| {
            let credential = table.look_up(sender.handle, sender.credential)?;
            Ok((sender.first_id, credential.clone()))
        };
        senders.into_iter().map(look_up).collect()
    }

    /// `None` if the tenant has its share of the requests in flight.
    fn take_place(&mut self, correlation: CorrelationId, grant: &Grant) -> Option<Place> {
        let tenant = self.cx.tenant(&grant.tenant);
        if !self.load.take(self.cx, self.state, tenant) {
            return None;
        }
        let token = self.runs.insert(PeerRun {
            origin: self.id,
            correlation,
            tenant,
            read_at: self.cx.mono,
            open_entries: 0,
        });
        Some(Place { token, tenant })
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
    fn answer_of(&self, &EndedPeerEntry { id, result, .. }: &EndedPeerEntry) -> EntryAnswer {
        match result {
            Ok(offsets) => EntryAnswer {
                id,
                outcome: EntryOutcome::Stored {
                    first_offset: offsets.first,
                },
            },
            Err(failure) => self.deny(id, Denial::Refuse(refusal_of_write(failure))),
        }
    }

    pub(super) fn answer_run(
        &mut self,
        correlation: CorrelationId,
        entries: Vec<EntryAnswer>,
        answered: Answered,
    ) {
        self.answer_extension(&Extension::RunAnswer(RunAnswer {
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
