//! Reading caches back from their logs: the index, and single values that were evicted.
//!
//! An index is loaded one chunk at a time. Requests wait for it within bounds of number, bytes and
//! time; past any of them they are refused as not ready, and a client may retry at once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_machines::cache::record::ValueRecord;
use felix_uring_machines::cache::{CacheLog, CacheReply, LogIndex};
use felix_uring_protocol::ids::{ShardId, ShardKind};
use storage_uring::{LogError, LogKind, LogRef, ReadError};

use super::{Admitted, Cache, CacheKey, Caches, Done};
use crate::event_loop::context::{Context, Failure, ReadResult, Reader, log_name};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::Leading;

const CHUNK_BYTES: usize = 1 << 20;
/// Requests that wait for one index, and the bytes they hold.
const MAX_WAITING: usize = 1024;
const MAX_WAITING_BYTES: usize = 16 << 20;
/// Well under the time a peer waits for its answer.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// A load in progress, and who waits for it.
pub(super) struct Loading {
    since: Instant,
    waiting: Vec<Admitted>,
    waiting_bytes: usize,
}

/// What a disk read is for.
pub(super) enum Purpose {
    Load,
    Standby(CacheKey),
    Compaction(u64),
    Value(ValueRead),
}

pub(super) struct ValueRead {
    key: Arc<str>,
    offset: u64,
    done: Done,
}

impl Loading {
    fn is_late(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) >= MAX_WAIT
    }

    pub(super) fn hold(&mut self, now: Instant, admitted: Admitted) -> Result<(), Failure> {
        let bytes = self.waiting_bytes + admitted.request.held_bytes();
        if self.waiting.len() >= MAX_WAITING || bytes > MAX_WAITING_BYTES || self.is_late(now) {
            return Err(Failure::NotReady);
        }
        self.waiting_bytes = bytes;
        self.waiting.push(admitted);
        Ok(())
    }

    pub(super) fn refuse_if_late(&mut self, cx: &mut Context<impl Host>) {
        if self.is_late(cx.now) {
            for Admitted { ticket, .. } in self.waiting.drain(..) {
                cx.reply(ticket, Err(Failure::NotReady));
            }
        }
    }
}

impl Cache {
    fn read_chunk(&self, cx: &mut Context<impl Host>, log: LogRef, read: u64) {
        let from = self.index.next_offset();
        cx.read_disk(&self.shard, log, from, CHUNK_BYTES, Reader::Cache { read });
    }

    /// Replays a chunk. True when the index has caught up with the log.
    fn replay(
        &mut self,
        cx: &mut Context<impl Host>,
        log: LogRef,
        read: ReadResult,
    ) -> Result<bool, Failure> {
        let mut fault = None;
        match read {
            Ok(batch)
                if !batch.records.is_empty() && batch.first_offset == self.index.next_offset() =>
            {
                fault = (batch.first_offset..)
                    .zip(&batch.records)
                    .find_map(|(at, record)| {
                        Some((at, self.index.replay(at, record).err()?.to_string()))
                    });
            }
            Err(ReadError::Trimmed { base, .. }) => self.index = LogIndex::new(self.kind, base),
            result => {
                tracing::error!(shard = %self.shard, ?result, "a cache cannot be read from its log; the next request tries again");
                return Err(Failure::NotReady);
            }
        }
        let next = self.index.next_offset();
        if fault.is_none() && next < cx.storage.durable_tail(log) {
            return Ok(false);
        }
        let at_end = || Some((next.saturating_sub(1), self.index.fault()?.to_string()));
        let Some((offset, why)) = fault.or_else(at_end) else {
            return Ok(true);
        };
        let error = LogError::Damaged {
            log: format!("{} ({:?})", self.shard, self.kind),
            detail: format!("record {offset}: {why}"),
        };
        Err(cx.fail_shard(&self.shard, &error))
    }
}

impl Caches {
    /// Whether an index has caught up with its log. If not, [`Self::poll_loaded`] tells when.
    pub(crate) fn load(
        &mut self,
        cx: &mut Context<impl Host>,
        key: &CacheKey,
    ) -> Result<bool, Failure> {
        Ok(self.open(cx, key)?.1.loading.is_none())
    }

