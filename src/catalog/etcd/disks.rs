//! What a broker's registration in etcd says of its disks: usage, full, slow and stalled cores, and damaged shards.

use std::collections::BTreeSet;

use felix_uring_protocol::ids::{NodeId, ShardId};
use felix_uring_protocol::stall::DiskPace;
use serde::{Deserialize, Serialize};

use super::shard::ShardState;
use super::view::View;

/// The most damaged shards that a registration lists. Further shards appear as the listed ones are rebuilt.
pub const MAX_DAMAGED: usize = 32;
/// From this disk usage on, the planner prefers other brokers for new replicas.
const TIGHT_PERCENT: u8 = 80;
/// A smaller change in disk usage is not written to etcd.
const PERCENT_STEP: u8 = 5;

/// The state of one core's storage, which the core reports to the broker's `Member`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CoreDisk {
    pub core: u16,
    pub cores: u16,
    /// The core has refused publishes for some seconds, for lack of space.
    pub is_full: bool,
    pub stored_bytes: u64,
    /// The free bytes left before the core refuses publishes.
    pub headroom_bytes: u64,
    pub damaged: BTreeSet<String>,
}

impl CoreDisk {
    /// Whether the change from `self` to `other` is too small to report.
    pub fn is_like(&self, other: &Self) -> bool {
        let slack = (self.stored_bytes + self.headroom_bytes) / 64;
        (self.cores, self.is_full, &self.damaged) == (other.cores, other.is_full, &other.damaged)
            && self.stored_bytes.abs_diff(other.stored_bytes) <= slack / u64::from(self.cores)
            && self.headroom_bytes.abs_diff(other.headroom_bytes) <= slack
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disks {
    /// The used share of the space available to the broker, updated only in steps of at least `PERCENT_STEP`.
    pub used_percent: u8,
    /// The cores that refuse publishes.
    pub full_cores: BTreeSet<u16>,
    /// The broker's number of cores, needed to find a shard's core; 0 unless a core is full or slow.
    pub cores: u16,
    /// The shards that have a damaged log on this broker.
    pub damaged: BTreeSet<String>,
    /// The cores whose disk is slow or stalled.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub slow_cores: BTreeSet<u16>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub stalled_cores: BTreeSet<u16>,
    /// The broker's wall clock is wrong. It then lists all cores as slow, so that no release's planner gives it leaders.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_wrong_clock: bool,
}

impl Disks {
    pub(super) fn is_unremarkable(&self) -> bool {
        *self == Self::default()
    }

    /// These disks, with the pace of each core's.
    pub(super) fn at_paces(mut self, paces: &[DiskPace]) -> Self {
        let from = |least| {
            (0..)
                .zip(paces)
                .filter(move |it| *it.1 >= least)
                .map(|it| it.0)
        };
        self.slow_cores = from(DiskPace::Slow).collect();
        if self.has_wrong_clock {
            self.slow_cores.extend(0..paces.len() as u16);
        }
        self.stalled_cores = from(DiskPace::Stalled).collect();
        if !self.slow_cores.is_empty() {
            self.cores = paces.len() as u16;
        }
        self
    }

    /// These disks for brokers that would look for a shard on the wrong core: the trouble of one core counts for all.
    pub(super) fn on_every_core(mut self) -> Self {
        for cores in [
            &mut self.full_cores,
            &mut self.slow_cores,
            &mut self.stalled_cores,
        ] {
            if !cores.is_empty() {
                cores.extend(0..self.cores);
            }
        }
        self
    }

    /// Recomputes these fields from the latest `CoreDisk` of each core.
    pub(super) fn update<'a>(&mut self, cores: impl Iterator<Item = &'a CoreDisk> + Clone) {
        let stored: u64 = cores.clone().map(|it| it.stored_bytes).sum();
        let headroom = cores.clone().map(|it| it.headroom_bytes).min();
        let percent = (stored * 100 / (stored + headroom.unwrap_or(0)).max(1)) as u8;
        if percent.abs_diff(self.used_percent) >= PERCENT_STEP {
            self.used_percent = percent;
        }
        let full = cores.clone().filter(|it| it.is_full);
        self.cores = full.clone().next().map_or(0, |it| it.cores);
        self.full_cores = full.map(|it| it.core).collect();
        let damaged = cores.flat_map(|it| &it.damaged);
        self.damaged = damaged.take(MAX_DAMAGED).cloned().collect();
    }
}

impl View {
    /// Whether the disk that holds, or would hold, the broker's replica of the shard refuses publishes.
    pub fn is_full(&self, node: &NodeId, shard: &ShardId) -> bool {
        self.is_on(node, shard, |disks| &disks.full_cores)
    }

