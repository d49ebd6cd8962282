//! Reads of subscribers and consumer groups, each of which has one in flight at most.
//!
//! A read that finds nothing waits, without a timer, until more of the log is readable. Recent
//! records come from memory within the turn, older ones from the disk.

use std::ops::Range;
use std::sync::Arc;

use felix_uring_machines::replication::leader::Readable;
use felix_uring_protocol::ids::ShardId;
use storage_uring::{LogRef, ReadBatch, ReadError};

use super::Logs;
use crate::event_loop::context::{
    Context, EventChunk, Failure, Read, ReadRequest, ReadResult, Reader, Reply, Response, Ticket,
    clip,
};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::Leading;

impl Logs {
    /// Records of the log were replaced, so its state and producers are read again.
    pub(crate) fn reindex(&mut self, cx: &Context<impl Host>, log: LogRef) {
        if let Some(indexed) = self.indexes.by_log.get_mut(&log) {
            indexed.reset(cx, log);
        }
    }

    /// Which keys of a stream's state depend on the records at `offsets`, if that is known without reading them.
    pub(crate) fn describe_loss(&self, log: LogRef, offsets: Range<u64>) -> Option<String> {
        self.indexes.by_log.get(&log)?.index.describe_loss(offsets)
    }

    pub(crate) fn handle_read(
        &mut self,
        cx: &mut Leading<impl Host>,
        ticket: Ticket,
        shard: &Arc<ShardId>,
        request: ReadRequest,
    ) -> Result<(), Failure> {
        if !cx.is_leader(shard) {
            return Err(Failure::Moved);
        }
        let log = cx.main_log(shard)?;
        self.read(cx, ticket, shard, log, request);
        Ok(())
    }

    fn read(
        &mut self,
        cx: &mut Leading<impl Host>,
        ticket: Ticket,
        shard: &Arc<ShardId>,
        log: LogRef,
        request: ReadRequest,
    ) {
        let needs_floor = !matches!(request, ReadRequest::Latest | ReadRequest::Value { .. });
        if needs_floor && (!cx.find_floor(log) || cx.is_floor_in_doubt(log)) {
            // A search ends soon, while a doubt can last as long as an outage.
            match request {
                ReadRequest::Bounds | ReadRequest::Range { .. } if cx.is_floor_in_doubt(log) => {
                    cx.reply(ticket, Err(Failure::NotReady))
                }
                _ => _ = self.waiting.entry(log).or_default().insert(ticket, request),
            }
            return;
        }
        let base = match needs_floor {
            true => cx.oldest(log),
            false => cx.storage.base(log),
        };
        let readable = cx.readable(log);
        let end = readable.end();
        let (from, max_bytes, is_shared) = match request {
            ReadRequest::Records { from, max_bytes } => (from, max_bytes, true),
            ReadRequest::Batch {
                from, max_bytes, ..
            } => (from, max_bytes, false),
            ReadRequest::Range { from, max_bytes } if from < end => (from, max_bytes, false),
            // One byte asks for one record.
            ReadRequest::Value { at } if at < end => (at, 1, false),
            ReadRequest::Value { .. } => return cx.reply(ticket, Err(Failure::NotReady)),
            ReadRequest::Bounds | ReadRequest::Latest | ReadRequest::Range { .. }
                if readable == Readable::NoCommitOffset =>
            {
                return cx.reply(ticket, Err(Failure::NotReady));
            }
            ReadRequest::Bounds | ReadRequest::Latest | ReadRequest::Range { .. } => {
                let bounds = Read::Bounds {
                    base,
                    readable_end: end,
                    durable_tail: cx.storage.durable_tail(log),
                    note: cx.trim_note(log),
                    complete_from_us: cx.complete_from_us(log, base),
                };
                return cx.reply(ticket, Ok(Response::Read(bounds)));
            }
        };
        if from >= end {
            self.waiting.entry(log).or_default().insert(ticket, request);
            return;
        }
        let wanted = match request {
            ReadRequest::Batch { max_records, .. } => from..from + u64::from(max_records),
            _ => from..u64::MAX,
        };
        let read = if from < base {
            Read::Trimmed {
                base,
                note: cx.trim_note(log),
            }
        } else if let Some(chunk) = self.chunks.find(log, from, max_bytes).filter(|_| is_shared) {
            Read::Events {
                chunk,
                readable_end: end,
            }
        } else if let Some(batch) = cx.storage.read_recent_range(log, wanted, max_bytes) {
            let read = records(batch, end, is_shared);
            if let Read::Events { chunk, .. } = &read {
                self.chunks.keep(log, max_bytes, chunk);
            }
            read
        } else {
            let reader = Reader::Request {
                ticket,
                end,
                is_shared,
            };
            return cx.read_disk(shard, log, from, max_bytes, reader);
        };
        cx.reply(ticket, Ok(Response::Read(read)));
    }

