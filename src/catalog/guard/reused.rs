//! Keeps a stream or cache closed if it is declared again while the data of its earlier use is still there (CAT-6).
//!
//! A catalog file cannot say whether the name has the same owner as before.

use std::collections::BTreeSet;

use felix_uring_protocol::ids::ShardId;

use super::{Guard, Identity};
use crate::declared::title_of;
use crate::{Catalog, ShardedSpec};

impl Identity {
    /// The titles of the names in `next`, a file that is not accepted yet, whose data in this directory may be somebody
    /// else's.
    pub(super) fn reused_in(&self, next: &Catalog) -> BTreeSet<String> {
        // A broker that was stopped sees no file without the name. It then goes by the tenant's keys.
        let may_have_missed_removal = next.generation.0 > self.layout.generation.saturating_add(1);
        let has_other_owner = |spec: &ShardedSpec| {
            let shape = self.layout.names.get(&spec.title());
            let tenant = next.tenant(spec.tenant.as_str());
            shape.is_some_and(|shape| shape.has_replica_on(&self.node))
                && tenant.is_some_and(|tenant| self.cluster.knows_none_of(&tenant.keys))
        };
        let is_reused = |spec: &&ShardedSpec| {
            let title = spec.title();
            self.reused.contains(&title)
                || self.removed.contains_key(&title)
                || (may_have_missed_removal && has_other_owner(spec))
        };
        let reused = next.sharded.iter().filter(is_reused);
        reused.map(ShardedSpec::title).collect()
    }

    /// Whether the name with this title stays closed because of its old data.
    pub fn is_reused(&self, title: &str) -> bool {
        self.reused.contains(title)
    }

    /// Whether `catalog` declares a name that would stay closed if this directory has data of it.
    pub fn may_hold_old_data(&self, catalog: &Catalog) -> bool {
        !self.reused_in(catalog).is_empty()
    }
}

impl Guard {
    /// The titles of the names that stay closed.
    pub fn reused(&self) -> impl Iterator<Item = &String> {
        self.identity.iter().flat_map(|known| &known.reused)
    }

    /// A restore writes only names of which no replica has records, so what it leaves is no old data. Returns whether
    /// that changes the identity.
    pub fn on_restored(&mut self, shard: &ShardId) -> bool {
        let known = self.identity.as_mut();
        known.is_some_and(|known| known.removed.remove(&title_of(shard)).is_some())
    }

    pub(super) fn with_old_data(&self, accepted: &Catalog) -> Vec<ShardId> {
        let reused = BTreeSet::from_iter(self.reused());
        let is_reused = |spec: &ShardedSpec| reused.contains(&spec.title());
        let names = Vec::from_iter(accepted.sharded.iter().map(is_reused));
        self.led_where(accepted, |at, _, _| names[at])
    }

    pub(super) fn reuse_refusals(&self) -> impl Iterator<Item = String> + '_ {
        self.reused().map(|title| {
            format!(
                "{title} stays closed, because this directory holds the data of an earlier use of that name; to start it \
                 empty, stop its brokers and run `felix-uring log delete DIR --{title}` on each, or serve the old data \
                 with `felix-uring catalog accept`"
            )
        })
    }
}
