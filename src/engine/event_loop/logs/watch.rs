//! Reads of cache watchers, each of which has one in flight at most.
//!
//! A watcher that is behind reads the log by itself. Those that are caught up wait in one table for each
//! log, by key and by prefix: new records are read once, and wake only those whom they concern.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use felix_uring_machines::cache::watch::{Held, WatchFilter, changed_key, event_of};
use felix_uring_machines::client_session::LargeAnswer;
use felix_uring_protocol::ids::{Generation, ShardId};
use storage_uring::{LogRef, ReadBatch, ReadError};

use super::Logs;
use crate::event_loop::context::{
    Context, EventChunk, Failure, Read, ReadResult, Reader, Reply, Request, Response, Ticket,
    WatchRead, Work, clip,
};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::Leading;

/// A snapshot's values are scattered, so much of a longer read would be in vain.
const SNAPSHOT_READ_BYTES: usize = 64 << 10;
/// Bytes of changes that are encoded for the watchers of one batch at once. Further watchers read it in their tenant's turn.
const ENCODED_BYTES: usize = 256 << 10;

/// The watchers of one log that wait for a change.
#[derive(Default)]
pub(super) struct Watchers {
    /// Nothing below concerns any of them.
    next: u64,
    is_reading: bool,
    /// Each with the offset it asked for.
    by_ticket: BTreeMap<Ticket, (WatchFilter, u64)>,
    /// By key, and by prefix.
    by_filter: [BTreeMap<Arc<str>, BTreeSet<Ticket>>; 2],
    /// How many prefixes have each length.
    prefix_lengths: BTreeMap<usize, usize>,
}

impl Watchers {
    fn insert(&mut self, ticket: Ticket, filter: WatchFilter, from: u64) {
        let tickets = self.by_filter[usize::from(filter.is_prefix)].entry(Arc::clone(&filter.key));
        tickets.or_default().insert(ticket);
        if filter.is_prefix {
            *self.prefix_lengths.entry(filter.key.len()).or_default() += 1;
        }
        self.by_ticket.insert(ticket, (filter, from));
    }

    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<(WatchFilter, u64)> {
        let (filter, from) = self.by_ticket.remove(&ticket)?;
        let by_key = &mut self.by_filter[usize::from(filter.is_prefix)];
        let tickets = by_key.get_mut(&filter.key)?;
        tickets.remove(&ticket);
        if tickets.is_empty() {
            by_key.remove(&filter.key);
        }
        if filter.is_prefix {
            let count = self.prefix_lengths.get_mut(&filter.key.len())?;
            *count -= 1;
            if *count == 0 {
                self.prefix_lengths.remove(&filter.key.len());
            }
        }
        Some((filter, from))
    }

    /// The filters that match records of the batch, each with the indexes of those.
    fn matches<'b>(&self, batch: &'b ReadBatch) -> BTreeMap<(bool, &'b str), Vec<usize>> {
        let mut matches = BTreeMap::<_, Vec<_>>::new();
        for (index, record) in batch.records.iter().enumerate() {
            let Some(key) = changed_key(record) else {
                continue;
            };
            let lengths = self.prefix_lengths.range(..=key.len());
            let prefixes = lengths.filter_map(|(len, _)| Some((true, key.get(..*len)?)));
            for filter @ (is_prefix, key) in prefixes.chain([(false, key)]) {
                if self.by_filter[usize::from(is_prefix)].contains_key(key) {
                    matches.entry(filter).or_default().push(index);
                }
            }
        }
        matches
    }

    /// Fails them all. One that has waited long first learns how far it has come, so that it resumes there.
    pub(super) fn end(self, cx: &mut Context<impl Host>, failure: Failure) {
        for (ticket, (_, from)) in self.by_ticket {
            let passed = EventChunk::of_changes(from..self.next, Vec::new());
            cx.reply(
                ticket,
                if from < self.next {
                    chunk(&Arc::new(passed))
                } else {
                    Err(failure.clone())
                },
            );
        }
    }
}

fn chunk(chunk: &Arc<EventChunk>) -> Reply {
    let (chunk, readable_end) = (Arc::clone(chunk), chunk.next_offset());
    Ok(Response::Read(Read::Events {
        chunk,
        readable_end,
    }))
}

