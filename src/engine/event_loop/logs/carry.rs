//! Keeps state and producers from being trimmed: holds retention, and appends copies and checkpoints.
//! [`Carry`] decides.
//!
//! A stream's log is held whole from the moment this broker leads it, until its [`Carry`] allows more.
//!
//! Bound: each shard has one read or one append of copies in flight.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use felix_uring_machines::stream::{COPY_MARK, CarryStep, CarryView, Labels, Obstacle};
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use storage_uring::{LogRef, ReadError};

use super::Logs;
use super::indexed::{CHUNK_BYTES, Indexed};
use crate::event_loop::context::{Context, Failure, ReadResult, Reader, Writer};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::Leading;

/// How often a core says that retention is held back.
const WARNING_PERIOD: Duration = Duration::from_secs(60);

/// Bytes that clients have appended to each log since the last housekeeping.
#[derive(Default)]
pub(super) struct Written(Vec<u64>);

impl Written {
    #[inline]
    pub(super) fn add(&mut self, log: LogRef, bytes: usize) {
        if self.0.len() <= log.index() {
            self.0.resize(log.index() + 1, 0);
        }
        self.0[log.index()] += bytes as u64;
    }

    fn take(&mut self, log: LogRef) -> u64 {
        self.0.get_mut(log.index()).map_or(0, std::mem::take)
    }
}

/// The logs whose retention is held back, as far as the current sweep has come.
#[derive(Default)]
pub(super) struct Obstacles {
    count: u64,
    first: Option<(Arc<ShardId>, Obstacle)>,
}

/// Retention or a head trim would delete the records below this offset.
fn due(cx: &Leading<impl Host>, log: LogRef) -> u64 {
    let floor = cx.floor(log).map_or(0, |_| cx.oldest_untrimmed(log));
    let expired = cx.storage.retention_due(log);
    expired.min(cx.kept_from(log)).max(floor)
}

fn view(cx: &Leading<impl Host>, log: LogRef) -> CarryView {
    CarryView {
        base: cx.storage.base(log),
        due: due(cx, log),
        tail: cx.storage.tail(log),
        readable: cx.readable(log).end(),
        replicated: cx.replicated_end(log),
        now: cx.mono,
        wall_us: cx.agreed.steady_us(),
    }
}

pub(super) fn followers<'a>(
    cx: &'a Context<impl Host>,
    shard: &ShardId,
) -> impl Iterator<Item = &'a NodeId> {
    let replicas = cx
        .routes
        .shard(shard)
        .into_iter()
        .flat_map(|it| it.replicas.iter());
    replicas
        .map(|it| &cx.routes.node(*it).node_id)
        .filter(|it| **it != cx.me)
}

/// An older follower would be halted by a copy. One that has never been reached is risked if it is not
/// needed for a majority, or a dead broker would stop retention.
fn followers_keep_copies(cx: &Leading<impl Host>, shard: &ShardId, log: LogRef) -> bool {
    let followers = followers(cx, shard);
    cx.agreed.latest.policy.are_current(followers) && !cx.has_old_follower(log)
}

/// The generation under which copies may be appended now.
fn copy_generation(
    cx: &Leading<impl Host>,
    shard: &ShardId,
    log: LogRef,
) -> Result<Generation, Option<Obstacle>> {
    let generation = cx.open_generation(shard).filter(|_| !cx.is_draining);
    match generation {
        Some(_) if !followers_keep_copies(cx, shard, log) => {
            // With a catalog file, the followers of a stream without retention have not been asked so far.
            cx.state
                .agreement
                .surveys_all_replicas
                .store(true, Ordering::Relaxed);
            Err(Some(Obstacle::OldFollower))
        }
        generation => generation.ok_or(None),
    }
}

pub(super) fn append(
    cx: &mut Leading<impl Host>,
    shard: &ShardId,
    log: LogRef,
    copies: &[Vec<u8>],
) -> Result<(), Option<Obstacle>> {
    let (generation, mut labels) = (copy_generation(cx, shard, log)?, Labels::default());
    labels.push(0, COPY_MARK, None);
    let records = copies.iter().map(Vec::as_slice);
    cx.append(log, generation, records, &labels.runs(), Writer::Copies)
        .map_err(|why| (why == Failure::DiskFull).then_some(Obstacle::DiskFull))?;
    let bytes = copies.iter().map(|it| it.len() as u64).sum();
    cx.metrics.stream_copied_bytes.add(bytes);
    Ok(())
}

impl Indexed {
    /// Tells the storage what it must keep. Copies do not count towards a byte limit: a state larger than
    /// the limit would push out every event.
    pub(super) fn hold_retention(&self, cx: &Context<impl Host>, log: LogRef) {
        cx.hold_retention(log, self.carry.hold());
        let copied = self.index.copied_bytes(cx.storage.base(log));
        cx.storage.exempt_from_limit(log, copied);
    }
}

