//! Checks of the answers that clients get: an acknowledged write to a `quorum` shard is committed, publishes on one
//! QUIC stream keep their order, and a read matches the log at some time while the request was in flight.

use bytes::Bytes;
use felix_uring_machines::cache::CacheReply;
use felix_uring_machines::cache::record::ValueRecord;
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::forward::ForwardOp;
use felix_uring_machines::outcome::Appended;

use super::readings::{KeyState, fold};
use super::{CacheEffect, Ended, Judge, Watched};
use crate::core::Work;
use crate::disk::{Journal, LogKey, SimLog};

/// The result of a leader's cache lookup. It may be shown once the log is committed up to `end`: for a value, the end
/// of the put that wrote it; otherwise the log end offset at which the result was true.
#[derive(Debug)]
pub(super) struct Lookup {
    key: String,
    found: CacheReply,
    end: u64,
    generation: u64,
}

/// How many of `records` follow the last put of `key`.
fn records_after_put(records: &[Bytes], key: &str) -> u64 {
    let is_put = |record: &Bytes| match ValueRecord::decode(record) {
        Ok(ValueRecord::Put { key: written, .. }) => written == key,
        _ => false,
    };
    records.iter().rev().take_while(|it| !is_put(it)).count() as u64
}

impl Judge {
    /// Checks that a cache read equals a replay of the log up to some offset between `applied` (how far the leader has
    /// applied the log in memory) and the durable tail.
    pub(crate) fn on_lookup(
        &mut self,
        (node, at, applied): (usize, LogKey, Option<u64>),
        generation: u64,
        key: &str,
        effect: &CacheEffect,
        journal: &Journal,
    ) {
        let (image, durable) = (journal.on_disk(at), journal.durable_tail(at));
        let below = |end: u64| {
            image.map_or(&[][..], |it| {
                &it.records[..end.saturating_sub(it.base) as usize]
            })
        };
        let (invariant, found, now_ms) = match effect {
            CacheEffect::Get { found, now_ms } => (42, CacheReply::Value(found.clone()), *now_ms),
            CacheEffect::Sum { sum } => (44, CacheReply::Sum(*sum), 0),
        };
        let expected = |end| match fold(at.log, below(end)).remove(key) {
            Some(KeyState::Value {
                bytes,
                expires_at_ms: at,
            }) => CacheReply::Value((at == 0 || at > now_ms).then_some(bytes)),
            Some(KeyState::Sum(sum)) => CacheReply::Sum(Some(sum)),
            None if at.log == SimLog::Counters => CacheReply::Sum(None),
            None => CacheReply::Value(None),
        };
        let end = (applied.unwrap_or(durable)..=durable).find(|end| expected(*end) == found);
        let end = end.map(|end| match found {
            CacheReply::Value(Some(_)) => end - records_after_put(below(end), key),
            _ => end,
        });
        let key = key.to_owned();
        match end {
            Some(end) => self.lookups.push(Lookup {
                key,
                found,
                end,
                generation,
            }),
            None => self.fail(invariant, format!("n{node} {at:?} {key}: {found:?}")),
        }
    }

    /// The newest generation whose leader can have produced the answer to this read.
    pub(super) fn generation_of_read(&self, watched: &Watched) -> Option<u64> {
        let (Some(Ended::Cached(reply)), Work::Cache(request)) =
            (&watched.ended, &watched.request.work)
        else {
            return None;
        };
        let lookups = self.lookups[watched.first_lookup..].iter();
        lookups
            .filter(|it| it.key == *request.key && it.found == *reply)
            .map(|it| it.generation)
            .max()
    }

    /// Whether the shard has acknowledged a write that was sent at `since_us` or later.
    pub(crate) fn has_acknowledged(&self, shard: usize, since_us: u64) -> bool {
        self.requests.values().any(|watched| {
            watched.request.shard == shard
                && watched.started_us >= since_us
                && matches!(
                    watched.ended,
                    Some(Ended::Stored { .. } | Ended::Cached(CacheReply::Stored))
                )
        })
    }

    /// Checks the answer that a client has just been given.
    pub(crate) fn check_answer(&mut self, id: u64, needs_majority: bool) {
        let watched = &self.requests[&id];
        let (shard, op) = (watched.request.shard, watched.request.forward_op());
        let key = |log| LogKey { shard, log };
        let written = match (&watched.ended, &watched.request.work) {
            (Some(Ended::Stored { at, .. }), Work::Publish(records)) if !records.is_empty() => {
                let at = *at;
                self.check_order(id, needs_majority);
                Some((key(SimLog::Stream), at))
            }
            (Some(Ended::Cached(CacheReply::Stored)), _) => watched
                .durable
                .first()
                .map(|(_, at)| (key(SimLog::Cache), *at)),
            (Some(Ended::Cached(reply)), Work::Cache(request)) if !op.is_write() => {
                let end = match needs_majority && op == ForwardOp::CacheGet {
                    true => self.committed_tail(key(SimLog::Cache)),
                    false => u64::MAX,
                };
                let mut lookups = self.lookups[watched.first_lookup..].iter();
                if !lookups.any(|it| it.key == *request.key && it.found == *reply && it.end <= end)
                {
                    self.fail(42, format!("request {id} reads {reply:?}, committed {end}"));
                }
                None
            }
            _ => None,
        };
        if let Some((key, at)) = written.filter(|_| needs_majority) {
            self.check_committed(id, key, at);
        }
    }

    fn check_committed(&mut self, id: u64, key: LogKey, at: Appended) {
        let reply = match key.log {
            SimLog::Stream => PeerReply::Appended(at),
            _ => PeerReply::Cached(None),
        };
        self.on_quorum_release(key, at.last.0 + 1, &reply);
        let committed = self.replication.committed.get(&key);
        let record = committed.and_then(|log| log.get(at.last.0));
        let is_its =
            |record: &[u8]| match self.requests[&id].request.payload(at.last.0 - at.first.0) {
                Some(payload) => payload == record,
                None => self.request_of(key, record) == Some(id),
            };
        if record.is_some_and(|record| !is_its(record)) {
            self.fail(26, format!("request {id} is Ok; another has {at:?}"));
        }
    }

    /// I39: acknowledged publishes of one QUIC stream have offsets in the order of sending. On a `leader` shard a
    /// failover can reuse offsets, so only publishes of one generation are compared.
    fn check_order(&mut self, id: u64, needs_majority: bool) {
        let this = &self.requests[&id];
        let offset = |it: &Watched| match it.ended {
            Some(Ended::Stored { at, .. }) => at.first_written(),
            _ => None,
        };
        let overtaken = self.requests.values().find(|it| {
            (it.at, it.request.shard) == (this.at, this.request.shard)
                && (needs_majority
                    || (it.generation == this.generation && it.appends.min(this.appends) > 0))
                && offset(it).is_some()
                && it.sequence.cmp(&this.sequence) != offset(it).cmp(&offset(this))
        });
        if let Some(other) = overtaken.map(|it| it.request.id) {
            self.fail(39, format!("requests {id} and {other} are out of order"));
        }
    }
}
