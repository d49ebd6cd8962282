//! Loads the caches that this broker is about to take over, while it still follows them. Such a *standby* serves nothing.
//!
//! Invariant: a standby has replayed only records that match the log of one generation's leader. No such record is
//! replaced in that generation, so the standby is a valid start for the index of the next generation's leader.
//!
//! Bounds: [`MAX_PRELOADS`] loads at a time, and the memory of the caches that are led. A standby that does not fit is
//! abandoned, and the hand-over goes on without it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use felix_uring_machines::cache::{CacheLog, LogIndex};
use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_protocol::ids::{Generation, ShardId, ShardKind};
use felix_uring_protocol::wire::internal::ReplicaLog;
use storage_uring::{LogRef, ReadBatch, ReadError};

use super::load::Purpose;
use super::preload::MAX_PRELOADS;
use super::{Cache, CacheKey, Caches};
use crate::event_loop::context::{Context, ReadResult, Reader, clip};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::{Follower, held_log, is_slow_to_load, state_of};

/// About how many records are replayed in one turn. The core also serves clients and acknowledges batches meanwhile.
const CHUNK_RECORDS: usize = 2048;
const MIN_CHUNK_BYTES: usize = 64 << 10;
const MAX_CHUNK_BYTES: usize = 4 << 20;

const LOGS: [(CacheLog, ReplicaLog); 2] = [
    (CacheLog::Values, ReplicaLog::Cache),
    (CacheLog::Counters, ReplicaLog::Counters),
];

pub(super) type Standbys = BTreeMap<CacheKey, Standby>;

pub(super) struct Standby {
    replica: ReplicaLogKey,
    log: LogRef,
    generation: Generation,
    /// The offset at which its index began.
    first_offset: u64,
    /// `None` once it is abandoned.
    cache: Option<Cache>,
    began_at: Instant,
    /// The token of its read in flight, and the matched offset when that began.
    reading: Option<(u64, u64)>,
    chunk_bytes: usize,
    /// It has reached the matched offset once, and follows the log since.
    is_loaded: bool,
}

/// The shard's generation, if the catalog names this broker as its successor.
fn generation_to_succeed(cx: &Context<impl Host>, shard: &ShardId) -> Option<Generation> {
    let route = cx
        .routes
        .shard(shard)
        .filter(|route| route.is_follower && route.core.0 == cx.index)?;
    let is_successor = state_of(&cx.routes, shard)?.successor.as_ref() == Some(&cx.me);
    is_successor.then_some(route.generation)
}

impl Standby {
    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded && self.cache.is_some()
    }

    /// Whether this broker leads the shard, and nobody else has since the standby's generation.
    fn has_taken_over(&self, cx: &Context<impl Host>) -> bool {
        let route = cx.routes.shard(&self.replica.shard);
        route.is_some_and(|route| route.is_local && route.generation.0 == self.generation.0 + 1)
    }

    fn replay(&mut self, batch: ReadBatch) -> Result<(), String> {
        let Some(cache) = &mut self.cache else {
            return Ok(());
        };
        if batch.records.is_empty() || batch.first_offset != cache.index.next_offset() {
            return Err("its log has changed".to_owned());
        }
        for (offset, record) in (batch.first_offset..).zip(&batch.records) {
            let replayed = cache.index.replay(offset, record);
            replayed.map_err(|fault| format!("record {offset}: {fault}"))?;
        }
        let bytes: usize = batch.records.iter().map(|record| record.len()).sum();
        let wanted_bytes = bytes / batch.records.len() * CHUNK_RECORDS;
        self.chunk_bytes = wanted_bytes.clamp(MIN_CHUNK_BYTES, MAX_CHUNK_BYTES);
        Ok(())
    }
}

impl Caches {
    /// Begins and discards standbys as the catalog says.
    pub(super) fn plan_standbys(&mut self, cx: &mut Context<impl Host>) {
        let is_outdated = |key: &CacheKey, standby: &mut Standby| {
            generation_to_succeed(cx, &key.0) != Some(standby.generation)
                && !standby.has_taken_over(cx)
        };
        let outdated = Vec::from_iter(self.standbys.extract_if(.., is_outdated));
        for cache in outdated
            .into_iter()
            .filter_map(|(_, standby)| standby.cache)
        {
            self.discard(cache);
        }
        for route in Arc::clone(&cx.routes).shards_on(cx.index) {
            if route.is_follower && route.shard_id.kind == ShardKind::Cache {
                self.begin_standbys(cx, &route.shard_id);
            }
        }
    }

    fn begin_standbys(&mut self, cx: &mut Context<impl Host>, shard: &Arc<ShardId>) {
        let Some(generation) = generation_to_succeed(cx, shard) else {
            return;
        };
        // An earlier step of the clock must not be taken for one during the load.
        self.now_ms(cx);
        for (kind, log) in LOGS {
            let replica = ReplicaLogKey {
                shard: Arc::clone(shard),
                log,
            };
            let Some(log) = held_log(cx, &replica) else {
                continue;
            };
            let entry = self.standbys.entry((Arc::clone(shard), kind));
            entry.or_insert_with(|| Standby {
                replica,
                log,
                generation,
                first_offset: cx.storage.base(log),
                cache: Some(Cache::new(cx, shard, kind, log)),
                began_at: cx.now,
                reading: None,
                chunk_bytes: MIN_CHUNK_BYTES,
                is_loaded: false,
            });
        }
    }

