//! Writes the logs that a restore sends to a future replica.
//!
//! Invariants:
//! * A restore writes only to shards that the catalog does not have yet, so no client sees a part of it.
//! * A restore replaces no records. It continues only a log whose generation history names that restore.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_machines::backup::{Block, restore_name};
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::stream::Labels;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::internal::{BackupAnswer, BackupOp, BackupRequest, ReplicaLog};
use storage_uring::{Completion, ControlEvent, HistoryEntry, LogRef, LogView};

use super::{Outcome, answer, refuse};
use crate::event_loop::context::{Context, Failure, Response, Ticket, Writer, log_name};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::{log_kind, refusal};

const HAS_RECORDS: &str = "it still holds records of this name, from an earlier use or from another restore; \
    restore under another name with --as, or stop the broker and run `felix-uring log delete`";

/// The last entry of the log's generation history, unless records of a later generation follow. The leader of a shard
/// without followers adds no entry, so the entry of a restore alone does not show that no client has written since.
pub(super) fn sole_writer(state: &LogView) -> Option<&HistoryEntry> {
    let last = state.history.last();
    last.filter(|entry| state.generation <= entry.generation)
}

pub(super) fn handle_request(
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
    let begun = sole_writer(&state).filter(|it| *it.leader == restore);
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
    if state.accepted.max(state.generation) > generation.0 {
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
            if !cx.is_on_etcd() {
                cx.state.note_restored(shard);
            }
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

pub(crate) fn handle_written(cx: &mut Context<impl Host>, ticket: Ticket, done: &Completion) {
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
