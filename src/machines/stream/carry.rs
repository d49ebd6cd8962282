//! Keeps retention from deleting a stream's key-value state and the state of its idempotent producers: decides how far
//! a shard may be trimmed, and what must first be copied to the tail of its log.
//!
//! The *hold* is the offset at which retention must stop: the first record with a key's current value or an idempotent
//! producer's state. When records beyond the hold are *due* for trimming, a *round* appends *copy records*, which
//! repeat that state, and raises the hold once they are replicated.
//!
//! A [checkpoint](super::checkpoint) is a round that copies everything, and leaves the hold alone.
//!
//! Costs:
//! * A log without commits and producers has no hold. Skip hints establish that in a few reads. Records without hints
//!   are read once, as they become due.
//! * Copy records are copied again only if that lets a client's record be trimmed, so an idle log stops growing.
//! * Copying is rate-limited: a round copies only after clients have written as many bytes as the previous round
//!   copied, or enough time has passed.

use std::time::Duration;

use felix_uring_protocol::wire::internal::RecordRole;
use storage_uring::ReadBatch;

use super::checkpoint::Backlog;
use super::hint::RECORD_OVERHEAD_BYTES;
use super::index::StreamIndex;
use super::label::Label;
use crate::MonoTime;

/// How many bytes a shard may copy per second, in addition to as many as its clients write.
const FREE_BYTES_PER_S: u64 = 1 << 20;
/// How often an unchanged log is checked for expired producers.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// A wait for replication that lasts longer than this is reported as an [`Obstacle`].
const REPLICATION_PATIENCE: Duration = Duration::from_secs(30);
/// How many intervals between skip hints the scan may read before retention reads the log forwards instead.
const PROBED_HINTS: u64 = 16;
/// The scan is completed in the background at this fraction of a checkpoint's least backlog: only then is the inherited
/// backlog known.
const SCAN_FRACTION: u64 = 8;

/// The log's offsets and the current time, as input to [`Carry`].
#[derive(Debug, Clone, Copy)]
pub struct CarryView {
    pub base: u64,
    /// Without the hold, retention would trim the records below this offset.
    pub due: u64,
    pub tail: u64,
    /// Readers see the records below this offset.
    pub readable: u64,
    /// Every replica that could become the next leader holds the records below this offset.
    pub replicated: u64,
    pub now: MonoTime,
    pub wall_us: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub enum CarryStep {
    Wait,
    /// Do the next read of the scan that completes the `StreamIndex`, the leader's in-memory index of keys and
    /// producers.
    Scan,
    /// Read the log at this offset and pass the records to [`Carry::on_records`].
    Read(u64),
    /// Append these copy records, then call [`Carry::on_appended`] or [`Carry::on_refused`].
    Append(Vec<Vec<u8>>),
}

felix_uring_protocol::named_enum! {
    /// Why records that retention would trim have to stay.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Obstacle {
        OldFollower = "a follower is not known to store copies of state and producers: upgrade or start every broker of the shard",
        Replication = "the followers have not confirmed the newest commits or copies: bring them back, or replace them",
        Memory = "the keys of its state do not fit into memory: move shards with state to other brokers",
        DiskFull = "the disk has no room for copies of its state: add space, or shorten the retention of other streams",
    }
    /// A message that names the obstacle's cause and remedy.
    pub const fn text;
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Resting,
    /// State below offset `below` is being copied. Still to do are the values from offset `next` on, and
    /// `producers`.
    Copying {
        next: u64,
        below: u64,
        producers: Vec<u64>,
        is_checkpoint: bool,
    },
}

/// A round has ended. The hold moves to `hold` once the records below `end`, copies included, are replicated.
#[derive(Debug, Clone, Copy)]
struct Release {
    hold: u64,
    end: u64,
    since: MonoTime,
}

/// A checkpoint that has begun. It outlasts a refused append, so that nothing is copied twice.
#[derive(Debug, Clone, Copy)]
struct PendingCheckpoint {
    /// The log's tail and the backlog when it began.
    below: u64,
    backlog: u64,
    copied: u64,
}

