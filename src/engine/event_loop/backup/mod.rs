//! The broker's side of `felix-uring backup`: reads from leaders, and writes to the future replicas of a name.
//!
//! Both yield to clients. Blocks are encoded and sent as background work of the scheduler, and neither a restore nor
//! the records that a backup pins may take the last of a disk.

mod inquiry;
mod restore;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes};
use felix_uring_machines::backup::{
    BLOCK_BYTES, BrokerFacts, Inquiry, Pins, ShardRoom, UNPINNED, encode_batch,
};
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::ReplicateAnswer;
use felix_uring_machines::scheduler::BACKGROUND;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::internal::{BackupAnswer, BackupOp, BackupRequest, ReplicaLog};
use storage_uring::{LogRef, ReadError};

use super::context::{
    BackupRead, Context, Failure, ReadResult, Reader, Reply, Response, Ticket, clip,
};
use super::host::{Host, Storage};
use super::replication::{Leading, log_kind};

pub(super) use restore::handle_written;

/// How long a reading of the free space is reused, since the storage's statistics visit every log.
const SPACE_PERIOD: Duration = Duration::from_millis(20);
/// Pinned records may take one part in this many of a core's share of the free space.
const PINNED_PART: u64 = 4;

/// The response, or `None` if a storage completion or a disk read will bring it.
type Outcome = Result<Option<Response>, Failure>;

#[derive(Default)]
pub(super) struct Backups {
    /// Reads that wait for a slice. Bound: each counts towards the unanswered bytes of its connection.
    unsent: VecDeque<(Ticket, BackupRead, ReadResult)>,
    pins: Pins<LogRef>,
    /// Pins have no effect, because disk space is short.
    are_pins_suspended: bool,
    /// The last result of `spare_bytes`, and when it expires.
    spare: Option<(u64, Instant)>,
}

impl Backups {
    pub(super) fn handle_request(
        &mut self,
        cx: &mut Leading<impl Host>,
        ticket: Ticket,
        shard: &Arc<ShardId>,
        request: &BackupRequest,
    ) {
        let outcome = match request.op {
            BackupOp::Bounds | BackupOp::Read => self.read(cx, ticket, shard, request),
            BackupOp::Route => match request.argument {
                BrokerFacts::ARGUMENT => tell(&inquiry::facts(cx)),
                ShardRoom::ARGUMENT => tell(&inquiry::room(cx, shard, self.spare_bytes(cx))),
                _ if cx.routes.shard(shard).is_some() => {
                    Ok(Some(Response::Backup(BackupAnswer::default())))
                }
                _ => refuse(
                    PeerCode::StaleRoute,
                    "its catalog does not have this name yet",
                ),
            },
            BackupOp::Append if self.spare_bytes(cx) < request.data.len() as u64 => refuse(
                PeerCode::Unavailable,
                "the rest of its disk is kept for clients; free some space",
            ),
            BackupOp::Check | BackupOp::Open | BackupOp::Append => {
                restore::handle_request(cx, ticket, shard, request)
            }
        };
        if let Some(reply) = outcome.transpose() {
            cx.reply(ticket, reply);
        }
    }

    fn read(
        &mut self,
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
        if let Ok(backup) = request.data[..].try_into().map(u64::from_be_bytes) {
            self.pins.set(log, backup, request.offset, cx.mono);
            self.apply_pin(cx, log);
        }
        if request.op == BackupOp::Bounds {
            let mut history = Vec::new();
            if request.log == ReplicaLog::Stream {
                for (generation, start) in cx.lossy_generations(log) {
                    history.put_u64(generation.0);
                    history.put_u64(start);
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
        match cx.storage.read_recent(log, from, max_bytes) {
            Some(batch) => self.handle_read(ticket, read, Ok(batch)),
            None => cx.read_disk(shard, log, from, max_bytes, Reader::Backup(ticket, read)),
        }
        Ok(None)
    }

    pub(super) fn handle_read(&mut self, ticket: Ticket, read: BackupRead, result: ReadResult) {
        self.unsent.push_back((ticket, read, result));
    }

    pub(super) fn has_blocks(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Answers reads for as long as the background class has time in this turn.
    pub(super) fn send_blocks(&mut self, cx: &mut Leading<impl Host>) {
        let (tenant, activity) = BACKGROUND;
        while self.has_blocks() && cx.start_slice(tenant, activity) {
            if let Some((ticket, read, result)) = self.unsent.pop_front() {
                let reply = read_reply(cx, &read, result);
                if let Ok(Response::Backup(answer)) = &reply {
                    cx.charge_bytes(tenant, activity, answer.data.len() as u64);
                }
                cx.reply(ticket, reply);
            }
            cx.end_slice();
        }
    }

    /// Ends the pins that have expired, and suspends the others while they cost too much space.
    pub(super) fn housekeep(&mut self, cx: &Context<impl Host>) {
        let (logs, storage) = (self.pins.logs(), &cx.storage);
        self.pins.expire(cx.mono);
        let overdue = |log: &LogRef| {
            let kept = storage.bytes_from(*log, storage.retention_due(*log));
            storage.stored_bytes(*log).saturating_sub(kept)
        };
        let needed =
            logs.iter().map(overdue).sum::<u64>() * PINNED_PART * u64::from(cx.settings.cores);
        // Followers keep what their leader keeps.
        let mut brokers = cx
            .routes
            .catalog()
            .view()
            .into_iter()
            .flat_map(|it| it.live.values());
        self.are_pins_suspended = !logs.is_empty()
            && (needed >= self.spare_bytes(cx)
                || brokers.any(|it| !it.disks.full_cores.is_empty()));
        logs.into_iter().for_each(|log| self.apply_pin(cx, log));
    }

    fn apply_pin(&self, cx: &Context<impl Host>, log: LogRef) {
        // Pinned records would count for a quota, at which the tenant's writes are refused.
        let quota = cx
            .shard_of(log)
            .and_then(|it| cx.routes.quotas(it.tenant.as_str()).stored_bytes);
        let from = match self.are_pins_suspended || quota.is_some() {
            true => UNPINNED,
            false => self.pins.lowest(log),
        };
        cx.storage.pin_retention(log, from);
    }

    /// The disk space that backups and restores may use.
    fn spare_bytes(&mut self, cx: &Context<impl Host>) -> u64 {
        self.spare.take_if(|(_, until)| *until <= cx.now);
        let measure = || {
            let free = cx.storage.stats().free_bytes;
            (
                free.saturating_sub(inquiry::kept_free_bytes(cx)),
                cx.now + SPACE_PERIOD,
            )
        };
        self.spare.get_or_insert_with(measure).0
    }
}

fn tell(answer: &impl Inquiry) -> Outcome {
    let json = serde_json::to_vec(answer).expect("the maps of an inquiry have text keys");
    Ok(Some(Response::Backup(BackupAnswer {
        data: json.into(),
        ..BackupAnswer::default()
    })))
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

/// The reply to a read. It has no data if the records were trimmed.
fn read_reply(cx: &Leading<impl Host>, read: &BackupRead, result: ReadResult) -> Reply {
    // Another leader may have replaced the records while the disk was read.
    cx.check_leads(&read.shard, read.generation)?;
    match result {
        Ok(batch) => Ok(answer(cx, read.log, encode_batch(clip(batch, read.end)))),
        Err(ReadError::Trimmed { .. }) => Ok(answer(cx, read.log, Bytes::new())),
        Err(_) => Err(Failure::ReadFailed),
    }
}
