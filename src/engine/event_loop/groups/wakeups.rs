//! The groups that a change of their shard's log concerns, so that the others cost a publish nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use felix_uring_catalog::NameMap;
use felix_uring_protocol::ids::ShardId;

use super::GroupKey;

/// Each shard's groups by their [`Group::wakes_at_base`](felix_uring_machines::group::Group::wakes_at_base).
#[derive(Default)]
pub(super) struct Wakeups(NameMap<Arc<ShardId>, BTreeSet<(u64, Arc<str>)>>);

impl Wakeups {
    /// Moves a group from its entry `listed` to `wanted`.
    pub(super) fn update(
        &mut self,
        (shard, group): (&Arc<ShardId>, &Arc<str>),
        listed: &mut Option<u64>,
        wanted: Option<u64>,
    ) {
        if *listed == wanted {
            return;
        }
        let groups = self.0.entry(Arc::clone(shard)).or_default();
        if let Some(base) = std::mem::replace(listed, wanted) {
            groups.remove(&(base, Arc::clone(group)));
        }
        groups.extend(wanted.map(|base| (base, Arc::clone(group))));
        if groups.is_empty() {
            self.0.remove(shard);
        }
    }

    /// The groups to wake now that the shard's log starts at `base`.
    pub(super) fn due(&self, shard: &Arc<ShardId>, base: u64) -> Vec<GroupKey> {
        let groups = self.0.get(shard).into_iter().flatten();
        let due = groups.take_while(|(from, _)| *from <= base);
        due.map(|(_, group)| (Arc::clone(shard), Arc::clone(group)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event_loop::context::shard_of;

    #[test]
    fn only_groups_that_wait_for_a_record_or_are_overtaken_by_a_trim_are_visited() {
        let shard = Arc::new(shard_of(&storage_uring::sim::name(0)).unwrap());
        let names: Vec<Arc<str>> = (0..1000).map(|it| it.to_string().into()).collect();
        let (mut wakeups, mut listed) = (Wakeups::default(), vec![None; names.len()]);
        for (name, listed) in names.iter().zip(&mut listed) {
            wakeups.update((&shard, name), listed, Some(0));
            wakeups.update((&shard, name), listed, None);
        }
        assert!(wakeups.0.is_empty());
        wakeups.update((&shard, &names[1]), &mut listed[1], Some(0));
        wakeups.update((&shard, &names[2]), &mut listed[2], Some(8));
        let due = |base| Vec::from_iter(wakeups.due(&shard, base).into_iter().map(|it| it.1));
        assert_eq!(due(7), names[1..2]);
        assert_eq!(due(8), names[1..3]);
    }
}