    /// The offsets of one of the shard's logs that a hand-over to this broker should still wait for.
    pub(crate) fn unloaded(
        &mut self,
        cx: &mut Context<impl Host>,
        shard: &Arc<ShardId>,
    ) -> Range<u64> {
        // A replica that was empty when the catalog came has its logs by now.
        self.begin_standbys(cx, shard);
        let mut unloaded = LOGS.into_iter().filter_map(|(kind, log)| {
            let replica = ReplicaLogKey {
                shard: Arc::clone(shard),
                log,
            };
            let log = held_log(cx, &replica).filter(|log| is_slow_to_load(cx, *log))?;
            let next = match self.standbys.get(&(replica.shard, kind)) {
                Some(standby) if standby.is_loaded => return None,
                Some(standby) => standby.cache.as_ref()?.index.next_offset(),
                // The leader has the catalog that names this broker, and this core has yet to get it.
                None => cx.storage.base(log),
            };
            Some(next..cx.storage.durable_tail(log))
        });
        unloaded.find(|offsets| !offsets.is_empty()).unwrap_or(0..0)
    }

    /// Once a turn: reads on where a standby lags its log.
    #[inline]
    pub(crate) fn load_standbys(&mut self, cx: &mut Context<impl Host>, follower: &Follower) {
        if self.standbys.is_empty() || cx.is_draining {
            return;
        }
        let is_loading = |standby: &&Standby| standby.reading.is_some() && !standby.is_loaded;
        let mut loading = self.standbys.values().filter(is_loading).count();
        for (key, standby) in &mut self.standbys {
            let has_turn =
                standby.reading.is_none() && (standby.is_loaded || loading < MAX_PRELOADS);
            let Some(cache) = standby.cache.as_ref().filter(|_| has_turn) else {
                continue;
            };
            let from = cache.index.next_offset();
            let matched = follower.matched_offset(&standby.replica, standby.generation);
            let Some(end) = matched.filter(|end| from < *end) else {
                continue;
            };
            let read = self
                .reads
                .insert((standby.log, Purpose::Standby(key.clone())));
            standby.reading = Some((read, end));
            loading += usize::from(!standby.is_loaded);
            cx.read_disk(
                &key.0,
                standby.log,
                from,
                standby.chunk_bytes,
                Reader::Cache { read },
            );
        }
    }

    pub(super) fn handle_standby_read(
        &mut self,
        cx: &Context<impl Host>,
        key: &CacheKey,
        id: u64,
        read: ReadResult,
    ) {
        let Some(standby) = self.standbys.get_mut(key) else {
            return;
        };
        let Some((_, end)) = standby.reading.take_if(|(token, _)| *token == id) else {
            return;
        };
        let has_records = read.is_ok();
        let replayed = match read {
            Ok(batch) => standby.replay(clip(batch, end)),
            // Compaction has overtaken the load, and has appended the live values again.
            Err(ReadError::Trimmed { base, .. }) => {
                standby.first_offset = base;
                if let Some(cache) = &mut standby.cache {
                    let overtaken = std::mem::replace(&mut cache.index, LogIndex::new(key.1, base));
                    self.discarded.push(overtaken);
                }
                Ok(())
            }
            Err(error) => Err(error.to_string()),
        };
        let Some(cache) = &mut standby.cache else {
            return;
        };
        self.memory.fit(cache, cx.limits.cache_value_bytes);
        let tenant = cache.tenant;
        if has_records && !standby.is_loaded && cache.index.next_offset() >= end {
            standby.is_loaded = true;
            let took = cx.now.saturating_duration_since(standby.began_at);
            tracing::info!(shard = %key.0, log = ?key.1, keys = cache.index.keys(), ?took, "cache loaded for a hand-over");
        }
        if let Err(why) = replayed {
            self.abandon_standby(key, &why);
        } else if self.is_full(cx, tenant, key.1) {
            self.abandon_standby(key, "the core has no memory for its keys");
        }
    }

    fn abandon_standby(&mut self, key: &CacheKey, why: &str) {
        let standby = self.standbys.get_mut(key);
        if let Some(cache) = standby.and_then(|standby| standby.cache.take()) {
            tracing::warn!(shard = %key.0, log = ?key.1, why, "a cache cannot be loaded before its hand-over; its requests will wait for the load");
            self.discard(cache);
        }
    }

    /// Abandons the standbys of `log`, or all of them.
    pub(super) fn abandon_standbys(&mut self, log: Option<LogRef>, why: &str) {
        let concerned = self
            .standbys
            .iter()
            .filter(|(_, standby)| log.is_none_or(|log| log == standby.log));
        for key in Vec::from_iter(concerned.map(|(key, _)| key.clone())) {
            self.abandon_standby(&key, why);
        }
    }

    pub(super) fn discard_standby(&mut self, key: &CacheKey) {
        if let Some(cache) = self.standbys.remove(key).and_then(|standby| standby.cache) {
            self.discard(cache);
        }
    }

    /// Makes a standby the index of a shard that has opened here. It may lag the log.
    #[cold]
    pub(super) fn adopt_standby(&mut self, cx: &Context<impl Host>, key: &CacheKey) {
        let Some(standby) = self.standbys.remove(key) else {
            return;
        };
        // A rebuild may have started the log lower, with records that the standby has never read.
        let is_whole = standby.first_offset <= cx.storage.base(standby.log);
        let is_usable = is_whole && standby.has_taken_over(cx);
        let Some(cache) = standby.cache else {
            return;
        };
        // An ordinary load reports a fault, and closes the shard for it.
        if !is_usable || self.by_key.contains_key(key) || cache.index.fault().is_some() {
            return self.discard(cache);
        }
        self.by_key.insert(key.clone(), standby.log);
        self.caches.insert(standby.log, cache);
        self.account(cx, standby.log);
    }
}
