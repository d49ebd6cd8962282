//! The simulator's invariant checks of a follower's changes to its log, and of its answers to the leader.

use bytes::Bytes;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::ReplicateAnswer;

use super::Judge;
use crate::catalog::SimCatalog;
use crate::disk::{Change, Journal, LogImage, LogKey};

impl Judge {
    /// Checks a change that a follower is about to make to its log.
    pub(crate) fn on_follower_change(
        &mut self,
        catalog: &SimCatalog,
        node: usize,
        key: LogKey,
        (generation, is_rebuild): (u64, bool),
        change: &Change,
        journal: &Journal,
    ) {
        if matches!(change, Change::Accept { generation } if *generation <= journal.seen(key).accepted())
        {
            // Accepting a generation again changes nothing. The follower does it only as a barrier: when that write
            // completes, its earlier writes are durable.
            return;
        }
        let answered_at = self.replication.answered_at.get(&(node, key)).copied();
        if answered_at.is_some_and(|at| at > generation) {
            let seen =
                format!("n{node} {key:?} takes {generation} after answering {answered_at:?}");
            self.fail(10, seen);
        }
        if catalog.leader_of(key.shard, generation) == Some(node) {
            self.fail(
                10,
                format!("n{node} {key:?} follows itself at {generation}"),
            );
        }
        let image = journal.seen(key);
        match change {
            Change::Truncate { to } => {
                self.check_truncation(node, key, generation, is_rebuild, *to, journal);
                self.check_compacted_values_stay(node, key, generation, *to, journal);
            }
            Change::Place { base } => {
                if image.tail() > image.base() && !is_rebuild {
                    self.fail(
                        21,
                        format!("n{node} {key:?}: a bootstrap at {base} removes records"),
                    );
                }
                if (image.base(), image.tail()) != (*base, *base) {
                    // If an empty log restarts at a higher offset, the follower's acknowledgements up to the old tail
                    // stay valid.
                    let moves_ahead = image.base() == image.tail() && image.tail() < *base;
                    let kept = moves_ahead.then_some(image.tail());
                    // Forget acknowledgements only from this generation on. Those to earlier leaders were true when
                    // sent, and may still arrive.
                    self.forget_answers_from(node, key, generation, kept);
                }
                // Note in `refilled` the end offset at which the emptied replica has its records back. Count only
                // committed records: uncommitted ones that it wrote as a leader will never be sent back to it.
                let end = image.tail().min(self.committed_tail(key));
                if self.legacy_nodes[node] || image.base() >= end {
                    let known = self.refilled.entry((node, key)).or_default();
                    *known = end.max(*known);
                }
                self.forget_trimmed(node, key, image.base());
                self.on_placed(node, key, generation);
            }
            Change::Append { first, records, .. } => {
                self.check_placed(node, key, generation, *first, records);
                self.check_compacted_values_stay(node, key, generation, *first, journal);
            }
            Change::RaiseBase { .. } => self.on_trimmed_by_leader(node, key, generation),
            Change::Accept { .. } | Change::Begin { .. } => {}
        }
    }

    /// I17, I18: every record that a follower stores equals its leader's record at the same offset.
    fn check_placed(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        first: u64,
        records: &[Bytes],
    ) {
        let Some(leader) = self.replication.leaders.get(&(key, generation)) else {
            return;
        };
        let stray = (first..)
            .zip(records)
            .find(|(offset, record)| leader.get(*offset).is_some_and(|is| is != *record));
        let Some((offset, record)) = stray else {
            return;
        };
        // Report I18 (a duplicate) if the leader has the record at an earlier offset, and otherwise I17.
        let is_again = (leader.base..offset).any(|at| leader.get(at) == Some(record));
        let seen = format!("n{node} {key:?} at {generation} stores another record at {offset}");
        self.fail(if is_again { 18 } else { 17 }, seen);
    }

    fn check_truncation(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        is_rebuild: bool,
        to: u64,
        journal: &Journal,
    ) {
        let image = journal.seen(key).image();
        if let Some(image) = image.filter(|_| !is_rebuild) {
            let keep = to.saturating_sub(image.base) as usize;
            let newer = image.generations[keep..].iter().find(|g| **g >= generation);
            if let Some(newer) = newer {
                let seen = format!("n{node} {key:?} at {generation} drops a record of {newer}");
                self.fail(if *newer == generation { 20 } else { 19 }, seen);
            }
            let with_records = image.history.iter().rev().find(|e| e.start < image.tail());
            if with_records.is_none_or(|entry| to < entry.start) {
                let seen =
                    format!("n{node} {key:?} at {generation} cuts to {to}: {with_records:?}");
                self.fail(19, seen);
            }
        }
        let image = journal.seen(key);
        // I3: no committed record may be dropped. Compare only the first dropped record with the committed log: after
        // the two diverge, a later record can match by chance, such as a delete of the same key.
        let dropped = self.replication.committed.get(&key).and_then(|committed| {
            let first = to.max(image.base()).max(committed.base);
            let record = image.record(first);
            (record.is_some() && record == committed.get(first)).then_some(first)
        });
        // The first can as well, if this leader has written the committed one itself.
        let leader = self.replication.leaders.get(&(key, generation));
        let is_rewritten = |at| {
            !is_rebuild && leader.is_some_and(|it| at >= it.began && it.get(at) == image.record(at))
        };
        if let Some(offset) = dropped.filter(|at| !self.has_resends && !is_rewritten(*at)) {
            let seen = format!("n{node} cuts {key:?} to {to}: {offset} is committed");
            self.fail(3, seen);
        }
        let verified = self.replication.verified.entry((node, key)).or_default();
        verified.1 = verified.1.min(to);
    }

