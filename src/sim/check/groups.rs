//! Checks of consumer groups. No record is lost: a group's position passes only *finished* records (acked, or dead
//! letters that a client discarded), durable dead letters, and trimmed records that the group counts as skipped. A
//! record stored as finished is not delivered again, no record exceeds its limit of delivery attempts, and each request
//! gets one answer.

mod history;
mod repairs;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use felix_uring_machines::cache::record::ValueRecord;
use felix_uring_machines::group::entry::{DeadEntry, KnownEnds, of_dead_key, of_position_value};
use felix_uring_machines::group::progress::Progress;
use felix_uring_machines::group::{Delivered, GroupOp, GroupRefusal, GroupReply, Restored};
use felix_uring_protocol::ids::Generation;

use super::Judge;
use crate::consumers::{GroupAt, group_name};
use crate::core::GroupLife;
use crate::disk::{Journal, LogImage, LogKey, SimLog};
use crate::env::CoreAt;
pub(crate) use history::first_unfinished_on_disk;
use repairs::Repairs;

/// The checker's state for one group.
#[derive(Debug, Default)]
struct GroupWatch {
    /// Offset and bytes of each record that was delivered to a consumer.
    given: BTreeSet<(u64, Bytes)>,
    /// Records that a consumer has acked or discarded. The key includes the bytes, because a failover may put another
    /// record at an offset.
    finished: BTreeSet<(u64, Bytes)>,
    /// Each dead letter's offset and generation, and the bytes of the stream record that it refers to. The bytes
    /// identify the record, because a record's generation can differ between replicas: a follower that catches up
    /// stores old records under its current leader's generation.
    buried: BTreeSet<(u64, Generation, Bytes)>,
    redriven: BTreeMap<u64, u32>,
    repairs: Repairs,
    /// The number of deliveries, keyed by (core, how many times that core had loaded the group, offset).
    told: BTreeMap<(CoreAt, u64, u64), u32>,
    /// The highest log start offset of the stream at any leader of the group. Records below it were
    /// trimmed.
    trimmed: u64,
    /// The leader and the stream's end offset when, after faults had stopped, the group reported
    /// nothing left to do.
    drained: Option<(usize, u64)>,
}

/// The checker's state for consumer groups.
#[derive(Debug, Default)]
pub(crate) struct GroupsWatch {
    groups: BTreeMap<GroupAt, GroupWatch>,
    asked: BTreeMap<u64, CoreAt>,
    /// Acks and discards in flight, by request. A record delivered at their offset meanwhile also counts as finished.
    finishing: BTreeMap<u64, (GroupAt, u64)>,
    /// Shards whose leader opened while its dead-letter log was being rebuilt. Dead letters below a group's position
    /// may be missing there, so `on_group_made` does not check I46 for these shards.
    partial: BTreeSet<usize>,
}

impl GroupWatch {
    /// Whether the record was acked or discarded, or one of these dead letters refers to it.
    fn is_settled(&self, offset: u64, record: &Bytes, letters: &Letters) -> bool {
        let entries = letters.range((offset, Generation(0))..=(offset, Generation(u64::MAX)));
        let mut about = entries.map(|(at, generation)| (*at, *generation, record.clone()));
        self.finished.contains(&(offset, record.clone()))
            || self.is_given_up(offset)
            || about.any(|entry| self.buried.contains(&entry))
    }
}

/// Offset and generation of each dead letter of a group.
type Letters = BTreeSet<(u64, Generation)>;

impl Judge {
    /// Records a consumer's request to its group. `ticket` identifies the request.
    pub(crate) fn on_group_ask(&mut self, owner: CoreAt, at: GroupAt, ticket: u64, op: &GroupOp) {
        self.groups.asked.insert(ticket, owner);
        let group = self.groups.groups.entry(at).or_default();
        match op {
            GroupOp::Ack { offset } | GroupOp::Discard { offset } => {
                self.groups.finishing.insert(ticket, (at, *offset));
                let given = group.given.range((*offset, Bytes::new())..);
                let given = given.take_while(|(at, _)| at == offset);
                group.finished.extend(given.cloned());
            }
            GroupOp::Redrive { offset } => *group.redriven.entry(*offset).or_default() += 1,
            GroupOp::Seek { to, .. } => group.repairs.on_seek(*to),
            GroupOp::Delete => group.repairs.on_delete(),
            _ => {}
        }
    }

