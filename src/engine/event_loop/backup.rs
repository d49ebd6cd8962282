//! The broker's side of `felix-uring backup`: reads from leaders, and writes to the future replicas of a name.
//!
//! Invariants:
//! * A restore writes only to shards that the catalog does not have yet, so no client sees a part of it.
//! * A restore replaces no records. It continues only a log whose generation history names that restore.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use storage_uring::{Completion, ControlEvent, LogRef, ReadError};

use super::context::{
    clip, log_name, BackupRead, Context, Failure, ReadResult, Reader, Reply, Response, Ticket,
    Writer,
};
use super::host::{Host, Storage};
use super::replication::{log_kind, refusal, Leading};
use crate::backup::{encode_batch, restore_name, Block, BLOCK_BYTES};
use crate::catalog::engine::key::Name;
use crate::ids::ShardId;
use crate::proto::outcome::PeerCode;
use crate::proto::replication::ReplicateAnswer;
use crate::proto::stream::Labels;
use crate::wire::internal::{BackupAnswer, BackupOp, BackupRequest, ReplicaLog};

/// The response, or `None` if a storage completion or a disk read will bring it.
type Outcome = Result<Option<Response>, Failure>;

const HAS_RECORDS: &str =
    "it still holds records of this name, from an earlier use or from another restore; \
    restore under another name with --as, or stop the broker and run `felix-uring log delete`";

pub(super) fn handle_request(
    cx: &mut Leading<impl Host>,
    ticket: Ticket,
    shard: &Arc<ShardId>,
    request: &BackupRequest,
) {
    let outcome = match request.op {
        BackupOp::Bounds | BackupOp::Read => read(cx, ticket, shard, request),
        BackupOp::Route if cx.routes.shard(shard).is_some() => {
            Ok(Some(Response::Backup(BackupAnswer::default())))
        }
        BackupOp::Route => refuse(
            PeerCode::StaleRoute,
            "its catalog does not have this name yet",
        ),
        BackupOp::Check | BackupOp::Open | BackupOp::Append => restore(cx, ticket, shard, request),
    };
    if let Some(reply) = outcome.transpose() {
        cx.reply(ticket, reply);
    }
}

fn answer(cx: &Context<impl Host>, log: LogRef, data: Bytes) -> Response {
    let (base, end) = (cx.storage.base(log), cx.storage.durable_tail(log));
    Response::Backup(BackupAnswer { base, end, data })
}

fn refuse(code: PeerCode, detail: &'static str) -> Outcome {
    Ok(Some(Response::Replicated(ReplicateAnswer::refused(
        code, detail,
    ))))
}

fn read(
    cx: &mut Leading<impl Host>,
    ticket: Ticket,
    shard: &Arc<ShardId>,
    request: &BackupRequest,
) -> Outcome {
    let generation = request.shard.generation;
    cx.check_leads(shard, generation)?;
    let log = cx.open_log(shard, log_kind(request.log))?;
    if cx.storage.damage(log).is_some() {
        return Err(Failure::LogFailed);
    }
    let tail = cx.storage.durable_tail(log);
    if request.op == BackupOp::Bounds {
        let mut history = Vec::new();
        if request.log == ReplicaLog::Stream && !cx.needs_quorum(log) {
            for entry in cx.storage.state(log).history {
                history.put_u64(entry.generation);
                history.put_u64(entry.start);
            }
        }
        // Answering once the tail is committed includes everything that an earlier leader acknowledged.
        let bounds = answer(cx, log, history.into());
        cx.acknowledge(log, tail, ticket, bounds, false);
        return Ok(None);
    }
    let (from, end) = (request.offset, request.argument.min(tail));
    if !(cx.storage.base(log)..end).contains(&from) {
        return Ok(Some(answer(cx, log, Bytes::new())));
    }
    let max_bytes = if end - from == 1 { 1 } else { BLOCK_BYTES };
    let read = BackupRead {
        shard: Arc::clone(shard),
        generation,
        log,
        end,
    };
    if let Some(batch) = cx.storage.read_recent(log, from, max_bytes) {
        return read_reply(cx, &read, Ok(batch)).map(Some);
    }
    cx.read_disk(shard, log, from, max_bytes, Reader::Backup(ticket, read));
    Ok(None)
}

