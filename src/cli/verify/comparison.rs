//! Compares the replicas of one log, without I/O: it names a range, and takes every replica's digest of it.
//!
//! Invariants:
//! * Only records that a replica calls committed or matched are compared, so a former leader's surplus is no difference.
//! * Each replica is compared up to the end that the leader had at the start, or there is a finding.
//! * For each pair of replicas the first difference is reported. A range whose digests differ is bisected.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use felix_uring_machines::digest::RangeDigest;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::wire::internal::FetchAnswer;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Aspect {
    Content,
    /// Times and publishers.
    Origin,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Finding {
    /// The replicas of each group hold the same record at `offset`. The largest group is first.
    Differs {
        aspect: Aspect,
        offset: u64,
        groups: Vec<Vec<NodeId>>,
    },
    /// Without an offset the whole log is closed.
    Damaged { node: NodeId, offset: Option<u64> },
    NotCompared {
        node: NodeId,
        exit: Exit,
        reason: String,
    },
}

/// The replicas that a comparison waits for, and why.
pub(super) type Stalled = Vec<(NodeId, CommandError)>;

#[derive(Default)]
pub(super) struct Comparison {
    /// All offsets below it are done.
    next: u64,
    /// Unknown until the first answers.
    end: Option<u64>,
    /// Bounds the next range only, so that all digests cover the same records.
    limit: Option<u64>,
    /// If above `next`, a new difference lies below it.
    suspect_end: u64,
    ignores_origin: bool,
    differing: BTreeSet<(Aspect, NodeId, NodeId)>,
    left_out: BTreeSet<NodeId>,
    pub findings: Vec<Finding>,
    /// Records that were compared.
    pub records: u64,
    /// Records that a replica had trimmed when their turn came.
    pub trimmed: u64,
}

impl Comparison {
    pub(super) fn new(ignores_origin: bool) -> Self {
        Self {
            ignores_origin,
            ..Self::default()
        }
    }

    /// The offsets to ask every included replica for; `None` once the comparison is complete.
    pub(super) fn range(&self) -> Option<Range<u64>> {
        let Some(end) = self.end else {
            return Some(0..0);
        };
        let until = match self.suspect_end.saturating_sub(self.next) {
            0 => end,
            suspects => end.min(self.next + suspects.div_ceil(2)),
        };
        (self.next < end).then(|| self.next..self.limit.map_or(until, |it| it.min(until)))
    }

    pub(super) fn includes(&self, node: &NodeId) -> bool {
        !self.left_out.contains(node)
    }

    pub(super) fn leave_out(&mut self, node: NodeId, why: CommandError) {
        self.left_out.insert(node.clone());
        self.findings.push(Finding::NotCompared {
            node,
            exit: why.exit,
            reason: why.message,
        });
    }

    /// Takes the answers of all included replicas to [`Self::range`], and the shard's leadership by the catalog.
    pub(super) fn on_answers(
        &mut self,
        leader: &NodeId,
        generation: Generation,
        mut answers: BTreeMap<NodeId, FetchAnswer>,
    ) -> Result<(), Stalled> {
        stall(&answers, |it| {
            let theirs = it.generation;
            (theirs != generation)
                .then(|| format!("is at generation {theirs}, and the catalog at {generation}"))
        })?;
        answers.retain(|node, answer| self.check_readable(node, answer));
        let is_same_start = self.bound(leader, &answers)?;
        let Some(range) = self.range().filter(|_| is_same_start) else {
            return Ok(());
        };
        // Each replica trims at its own moment, and a refilled one skips what is about to expire.
        let (from, replicas) = (range.start, answers.len());
        let later_starts = answers.values().map(|it| it.base).filter(|it| *it > from);
        let until = later_starts.fold(range.end, u64::min);
        answers.retain(|_, it| it.base <= from);
        stall(&answers, |it| {
            (it.settled() <= from).then(|| "has not caught up with its leader".into())
        })?;
        stall(&answers, |it| {
            (it.next <= from || RangeDigest::decode(&it.data).is_none())
                .then(|| "sends no digest".into())
        })?;
        let until = answers
            .values()
            .map(|it| it.next.min(it.settled()))
            .fold(until, u64::min);
        self.limit = answers.values().any(|it| it.next != until).then_some(until);
        if self.limit.is_none() {
            self.compare(until, &answers);
            match answers.len() == replicas {
                true => self.records += self.next - from,
                false => self.trimmed += self.next - from,
            }
        }
        Ok(())
    }