fn frames(batch: &ReadBatch, indexes: impl Iterator<Item = usize>) -> Vec<Bytes> {
    let events =
        indexes.filter_map(|at| event_of(batch.first_offset + at as u64, &batch.records[at]));
    // A record's size is bounded so that it fits a frame.
    events
        .filter_map(|event| LargeAnswer::encode_whole(event.into()).ok())
        .collect()
}

fn changes(batch: &ReadBatch, indexes: impl Iterator<Item = usize>) -> Arc<EventChunk> {
    let offsets = batch.first_offset..batch.next_offset;
    Arc::new(EventChunk::of_changes(offsets, frames(batch, indexes)))
}

fn changes_for(filter: &WatchFilter, batch: &ReadBatch) -> Arc<EventChunk> {
    let is_wanted =
        |at: &usize| changed_key(&batch.records[*at]).is_some_and(|key| filter.matches(key));
    changes(batch, (0..batch.records.len()).filter(is_wanted))
}

/// The values from `at` on, as far as the batch holds them one after the other. The chunk counts values.
fn values(snapshot: &[Held], at: usize, batch: &ReadBatch) -> Arc<EventChunk> {
    let held = batch.first_offset..batch.next_offset;
    let offsets = snapshot[at..]
        .iter()
        .map(|(_, offset)| offset)
        .take_while(|it| held.contains(it));
    let indexes: Vec<_> = offsets
        .map(|offset| (offset - held.start) as usize)
        .collect();
    let places = at as u64..(at + indexes.len()) as u64;
    Arc::new(EventChunk::of_changes(
        places,
        frames(batch, indexes.into_iter()),
    ))
}

/// The reply to a watcher's own read, of which it may see what lies below `end`.
pub(crate) fn watch_reply(request: &WatchRead, read: ReadResult, end: u64) -> Reply {
    match (read.map(|batch| clip(batch, end)), request) {
        // The log was cut below the read meanwhile, which only another leader does.
        (Ok(batch), _) if batch.records.is_empty() => Err(Failure::Moved),
        (Ok(batch), WatchRead::Changes { filter, .. }) => chunk(&changes_for(filter, &batch)),
        (Ok(batch), WatchRead::Values { snapshot, at }) => chunk(&values(snapshot, *at, &batch)),
        (Err(ReadError::Trimmed { base, .. }), _) => {
            Ok(Response::Read(Read::Trimmed { base, note: None }))
        }
        (Err(_), _) => Err(Failure::ReadFailed),
    }
}

impl Logs {
    pub(crate) fn handle_watch_read(
        &mut self,
        cx: &mut Leading<impl Host>,
        ticket: Ticket,
        shard: &Arc<ShardId>,
        request: WatchRead,
    ) -> Result<(), Failure> {
        if !cx.is_leader(shard) {
            return Err(Failure::Moved);
        }
        let log = cx.main_log(shard)?;
        self.wake_watchers(cx, log);
        self.read_for_watcher(cx, ticket, shard, log, request);
        Ok(())
    }

    fn read_for_watcher(
        &mut self,
        cx: &mut Leading<impl Host>,
        ticket: Ticket,
        shard: &Arc<ShardId>,
        log: LogRef,
        request: WatchRead,
    ) {
        let passed = self.watchers.get(&log).map_or(0, |it| it.next);
        let (from, max_bytes, end) = match &request {
            WatchRead::Values { snapshot, at } => (snapshot[*at].1, SNAPSHOT_READ_BYTES, u64::MAX),
            WatchRead::Changes {
                filter,
                from,
                max_bytes,
            } => {
                let end = cx.readable(log).end().max(passed);
                if *from >= end {
                    let new = || Watchers {
                        next: end,
                        ..Watchers::default()
                    };
                    return self.watchers.entry(log).or_insert_with(new).insert(
                        ticket,
                        filter.clone(),
                        *from,
                    );
                }
                let max_bytes = *max_bytes;
                if let Some(found) = self.changes.find((log, filter.clone()), *from, max_bytes) {
                    return cx.reply(ticket, chunk(&found));
                }
                (*from, max_bytes, end)
            }
        };
        let base = cx.storage.base(log);
        if from < base {
            return cx.reply(
                ticket,
                Ok(Response::Read(Read::Trimmed { base, note: None })),
            );
        }
        let Some(batch) = cx.storage.read_recent(log, from, max_bytes) else {
            return cx.read_disk(
                shard,
                log,
                from,
                max_bytes,
                Reader::Watcher {
                    ticket,
                    request,
                    end,
                },
            );
        };
        let reply = watch_reply(&request, Ok(batch), end);
        if let (Ok(Response::Read(Read::Events { chunk, .. })), WatchRead::Changes { filter, .. }) =
            (&reply, request)
        {
            self.changes.keep((log, filter), max_bytes, chunk);
        }
        cx.reply(ticket, reply);
    }

