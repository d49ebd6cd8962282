//! The invariant checkers, which observe the brokers' state machines from outside.
//!
//! Invariants are numbered as in `docs/internals/invariants.md`. The [`Judge`] is notified of sends, appends, completions and
//! answers as they happen; [`last`] inspects the disks when a run is over.

mod answers;
mod copies;
mod forwards;
pub(crate) mod groups;
mod handover;
pub(crate) mod last;
mod losses;
mod matching;
mod promises;
mod queues;
pub(crate) mod readings;
pub(crate) mod refusals;
pub(crate) mod replication;
pub(crate) mod subscribers;
mod trimmed;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use felix_uring_machines::cache::CacheReply;
use felix_uring_machines::cache::record::{CounterRecord, ValueRecord};
use felix_uring_machines::outcome::{Appended, Target};

use super::catalog::SimCatalog;
use super::disk::{Journal, LogKey, SimLog};
use super::env::CoreAt;
use super::workload::{RecordMark, Request};
use groups::GroupsWatch;
use handover::Handovers;
use readings::ReadingWatch;
use replication::ReplicationWatch;
use subscribers::SubscribersWatch;
use trimmed::Trimmed;

/// A broken invariant: its number, and what was seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Violation {
    pub invariant: u8,
    pub seen: String,
}

/// How a request ended for its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ended {
    /// The records were stored on the broker `node` at the offsets `at`.
    Stored {
        node: Option<usize>,
        at: Appended,
    },
    Cached(CacheReply),
    /// Certainly not applied.
    Refused,
    /// It may have been applied.
    Indeterminate,
    /// The client's broker died before it answered.
    Gone,
}

/// The result of a cache read at the shard's leader.
#[derive(Debug)]
pub(crate) enum CacheEffect {
    Get { found: Option<Bytes>, now_ms: u64 },
    Sum { sum: Option<i64> },
}

/// Why a leader appends records to a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// For a client's request.
    Request,
    /// For the leader's own maintenance: live values that compaction appends again, and deletes of expired keys.
    Upkeep,
}

#[derive(Debug)]
struct Watched {
    request: Arc<Request>,
    at: CoreAt,
    started_us: u64,
    sends: u32,
    written_to: BTreeSet<(usize, u64)>,
    /// How often any leader has appended this request.
    appends: u32,
    /// Each leader whose storage has reported this request's records durable, with their offsets.
    durable: Vec<(usize, Appended)>,
    ended: Option<Ended>,
    /// How many client requests had started before this one. `first_lookup` is the length of `Judge::lookups` at that
    /// time.
    sequence: usize,
    first_lookup: usize,
    /// The generation at which the request was appended.
    generation: u64,
}

/// The checker: is notified of everything that the brokers do, and collects violations of the invariants.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    pub violations: Vec<Violation>,
    requests: BTreeMap<u64, Watched>,
    /// Ids of the requests in the latest `on_append`, so that `on_append_refused` can undo it.
    appending: BTreeSet<u64>,
    appending_to: Option<(LogKey, u64, usize)>,
    /// Total time for which each broker was paused.
    pub paused_us: BTreeMap<usize, u64>,
    pub acked_records: u64,
    pub acked_cache_writes: u64,
    pub acked_quorum: u64,
    /// Which brokers model an old release that does not check credentials.
    pub legacy_nodes: Vec<bool>,
    /// Whether the run has equal records, which disables the check that no committed record is truncated (I3).
    /// That check compares bytes, so it would mistake a truncated, uncommitted record for its committed resend.
    pub has_resends: bool,
    pub refused: u64,
    pub indeterminate: u64,
    pub gone: u64,
    pub replication: ReplicationWatch,
    pub readings: ReadingWatch,
    trimmed: Trimmed,
    pub groups: GroupsWatch,
    queues: queues::QueuesWatch,
    pub subscribers: SubscribersWatch,
    handovers: Handovers,
    /// By shard, the generation of the last accepted loss.
    accepted_losses: BTreeMap<usize, u64>,
    pub(super) promises: promises::Promises,
    /// The end offset that a replica must reach to count as complete again after a bootstrap or rebuild emptied it: its
    /// former one, capped at the commit offset. Set only if it held no committed record, or simulates an old release.
    pub(super) refilled: BTreeMap<(usize, LogKey), u64>,
    /// Logs that their broker deletes because its catalog, which may lag, has it outside the replica set: the shard's
    /// generation in that catalog. An entry lasts until the log has accepted a later one.
    pub(super) unassigned: BTreeMap<(usize, LogKey), u64>,
    /// Logs that their broker has deleted at any time, because their shard had moved away.
    pub(super) ever_unassigned: BTreeSet<(usize, LogKey)>,
    /// The highest `forward-attempts` that a broker has drawn.
    pub(super) most_attempts: u32,
    /// The largest `peer-request-timeout-ms` that was drawn for a broker.
    pub(super) longest_request_timeout_us: u64,
    lookups: Vec<answers::Lookup>,
}

