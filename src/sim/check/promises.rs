//! Guarantees across a failover. On `quorum` shards, acknowledged counter adds survive, and with etcd group positions
//! too (I49). With etcd, a deposed leader answers no request that was sent after its successor's first answer (I56).

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_machines::forward::ForwardOp;

use super::groups::position_on_disk;
use super::{Ended, Judge};
use crate::catalog::SimCatalog;
use crate::consumers::GroupAt;
use crate::disk::{Journal, LogKey, SimLog};

#[derive(Debug, Default)]
pub(crate) struct Promises {
    pub is_on: bool,
    /// With `group-deferred-acks`, the answer to an ack says nothing about the stored position.
    pub(crate) defers_group_acks: bool,
    /// Rises with each acknowledged counter add or group position, and each change of a stored log other than an
    /// append. A rise triggers a check of I49.
    pub changes: u64,
    /// Shard, offset and request id of each acknowledged counter add.
    pub(crate) additions: Vec<(usize, u64, u64)>,
    /// By broker and group: the old value of the group's position at each advance, since that broker loaded the group.
    pub(super) moved_from: BTreeMap<(usize, GroupAt), BTreeSet<u64>>,
    positions: BTreeMap<GroupAt, u64>,
    /// By shard and generation: when its leader first answered a request that needs its lease, such as a cache read.
    first_served_us: BTreeMap<(usize, u64), u64>,
}

impl Promises {
    /// An operator has accepted that the shard may lose counter adds and group positions.
    pub(super) fn forget_companions(&mut self, shard: usize) {
        self.additions.retain(|(of, ..)| *of != shard);
        self.positions.retain(|group, _| group.shard != shard);
    }
}

impl Judge {
    /// Records an acknowledged counter add for the I49 check, and checks I56 for the answer to request `id`.
    pub(crate) fn note_promise(&mut self, catalog: &SimCatalog, id: u64, now_us: u64) {
        let watched = &self.requests[&id];
        let (shard, op) = (watched.request.shard, watched.request.forward_op());
        let written = watched.durable.first().map(|(_, at)| at.first.0);
        let generation = match &watched.ended {
            Some(Ended::Stored { .. }) if !catalog.needs_majority(shard) => {
                written.and(Some(watched.generation))
            }
            Some(Ended::Cached(_)) if op.is_write() => written.and(Some(watched.generation)),
            Some(Ended::Cached(_)) => self.generation_of_read(watched),
            _ => return,
        };
        if let Some(offset) =
            written.filter(|_| op == ForwardOp::CounterAdd && catalog.needs_majority(shard))
        {
            self.promises.additions.push((shard, offset, id));
            self.promises.changes += 1;
        }
        if let Some(generation) = generation {
            self.on_served(catalog, shard, generation, watched.started_us, now_us);
        }
    }

    pub(crate) fn on_served(
        &mut self,
        catalog: &SimCatalog,
        shard: usize,
        generation: u64,
        sent_us: u64,
        now_us: u64,
    ) {
        let served = &mut self.promises.first_served_us;
        served.entry((shard, generation)).or_insert(now_us);
        let mut later = served.range((shard, generation)..=(shard, u64::MAX));
        let is_other = |at| catalog.leader_of(shard, at) != catalog.leader_of(shard, generation);
        if self.promises.is_on
            && later.any(|((_, at), since_us)| *since_us < sent_us && is_other(*at))
        {
            self.fail(
                56,
                format!("shard {shard} is served at {generation} after its next leader has"),
            );
        }
    }

    /// The broker has answered a group member's ack with success. If the ack advanced the group's position, that
    /// position must now survive a failover.
    pub(crate) fn on_ack_confirmed(&mut self, node: usize, at: GroupAt, offset: u64) {
        if self.promises.defers_group_acks {
            return;
        }
        // An ack of a trimmed record guarantees nothing: the trim, not the ack, may have advanced the group's position.
        if self
            .trimmed
            .bases
            .get(&(node, crate::core::stream_of(at.shard)))
            > Some(&offset)
        {
            return;
        }
        let promises = &mut self.promises;
        if promises
            .moved_from
            .get(&(node, at))
            .is_some_and(|it| it.contains(&offset))
        {
            let position = promises.positions.entry(at).or_default();
            *position = (offset + 1).max(*position);
            promises.changes += 1;
        }
    }

    /// With etcd: checks that a replica which may be promoted holds every acknowledged counter add and group position.
    pub(crate) fn holds_promised(&mut self, node: usize, shard: usize, journal: &Journal) {
        self.holds_additions(node, shard, journal);
        let mut positions = self.promises.positions.iter();
        let position = positions.find(|(at, least)| {
            let held = position_on_disk(**at, journal);
            at.shard == shard && held < **least && !self.groups.may_be_replayed(**at, held)
        });
        if let Some(position) = position {
            self.fail(49, format!("n{node} lacks position {position:?}"));
        }
    }

    pub(super) fn holds_additions(&mut self, node: usize, shard: usize, journal: &Journal) {
        let key = LogKey::new(shard, SimLog::Counters);
        let holds = |offset, id| {
            journal
                .on_disk(key)
                .is_some_and(|image| match image.record(offset) {
                    Some(record) => self.request_of(key, record) == Some(id),
                    None => offset < image.base && !self.is_partial(key, image),
                })
        };
        let addition = self
            .promises
            .additions
            .iter()
            .find(|it| it.0 == shard && !holds(it.1, it.2));
        if let Some(addition) = addition {
            self.fail(49, format!("n{node} lacks addition {addition:?}"));
        }
    }
}