    /// Starts to load the logs that a shard has stored, so that their dead bytes become known.
    pub(crate) fn load_stored(&mut self, cx: &mut Leading<impl Host>, shard: &Arc<ShardId>) {
        let kinds = match shard.kind {
            ShardKind::Cache => [CacheLog::Values, CacheLog::Counters],
            ShardKind::Stream => [CacheLog::Cursors, CacheLog::DeadLetters],
        };
        for kind in kinds {
            if cx.open_generation(shard).is_some()
                && cx.storage.holds(&log_name(shard, log_kind(kind)))
            {
                // A failure is reported to the requests that meet it.
                let _ = self.load(cx, &(Arc::clone(shard), kind));
            }
        }
    }

    pub(crate) fn has_index(&self, log: LogRef) -> bool {
        self.caches.contains_key(&log)
    }

    /// The bytes of a log's current values, if its index is loaded.
    pub(crate) fn live_bytes(&self, log: LogRef) -> Option<u64> {
        let cache = self
            .caches
            .get(&log)
            .filter(|it| it.loading.is_none() && !it.is_stale)?;
        Some(cache.index.log_use().live_bytes())
    }

    /// Records of the log were replaced, so its index is read again at the next request.
    pub(crate) fn reload(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        self.abandon_standbys(Some(log), "records of its log were replaced");
        if let Some(cache) = self.caches.get_mut(&log) {
            cache.is_stale = true;
            self.compact(cx);
        }
    }

    pub(crate) fn poll_loaded(&mut self) -> Option<(Arc<ShardId>, Result<(), Failure>)> {
        self.loaded.pop()
    }

    /// Finds or opens a cache, and starts a load if its index lags the log.
    pub(super) fn open(
        &mut self,
        cx: &mut Context<impl Host>,
        key @ (shard, kind): &CacheKey,
    ) -> Result<(LogRef, &mut Cache), Failure> {
        if cx.has_failed(shard) {
            return Err(Failure::LogFailed);
        }
        if !self.standbys.is_empty() {
            self.adopt_standby(cx, key);
        }
        let log = match self.by_key.get(key) {
            Some(log) => *log,
            None => cx.open_log(shard, log_kind(*kind))?,
        };
        let cache = self.caches.entry(log).or_insert_with(|| {
            self.by_key.insert(key.clone(), log);
            Cache::new(cx, shard, *kind, log)
        });
        if let Some(loading) = &mut cache.loading {
            // The first request for a preloading cache waits as long as one that starts the load.
            if self
                .preloads
                .running
                .extract_if(.., |it| *it == log)
                .count()
                > 0
            {
                loading.since = cx.now;
            }
        }
        match (&cache.loading, cache.index.staged(), cache.is_stale) {
            // The log may be ahead by exactly the writes in flight.
            (Some(_), ..) | (None, 1.., false) => return Ok((log, cache)),
            (None, 1.., true) => return Err(Failure::NotReady),
            (None, 0, _) => {}
        }
        let (base, end) = (cx.storage.base(log), cx.storage.durable_tail(log));
        let is_within_log = (base..=end).contains(&cache.index.next_offset());
        if std::mem::take(&mut cache.is_stale) || !is_within_log {
            cache.index = LogIndex::new(*kind, base);
        }
        if cache.index.next_offset() != end {
            cache.loading = Some(Loading {
                since: cx.now,
                waiting: Vec::new(),
                waiting_bytes: 0,
            });
            cx.metrics.cache_loads.inc();
            cache.read_chunk(cx, log, self.reads.insert((log, Purpose::Load)));
        }
        Ok((log, cache))
    }

    pub(crate) fn handle_read(&mut self, cx: &mut Leading<impl Host>, id: u64, read: ReadResult) {
        match self.reads.remove(id) {
            Some((log, Purpose::Load)) => self.handle_chunk(cx, log, read),
            Some((_, Purpose::Standby(key))) => self.handle_standby_read(cx, &key, id, read),
            Some((_, Purpose::Compaction(pass))) => self.handle_compaction_read(cx, pass, read),
            Some((_, Purpose::Value(of))) => self.handle_value(cx, of, read),
            None => {}
        }
    }