impl Judge {
    pub(crate) fn new(legacy_nodes: Vec<bool>) -> Self {
        Self {
            legacy_nodes,
            ..Self::default()
        }
    }

    /// Reports a broken invariant.
    pub(crate) fn fail(&mut self, invariant: u8, seen: String) {
        self.violations.push(Violation { invariant, seen });
    }

    pub(crate) fn requests(&self) -> usize {
        self.requests.len()
    }

    /// A broker has died: the pending requests of its clients will never be answered.
    pub(crate) fn on_node_gone(&mut self, node: usize) {
        self.forget_process(node);
        self.forget_group_asks(node);
        self.queues.on_node_gone(node);
        for watched in self.requests.values_mut() {
            if watched.at.node == node && watched.ended.is_none() {
                watched.ended = Some(Ended::Gone);
                self.gone += 1;
            }
        }
    }

    /// Checks that the broker leads this generation, and appends no unauthorised, refused or wrongly repeated request.
    pub(crate) fn on_append(
        &mut self,
        catalog: &SimCatalog,
        node: usize,
        (key, generation, first): (LogKey, u64, u64),
        records: &[Bytes],
        origin: Origin,
    ) {
        if catalog.leader_of(key.shard, generation) != Some(node) {
            let seen = format!("n{node} appends to {key:?} at {generation}, which it never led");
            self.fail(37, seen);
        }
        // A value that compaction appends again still has its request's id, and must not count as a duplicate.
        self.appending = match origin {
            Origin::Request => self.requests_begun(key, records),
            Origin::Upkeep => BTreeSet::new(),
        };
        if origin == Origin::Upkeep {
            let own = (first..).zip(records);
            let own = own.map(|(offset, record)| (key, offset, record.clone()));
            self.readings.own.extend(own);
        }
        for id in self.appending.clone() {
            self.check_append(id, key, node, generation);
        }
        self.appending_to = Some((key, generation, records.len()));
        self.leader_records(key, generation)
            .for_each(|log| log.extend_from_slice(records));
    }

    fn check_append(&mut self, id: u64, key: LogKey, node: usize, generation: u64) {
        let Some(watched) = self.requests.get_mut(&id) else {
            return self.fail(37, format!("{key:?} gets a record nobody sent"));
        };
        watched.appends += 1;
        watched.generation = generation;
        let (appends, shard) = (watched.appends, watched.request.shard);
        let has_good_credential = watched.request.has_good_credential;
        let is_refused = watched.ended == Some(Ended::Refused);
        if !has_good_credential && !self.legacy_nodes[node] {
            self.fail(
                37,
                format!("n{node} appends request {id}, which may not be done"),
            );
        }
        if appends > 1 {
            self.fail(38, format!("request {id} is appended {appends} times"));
        }
        if is_refused {
            self.fail(38, format!("request {id} was refused and is appended"));
        }
        if shard != key.shard {
            let seen = format!("request {id} for shard {shard} is appended to {key:?} on n{node}");
            self.fail(37, seen);
        }
    }

    /// Undoes the last `on_append`, because the storage refused the append.
    pub(crate) fn on_append_refused(&mut self) {
        if let Some((key, generation, count)) = self.appending_to.take() {
            self.leader_records(key, generation)
                .for_each(|log| log.truncate(log.len() - count));
        }
        for id in std::mem::take(&mut self.appending) {
            if let Some(watched) = self.requests.get_mut(&id) {
                watched.appends -= 1;
            }
        }
    }