/// The retention hold and the copying of one stream shard. Lives as long as its [`StreamIndex`].
#[derive(Debug, Default)]
pub struct Carry {
    hold: u64,
    /// The record at the hold carries key-value or producer state, and the `StreamIndex` has not read it yet.
    must_scan: bool,
    phase: Phase,
    release: Option<Release>,
    checkpoint: Option<PendingCheckpoint>,
    /// The backlog had reached its limit when a client's write arrived.
    is_checkpoint_wanted: bool,
    /// A read or an append for a checkpoint has failed since the last tick.
    is_checkpoint_paused: bool,
    /// Records read for copying, kept until appending is allowed.
    read: Option<ReadBatch>,
    /// The end offset of the latest copy records. No more are appended until readers can see up to this offset.
    copied_end: u64,
    waits_since: MonoTime,
    /// The rate limiter's debt: bytes copied, less the allowance from client writes and elapsed time.
    debt: u64,
    ticked_at: MonoTime,
    may_begin: bool,
    /// The log's `(due, tail)` and the time when the last round began, if it began without debt. While both offsets are
    /// unchanged and there is no obstacle, the next round waits for `IDLE_PERIOD`.
    rested: Option<((u64, u64), MonoTime)>,
    obstacle: Option<Obstacle>,
}

impl Carry {
    /// Retention must not trim records at or above this offset.
    pub fn hold(&self) -> u64 {
        self.hold
    }

    pub fn obstacle(&self) -> Option<Obstacle> {
        self.obstacle
    }

    pub fn is_copying(&self) -> bool {
        matches!(self.phase, Phase::Copying { .. })
    }

    pub fn is_checkpointing(&self) -> bool {
        matches!(
            self.phase,
            Phase::Copying {
                is_checkpoint: true,
                ..
            }
        )
    }

    /// A client's write has arrived. True if [`Self::poll`] should be called first.
    ///
    /// A checkpoint begins before a write, so that a log seldom ends with one: a subscriber cannot tell that the last
    /// offsets hold no event.
    pub fn before_write(&mut self, index: &StreamIndex, base: u64) -> bool {
        self.is_checkpoint_wanted |= index.backlog.bytes >= index.backlog_limit();
        self.is_checkpoint_due(index, base)
    }

    /// Whether [`Self::poll`] would begin a checkpoint, or scan for one, in a log that starts at `base`.
    pub fn is_checkpoint_due(&self, index: &StreamIndex, base: u64) -> bool {
        let min_bytes = index.limits.checkpoint_bytes;
        let is_due = match index.knows_all(base) {
            true if self.is_checkpoint_wanted || self.checkpoint.is_some() => true,
            true => index.backlog.bytes >= 2 * index.backlog_limit(),
            false => !index.is_plain() && index.backlog.bytes >= min_bytes / SCAN_FRACTION,
        };
        is_due && !self.is_checkpoint_paused && !self.is_copying() && !index.lacks_keys()
    }

    /// Work for a checkpoint has failed, and waits for the next tick.
    pub fn pause_checkpoint(&mut self) {
        self.is_checkpoint_paused = true;
        if self.is_checkpointing() {
            (self.phase, self.read) = (Phase::Resting, None);
        }
    }

    /// A commit or a producer's batch was appended at `at`. True if that lowers the hold.
    pub fn on_needed(&mut self, at: u64) -> bool {
        let is_lower = at < self.hold;
        self.hold = self.hold.min(at);
        is_lower
    }

    /// Allows the next round of copying to begin. Clients have appended `written` bytes since the last call.
    pub fn on_tick(&mut self, now: MonoTime, written: u64) {
        let passed = now.since(std::mem::replace(&mut self.ticked_at, now));
        let free = passed.as_millis() as u64 * FREE_BYTES_PER_S / 1000;
        self.debt = self.debt.saturating_sub(written + free);
        (self.may_begin, self.is_checkpoint_paused) = (true, false);
    }

