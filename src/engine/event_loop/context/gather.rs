//! Gathers the batches of a turn, from all connections, into [runs](super::run_tickets) for the cores of this broker.
//!
//! Small batches for one shard join one entry, and so share an append. A run leaves when it is full, when the turn has read
//! its input, or before another request to its core, which must not overtake it. Nothing waits for a later turn.

use std::collections::VecDeque;
use std::sync::Arc;

use felix_uring_catalog::ShardRoute;
use felix_uring_catalog::auth::Grant;
use felix_uring_machines::outcome::Appended;
use felix_uring_machines::shares::Tenant;
use felix_uring_machines::stream::Labels;
use felix_uring_protocol::ids::{Generation, Offset, ShardId};
use felix_uring_protocol::wire::internal::{MAX_RUN_ENTRIES, Payloads};

use super::publishers::push_label;
use super::{
    ClientBatch, Context, Entry, FULL_RUN_BYTES, Failure, Publishers, Run, RunReply, Slots, Waiter,
    push_growing,
};
use crate::event_loop::host::Host;

/// Bounds the search for a batch's run when many tenants write at once.
const MAX_OPEN_RUNS: usize = 128;
const BUCKETS: usize = 256;

/// Who waits for the outcome of a batch.
pub(crate) enum BatchWaiter {
    /// With the generation that the batch was admitted at.
    Client(ClientBatch, Generation),
    /// The entry `id` of the peer's run with this token.
    Peer { run: u64, id: u8 },
}

/// A batch within its run.
struct Member {
    entry: u8,
    /// Its records are those of the entry from this index on.
    first_record: u32,
    records: u32,
    waiter: BatchWaiter,
}

impl Member {
    /// Its part of what its entry has appended.
    fn part_of(&self, entry: Appended) -> Appended {
        if self.records == 0 {
            return Appended::NOTHING;
        }
        let first = entry.first.0 + u64::from(self.first_record);
        Appended {
            first: Offset(first),
            last: Offset(first + u64::from(self.records - 1)),
        }
    }
}

struct OpenEntry {
    shard: Arc<ShardId>,
    generation: Generation,
    grant: Arc<Grant>,
    first: Payloads,
    rest: Vec<Payloads>,
    /// `None` while all records have the publisher that `grant` names.
    labels: Option<Box<Labels>>,
    records: u32,
    bytes: usize,
}

impl OpenEntry {
    fn takes(&self, route: &ShardRoute, payloads: &Payloads) -> bool {
        Arc::ptr_eq(&self.shard, &route.shard_id)
            && self.generation == route.generation
            && self.bytes + payloads.as_wire().len() <= FULL_RUN_BYTES
            // A batch without records has no place for a label.
            && self.records > 0
            && !payloads.is_empty()
    }

    fn join(&mut self, payloads: Payloads, grant: &Grant) {
        if self.labels.is_some() || grant.sub != self.grant.sub {
            let labels = self.labels.get_or_insert_with(|| {
                let mut labels = Box::default();
                push_label(&mut labels, 0, &self.grant);
                labels
            });
            push_label(labels, self.records as usize, grant);
        }
        self.records += payloads.len() as u32;
        self.bytes += payloads.as_wire().len();
        self.rest.push(payloads);
    }

    fn close(self) -> Entry {
        Entry {
            shard: self.shard,
            generation: self.generation,
            payloads: self.first.followed_by(&self.rest),
            publishers: match self.labels {
                Some(labels) => Publishers::Several(labels.into()),
                None => Publishers::One(self.grant),
            },
        }
    }
}

/// Batches that differ in one of these never share a run.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RunKey {
    core: u16,
    tenant: Tenant,
    /// Those of peers may wait for less time than those of clients.
    is_forwarded: bool,
}

struct OpenRun {
    key: RunKey,
    bytes: usize,
    entries: Vec<OpenEntry>,
    /// In the order of their arrival, so that those of one connection lie together.
    members: Vec<Member>,
    /// The newest entry for each shard number, modulo their count. A batch that finds another shard there starts an entry.
    newest: [u8; BUCKETS],
}

impl OpenRun {
    /// Returns whether the batch has joined an earlier one.
    #[inline]
    fn push(
        &mut self,
        route: &ShardRoute,
        payloads: Payloads,
        grant: &Arc<Grant>,
        waiter: BatchWaiter,
    ) -> bool {
        let records = payloads.len() as u32;
        let bytes = payloads.as_wire().len();
        let newest = &mut self.newest[route.shard_id.shard as usize % BUCKETS];
        let first_record = match self.entries.get_mut(usize::from(*newest)) {
            Some(entry) if entry.takes(route, &payloads) => {
                let first_record = entry.records;
                entry.join(payloads, grant);
                first_record
            }
            Some(_) | None => {
                *newest = self.entries.len() as u8;
                self.entries.push(OpenEntry {
                    shard: Arc::clone(&route.shard_id),
                    generation: route.generation,
                    grant: Arc::clone(grant),
                    first: payloads,
                    rest: Vec::new(),
                    labels: None,
                    records,
                    bytes,
                });
                0
            }
        };
        self.bytes += bytes;
        let member = Member {
            entry: *newest,
            first_record,
            records,
            waiter,
        };
        push_growing(&mut self.members, member);
        first_record > 0
    }