    /// A leader appends a record for itself, such as the state of a producer. Groups pass it without a delivery.
    pub(crate) fn on_own_record(&mut self, shard: usize, offset: u64, record: &Bytes) {
        for group in 0..2 {
            let group = self.groups.groups.entry(GroupAt { shard, group });
            group.or_default().finished.insert((offset, record.clone()));
        }
    }

    /// Remembers the bytes of the stream's record at `offset`, just before the group writes a dead letter for it.
    pub(crate) fn on_group_entry(
        &mut self,
        at: GroupAt,
        (offset, generation): (u64, Generation),
        journal: &Journal,
    ) {
        let stream = log_of(journal, at.shard, SimLog::Stream);
        if let Some(record) = stream.and_then(|image| image.record(offset)) {
            let group = self.groups.groups.entry(at).or_default();
            group.buried.insert((offset, generation, record.clone()));
        }
    }

    /// I46: when a leader loads a group from its logs, each record that the group has passed is
    /// finished or a dead letter.
    pub(crate) fn on_group_made(
        &mut self,
        node: usize,
        at: GroupAt,
        restored: &Restored,
        journal: &Journal,
    ) {
        self.promises.moved_from.remove(&(node, at));
        let stream = log_of(journal, at.shard, SimLog::Stream);
        let (Some(stream), Some(position)) = (stream, restored.position) else {
            return;
        };
        if self.groups.partial.contains(&at.shard) {
            return;
        }
        let listed: BTreeSet<u64> = restored.entries.iter().map(|(offset, _)| *offset).collect();
        let group = self.groups.groups.entry(at).or_default();
        let finished = progress_on_disk(at, journal).finished;
        let mut passed =
            (stream.base.max(group.trimmed)..position).chain(finished.iter().flatten());
        let lost = passed.find(|offset| {
            let record = stream.record(*offset).cloned();
            record.is_some_and(|record| {
                !group.finished.contains(&(*offset, record))
                    && !listed.contains(offset)
                    && !group.is_given_up(*offset)
            })
        });
        if let Some(offset) = lost {
            let seen = format!("n{node} makes {at:?} at {position} and knows nothing of {offset}");
            self.fail(46, seen);
        }
    }

    pub(crate) fn on_group_end(
        &mut self,
        at: CoreAt,
        ticket: u64,
        result: &Result<GroupReply, GroupRefusal>,
    ) {
        self.groups.finishing.remove(&ticket);
        if self.groups.asked.remove(&ticket) != Some(at) {
            return self.fail(40, format!("{at:?} answers {ticket} again: {result:?}"));
        }
        match result {
            Ok(GroupReply::Settled) => self.count("group_requests_settled", 1),
            Ok(_) => {}
            Err(_) => self.count("group_requests_refused", 1),
        }
    }