    /// The disk had no space for an append, and the storage has undone it.
    pub(crate) fn on_append_undone(
        &mut self,
        key: LogKey,
        generation: u64,
        first: u64,
        records: &[Bytes],
    ) {
        self.appending = self.requests_begun(key, records);
        if self
            .readings
            .own
            .contains(&(key, first, records[0].clone()))
        {
            self.appending.clear();
        }
        self.appending_to = Some((key, generation, records.len()));
        self.on_append_refused();
    }

    /// Checks that records which the storage has reported durable to a leader are on its disk.
    pub(crate) fn on_durable(
        &mut self,
        node: usize,
        key: LogKey,
        first: u64,
        records: &[Bytes],
        journal: &Journal,
    ) {
        self.check_not_failed(node, key, journal);
        let image = journal.on_disk(key);
        for (place, record) in records.iter().enumerate() {
            let offset = first + place as u64;
            let stored = image.and_then(|image| image.record(offset));
            if stored != Some(record) {
                let seen = format!("n{node} calls {offset} of {key:?} durable; disk: {stored:?}");
                self.fail(26, seen);
            }
            if key.log == SimLog::GroupCursors {
                self.on_cursor_durable(node, key, offset, record, journal);
            }
        }
        for (offset, record) in (first..)
            .map(felix_uring_protocol::ids::Offset)
            .zip(records)
        {
            let id = self.request_of(key, record);
            let Some(watched) = id.and_then(|id| self.requests.get_mut(&id)) else {
                continue;
            };
            match watched.durable.last_mut() {
                Some((_, at)) if continues_publish(key, record) && at.last.0 + 1 == offset.0 => {
                    at.last = offset
                }
                _ => {
                    let (first, last) = (offset, offset);
                    watched.durable.push((node, Appended { first, last }))
                }
            }
        }
    }

    fn check_not_failed(&mut self, node: usize, key: LogKey, journal: &Journal) {
        if journal.has_failed_log(key) {
            let seen = format!("n{node} {key:?} acknowledges after a failed sync");
            self.fail(47, seen);
        }
    }

    /// The ids of the requests whose first record is among `records`.
    fn requests_begun(&self, key: LogKey, records: &[Bytes]) -> BTreeSet<u64> {
        let firsts = records.iter().filter(|it| !continues_publish(key, it));
        firsts.filter_map(|it| self.request_of(key, it)).collect()
    }

    /// The id of the request that wrote this record, if the record contains one.
    fn request_of(&self, key: LogKey, record: &[u8]) -> Option<u64> {
        match key.log {
            SimLog::Stream => RecordMark::read(record).map(|mark| mark.request),
            SimLog::Cache => match ValueRecord::decode(record).ok()? {
                ValueRecord::Put { value, .. } => RecordMark::read(value).map(|mark| mark.request),
                ValueRecord::Delete { .. } => None,
            },
            SimLog::Counters => match CounterRecord::decode(record).ok()? {
                CounterRecord::Delta { delta, .. } => u64::try_from(delta - 1).ok(),
                CounterRecord::Checkpoint { .. } => None,
            },
            SimLog::GroupCursors | SimLog::GroupDeadLetters => None,
        }
    }

    /// I39: a forward must not follow a redirect to a broker and generation that it has already tried.
    pub(crate) fn on_redirect(&mut self, id: u64, catalog: &SimCatalog, target: &Target) {
        let Some(node) = catalog.node_by_name(target.node.as_str()) else {
            return;
        };
        let pair = (node, target.generation.0);
        let watched = self.requests.get(&id);
        if watched.is_some_and(|watched| watched.written_to.contains(&pair)) {
            self.fail(
                39,
                format!("request {id} follows a redirect back to {pair:?}"),
            );
        }
    }
}

/// Whether the record is not the first of its publish.
fn continues_publish(key: LogKey, record: &[u8]) -> bool {
    key.log == SimLog::Stream && RecordMark::read(record).is_some_and(|mark| mark.place > 0)
}