impl Logs {
    /// Lets retention go on in those of `logs` where it is due.
    pub(super) fn carry_due(&mut self, cx: &mut Leading<impl Host>, logs: &[LogRef]) {
        let is_due = |&(shard, log): &(_, LogRef)| {
            due(cx, log) > cx.storage.base(log)
                && !self.indexes.by_log.contains_key(&log)
                // Writes of an earlier role must have ended.
                && (cx.open_generation(shard).is_some() || cx.storage.is_settled(log))
                && cx.check_settled(log).is_ok()
        };
        let routes = logs
            .iter()
            .filter_map(|&log| Some((&**cx.shard_of(log)?, log)));
        let led = routes.filter(is_due).filter_map(|(shard, log)| {
            let route = cx.routes.shard(shard).filter(|route| route.is_local)?;
            Some((log, route.generation))
        });
        for (log, generation) in led.collect::<Vec<_>>() {
            self.indexes.open(cx, log, generation);
        }
        let mut held = Vec::new();
        for log in logs {
            let Some(indexed) = self.indexes.by_log.get_mut(log) else {
                continue;
            };
            indexed.carry.on_tick(cx.mono, self.written.take(*log));
            let base = cx.storage.base(*log);
            match indexed.carry.hold() {
                u64::MAX if !indexed.carry.is_checkpoint_due(&indexed.index, base) => {
                    cx.hold_retention(*log, u64::MAX)
                }
                _ => held.push(*log),
            }
        }
        held.into_iter().for_each(|log| self.carry(cx, log));
        self.count_obstacles(cx, logs);
    }

    /// The size to which its byte limit trims a led stream's log, with the copies of its state. `None` if it has no such
    /// limit, or if retention is held back, so that the log can grow without bound.
    pub(crate) fn retained_bytes(&self, cx: &Context<impl Host>, log: LogRef) -> Option<u64> {
        let retention = cx.storage.retention(log);
        let indexed = self.indexes.by_log.get(&log);
        let has_obstacle = indexed.is_some_and(|indexed| indexed.carry.obstacle().is_some());
        // Retention waits for the commit offset, and for the groups that the stream keeps its records for.
        let is_waiting = cx.storage.retention_due(log) > retention.below.min(cx.kept_from(log));
        if retention.bytes == 0 || has_obstacle || is_waiting {
            return None;
        }
        let base = cx.storage.base(log);
        let copied = indexed.map_or(0, |indexed| indexed.index.copied_bytes(base));
        Some(retention.bytes.saturating_add(copied))
    }

    fn count_obstacles(&mut self, cx: &Context<impl Host>, logs: &[LogRef]) {
        let held = logs.iter().filter_map(|log| {
            let obstacle = self.indexes.by_log.get(log)?.carry.obstacle()?;
            Some((Arc::clone(cx.shard_of(*log)?), obstacle))
        });
        for found in held {
            self.obstacles.count += 1;
            self.obstacles.first.get_or_insert(found);
        }
    }

    /// Call it at the end of each sweep.
    pub(crate) fn report_obstacles(&mut self, cx: &Context<impl Host>) {
        let Obstacles { count, first } = std::mem::take(&mut self.obstacles);
        cx.metrics.retention_held_shards.set(count);
        if let Some((shard, obstacle)) = first
            && self.held_warning.is_due(cx.now, WARNING_PERIOD)
        {
            tracing::warn!(%shard, shards = count, "retention is held back: {}", obstacle.text());
        }
    }

    /// Does what the log's machine wants, until it waits for something.
    pub(super) fn carry(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        let indexed = self.indexes.by_log.get_mut(&log);
        let (Some(indexed), Some(shard)) = (indexed, cx.shard_of(log).cloned()) else {
            return;
        };
        indexed.forget_undone(cx, log);
        if indexed.carry_read.is_some() {
            return;
        }
        let (carry, index) = (&mut indexed.carry, &mut indexed.index);
        // Nothing may come between the pieces of a large batch; its end wakes the log.
        let may_append = !self.bulk.is_partly_appended(&shard);
        let mut must_scan = false;
        loop {
            let log_view = view(cx, log);
            index.add_backlog(cx.plain_tail(log).take_backlog());
            match carry.poll(index, &log_view, may_append) {
                // A checkpoint frees nothing, so it must not use the reserve of a full disk.
                CarryStep::Read(_) | CarryStep::Append(_)
                    if carry.is_checkpointing() && cx.storage.is_out_of_segments() =>
                {
                    carry.pause_checkpoint()
                }
                CarryStep::Wait => break,
                CarryStep::Scan => {
                    must_scan = true;
                    break;
                }
                CarryStep::Read(from) => match copy_generation(cx, &shard, log) {
                    Err(why) if carry.is_copying() => carry.on_refused(index, &log_view, why),
                    _ => {
                        self.indexes.last_read += 1;
                        let serial = *indexed.carry_read.insert(self.indexes.last_read);
                        let reader = Reader::Index { log, serial };
                        cx.read_disk(&shard, log, from, CHUNK_BYTES, reader);
                        break;
                    }
                },
                CarryStep::Append(copies) => match append(cx, &shard, log, &copies) {
                    Ok(()) => carry.on_appended(index, &log_view, &copies),
                    Err(why) => carry.on_refused(index, &log_view, why),
                },
            }
        }
        indexed.hold_retention(cx, log);
        if must_scan {
            self.indexes.read_on(cx, log);
        }
        self.indexes.account(cx, log);
    }

    pub(super) fn handle_carry_read(
        &mut self,
        cx: &mut Leading<impl Host>,
        log: LogRef,
        read: ReadResult,
        is_full: bool,
    ) {
        let Some(indexed) = self.indexes.by_log.get_mut(&log) else {
            return;
        };
        indexed.carry_read = None;
        match read {
            Ok(batch) if !batch.records.is_empty() => {
                let records = batch.records.len() as u64;
                cx.metrics.stream_index_records.add(records);
                let base = cx.storage.base(log);
                indexed
                    .carry
                    .on_records(&mut indexed.index, base, batch, is_full);
            }
            Err(ReadError::Trimmed { .. }) => {}
            // Housekeeping tries again.
            Ok(_) | Err(_) => return indexed.carry.pause_checkpoint(),
        }
        self.carry(cx, log);
    }
}