    /// Forgets what a dead broker knew only in memory: its commit offsets, and which of its leaderships were fenced.
    pub(super) fn forget_process(&mut self, node: usize) {
        self.replication.fenced.retain(|(of, _, _)| *of != node);
        self.replication.marks.retain(|(of, _, _), _| *of != node);
    }

    /// Resets the checker's knowledge of a replica's log after a restore from a backup or the loss of its disk.
    pub(crate) fn on_log_replaced(&mut self, node: usize, key: LogKey, generation: u64) {
        self.replication.verified.remove(&(node, key));
        self.replication.accepted.remove(&(node, key));
        self.on_placed(node, key, generation);
    }

    /// Forgets the offsets that a replica has acknowledged to leaders of generation `first` or later, if above `kept`.
    fn forget_answers_from(&mut self, node: usize, key: LogKey, first: u64, kept: Option<u64>) {
        self.replication.verified.remove(&(node, key));
        for ((of, generation), answered) in &mut self.replication.answered {
            if *of == key && *generation >= first && answered.get(&node).copied() > kept {
                answered.remove(&node);
            }
        }
    }

    /// Checks a follower's answer against its disk and its leader's log.
    pub(crate) fn on_follower_answer(
        &mut self,
        catalog: &SimCatalog,
        node: usize,
        key: LogKey,
        (generation, is_damaged, is_rebuild): (u64, bool, bool),
        answer: ReplicateAnswer,
        journal: &Journal,
    ) {
        let on_disk = journal.on_disk(key);
        let accepted = on_disk.map_or(0, |image| image.accepted);
        let is_fencing =
            matches!(answer, ReplicateAnswer::Ok { .. }) || answer.code() == Some(PeerCode::LogGap);
        if is_fencing {
            if accepted < generation {
                let seen =
                    format!("n{node} {key:?} answers {answer:?} at {generation}, A {accepted}");
                self.fail(9, seen);
            }
            let at = self.replication.answered_at.entry((node, key)).or_default();
            *at = (*at).max(generation);
            let named = match answer {
                ReplicateAnswer::Ok { durable_offset } => durable_offset,
                ReplicateAnswer::Status(status) => status.tail,
                ReplicateAnswer::Refused {
                    expected_offset, ..
                } => expected_offset,
            };
            let said = &mut self.replication.said;
            let said = said.entry((key, generation, node)).or_default();
            *said = named.max(*said);
        }
        let ReplicateAnswer::Ok { durable_offset } = answer else {
            return;
        };
        if is_damaged {
            self.fail(22, format!("n{node} {key:?} takes a damaged batch"));
        }
        self.check_not_failed(node, key, journal);
        if accepted > generation {
            let seen = format!("n{node} {key:?} is Ok at {generation} and has accepted {accepted}");
            self.fail(10, seen);
        }
        let synced = journal.durable_tail(key);
        if durable_offset > synced {
            let seen = format!("n{node} {key:?} answers {durable_offset}, synced {synced}");
            self.fail(16, seen);
        }
        let base = on_disk.map_or(0, |image| image.base);
        // An answer of 0 vouches for no record. It may have waited behind a trim that was not yet durable.
        if (1..base).contains(&durable_offset) && !is_rebuild {
            let seen = format!("n{node} {key:?} answers {durable_offset} and begins at {base}");
            self.fail(16, seen);
        }
        self.equals_leader(node, key, generation, durable_offset, on_disk);
        if let Some(image) = on_disk.filter(|_| !is_rebuild) {
            self.check_trimmed_were_held(node, key, generation, durable_offset, image);
        }
        if catalog.leader_of(key.shard, generation) != Some(node) {
            let of_generation = self
                .replication
                .answered
                .entry((key, generation))
                .or_default();
            let answered = of_generation.entry(node).or_default();
            // A rebuild discards the log, so the offsets acknowledged before no longer count towards a majority.
            *answered = match is_rebuild {
                true => durable_offset,
                false => (*answered).max(durable_offset),
            };
        }
    }

    fn equals_leader(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        upto: u64,
        image: Option<&LogImage>,
    ) {
        let Some(leader) = self.replication.leaders.get(&(key, generation)) else {
            return self.fail(
                16,
                format!("n{node} {key:?} answers {generation}, led by nobody"),
            );
        };
        let verified = self.replication.verified.entry((node, key)).or_default();
        if verified.0 != generation {
            *verified = (generation, 0);
        }
        let base = image.map_or(0, |image| image.base).max(leader.base);
        let differs = (base.max(verified.1)..upto).find(|offset| {
            let held = image.and_then(|image| image.record(*offset));
            held.is_none() || held != leader.get(*offset)
        });
        verified.1 = verified.1.max(upto);
        if let Some(offset) = differs {
            let tail = leader.tail();
            let seen = format!(
                "n{node} {key:?} answers {upto} at {generation} and differs from its leader (tail {tail}) at {offset}"
            );
            self.fail(16, seen);
        }
    }
}
