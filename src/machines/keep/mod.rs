//! Decides what the leader of a work queue's shard keeps, and whether it takes more records.
//!
//! Its inputs are the stream's settings, what each group of `keep_for` has yet to finish, and the sizes of records. Its
//! outputs are the *hold*, at which retention stops, and the *backlog*, which `max_backlog_bytes` limits.
//!
//! Invariants:
//! * KEEP-1: the hold falls at once, before a seek or a deletion is carried out. It rises only when the positions behind
//!   it are as safe as an acknowledged write, so that the next leader does not look for records that this one has deleted.
//! * KEEP-2: a follower may lack only records that the groups have finished. The leader then hides those too, so that no
//!   seek asks for a record which the next leader may not have. While a follower's start is unknown, no group goes back
//!   to a record that retention may have deleted there.
//! * KEEP-3: a publish is refused only for bytes that have been measured, and only for a group that the catalog names.
//!   A removed group holds records for its grace period, but is no part of the backlog.

mod full;
mod meter;
mod rewind;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use full::FullBacklog;
use meter::BacklogMeter;
pub use meter::RECORD_OVERHEAD_BYTES;
pub use rewind::Retained;

use felix_uring_catalog::queue::QueueSettings;
use felix_uring_protocol::ids::Generation;

/// The size of each read that measures records.
pub const READ_BYTES: usize = 1 << 20;
/// Publishes wait while this much is read. A longer measurement would outlast their patience, so they are taken beside it.
const AWAITED_BYTES: usize = 8 << 20;
/// What a read counts for at least. Scattered records come a few at a time.
const LEAST_READ_BYTES: usize = 32 << 10;

/// The ends of a shard's two logs for groups.
pub type GroupLogEnds = [u64; 2];

/// The first record that a group has not finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unfinished {
    pub group: Arc<str>,
    pub offset: u64,
    pub cause: Cause,
}

/// Why a group has not finished a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The group has no position in the shard, and will begin at its oldest record.
    NeverPolled,
    /// The record is new or claimed.
    NotAcked,
    AwaitsRetry,
    DeadLetter,
}

/// What becomes of a client's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission<'a> {
    Take,
    /// Ask again when the positions or the read in flight have arrived.
    Wait,
    Refuse(&'a Unfinished),
}

/// What follows from the groups' positions.
#[derive(Debug)]
struct Positions {
    /// Where the backlog begins; `None` if every group is in its grace period.
    first: Option<Unfinished>,
    /// The groups that have a position have finished all records below this offset.
    finished_below: u64,
}

/// The hold rises to `offset` once the groups' logs are acknowledged up to `ends`.
#[derive(Debug)]
struct Release {
    offset: u64,
    ends: GroupLogEnds,
}

#[derive(Debug)]
struct Limit {
    bytes: u64,
    meter: BacklogMeter,
    reading: Reading,
    /// What the current measurement has read.
    read_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reading {
    Idle,
    InFlight,
    /// Until the next tick, so that a damaged record is not read in a loop.
    Failed,
}

#[derive(Debug, Default)]
pub struct Keeper {
    generation: Option<Generation>,
    /// The groups for which records are kept, and those of them that are in their grace period.
    groups: BTreeSet<String>,
    removed: BTreeSet<String>,
    positions: Option<Positions>,
    /// A group may have moved since `positions` were read.
    is_outdated: bool,
    hold: u64,
    release: Option<Release>,
    /// The highest hold under which retention may have queued a trim that is not durable yet.
    highest_hold: u64,
    start: u64,
    /// The offset and the time of the record to which a group was last asked to go back.
    rewind_target: Option<(u64, u64)>,
    limit: Option<Limit>,
}

impl Keeper {
    /// Takes the stream's settings. `removed` are the groups of `keep_for` that are in their grace period.
    pub fn configure(
        &mut self,
        generation: Generation,
        settings: &QueueSettings,
        removed: &BTreeSet<String>,
        tail: u64,
    ) {
        if self.generation.replace(generation) != Some(generation) {
            // Another broker may have led the shard in between, and moved a group back.
            self.start = 0;
            self.rewind_target = None;
            self.hold_everything();
        }
        if settings.keep_for != self.groups || *removed != self.removed {
            self.groups.clone_from(&settings.keep_for);
            self.removed.clone_from(removed);
            self.hold_everything();
        }
        match (&mut self.limit, settings.max_backlog_bytes) {
            (Some(limit), Some(bytes)) if limit.bytes == bytes => {}
            (Some(limit), Some(bytes)) => {
                (limit.bytes, limit.read_bytes) = (bytes, 0);
                limit.meter.set_limit(bytes);
            }
            (limit, bytes) => {
                *limit = bytes.map(|bytes| Limit {
                    bytes,
                    meter: BacklogMeter::new(bytes, tail),
                    reading: Reading::Idle,
                    read_bytes: 0,
                });
            }
        }
    }