    pub fn poll(
        &mut self,
        index: &mut StreamIndex,
        log: &CarryView,
        may_append: bool,
    ) -> CarryStep {
        let held = self.hold.max(log.base);
        if !index.knows_all(log.base) {
            if held < index.unread_end() {
                let is_cheap = index.backlog.bytes < PROBED_HINTS * index.limits.hint_bytes;
                return match (held < log.due, self.must_scan || is_cheap) {
                    _ if self.is_checkpoint_due(index, log.base) => CarryStep::Scan,
                    (false, _) => CarryStep::Wait,
                    (true, false) => CarryStep::Read(held),
                    (true, true) => CarryStep::Scan,
                };
            }
            index.skip_unread();
        }
        if index.is_plain() {
            self.hold = u64::MAX;
        }
        let may_replay = index.lacks_keys() && held < log.due;
        if may_replay && !index.begin_replay(log.base) {
            self.obstacle = Some(Obstacle::Memory);
        }
        if let Some(from) = index.next_replayed() {
            return CarryStep::Read(from.max(log.base));
        }
        if index.lacks_keys() {
            return CarryStep::Wait;
        }
        self.release(index, log);
        if !self.is_copying() && self.release.is_none() && std::mem::take(&mut self.may_begin) {
            self.begin(index, log);
        }
        if self.is_checkpoint_due(index, log.base) {
            self.begin_checkpoint(index, log);
        }
        match may_append {
            true => self.copy(index, log),
            false => CarryStep::Wait,
        }
    }

    fn begin(&mut self, index: &mut StreamIndex, log: &CarryView) {
        let is_due = log.due > self.hold.max(log.base);
        let is_idle = |(at, when)| at == (log.due, log.tail) && log.now < when + IDLE_PERIOD;
        if self.obstacle.is_none() && (!is_due || self.rested.is_some_and(is_idle)) {
            return;
        }
        index.on_trimmed(log.base);
        self.rested = (self.debt == 0).then_some(((log.due, log.tail), log.now));
        let below = match self.debt {
            0 => index.events_end(log.due.max(log.base)),
            _ => log.base,
        };
        self.phase = Phase::Copying {
            next: log.base,
            below,
            producers: index.producers_below(below, log.wall_us),
            is_checkpoint: false,
        };
    }

    fn begin_checkpoint(&mut self, index: &StreamIndex, log: &CarryView) {
        let PendingCheckpoint { below, .. } = *self.checkpoint.get_or_insert(PendingCheckpoint {
            below: log.tail,
            backlog: index.backlog.bytes,
            copied: 0,
        });
        self.waits_since = log.now;
        self.phase = Phase::Copying {
            next: log.base,
            below,
            producers: index.producers_below(below, log.wall_us),
            is_checkpoint: true,
        };
    }

    fn copy(&mut self, index: &StreamIndex, log: &CarryView) -> CarryStep {
        let Phase::Copying {
            next,
            below,
            producers,
            is_checkpoint,
        } = &mut self.phase
        else {
            return CarryStep::Wait;
        };
        let value = index
            .first_value(log.base.max(*next))
            .filter(|it| it < below);
        if *is_checkpoint && value.is_none() && producers.is_empty() {
            self.read = None;
            return CarryStep::Append(vec![index.checkpoint(log.base, log.tail, log.wall_us)]);
        }
        // Values are read from the disk, so a checkpoint also waits for those that were in flight when it began.
        let is_in_flight = *is_checkpoint && value.is_some() && log.readable < *below;
        if log.readable < self.copied_end || is_in_flight {
            if !*is_checkpoint || log.due > self.hold.max(log.base) {
                self.note_wait(self.waits_since, log);
            }
            return CarryStep::Wait;
        }
        let mut copies = Vec::new();
        if let Some(batch) = self.read.take() {
            *next = batch.next_offset;
            copies = index.copy_values(&batch, *below, log.tail);
        }
        while copies.is_empty() && !producers.is_empty() {
            copies.extend(index.copy_producers(producers, log.tail));
        }
        if !copies.is_empty() {
            return CarryStep::Append(copies);
        }
        if let Some(from) = index
            .first_value(log.base.max(*next))
            .filter(|it| it < below)
        {
            return CarryStep::Read(from);
        }
        if *is_checkpoint {
            return self.copy(index, log);
        }
        self.obstacle = None;
        self.end_round(index, log);
        CarryStep::Wait
    }