    /// Notes damage at first sight, because the read has started a repair that may hide it from the next request. Leaves
    /// the replica out once the comparison has reached the damage. Returns whether it stays.
    fn check_readable(&mut self, node: &NodeId, answer: &FetchAnswer) -> bool {
        let offset = answer.is_unreadable.then_some(answer.next);
        if !answer.is_damaged && offset.is_none() {
            return self.includes(node);
        }
        if answer.is_damaged || offset == Some(self.next) {
            self.left_out.insert(node.clone());
        }
        let finding = Finding::Damaged {
            node: node.clone(),
            offset,
        };
        if !self.findings.contains(&finding) {
            self.findings.push(finding);
        }
        self.includes(node)
    }

    /// Narrows the offsets that are left to those that the leader holds. Returns whether their start has stayed.
    fn bound(
        &mut self,
        leader: &NodeId,
        answers: &BTreeMap<NodeId, FetchAnswer>,
    ) -> Result<bool, Stalled> {
        let held = match answers.get(leader) {
            _ if answers.len() < 2 => 0..0,
            Some(it) if it.matched.is_some() => it.base..it.tail,
            Some(_) => return Err(vec![waiting_for(leader, "has not opened the shard")]),
            // Without their leader, followers do not catch up.
            None => answers.values().fold(0..u64::MAX, |all, it| {
                all.start.max(it.base)..all.end.min(it.settled())
            }),
        };
        let before = self
            .end
            .replace(self.end.map_or(held.end, |it| it.min(held.end)));
        if held.start <= self.next {
            return Ok(before.is_some());
        }
        self.trimmed += before.map_or(0, |end| end.min(held.start) - self.next);
        (self.next, self.limit) = (held.start, None);
        Ok(false)
    }

    /// Takes digests that all end at `until`.
    fn compare(&mut self, until: u64, answers: &BTreeMap<NodeId, FetchAnswer>) {
        for aspect in [Aspect::Content, Aspect::Origin] {
            let groups = groups_of(answers, aspect);
            let pairs = self.new_pairs(aspect, &groups);
            if pairs.is_empty() || (aspect == Aspect::Origin && self.ignores_origin) {
                continue;
            }
            if until > self.next + 1 {
                self.suspect_end = until;
                return;
            }
            for (a, b) in pairs {
                // Different records have different times, which is no second finding.
                self.differing
                    .extend([aspect, Aspect::Origin].map(|it| (it, a.clone(), b.clone())));
            }
            self.findings.push(Finding::Differs {
                aspect,
                offset: self.next,
                groups,
            });
            self.suspect_end = 0;
        }
        self.next = until;
    }

    /// The pairs of replicas that are in different groups and were not known to differ.
    fn new_pairs(&self, aspect: Aspect, groups: &[Vec<NodeId>]) -> Vec<(NodeId, NodeId)> {
        let mut pairs = Vec::new();
        for (at, group) in groups.iter().enumerate() {
            for a in groups[..at].iter().flatten() {
                pairs.extend(group.iter().map(|b| (a.min(b).clone(), a.max(b).clone())));
            }
        }
        pairs.retain(|(a, b)| !self.differing.contains(&(aspect, a.clone(), b.clone())));
        pairs
    }
}

fn groups_of(answers: &BTreeMap<NodeId, FetchAnswer>, aspect: Aspect) -> Vec<Vec<NodeId>> {
    let mut by_digest = BTreeMap::<_, Vec<_>>::new();
    for (node, answer) in answers {
        let digest = RangeDigest::decode(&answer.data).map(|it| match aspect {
            Aspect::Content => it.content,
            Aspect::Origin => it.origin,
        });
        by_digest.entry(digest).or_default().push(node.clone());
    }
    let mut groups: Vec<_> = by_digest.into_values().collect();
    groups.sort_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
    groups
}

fn waiting_for(node: &NodeId, reason: &str) -> (NodeId, CommandError) {
    (
        node.clone(),
        CommandError::failed(format!("{node} {reason}")),
    )
}

/// Fails with the replicas for which `reason` gives one.
fn stall(
    answers: &BTreeMap<NodeId, FetchAnswer>,
    reason: impl Fn(&FetchAnswer) -> Option<String>,
) -> Result<(), Stalled> {
    let stalled: Stalled = answers
        .iter()
        .filter_map(|(node, it)| Some(waiting_for(node, &reason(it)?)))
        .collect();
    match stalled.is_empty() {
        true => Ok(()),
        false => Err(stalled),
    }
}