    pub(crate) fn on_delivery(
        &mut self,
        owner: CoreAt,
        of: GroupLife,
        record: &Delivered,
        tail: u64,
        journal: &Journal,
    ) {
        self.count("group_deliveries", 1);
        self.count("group_redeliveries", u64::from(record.attempts > 1));
        let (at, offset) = (of.at, record.offset);
        let stream = LogKey::new(at.shard, SimLog::Stream);
        let image = journal.on_disk(stream);
        let stored = image.and_then(|i| i.record(offset));
        // A delivered record must be on the disk, unless it has been trimmed since it was read.
        let is_trimmed = image.is_some_and(|image| offset < image.base);
        if offset >= tail || (stored != Some(&record.payload) && !is_trimmed) {
            let seen = format!("{owner:?} {at:?} hands out {offset} of {tail}; disk: {stored:?}");
            self.fail(48, seen);
        }
        let ends = ends_of(journal.on_disk(stream));
        let position = cursor_on_disk(at, journal).map(|(written, _)| written.about(&ends));
        let group = self.groups.groups.entry(at).or_default();
        group.given.insert((offset, record.payload.clone()));
        if self.groups.finishing.values().any(|it| *it == (at, offset)) {
            group.finished.insert((offset, record.payload.clone()));
        }
        let told = group.told.entry((owner, of.life, offset)).or_default();
        *told += 1;
        let told = *told;
        let may_be_replay = group.repairs.may_be_replayed(offset);
        let redriven = group.redriven.get(&offset).copied().unwrap_or(0);
        let (attempts, counts_every_delivery) = self.queues.attempts(at.shard);
        let may_be_reset = may_be_replay || (redriven > 0 && group.repairs.has_sought());
        let is_told_too_often =
            counts_every_delivery && !may_be_reset && told > attempts * (1 + redriven);
        if is_told_too_often || record.attempts > attempts {
            let seen = format!(
                "{owner:?} {at:?} hands out {offset} {told} times, attempts {}",
                record.attempts
            );
            self.fail(45, seen);
        }
        let finished = progress_on_disk(at, journal).finished;
        if redriven == 0 && !may_be_replay && (position > Some(offset) || finished.contains(offset))
        {
            let seen =
                format!("{owner:?} {at:?} hands out {offset} after {position:?}, {finished:?}");
            self.fail(45, seen);
        }
    }

    /// Checks a newly durable group position: it passes only finished, dead-lettered or trimmed records, and falls only
    /// after a failover.
    pub(super) fn on_cursor_durable(
        &mut self,
        node: usize,
        key: LogKey,
        offset: u64,
        record: &[u8],
        journal: &Journal,
    ) {
        let Some((group, written, value)) = position_of(record) else {
            return;
        };
        let position = written.offset;
        let Some(image) = journal.on_disk(key) else {
            return;
        };
        let is_own = self
            .readings
            .own
            .contains(&(key, offset, Bytes::copy_from_slice(record)));
        let before = position_in(image, offset, group);
        let at = GroupAt {
            shard: key.shard,
            group,
        };
        let may_be_sought = self.groups.may_be_replayed(at, position);
        if !is_own {
            self.count("group_positions", 1);
            // With etcd, the leader writes a position again if it was not committed in time.
            let may_repeat = self.promises.is_on;
            // After a failover the position may go back, because the new leader's log can be
            // shorter.
            let is_back = before.is_some_and(|before| {
                before.offset > position || (before == written && !may_repeat)
            });
            let has_same_leader =
                before.is_some_and(|before| before.generation >= written.generation);
            if is_back && has_same_leader && !may_be_sought {
                let seen = format!("n{node} {key:?} g{group}: {before:?}, then {position}");
                self.fail(45, seen);
            }
        }
        let ends = ends_of(log_of(journal, key.shard, SimLog::Stream));
        let from = before.map_or(0, |before| before.about(&ends));
        if !is_own && position > from {
            self.promises
                .moved_from
                .entry((node, at))
                .or_default()
                .insert(from);
        }
        let stream = log_of(journal, key.shard, SimLog::Stream);
        let base = stream.map_or(0, |image| image.base);
        let watch = self.groups.groups.entry(at).or_default();
        watch.trimmed = watch.trimmed.max(base);
        let progress = Progress::decode(Some(value), &ends);
        let mut last_passed = watch
            .given
            .range((position.saturating_sub(1), Bytes::new())..);
        let has_skipped = !is_own
            && before.is_some()
            && position > from
            && position <= base
            && last_passed
                .next()
                .is_none_or(|(offset, _)| *offset >= position);
        if has_skipped && !may_be_sought && progress.skipped == 0 {
            self.fail(
                45,
                format!("n{node} {at:?} skips to {position} and stores no count"),
            );
        }
        self.count("group_ranges", progress.finished.iter().len() as u64);
        self.count("group_skips", has_skipped.into());
        // Cap the position at the end of its generation (`about`): compaction may append an old position again after a
        // failover has replaced stream records below it.
        for passed in progress
            .finished
            .iter()
            .chain(Some(from..written.about(&ends)))
        {
            self.passed_only_finished(node, at, passed, journal);
        }
    }