    /// Whether the disk for the broker's replica of the shard is slow or stalled.
    pub fn is_slow(&self, node: &NodeId, shard: &ShardId) -> bool {
        self.is_on(node, shard, |disks| &disks.slow_cores)
    }

    pub fn is_stalled(&self, node: &NodeId, shard: &ShardId) -> bool {
        self.is_on(node, shard, |disks| &disks.stalled_cores)
    }

    /// Whether the broker may be given the shard: it is active, and its disk for the shard is not stalled.
    pub(super) fn takes(&self, node: &NodeId, shard: &ShardId) -> bool {
        self.is_active(node) && !self.is_stalled(node, shard)
    }

    fn is_on(&self, node: &NodeId, shard: &ShardId, cores: fn(&Disks) -> &BTreeSet<u16>) -> bool {
        self.live.get(node).is_some_and(|live| {
            let disks = &live.disks;
            disks.cores > 0 && cores(disks).contains(&self.core_of(shard, disks.cores))
        })
    }

    pub(super) fn is_tight(&self, node: &NodeId) -> bool {
        let live = self.live.get(node);
        live.is_some_and(|live| live.disks.used_percent >= TIGHT_PERCENT)
    }

    /// Whether the broker lists the shard as damaged, or so many shards that its list may be cut short.
    pub fn may_be_damaged(&self, node: &NodeId, shard: &ShardId) -> bool {
        let live = self.live.get(node);
        live.is_some_and(|live| live.disks.damaged.len() >= MAX_DAMAGED)
            || self.is_damaged(node, shard)
    }

    /// A damaged replica among `kept` whose repair may need the shard's other replicas, so that those must stay.
    pub fn awaited_repair<'a>(
        &self,
        shard: &ShardId,
        state: &ShardState,
        kept: &'a [NodeId],
    ) -> Option<&'a NodeId> {
        let is_source = |node: &NodeId| {
            let is_whole = *node == state.leader.node || state.is_in_sync(node);
            is_whole && self.live.contains_key(node) && !self.may_be_damaged(node, shard)
        };
        let damaged = kept.iter().find(|node| self.may_be_damaged(node, shard))?;
        (!kept.iter().any(is_source)).then_some(damaged)
    }

    pub fn is_damaged(&self, node: &NodeId, shard: &ShardId) -> bool {
        self.live.get(node).is_some_and(|live| {
            !live.disks.damaged.is_empty() && live.disks.damaged.contains(&shard.to_string())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_changes_of_the_used_share_are_not_written() {
        let core = |core, stored_bytes, is_full| CoreDisk {
            core,
            cores: 2,
            is_full,
            stored_bytes,
            headroom_bytes: 100,
            damaged: BTreeSet::new(),
        };
        let mut disks = Disks::default();
        disks.update([core(0, 1, false), core(1, 2, false)].iter());
        assert!(disks.is_unremarkable());
        disks.update([core(0, 200, false), core(1, 200, true)].iter());
        assert_eq!((disks.used_percent, disks.cores), (80, 2));
        assert_eq!(disks.full_cores, [1].into());
        disks.update([core(0, 200, false), core(1, 150, false)].iter());
        assert_eq!((disks.used_percent, disks.cores), (80, 0));
    }
}