    /// Looks through what has become readable.
    pub(super) fn wake_watchers(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        while let Some(watchers) = self.watchers.get_mut(&log).filter(|it| !it.is_reading) {
            if watchers.by_ticket.is_empty() {
                self.watchers.remove(&log);
                return;
            }
            let (from, end) = (watchers.next, cx.readable(log).end());
            let Some(shard) = cx.shard_of(log).filter(|_| from < end).cloned() else {
                return;
            };
            // Small, since it goes to watchers that may have room for no more.
            let max_bytes = cx.limits.subscriptions.held_back_batch_bytes;
            match cx.storage.read_recent(log, from, max_bytes) {
                Some(batch) => self.deliver_changes(cx, &shard, log, &clip(batch, end)),
                None => {
                    watchers.is_reading = true;
                    cx.read_disk(
                        &shard,
                        log,
                        from,
                        max_bytes,
                        Reader::Watchers { log, from, end },
                    );
                }
            }
        }
    }

    /// The disk has answered [`Self::wake_watchers`].
    pub(crate) fn handle_watchers_read(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        from: u64,
        end: u64,
        read: ReadResult,
    ) {
        let watchers = self
            .watchers
            .get_mut(&log)
            .filter(|it| it.is_reading && it.next == from);
        let (Some(watchers), Some(shard)) = (watchers, cx.shard_of(log).cloned()) else {
            return;
        };
        watchers.is_reading = false;
        match read.map(|batch| clip(batch, end)) {
            Ok(batch) if !batch.records.is_empty() => self.deliver_changes(cx, &shard, log, &batch),
            // Each finds out by itself what is wrong.
            Ok(_) | Err(_) => {
                for (ticket, (filter, asked)) in
                    self.watchers.remove(&log).unwrap_or_default().by_ticket
                {
                    let request = read_of_changes(cx, filter, asked.max(from));
                    self.read_for_watcher(cx, ticket, &shard, log, request);
                }
            }
        }
        self.wake_watchers(cx, log);
    }

    fn deliver_changes(
        &mut self,
        cx: &mut Leading<impl Host>,
        shard: &Arc<ShardId>,
        log: LogRef,
        batch: &ReadBatch,
    ) {
        let Some(watchers) = self.watchers.get_mut(&log) else {
            return;
        };
        watchers.next = batch.next_offset;
        let (mut further, mut encoded_bytes) = (Vec::new(), 0);
        for ((is_prefix, key), indexes) in watchers.matches(batch) {
            let shared =
                (encoded_bytes < ENCODED_BYTES).then(|| changes(batch, indexes.into_iter()));
            encoded_bytes += shared.as_ref().map_or(0, |it| it.payload_bytes());
            for ticket in watchers.by_filter[usize::from(is_prefix)][key].clone() {
                match (watchers.remove(ticket), &shared) {
                    (Some(asked), _) if asked.1 > batch.first_offset => {
                        further.push((ticket, asked))
                    }
                    (_, Some(shared)) => cx.reply(ticket, chunk(shared)),
                    (Some((filter, _)), None) => {
                        let work = Work::Watch(read_of_changes(cx, filter, batch.first_offset));
                        let request = Request::new(Arc::clone(shard), Generation(0), work);
                        cx.defer_request(ticket, request);
                    }
                    (None, None) => {}
                }
            }
        }
        // They began to wait while the disk was read, and start in or after the batch.
        for (ticket, (filter, from)) in further {
            let request = read_of_changes(cx, filter, from);
            self.read_for_watcher(cx, ticket, shard, log, request);
        }
    }
}

fn read_of_changes(cx: &Context<impl Host>, filter: WatchFilter, from: u64) -> WatchRead {
    WatchRead::Changes {
        filter,
        from,
        max_bytes: cx.limits.subscriptions.held_back_batch_bytes,
    }
}