    /// I46: when a broker opens a stream, each group's position passes only finished records and
    /// dead letters.
    pub(super) fn on_opened_groups(&mut self, node: usize, key: LogKey, journal: &Journal) {
        let letters = LogKey::new(key.shard, SimLog::GroupDeadLetters);
        let letters_image = journal.on_disk(letters);
        if self.is_being_copied(node, letters, letters_image) {
            self.groups.partial.insert(key.shard);
            return self.count("openings_of_partial_companions", 1);
        }
        for group in 0..2 {
            let at = GroupAt {
                shard: key.shard,
                group,
            };
            let Some((position, _)) = cursor_on_disk(at, journal) else {
                continue;
            };
            self.count("groups_taken_over", 1);
            let ends = ends_of(log_of(journal, key.shard, SimLog::Stream));
            let finished = progress_on_disk(at, journal).finished;
            for passed in finished.iter().chain(Some(0..position.about(&ends))) {
                self.passed_only_finished(node, at, passed, journal);
            }
        }
    }

    fn passed_only_finished(
        &mut self,
        node: usize,
        at: GroupAt,
        passed: std::ops::Range<u64>,
        journal: &Journal,
    ) {
        let stream = log_of(journal, at.shard, SimLog::Stream);
        let base = stream.map_or(0, |image| image.base);
        let letters = log_of(journal, at.shard, SimLog::GroupDeadLetters);
        let letters = letters.map_or_else(Letters::new, |image| letters_in(image, at.group));
        // A work queue's leader hides the records that a follower has trimmed. I110 judges that trim.
        let hidden = if self.has_kept(at.shard) {
            self.trimmed_for(at)
        } else {
            0
        };
        let group = self.groups.groups.entry(at).or_default();
        // A leader may have crashed while it stored a position behind records that only it had trimmed.
        group.trimmed = group.trimmed.max(base.max(hidden).min(passed.end));
        let base = base.max(group.trimmed);
        let lost = (passed.start.max(base)..passed.end).find(|offset| {
            let record = stream.and_then(|image| image.record(*offset)).cloned();
            record.is_some_and(|record| !group.is_settled(*offset, &record, &letters))
        });
        if let Some(offset) = lost {
            let seen = format!("n{node} {at:?} passes {offset}, in {passed:?}, which nobody acked");
            self.fail(46, seen);
        }
    }

    /// Records that the group has reached the end of the stream after faults have stopped.
    pub(crate) fn on_group_drained(&mut self, node: usize, at: GroupAt, tail: u64) {
        self.count("groups_drained", 1);
        let group = self.groups.groups.entry(at).or_default();
        group.drained = Some((node, tail));
    }

    pub(super) fn forget_group_asks(&mut self, node: usize) {
        self.groups.asked.retain(|_, owner| owner.node != node);
        let GroupsWatch {
            asked, finishing, ..
        } = &mut self.groups;
        finishing.retain(|ticket, _| asked.contains_key(ticket));
    }

