//! Serves ranges of this broker's replicas, as records or as digests, whatever its role in their shards.
//!
//! Invariants:
//! * A fetch of records or digests writes nothing, and no fetch creates a log.
//! * An answer calls records committed or matched only if they were so both before and after they were read.

use std::sync::Arc;

use felix_uring_machines::backup::{BLOCK_BYTES, BLOCK_RECORDS, encode_batch};
use felix_uring_machines::digest::Digester;
use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::replication::history::trusted_commit;
use felix_uring_machines::replication::leader::OpeningPhase;
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::wire::internal::{FetchAnswer, FetchForm, FetchRequest};
use storage_uring::{LogRef, ReadError};

use super::EventLoop;
use super::context::{Failure, Fetch, ReadResult, Reader, Response, Ticket, clip, log_name};
use super::host::{Host, Storage};
use super::replication::{held_log, log_kind, state_of};

/// The payload bytes that are hashed in one turn of the loop.
const DIGEST_READ_BYTES: usize = 128 << 10;

impl<H: Host> EventLoop<H> {
    pub(super) fn handle_fetch(
        &mut self,
        ticket: Ticket,
        shard: Arc<ShardId>,
        request: &FetchRequest,
    ) {
        if request.form == FetchForm::Unloaded {
            let unloaded = self.caches.unloaded(&mut self.cx, &shard);
            let answer = FetchAnswer {
                base: unloaded.start,
                next: unloaded.end,
                ..FetchAnswer::default()
            };
            return self
                .cx
                .reply(ticket, Ok(Response::Fetched(Box::new(answer))));
        }
        let name = log_name(&shard, log_kind(request.log));
        let held = self
            .cx
            .storage
            .holds(&name)
            .then(|| self.cx.storage.open_log(&name));
        let Ok(log) = held.transpose() else {
            return self.cx.reply(ticket, Err(Failure::LogFailed));
        };
        let key = ReplicaLogKey {
            shard,
            log: request.log,
        };
        match (request.form, log) {
            (FetchForm::Reopen, Some(log)) => {
                self.reopen_for_leader(&key, log, request.shard.generation)
            }
            (FetchForm::AcceptLoss, Some(log)) => {
                return self.accept_loss(ticket, key, log, request.from..request.end);
            }
            (FetchForm::NextLoss | FetchForm::AcceptLoss, _) => {
                let answer = self.next_loss(&key, log, request.from).map(|lost| {
                    let keys =
                        log.and_then(|log| self.logs.describe_loss(log, lost.base..lost.next));
                    FetchAnswer {
                        data: keys.unwrap_or_default().into(),
                        ..lost
                    }
                });
                return self
                    .cx
                    .reply(ticket, answer.map(|it| Response::Fetched(Box::new(it))));
            }
            _ => {}
        }
        let answer = FetchAnswer {
            next: request.from,
            ..self.replica_offsets(&key, log, request.from)
        };
        let end = request.end.min(answer.tail);
        let Some(log) = log.filter(|_| (answer.base..end).contains(&request.from)) else {
            return self
                .cx
                .reply(ticket, Ok(Response::Fetched(Box::new(answer))));
        };
        let damage_end = self.confirmed_damage_end(log, request.from);
        if let Some(next) = damage_end.filter(|_| request.form == FetchForm::Records) {
            let answer = FetchAnswer {
                is_unreadable: true,
                next,
                ..answer
            };
            return self
                .cx
                .reply(ticket, Ok(Response::Fetched(Box::new(answer))));
        }
        let (digester, max_bytes) = match request.form {
            FetchForm::Digest => (Some(Digester::new(request.log)), DIGEST_READ_BYTES),
            _ => (None, BLOCK_BYTES),
        };
        self.start_fetch_read(Box::new(Fetch {
            ticket,
            key,
            log,
            end,
            max_bytes,
            digester,
            answer,
        }));
    }

    /// The offsets that `cluster verify` would be told, for the simulator.
    pub fn offsets_of(&mut self, key: &ReplicaLogKey) -> FetchAnswer {
        self.replica_offsets(key, held_log(&self.cx, key), 0)
    }