    /// Retention deletes no record from this offset on.
    pub fn hold(&self) -> u64 {
        self.hold
    }

    /// Readers and groups get no record below this offset, because a follower lacks them (KEEP-2).
    #[inline]
    pub fn start(&self) -> u64 {
        self.start
    }

    /// Holds the whole log until the positions have been read again. Call it before a group is moved or deleted.
    pub fn hold_everything(&mut self) {
        self.hold = 0;
        self.release = None;
        self.positions = None;
        if let Some(limit) = &mut self.limit {
            limit.read_bytes = 0;
        }
    }

    /// Retention may have queued a trim up to this offset, even if the hold has fallen since.
    pub fn highest_hold(&self) -> u64 {
        self.highest_hold
    }

    /// The log has no write in flight, so no trim is queued.
    pub fn on_settled(&mut self) {
        self.highest_hold = self.hold;
    }

    pub fn on_group_write(&mut self) {
        self.is_outdated = true;
    }

    pub fn needs_positions(&self) -> bool {
        self.positions.is_none() || self.is_outdated
    }

    /// Takes the first unfinished record of each group. The groups' logs hold that up to `written`, and are as safe as
    /// an acknowledged write up to `acknowledged`.
    pub fn on_positions(
        &mut self,
        groups: &[Unfinished],
        written: GroupLogEnds,
        acknowledged: GroupLogEnds,
    ) {
        let offset = |unfinished: &Unfinished| unfinished.offset;
        let named = groups
            .iter()
            .filter(|unfinished| !self.removed.contains(&*unfinished.group));
        let placed = groups
            .iter()
            .filter(|unfinished| unfinished.cause != Cause::NeverPolled);
        self.positions = Some(Positions {
            first: named.min_by_key(|unfinished| unfinished.offset).cloned(),
            finished_below: placed.map(offset).min().unwrap_or(u64::MAX),
        });
        self.is_outdated = false;

        let needed = groups.iter().map(offset).min().unwrap_or(0);
        self.hold = self.hold.min(needed);
        if let Some(release) = &mut self.release {
            release.offset = release.offset.min(needed);
        }
        // An earlier release is not replaced, or under load the hold would never catch up with the writes.
        self.release_if_safe(acknowledged);
        if self.release.is_none() && self.hold < needed {
            self.release = Some(Release {
                offset: needed,
                ends: written,
            });
            self.release_if_safe(acknowledged);
        }
    }

    fn release_if_safe(&mut self, acknowledged: GroupLogEnds) {
        let is_safe = |release: &mut Release| {
            std::iter::zip(release.ends, acknowledged)
                .all(|(end, acknowledged)| end <= acknowledged)
        };
        if let Some(release) = self.release.take_if(is_safe) {
            self.hold = self.hold.max(release.offset);
            self.highest_hold = self.highest_hold.max(self.hold);
        }
    }

    /// A follower's log begins at `start`, which the retention limits allow. Returns false if a group needs an earlier
    /// record, so that the follower must be refilled, and `None` while that is not known.
    pub fn on_follower_start(&mut self, start: u64) -> Option<bool> {
        let is_allowed = start <= self.positions.as_ref()?.finished_below;
        if is_allowed {
            self.start = self.start.max(start);
            // The backlog of a group without a position begins at the start.
            self.is_outdated = true;
        }
        Some(is_allowed)
    }

    pub fn on_record_time(&mut self, offset: u64, time_us: u64) {
        self.rewind_target = Some((offset, time_us));
    }

    /// The time of the record at `offset`, if that is the last one given to [`Self::on_record_time`].
    pub fn time_of(&self, offset: u64) -> Option<u64> {
        let (known, time_us) = self.rewind_target?;
        (known == offset).then_some(time_us)
    }

    /// Takes the payload sizes of the records that were appended at `first_offset`.
    #[inline]
    pub fn on_appended(&mut self, first_offset: u64, sizes: impl Iterator<Item = usize>) {
        if let Some(limit) = &mut self.limit {
            limit.meter.on_appended(first_offset, sizes);
        }
    }