    /// More of a log may be readable: its waiting reads are tried again.
    #[inline]
    pub(crate) fn handle_readable(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        if !self.indexes.by_log.is_empty() {
            self.retry_stream_requests(cx, log);
        }
        if !self.watchers.is_empty() {
            self.wake_watchers(cx, log);
        }
        if !self.waiting.is_empty() {
            self.retry_reads(cx, log);
        }
    }

    fn retry_reads(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        let Some(reads) = self.waiting.remove(&log) else {
            return;
        };
        if let Some(shard) = cx.shard_of(log).cloned() {
            for (ticket, request) in reads {
                self.read(cx, ticket, &shard, log, request);
            }
        }
    }

    pub(crate) fn handle_cancel(
        &mut self,
        cx: &Context<impl Host>,
        ticket: Ticket,
        shard: &ShardId,
    ) {
        let log = cx.find_main_log(shard);
        if let Some(reads) = log.and_then(|log| self.waiting.get_mut(&log)) {
            reads.remove(&ticket);
        }
        if let Some(watchers) = log.and_then(|log| self.watchers.get_mut(&log)) {
            watchers.remove(ticket);
        }
    }

    /// Fails the reads that wait at shards this broker no longer leads.
    pub(crate) fn handle_catalog(&mut self, cx: &mut Context<impl Host>) {
        self.indexes.handle_catalog(cx);
        for (log, watchers) in std::mem::take(&mut self.watchers) {
            match cx.shard_of(log).is_some_and(|shard| cx.is_leader(shard)) {
                true => _ = self.watchers.insert(log, watchers),
                false => watchers.end(cx, Failure::Moved),
            }
        }
        for (log, reads) in &mut self.waiting {
            if !cx.shard_of(*log).is_some_and(|shard| cx.is_leader(shard)) {
                for ticket in std::mem::take(reads).into_keys() {
                    cx.reply(ticket, Err(Failure::Moved));
                }
            }
        }
    }

    /// Subscribers share a read only within a turn: later ones may find more.
    pub(crate) fn end_turn(&mut self) {
        self.chunks.forget();
        self.changes.forget();
    }
}

/// The reply to a read that went to the disk.
pub(crate) fn disk_reply(read: ReadResult, end: u64, is_shared: bool) -> Reply {
    match read {
        // The log was cut below the read meanwhile, which only another leader does.
        Ok(batch) if is_shared && batch.records.is_empty() => Err(Failure::Moved),
        Ok(batch) => Ok(Response::Read(records(batch, end, is_shared))),
        Err(ReadError::Trimmed { base, .. }) => {
            Ok(Response::Read(Read::Trimmed { base, note: None }))
        }
        Err(_) => Err(Failure::ReadFailed),
    }
}

fn records(batch: ReadBatch, readable_end: u64, is_shared: bool) -> Read {
    if !is_shared {
        return Read::Batch(clip(batch, readable_end));
    }
    let chunk = Arc::new(EventChunk::new(batch, readable_end));
    Read::Events {
        chunk,
        readable_end,
    }
}