    fn end_round(&mut self, index: &StreamIndex, log: &CarryView) {
        // On a full disk, producers do not hold back the trim: their state is in memory, and can be copied afterwards.
        let producer = match self.obstacle {
            Some(Obstacle::DiskFull) => None,
            _ => index.first_producer(log.wall_us),
        };
        let needed = index.first_value(log.base).into_iter().chain(producer);
        (self.phase, self.read) = (Phase::Resting, None);
        self.release = Some(Release {
            hold: needed.fold(log.tail, u64::min),
            end: index.end(),
            since: log.now,
        });
        self.release(index, log);
    }

    fn release(&mut self, index: &StreamIndex, log: &CarryView) {
        let Some(Release { hold, end, since }) = self.release else {
            return;
        };
        // Copied values must be replicated before the trim even with `leader` consistency: a failover may lose only the
        // newest writes, and these values may be far older.
        let safe = match index.has_commits() {
            true => log.replicated.min(log.readable),
            false => log.readable,
        };
        if safe < end {
            return self.note_wait(since, log);
        }
        (self.hold, self.release) = (hold, None);
        self.obstacle.take_if(|it| *it == Obstacle::Replication);
    }

    fn note_wait(&mut self, since: MonoTime, log: &CarryView) {
        if log.now.since(since) >= REPLICATION_PATIENCE {
            self.obstacle = Some(Obstacle::Replication);
        }
    }

    /// Completes a [`CarryStep::Read`]. `is_full` says that the core has no memory for further keys.
    pub fn on_records(
        &mut self,
        index: &mut StreamIndex,
        base: u64,
        batch: ReadBatch,
        is_full: bool,
    ) {
        if index.next_replayed().is_some() {
            index.on_replayed(&batch, is_full);
        } else if self.is_copying() {
            self.read = Some(batch);
        } else if !index.knows_all(base) {
            let is_plain = |label: &Label| label.mark.role == RecordRole::Plain;
            let plain = Label::of_each(&batch).take_while(is_plain).count();
            self.hold = batch.first_offset + plain as u64;
            self.must_scan = plain < batch.records.len();
        }
    }

    pub fn on_appended(&mut self, index: &mut StreamIndex, log: &CarryView, copies: &[Vec<u8>]) {
        for (offset, copy) in (log.tail..).zip(copies) {
            let is_last = index.on_copy(offset, copy);
            self.debt += copy.len() as u64;
            if let Some(checkpoint) = &mut self.checkpoint {
                checkpoint.copied += RECORD_OVERHEAD_BYTES + copy.len() as u64;
            }
            if let Some(done) = self.checkpoint.take_if(|_| is_last) {
                index.backlog = Backlog {
                    bytes: index.backlog.bytes - done.backlog,
                    checkpoint_bytes: done.copied,
                };
                (self.phase, self.is_checkpoint_wanted) = (Phase::Resting, false);
            }
        }
        (self.copied_end, self.waits_since) = (index.end(), log.now);
    }

    /// An append was refused, so the round ends with what it has copied. `why` is `None` for a transient
    /// refusal.
    pub fn on_refused(&mut self, index: &StreamIndex, log: &CarryView, why: Option<Obstacle>) {
        if self.is_checkpointing() {
            return self.pause_checkpoint();
        }
        (self.obstacle, self.rested) = (why.or(self.obstacle), None);
        self.end_round(index, log);
    }
}
