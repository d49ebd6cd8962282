//! The logs that this core holds, whatever its role in their shards: their sizes, and their use of a full disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use felix_uring_catalog::NameMap;
use felix_uring_machines::cache::record::{is_copy, is_delete};
use felix_uring_machines::shares::Tenant;
use felix_uring_machines::stream::HeadTrim;
use felix_uring_protocol::ids::ShardId;
use storage_uring::{LogKind, LogRef, ReserveUse};

use super::{Context, Writer};
use crate::event_loop::host::{Host, Storage};

/// Rounds of housekeeping for which a disk refuses publishes until it is reported as full. Retention may be about
/// to make room.
const FULL_AFTER: u32 = 2;
/// Rounds until its leaders have heard of that, and take no more publishes that would need this replica.
const LEADERS_KNOW_AFTER: u32 = FULL_AFTER + 2;

#[derive(Default)]
pub(super) struct Held {
    by_shard: NameMap<Arc<ShardId>, Vec<LogRef>>,
    /// The same shards, in an order in which a sweep can resume while shards come and go.
    pub in_order: BTreeSet<Arc<ShardId>>,
    kinds: NameMap<LogRef, (LogKind, Tenant)>,
    full_rounds: u32,
}

impl Held {
    /// Returns whether that was the shard's last log.
    pub(super) fn forget(&mut self, shard: &ShardId, log: LogRef) -> bool {
        self.kinds.remove(&log);
        if let Some(logs) = self.by_shard.get_mut(shard) {
            logs.retain(|other| *other != log);
            if !logs.is_empty() {
                return false;
            }
        }
        self.by_shard.remove(shard);
        self.in_order.remove(shard);
        true
    }
}

impl<H: Host> Context<H> {
    pub(super) fn note_held(&mut self, shard: &Arc<ShardId>, kind: LogKind, log: LogRef) {
        let tenant = self.tenant(&shard.tenant);
        if self.held.kinds.insert(log, (kind, tenant)).is_none() {
            let logs = self.held.by_shard.entry(Arc::clone(shard));
            logs.or_default().push(log);
            self.held.in_order.insert(Arc::clone(shard));
        }
    }

    /// Whose data a log holds. Positions and dead letters are the broker's bookkeeping, and count as nobody's.
    pub(crate) fn tenant_of_log(&self, log: LogRef) -> Option<Tenant> {
        let (kind, tenant) = self.held.kinds.get(&log)?;
        (!matches!(kind, LogKind::Cursors | LogKind::DeadLetters)).then_some(*tenant)
    }

    pub(crate) fn held_shards(&self) -> impl Iterator<Item = (&Arc<ShardId>, &[LogRef])> {
        let all = self.held.by_shard.iter();
        all.map(|(shard, logs)| (shard, &logs[..]))
    }

    pub(crate) fn held_logs(&self, shard: &ShardId) -> &[LogRef] {
        self.held.by_shard.get(shard).map_or(&[], |logs| logs)
    }

    /// Call it once in each round of housekeeping. Returns whether the disk counts as full.
    pub(crate) fn watch_space(&mut self) -> bool {
        let before = self.held.full_rounds;
        let rounds = match self.storage.is_full() {
            true => before.saturating_add(1),
            false => 0,
        };
        self.held.full_rounds = rounds;
        if rounds == FULL_AFTER {
            tracing::error!(
                "the disk is full: publishes and puts are refused, while reads, positions and deletes go on; lower retention, remove a stream or add space"
            );
        } else if rounds == 0 && before >= FULL_AFTER {
            tracing::info!("the disk has room again");
        }
        rounds >= FULL_AFTER
    }

    /// How these records may use the reserve, should the disk be full.
    #[cold]
    pub(super) fn reserve_use<'a>(
        &self,
        log: LogRef,
        records: impl Iterator<Item = &'a [u8]> + Clone,
        labels: &[(usize, &[u8])],
        writer: &Writer,
    ) -> Option<ReserveUse> {
        match (self.held.kinds.get(&log)?.0, writer) {
            (LogKind::Cursors | LogKind::DeadLetters, _) => Some(ReserveUse::Essential),
            (LogKind::Cache, _) if records.clone().all(is_delete) => Some(ReserveUse::Essential),
            // Compaction and retention copy a little in order to free more.
            (LogKind::Cache, _) if records.clone().all(is_copy) => Some(ReserveUse::Limited),
            (_, Writer::Copies) => Some(ReserveUse::Limited),
            (_, Writer::Stream(it)) if matches!(it.reply, super::StreamReply::Trim(_)) => {
                Some(ReserveUse::Limited)
            }
            (LogKind::Stream, Writer::Replica { .. })
                if HeadTrim::among(records.clone(), labels).is_some() =>
            {
                Some(ReserveUse::Limited)
            }
            // A shard can change its leader only if a follower takes what the leader already has.
            (_, Writer::Replica { .. })
                if self.is_on_etcd() && self.held.full_rounds >= LEADERS_KNOW_AFTER =>
            {
                Some(ReserveUse::Limited)
            }
            _ => None,
        }
    }
}