    /// Checks that every group request was answered. For a group that reached the end of its stream, checks that every
    /// record was delivered or is a dead letter.
    pub(super) fn groups_at_the_end(
        &mut self,
        nodes: usize,
        disks: impl Fn(usize, LogKey) -> Option<LogImage>,
    ) {
        if let Some((ticket, owner)) = self.groups.asked.first_key_value() {
            let seen = format!("{owner:?} never answers the group request {ticket}");
            self.fail(40, seen);
        }
        for (at, group) in &self.groups.groups {
            let Some((node, tail)) = group.drained else {
                continue;
            };
            // The shard may have moved since and `node` deleted its replica, so fall back to any broker that holds one.
            let holder = std::iter::once(node).chain(0..nodes).find_map(|node| {
                let stream = disks(node, LogKey::new(at.shard, SimLog::Stream))?;
                (stream.tail() > 0).then_some((node, stream))
            });
            let Some((node, stream)) = holder else {
                continue;
            };
            let letters = disks(node, LogKey::new(at.shard, SimLog::GroupDeadLetters));
            let letters = letters.map_or_else(Letters::new, |i| letters_in(&i, at.group));
            let lost = (stream.base.max(group.trimmed)..tail).find(|offset| {
                let record = stream.record(*offset).cloned().unwrap_or_default();
                !group.given.contains(&(*offset, record.clone()))
                    && !group.is_settled(*offset, &record, &letters)
            });
            if let Some(offset) = lost {
                let seen = format!("{at:?} was never given {offset}; drained to {tail} on n{node}");
                return self.fail(45, seen);
            }
        }
    }
}

fn log_of(journal: &Journal, shard: usize, log: SimLog) -> Option<&LogImage> {
    journal.on_disk(LogKey { shard, log })
}

/// A position, and the generation it was written at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Written {
    offset: u64,
    generation: Generation,
    /// Checksum of the cursor record's whole value, which tells a repeated write from one with newly finished records.
    checksum: u32,
}

impl Written {
    /// The position, capped at the offset where its generation ends in the stream's present log.
    fn about(self, ends: &KnownEnds) -> u64 {
        self.offset.min(ends.end_of(self.generation))
    }
}

fn ends_of(stream: Option<&LogImage>) -> KnownEnds {
    let history = stream.into_iter().flat_map(|image| &image.history);
    KnownEnds::of(history.map(|entry| (Generation(entry.generation), entry.start)))
}

/// Decodes a record of a cursor log into its group, its position and its whole value.
fn position_of(record: &[u8]) -> Option<(usize, Written, &[u8])> {
    let ValueRecord::Put { key, value, .. } = ValueRecord::decode(record).ok()? else {
        return None;
    };
    let group = (0..2).find(|group| group_name(*group) == key)?;
    let (offset, generation) = of_position_value(value).ok()?;
    Some((
        group,
        Written {
            offset,
            generation,
            checksum: crc32fast::hash(value),
        },
        value,
    ))
}

/// The group's newest cursor record on disk, and its value.
fn cursor_on_disk(at: GroupAt, journal: &Journal) -> Option<(Written, &[u8])> {
    let image = log_of(journal, at.shard, SimLog::GroupCursors)?;
    let mut all = image.records.iter().rev().filter_map(|it| position_of(it));
    all.find(|it| it.0 == at.group).map(|it| (it.1, it.2))
}

pub(super) fn position_on_disk(at: GroupAt, journal: &Journal) -> u64 {
    cursor_on_disk(at, journal).map_or(0, |(written, _)| written.offset)
}

fn progress_on_disk(at: GroupAt, journal: &Journal) -> Progress {
    let ends = ends_of(log_of(journal, at.shard, SimLog::Stream));
    Progress::decode(cursor_on_disk(at, journal).map(|it| it.1), &ends)
}

/// The group's position in its last cursor record before offset `end` of the cursor log `image`.
fn position_in(image: &LogImage, end: u64, group: usize) -> Option<Written> {
    let below = end.saturating_sub(image.base) as usize;
    let records = image.records.iter().take(below).rev();
    let mut positions = records.filter_map(|record| position_of(record));
    positions.find(|it| it.0 == group).map(|it| it.1)
}

/// Every dead letter of a group that the log still has a put for. Deletes can be ignored: they follow a discard or an
/// ack, after which the group may pass the record anyway.
fn letters_in(image: &LogImage, group: usize) -> Letters {
    let keys = image.records.iter().filter_map(|record| {
        let ValueRecord::Put { key, value, .. } = ValueRecord::decode(record).ok()? else {
            return None;
        };
        let (offset, of) = of_dead_key(key).ok()?;
        let (_, generation) = DeadEntry::of_value(value).ok()?;
        (of == group_name(group)).then_some((offset, generation))
    });
    keys.collect()
}