    /// Call it before a refusal, and in each sweep: the log may have lost or gained records without an append.
    pub fn on_tail(&mut self, tail: u64) {
        if let Some(limit) = &mut self.limit {
            limit.meter.on_tail(tail);
        }
    }

    pub fn on_tick(&mut self) {
        if let Some(limit) = &mut self.limit
            && limit.reading == Reading::Failed
        {
            limit.reading = Reading::Idle;
        }
    }

    /// Whether [`Self::admit`] would surely take records. Groups only advance unless [`Self::hold_everything`] is called.
    #[inline]
    pub fn has_room(&self) -> bool {
        self.backlog().is_some_and(|(limit, first)| {
            limit.meter.unmeasured_from(first.offset).is_empty()
                && limit.meter.at_least_from(first.offset) < limit.bytes
        })
    }

    /// `stored_from` gives the bytes that the log takes on the disk, from the segment of an offset on.
    pub fn admit(&self, stored_from: impl Fn(u64) -> u64) -> Admission<'_> {
        let Some(limit) = &self.limit else {
            return Admission::Take;
        };
        let Some(positions) = &self.positions else {
            // No backlog is larger than its log.
            let may_be_full = stored_from(0) >= limit.bytes;
            return if may_be_full {
                Admission::Wait
            } else {
                Admission::Take
            };
        };
        let Some(first) = &positions.first else {
            return Admission::Take;
        };
        if limit.meter.at_least_from(first.offset) >= limit.bytes {
            return Admission::Refuse(first);
        }
        let is_awaited = limit.reading == Reading::InFlight && limit.read_bytes < AWAITED_BYTES;
        if is_awaited && limit.estimate_from(first.offset, stored_from) >= limit.bytes {
            Admission::Wait
        } else {
            Admission::Take
        }
    }

    /// The offset from which the driver must read [`READ_BYTES`] for [`Self::on_read`], if any. That much settles a small
    /// backlog. A large one is read on only if it may be near its limit, and only until it is known to be full.
    pub fn poll_read(&mut self, stored_from: impl Fn(u64) -> u64) -> Option<u64> {
        let first = self.positions.as_ref()?.first.as_ref()?.offset;
        let limit = self.limit.as_mut()?;
        let unmeasured = limit.meter.unmeasured_from(first);
        if unmeasured.is_empty() || limit.meter.at_least_from(first) >= limit.bytes {
            limit.read_bytes = 0;
            return None;
        }
        let may_be_near = limit.estimate_from(first, stored_from) >= limit.bytes / 2;
        if limit.reading != Reading::Idle || (limit.read_bytes >= READ_BYTES && !may_be_near) {
            return None;
        }
        limit.reading = Reading::InFlight;
        Some(unmeasured.start)
    }

    /// Takes the first offset and the payload sizes of what was read, or `None` if the read has failed or found nothing.
    pub fn on_read(&mut self, read: Option<(u64, impl Iterator<Item = usize>)>) {
        let Some(limit) = &mut self.limit else {
            return;
        };
        limit.reading = match read {
            Some((first_offset, sizes)) => {
                let mut bytes = 0;
                let sizes = sizes.inspect(|size| bytes += size);
                limit.meter.on_read(first_offset, sizes);
                limit.read_bytes += bytes.max(LEAST_READ_BYTES);
                Reading::Idle
            }
            None => Reading::Failed,
        };
    }

    /// The backlog for reports; `None` without a limit, or until the positions are known. Records that have not been
    /// measured count with their segments.
    pub fn backlog_bytes(&self, stored_from: impl Fn(u64) -> u64) -> Option<u64> {
        let (limit, first) = self.backlog()?;
        Some(limit.estimate_from(first.offset, stored_from))
    }

    #[inline]
    fn backlog(&self) -> Option<(&Limit, &Unfinished)> {
        let first = self.positions.as_ref()?.first.as_ref();
        self.limit.as_ref().zip(first)
    }
}

impl Limit {
    fn estimate_from(&self, offset: u64, stored_from: impl Fn(u64) -> u64) -> u64 {
        let measured = self.meter.at_least_from(offset) + self.meter.rest_of_gap(offset);
        if self.meter.unmeasured_from(offset).is_empty() {
            return measured;
        }
        stored_from(offset).max(measured)
    }
}