    fn handle_chunk(&mut self, cx: &mut Leading<impl Host>, log: LogRef, read: ReadResult) {
        let Some(cache) = self.caches.get_mut(&log) else {
            return;
        };
        let replayed = cache.replay(cx, log, read);
        let tenant = cache.tenant;
        // Groups wait for their logs elsewhere.
        let is_awaited = cache.shard.kind == ShardKind::Stream
            || cache
                .loading
                .as_ref()
                .is_some_and(|loading| !loading.waiting.is_empty());
        let is_useless = !is_awaited && (cache.is_stale || cx.is_draining);
        self.account(cx, log);
        let is_unwanted = is_useless
            || (self.preloads.running.contains(&log) && !self.has_room_to_preload(cx, tenant));
        let Some(cache) = self.caches.get_mut(&log) else {
            return;
        };
        if replayed == Ok(false) && !is_unwanted {
            return cache.read_chunk(cx, log, self.reads.insert((log, Purpose::Load)));
        }
        self.preloads.running.retain(|it| *it != log);
        if replayed == Ok(false) {
            return self.remove(cx, log);
        }
        let Some(loading) = cache.loading.take() else {
            return;
        };
        let (key, result) = ((Arc::clone(&cache.shard), cache.kind), replayed.map(drop));
        match result {
            Ok(()) => {
                tracing::info!(shard = %key.0, log = ?key.1, records = cache.index.next_offset(), took = ?cx.now.saturating_duration_since(loading.since), "cache read from its log")
            }
            Err(_) => self.remove(cx, log),
        }
        for admitted in loading.waiting {
            let ticket = admitted.ticket;
            let serve = |()| self.handle_request(cx, &key, admitted);
            if let Err(failure) = result.clone().and_then(serve) {
                cx.reply(ticket, Err(failure));
            }
        }
        self.loaded.push((key.0, result));
    }

    /// Answers with a value that is not in memory.
    pub(super) fn read_value(
        &mut self,
        cx: &mut Context<impl Host>,
        done: Done,
        key: &Arc<str>,
        offset: u64,
    ) {
        let (log, key) = (done.log, Arc::clone(key));
        let Some(cache) = self.caches.get(&log) else {
            return cx.reply(done.ticket, Err(Failure::NotReady));
        };
        cx.metrics.cache_value_reads.inc();
        let purpose = Purpose::Value(ValueRead { key, offset, done });
        let read = self.reads.insert((log, purpose));
        // One byte asks for one record.
        cx.read_disk(&cache.shard, log, offset, 1, Reader::Cache { read });
    }

    fn handle_value(&mut self, cx: &mut Leading<impl Host>, of: ValueRead, result: ReadResult) {
        let ValueRead { key, offset, done } = of;
        let batch = result.as_ref().ok().filter(|it| it.first_offset == offset);
        let record = batch.and_then(|batch| batch.records.first());
        let value = record.and_then(|record| match ValueRecord::decode(record) {
            Ok(ValueRecord::Put { key: of, value, .. }) if of == &*key => {
                Some(record.slice_ref(value))
            }
            Ok(_) | Err(_) => None,
        });
        let Some(cache) = self.caches.get_mut(&done.log) else {
            return cx.reply(done.ticket, Err(Failure::ReadFailed));
        };
        let Some(value) = value else {
            tracing::error!(shard = %cache.shard, offset, ?result, "a cached value cannot be read back");
            return cx.reply(done.ticket, Err(Failure::ReadFailed));
        };
        if let Some(index) = cache.index.values_mut() {
            index.readmit(&key, offset, &value);
        }
        self.account(cx, done.log);
        self.answer(cx, done, CacheReply::Value(Some(value)));
    }

    /// An operation that still reads its value when the shard is lost has no commit offset left to
    /// wait for, and must not succeed without one (INV-7).
    pub(super) fn fail_lost_reads(&mut self, cx: &mut Context<impl Host>) {
        for id in self.reads.tokens() {
            let Some((log, Purpose::Value(read))) = self.reads.get(id) else {
                continue;
            };
            if self.caches.get(log).is_none_or(|cache| cache.is_stale) {
                let failure = match read.done.is_write {
                    true => Failure::LeadershipLost,
                    false => Failure::Moved,
                };
                cx.reply(read.done.ticket, Err(failure));
                self.reads.remove(id);
            }
        }
    }
}

pub(super) fn log_kind(log: CacheLog) -> LogKind {
    match log {
        CacheLog::Values => LogKind::Cache,
        CacheLog::Counters => LogKind::Counters,
        CacheLog::Cursors => LogKind::Cursors,
        CacheLog::DeadLetters => LogKind::DeadLetters,
    }
}
