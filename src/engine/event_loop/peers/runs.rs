//! A peer's run of publishes: each core gets the entries for its shards as one request, and each of its replies is answered
//! at once. So neither a shard nor a core that stalls holds up the others.
//!
//! A run counts as one request of its stream and of its tenant.

use std::sync::Arc;

use felix_uring_protocol::ids::{CorrelationId, ShardKind};
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::machines::shares::Tenant;
use felix_uring_protocol::machines::MonoTime;
use felix_uring_protocol::wire::internal::{
    self, EntryAnswer, EntryOutcome, Extension, Kind, RunAnswer, RunSection, Text,
};

use super::forwards::{may_publish, Denial, Presented};
use super::requests::{find_stream, refusal_of_write};
use super::stream::PeerStream;
use super::Peers;
use crate::event_loop::context::{Context, EndedEntry, Entry, Failure, Run, RunReply, Waiter};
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
    /// How many cores have yet to send their last reply.
    pending_cores: usize,
}

/// The entries of a run, sorted by what becomes of them.
#[derive(Default)]
struct Sorted {
    parts: Vec<Part>,
    denied: Vec<EntryAnswer>,
}

/// The entries that go to one core.
struct Part {
    core: u16,
    entries: Vec<Entry>,
}

impl Sorted {
    /// The entries for `core`. A new list has room for `likely` entries.
    #[inline]
    fn entries_for(&mut self, core: u16, likely: usize) -> &mut Vec<Entry> {
        let known = self.parts.iter().position(|part| part.core == core);
        let index = known.unwrap_or_else(|| {
            let entries = Vec::with_capacity(likely);
            self.parts.push(Part { core, entries });
            self.parts.len() - 1
        });
        &mut self.parts[index].entries
    }
}

impl<H: Host> PeerStream<'_, H> {
    pub(super) fn serve_run(&mut self, leader: &Leader, run: internal::Run) {
        let credential = match self.state.credentials.look_up(run.handle, run.credential) {
            Ok(credential) => credential.clone(),
            Err(fault) => return self.close_for_unreadable(fault.reason()),
        };
        let tenant = run.tenant.as_str();
        let mut presented = Presented::new(Some(&credential), tenant);
        let mut sorted = Sorted::default();
        for section in run.sections {
            self.sort_section(leader, tenant, section, &mut presented, &mut sorted);
        }
        let Sorted { parts, mut denied } = sorted;
        let Some(grant) = presented.grant().filter(|_| !parts.is_empty()) else {
            return self.answer_run(run.correlation, denied, Answered::Wholly);
        };
        let tenant = self.cx.tenant(&grant.tenant);
        if !self.load.take(self.cx, self.state, tenant) {
            let overload = Failure::Full(Limit::PeerRequests).to_peer();
            for entry in parts.iter().flat_map(|part| &part.entries) {
                denied.push(self.deny(entry.id, Denial::Refuse(overload)));
            }
            return self.answer_run(run.correlation, denied, Answered::Wholly);
        }
        if !denied.is_empty() {
            self.answer_run(run.correlation, denied, Answered::Partly);
        }
        let token = self.runs.insert(PeerRun {
            origin: self.id,
            correlation: run.correlation,
            tenant,
            read_at: self.cx.mono,
            pending_cores: parts.len(),
        });
        for Part { core, entries } in parts {
            let grant = Arc::clone(&grant);
            let mut request = Run { entries, grant }.into_request();
            request.is_forwarded = true;
            self.cx.request(core, request, Waiter::PeerRun(token));
        }
    }

    fn sort_section(
        &mut self,
        leader: &Leader,
        tenant: &str,
        section: RunSection,
        presented: &mut Presented<'_>,
        sorted: &mut Sorted,
    ) {
        let routes = Arc::clone(&self.cx.routes);
        let names = [tenant, section.namespace.as_str(), section.stream.as_str()];
        let stream = find_stream(&routes, ShardKind::Stream, names);
        let mut allows = may_publish(names);
        let count = section.entries.len();
        self.count_requests(Kind::AuthorizedForwardPublish, count as u64);
        for entry in section.entries {
            let route = stream.map(|stream| stream?.shards.get(entry.shard as usize));
            match self.judge(leader, route, entry.generation, presented, &mut allows) {
                Ok(route) => sorted.entries_for(route.core.0, count).push(Entry {
                    id: entry.id,
                    shard: Arc::clone(&route.shard_id),
                    generation: entry.generation,
                    payloads: entry.payloads,
                }),
                Err(denial) => sorted.denied.push(self.deny(entry.id, denial)),
            }
        }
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
    fn answer_of(&self, EndedEntry { id, result }: EndedEntry) -> EntryAnswer {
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
    /// One core's reply for some of its entries of a run.
    pub(crate) fn handle_run_reply(
        &mut self,
        cx: &mut Context<impl Host>,
        token: u64,
        reply: RunReply,
    ) {
        let Some(run) = self.runs.get_mut(token) else {
            return;
        };
        run.pending_cores -= usize::from(reply.is_last);
        let run = *run;
        let answered = if run.pending_cores == 0 {
            self.runs.remove(token);
            self.load.release(run.tenant);
            Answered::Wholly
        } else {
            Answered::Partly
        };
        let took_us = cx.micros_since(run.read_at);
        cx.metrics
            .peer_publish_us
            .record_many_us(took_us, reply.ended.len() as u64);
        let sent = self.with_stream(cx, run.origin, |stream| {
            stream.state.in_flight -= usize::from(answered == Answered::Wholly);
            let entries = reply
                .ended
                .into_iter()
                .map(|ended| stream.answer_of(ended))
                .collect();
            stream.answer_run(run.correlation, entries, answered);
        });
        if sent.is_none() {
            cx.metrics.peer_answers_dropped.inc();
        }
    }
}