    /// An answer without records. `log` is `None` if nothing was ever stored here.
    pub(super) fn replica_offsets(
        &mut self,
        key: &ReplicaLogKey,
        log: Option<LogRef>,
        from: u64,
    ) -> FetchAnswer {
        // Opening may take a repair, so a leader counts from when it is known to lack nothing.
        let is_leading = self
            .leader
            .machine_of(&key.shard)
            .is_some_and(|it| it.opening() == OpeningPhase::Probing && !it.is_verifying());
        let cx = self.leader.with(&mut self.cx);
        let state = log.map(|it| cx.storage.state(it)).unwrap_or_default();
        let generation = cx.routes.shard(&key.shard).map(|it| it.generation);
        let matched = match is_leading || cx.open_generation(&key.shard).is_some() {
            true => Some(state.durable_tail),
            false => generation.and_then(|it| self.follower.matched_offset(key, it)),
        };
        let newest = state
            .history
            .last()
            .map(|entry| Generation(entry.generation));
        let accepted_loss = state_of(&cx.routes, &key.shard).and_then(|shard| shard.accepted_loss);
        let mut history = state.history.iter();
        let writer = history.rfind(|it| it.start <= from && it.start < state.durable_tail);
        FetchAnswer {
            writer: writer.map(|it| Generation(it.generation)),
            generation: generation.unwrap_or_default(),
            base: state.base,
            tail: state.durable_tail,
            commit: trusted_commit(state.commit, newest, accepted_loss).min(state.durable_tail),
            matched: matched.map(|it| it.min(state.durable_tail)),
            is_damaged: log.is_some_and(|it| cx.storage.damage(it).is_some()),
            ..FetchAnswer::default()
        }
    }

    fn start_fetch_read(&mut self, fetch: Box<Fetch>) {
        let (shard, log) = (Arc::clone(&fetch.key.shard), fetch.log);
        let (from, max_bytes) = (fetch.answer.next, fetch.max_bytes);
        self.cx
            .read_disk(&shard, log, from, max_bytes, Reader::Fetch(fetch));
    }

    pub(super) fn handle_fetch_read(&mut self, mut fetch: Box<Fetch>, read: ReadResult) {
        match read.map(|it| clip(it, fetch.end)) {
            Ok(batch) if batch.records.is_empty() => {}
            Ok(batch) => match &mut fetch.digester {
                Some(digester) => {
                    fetch.answer.next += digester.push(&batch);
                    if fetch.answer.next < fetch.end && !digester.is_full() {
                        return self.start_fetch_read(fetch);
                    }
                }
                None => {
                    fetch.answer.next += batch.records.len().min(BLOCK_RECORDS) as u64;
                    fetch.answer.data = encode_batch(batch);
                }
            },
            Err(ReadError::Trimmed { .. }) => {}
            Err(ReadError::Overloaded) => {
                return self.cx.reply(fetch.ticket, Err(Failure::NotReady));
            }
            // A read returns the good records before a bad one, so it fails only for its first.
            Err(_) => {
                let answer = &mut fetch.answer;
                answer.is_unreadable = true;
                if fetch.digester.is_none() {
                    let end = self.unreadable(fetch.log).end_of(answer.next);
                    answer.next = end.unwrap_or(answer.next);
                }
            }
        }
        self.finish_fetch(*fetch);
    }

    fn finish_fetch(&mut self, fetch: Fetch) {
        let (before, after) = (
            fetch.answer,
            self.replica_offsets(&fetch.key, Some(fetch.log), 0),
        );
        if before.generation != after.generation {
            return self.cx.reply(fetch.ticket, Err(Failure::Moved));
        }
        let answer = FetchAnswer {
            commit: before.commit.min(after.commit),
            matched: before.matched.min(after.matched),
            is_unreadable: before.is_unreadable,
            writer: before.writer,
            next: before.next,
            data: fetch.digester.map_or(before.data, Digester::finish),
            ..after
        };
        self.cx
            .reply(fetch.ticket, Ok(Response::Fetched(Box::new(answer))));
    }
}