    fn is_full(&self) -> bool {
        self.bytes >= FULL_RUN_BYTES || self.entries.len() == MAX_RUN_ENTRIES
    }
}

/// A run that has not had its last reply.
struct SentRun {
    /// Those that have no outcome yet.
    members: Vec<Member>,
    /// By the id of the entry.
    results: Vec<Option<Result<Appended, Failure>>>,
}

#[derive(Default)]
pub(super) struct Gathering {
    /// Oldest first, with at most one for each key.
    open: VecDeque<OpenRun>,
    sent: Slots<SentRun>,
    /// The memory of a closed run's entries, for the next run.
    spare_entries: Vec<OpenEntry>,
}

impl<H: Host> Context<H> {
    /// Adds a batch for a shard of this broker to the run for its core. Its waiter gets the outcome from [`Self::end_batches`].
    #[inline]
    pub(crate) fn gather(
        &mut self,
        tenant: Tenant,
        route: &ShardRoute,
        payloads: Payloads,
        grant: &Arc<Grant>,
        waiter: BatchWaiter,
    ) {
        let key = RunKey {
            core: route.core.0,
            tenant,
            is_forwarded: matches!(waiter, BatchWaiter::Peer { .. }),
        };
        let known = self.gathering.open.iter().position(|run| run.key == key);
        let index = known.unwrap_or_else(|| self.open_run(key));
        let run = &mut self.gathering.open[index];
        if run.push(route, payloads, grant, waiter) {
            self.metrics.appends_shared.inc();
        }
        if run.is_full() {
            self.send_run(index);
        }
    }

    fn open_run(&mut self, key: RunKey) -> usize {
        if self.gathering.open.len() == MAX_OPEN_RUNS {
            self.send_run(0);
        }
        self.gathering.open.push_back(OpenRun {
            key,
            bytes: 0,
            entries: std::mem::take(&mut self.gathering.spare_entries),
            members: Vec::new(),
            newest: [0; BUCKETS],
        });
        self.gathering.open.len() - 1
    }

    fn send_run(&mut self, index: usize) {
        let mut open = self.gathering.open.remove(index).expect("the run is open");
        let entries = Vec::from_iter(open.entries.drain(..).map(OpenEntry::close));
        self.gathering.spare_entries = open.entries;
        let token = self.gathering.sent.insert(SentRun {
            members: open.members,
            results: vec![None; entries.len()],
        });
        let mut request = Run { entries }.into_request();
        request.is_forwarded = open.key.is_forwarded;
        self.queue_request(open.key.core, request, Waiter::Run(token));
    }

    pub(crate) fn send_open_runs(&mut self) {
        while self.has_open_runs() {
            self.send_run(0);
        }
    }

    #[inline]
    pub(super) fn send_runs_to(&mut self, core: u16) {
        while let Some(index) = self
            .gathering
            .open
            .iter()
            .position(|run| run.key.core == core)
        {
            self.send_run(index);
        }
    }

    pub(crate) fn has_open_runs(&self) -> bool {
        !self.gathering.open.is_empty()
    }

    pub(super) fn open_runs(&self) -> usize {
        self.gathering.open.len()
    }

    /// Takes a reply to the run with this token, and calls `ended` for the batches that it ends, in the order of their arrival.
    pub(crate) fn end_batches(
        &mut self,
        token: u64,
        reply: RunReply,
        mut ended: impl FnMut(BatchWaiter, Result<Appended, Failure>),
    ) {
        let run = self.gathering.sent.get_mut(token);
        let SentRun { members, results } = run.expect("INV-2: no reply follows a run's last");
        for entry in reply.ended {
            results[usize::from(entry.id)] = Some(entry.result);
        }
        let result_of = |member: &Member| &results[usize::from(member.entry)];
        for member in members.extract_if(.., |member| result_of(member).is_some()) {
            let result = result_of(&member)
                .clone()
                .expect("it was chosen for having one");
            let result = result.map(|appended| member.part_of(appended));
            ended(member.waiter, result);
        }
        if reply.is_last {
            assert!(members.is_empty(), "INV-2: each entry is in a reply");
            self.gathering.sent.remove(token);
        }
    }
}