/// The reply to a read. It has no data if the records were trimmed.
pub(super) fn read_reply(cx: &Leading<impl Host>, read: &BackupRead, result: ReadResult) -> Reply {
    // Another leader may have replaced the records while the disk was read.
    cx.check_leads(&read.shard, read.generation)?;
    match result {
        Ok(batch) => Ok(answer(cx, read.log, encode_batch(clip(batch, read.end)))),
        Err(ReadError::Trimmed { .. }) => Ok(answer(cx, read.log, Bytes::new())),
        Err(_) => Err(Failure::ReadFailed),
    }
}

fn restore(
    cx: &mut Context<impl Host>,
    ticket: Ticket,
    shard: &Arc<ShardId>,
    request: &BackupRequest,
) -> Outcome {
    let (generation, restore) = (request.shard.generation, restore_name(request.argument));
    let (kind, is_check) = (log_kind(request.log), request.op == BackupOp::Check);
    let view = cx.routes.catalog().view();
    if view.is_some_and(|it| it.restoring(&Name::of(shard)) != Some((&restore, generation))) {
        return refuse(
            PeerCode::StaleRoute,
            "its catalog does not have this restore",
        );
    }
    if cx.routes.stream_of(shard).is_some() {
        return refuse(PeerCode::StaleRoute, "its catalog already has this name");
    }
    if is_check && !cx.storage.holds(&log_name(shard, kind)) {
        return Ok(Some(Response::Backup(BackupAnswer::default())));
    }
    let log = cx.open_log(shard, kind)?;
    let state = cx.storage.state(log);
    let begun = state.history.last().filter(|it| *it.leader == restore);
    let has_records = state.tail > state.base || cx.storage.damage(log).is_some();
    if begun.is_none() && has_records {
        // With etcd the broker is about to delete the records of an earlier use by itself.
        let code = if cx.is_on_etcd() {
            PeerCode::Unavailable
        } else {
            PeerCode::LogConflict
        };
        return refuse(code, HAS_RECORDS);
    }
    if state.accepted > generation.0 {
        let detail = "it has served this name at a higher generation; raise the catalog's top-level generation";
        return refuse(PeerCode::FencedEpoch, detail);
    }
    let is_open =
        begun.is_some_and(|it| it.generation == generation.0) && cx.storage.damage(log).is_none();
    match request.op {
        BackupOp::Append if is_open && request.offset <= state.tail => {
            append(cx, ticket, log, request)
        }
        BackupOp::Append => refuse(PeerCode::LogGap, "it lacks earlier records"),
        _ if !cx.storage.is_settled(log) => Err(Failure::NotReady),
        _ if is_open || is_check => Ok(Some(answer(cx, log, Bytes::new()))),
        _ => {
            // Retention starts when the name is served, under the name's own limits.
            cx.storage.set_retention_bound(log, 0);
            let begin = ControlEvent::Begin {
                generation: generation.0,
                leader: &restore,
            };
            cx.write_event(log, ControlEvent::Place(request.offset), Writer::Emptied)
                .and_then(|()| cx.write_event(log, begin, Writer::Restore(ticket)))
                .map_err(|error| refusal(&cx.metrics, &error))?;
            Ok(None)
        }
    }
}

/// Queues those records of the block that the log does not have yet.
fn append(
    cx: &mut Context<impl Host>,
    ticket: Ticket,
    log: LogRef,
    request: &BackupRequest,
) -> Outcome {
    let Ok(block) = Block::decode(request.data.clone()) else {
        return refuse(PeerCode::Malformed, "the block does not decode");
    };
    let Some(block) = block.skip(cx.storage.tail(log) - request.offset) else {
        return Ok(Some(answer(cx, log, Bytes::new())));
    };
    let labels = match request.log {
        ReplicaLog::Stream => Labels::of_marks(&block.marks, 0),
        _ => Labels::default(),
    };
    let time_us = labels.latest_time_us().unwrap_or_else(|| cx.stamp_us());
    let (stamp, writer) = ((request.shard.generation, time_us), Writer::Restore(ticket));
    cx.write_at(log, stamp, block.payloads.iter(), &labels.runs(), writer)
        .map_err(|error| refusal(&cx.metrics, &error))?;
    Ok(None)
}

pub(super) fn handle_written(cx: &mut Context<impl Host>, ticket: Ticket, done: &Completion) {
    // All replicas get the same records, so the first leader need not compare them.
    cx.storage
        .note_commit(done.log, cx.storage.durable_tail(done.log));
    let reply = match done.result {
        Ok(()) => Ok(answer(cx, done.log, Bytes::new())),
        Err(storage_uring::CommitError::DiskFull) => Err(Failure::DiskFull),
        Err(storage_uring::CommitError::StorageFailed) => Err(Failure::StorageFailed),
    };
    cx.reply(ticket, reply);
}
