//! A cluster's keys in etcd, decoded into typed values.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId, TenantId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::key::Key;
use super::nesting::is_nested;
use super::shard::{Replica, ShardState};
use super::store::{Entry, Revision};
use super::values::{
    Cluster, ClusterState, Gone, Holder, Intent, Live, Node, Spec, TenantKeys, decode,
};
use crate::HostPort;

/// A value and the revision of its last write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned<T> {
    pub value: Arc<T>,
    pub revision: Revision,
    pub text: Arc<str>,
}

impl<T> Deref for Versioned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// A view as a broker keeps it on disk: without the keys that expire with an etcd lease, such as registrations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub revision: Revision,
    pub entries: Vec<Entry>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// The view includes every change up to this revision.
    pub revision: Revision,
    pub cluster: Option<Versioned<Cluster>>,
    pub planner: Option<Versioned<Holder>>,
    pub nodes: BTreeMap<NodeId, Versioned<Node>>,
    pub live: BTreeMap<NodeId, Versioned<Live>>,
    pub claims: BTreeMap<NodeId, Versioned<Holder>>,
    pub tenants: BTreeMap<TenantId, Versioned<TenantKeys>>,
    pub specs: BTreeMap<Name, Versioned<Spec>>,
    pub gone: BTreeMap<Name, Versioned<Gone>>,
    /// The removed streams and caches in `gone` that some brokers may still be serving.
    pub fenced_names: BTreeSet<Name>,
    pub shards: BTreeMap<ShardId, Versioned<ShardState>>,
    /// Keys whose values cannot be decoded, and why. The view keeps each one's last readable value and revision, so a
    /// write to it expects an outdated revision and fails.
    pub unreadable: BTreeMap<Key, String>,
}

/// What a change of the view means for the broker's cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    None,
    /// The cores need a new catalog.
    Routes,
    /// The same, and a shard is closed until they have it.
    NewLeader,
}

fn read<T: DeserializeOwned>(entry: &Entry) -> Result<Option<Versioned<T>>, String> {
    let Some(text) = entry.value.clone() else {
        return Ok(None);
    };
    let value = Arc::new(decode(&text)?);
    Ok(Some(Versioned {
        value,
        revision: entry.revision,
        text,
    }))
}

fn set<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, key: &K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    };
}

fn entries<'a, K: Clone, T>(
    map: &'a BTreeMap<K, Versioned<T>>,
    key: fn(K) -> Key,
) -> impl Iterator<Item = Entry> + 'a {
    map.iter()
        .map(move |(id, value)| entry(&key(id.clone()), value))
}

fn entry<T>(key: &Key, value: &Versioned<T>) -> Entry {
    Entry {
        key: key.to_string(),
        value: Some(Arc::clone(&value.text)),
        revision: value.revision,
    }
}

impl View {
    pub fn of(snapshot: &Snapshot) -> Self {
        let mut view = Self {
            revision: snapshot.revision,
            ..Self::default()
        };
        for entry in &snapshot.entries {
            view.apply(entry);
        }
        view
    }

    /// Clones the view into an `Arc`.
    pub fn shared(&self) -> Arc<Self> {
        Arc::new(self.clone())
    }

    pub fn snapshot(&self) -> Snapshot {
        let cluster = self.cluster.iter().map(|value| entry(&Key::Cluster, value));
        let entries = cluster
            .chain(entries(&self.nodes, Key::Node))
            .chain(entries(&self.tenants, Key::Tenant))
            .chain(entries(&self.specs, Key::Spec))
            .chain(entries(&self.gone, Key::Gone))
            .chain(entries(&self.shards, Key::Shard));
        Snapshot {
            revision: self.revision,
            entries: entries.collect(),
        }
    }

    /// Applies a change unless a newer one of that key is known. Returns whether the change affects the broker's cores,
    /// which must then be sent an updated catalog.
    pub fn apply(&mut self, entry: &Entry) -> bool {
        self.apply_with_effect(entry) != Effect::None
    }

    pub(super) fn apply_with_effect(&mut self, entry: &Entry) -> Effect {
        let Some(key) = Key::parse(&entry.key) else {
            return Effect::None;
        };
        let known = self.revision_of(&key);
        if entry.revision <= known || (known == 0 && is_nested(&key, entry)) {
            return Effect::None;
        }
        let taken = self.take(&key, entry);
        set(&mut self.unreadable, &key, taken.clone().err());
        taken.unwrap_or(Effect::Routes)
    }

    /// Whether some shard of `earlier` has another leader in this view.
    pub(super) fn has_other_leaders_than(&self, earlier: &Self) -> bool {
        let mut shards = self.shards.iter();
        shards.any(|(id, state)| earlier.is_new_leader(id, state))
    }

    fn is_new_leader(&self, id: &ShardId, next: &ShardState) -> bool {
        let known = self.shards.get(id);
        known.is_some_and(|known| known.leader.node != next.leader.node)
    }

    fn take(&mut self, key: &Key, entry: &Entry) -> Result<Effect, String> {
        let mut affects_cores = !matches!(key, Key::Planner | Key::Claim(_));
        let mut has_new_leader = false;
        match key {
            Key::Cluster => self.cluster = read(entry)?,
            Key::Planner => self.planner = read(entry)?,
            Key::Claim(id) => set(&mut self.claims, id, read(entry)?),
            Key::Tenant(id) => set(&mut self.tenants, id, read(entry)?),
            Key::Spec(name) => set(&mut self.specs, name, read(entry)?),
            Key::Gone(name) => {
                let gone = read::<Gone>(entry)?;
                match gone.as_ref().is_some_and(|gone| gone.fence.is_some()) {
                    true => self.fenced_names.insert(name.clone()),
                    false => self.fenced_names.remove(name),
                };
                set(&mut self.gone, name, gone);
            }
            Key::Node(id) => {
                let node = read::<Node>(entry)?;
                if let Some(Err(error)) = node.as_ref().map(|node| HostPort::parse(&node.internal))
                {
                    return Err(format!(
                        "has an internal address that {error}; delete it and restart that broker"
                    ));
                }
                set(&mut self.nodes, id, node);
            }
            Key::Live(id) => {
                let live = read::<Live>(entry)?;
                fn role(live: &Versioned<Live>) -> impl PartialEq + '_ {
                    let disks = &live.disks;
                    (
                        live.process,
                        live.stopping,
                        &disks.full_cores,
                        &disks.slow_cores,
                        &disks.stalled_cores,
                        &disks.damaged,
                    )
                }
                affects_cores = live.as_ref().map(role) != self.live.get(id).map(role);
                set(&mut self.live, id, live);
            }
            Key::Shard(id) => {
                let state = read::<ShardState>(entry)?;
                if let Some(state) = &state {
                    state.check()?;
                    has_new_leader = self.is_new_leader(id, state);
                    affects_cores = !self
                        .shards
                        .get(id)
                        .is_some_and(|old| old.is_same_assignment(state));
                }
                set(&mut self.shards, id, state);
            }
        }
        Ok(match (affects_cores, has_new_leader) {
            (false, _) => Effect::None,
            (true, false) => Effect::Routes,
            (true, true) => Effect::NewLeader,
        })
    }

    /// The revision of `key`'s last write, on which the next write is made conditional; 0 if the key is absent.
    pub fn revision_of(&self, key: &Key) -> Revision {
        fn of<T>(value: Option<&Versioned<T>>) -> Revision {
            value.map_or(0, |value| value.revision)
        }
        match key {
            Key::Cluster => of(self.cluster.as_ref()),
            Key::Planner => of(self.planner.as_ref()),
            Key::Node(id) => of(self.nodes.get(id)),
            Key::Live(id) => of(self.live.get(id)),
            Key::Claim(id) => of(self.claims.get(id)),
            Key::Tenant(id) => of(self.tenants.get(id)),
            Key::Spec(name) => of(self.specs.get(name)),
            Key::Gone(name) => of(self.gone.get(name)),
            Key::Shard(id) => of(self.shards.get(id)),
        }
    }

    /// The highest revision among the view's keys, leaving out those that expire with an etcd lease. Unlike
    /// [`Self::revision`], it does not rise when other users of the same etcd write their keys.
    pub fn last_change(&self) -> Revision {
        fn newest<K, T>(map: &BTreeMap<K, Versioned<T>>) -> Revision {
            map.values().map(|it| it.revision).max().unwrap_or(0)
        }
        let of_names = newest(&self.specs).max(newest(&self.gone));
        let others = newest(&self.nodes).max(newest(&self.tenants));
        (of_names.max(others).max(newest(&self.shards))).max(self.revision_of(&Key::Cluster))
    }

    pub fn is_writable(&self, shard: &ShardId) -> bool {
        self.unreadable.is_empty() || !self.unreadable.contains_key(&Key::Shard(shard.clone()))
    }

    pub fn shards_of(
        &self,
        name: &Name,
    ) -> impl Iterator<Item = (&ShardId, &Versioned<ShardState>)> + use<'_> {
        self.shards.range(name.shard(0)..=name.shard(u32::MAX))
    }

    /// A factor that grows with the number of shards. Work that visits all shards runs this many times less often.
    pub fn scale(&self) -> u32 {
        1 + (self.shards.len() / 1000).min(39) as u32
    }

    pub fn is_running(&self) -> bool {
        self.cluster
            .as_ref()
            .is_some_and(|cluster| cluster.state == ClusterState::Running)
    }

    /// Whether the broker is known to be down. During a migration between a catalog file and etcd, a missing
    /// registration does not show that, since brokers that read the file never register.
    pub fn is_absent(&self, node: &NodeId) -> bool {
        self.is_running() && !self.live.contains_key(node)
    }

    /// Whether the broker is registered, and not draining, stopping or being decommissioned.
    pub fn is_active(&self, node: &NodeId) -> bool {
        self.live.get(node).is_some_and(|live| !live.stopping)
            && self
                .nodes
                .get(node)
                .is_some_and(|node| node.intent == Intent::Active)
    }

    /// Pairs `node` with the storage id of the data directory with which it last registered.
    pub fn replica(&self, node: &NodeId) -> Replica {
        Replica {
            node: node.clone(),
            storage: self.nodes.get(node).and_then(|node| node.storage),
        }
    }

    /// Whether the replica's broker is registered, and with the storage id that `replica` names.
    pub fn is_present(&self, replica: &Replica) -> bool {
        self.live
            .get(&replica.node)
            .is_some_and(|live| Some(live.storage) == replica.storage)
    }

    /// Whether either broker reports that the other does not answer.
    pub fn is_cut(&self, a: &NodeId, b: &NodeId) -> bool {
        let suspects = |by, of| {
            self.live
                .get::<NodeId>(by)
                .is_some_and(|live| live.suspects.contains_key::<NodeId>(of))
        };
        suspects(a, b) || suspects(b, a)
    }

    /// The elected planner, unless its process has lost its registration.
    pub fn planner(&self) -> Option<&Holder> {
        let holder = self.planner.as_deref()?;
        (self.live.get(&holder.node)?.process == holder.process).then_some(holder)
    }

    /// Whether this view lacks a write that `earlier` has, as after etcd was restored from a backup. Both must be of
    /// the same cluster epoch.
    pub(super) fn has_lost_writes_of(&self, earlier: &Self) -> bool {
        let is_lost = |key: Key, revision| {
            self.revision_of(&key) < revision && !self.unreadable.contains_key(&key)
        };
        let is_removed = |name: &Name, revision| {
            self.gone
                .get(name)
                .is_some_and(|gone| gone.revision > revision)
        };
        let is_older = |id, state: &ShardState| {
            self.shards
                .get::<ShardId>(id)
                .is_some_and(|now| now.generation < state.generation)
        };
        let is_reverted = |key: Key| self.revision_of(&key) < earlier.revision_of(&key);
        // If this view has a key that predates `earlier`, but `earlier` lacks it, then the key's deletion was lost.
        let is_revived =
            |key: Key| earlier.revision_of(&key) == 0 && self.revision_of(&key) <= earlier.revision;
        let mut tenants = self.tenants.keys().cloned().map(Key::Tenant);
        let nodes = self.nodes.keys().cloned().map(Key::Node);
        if nodes
            .chain(tenants.clone())
            .chain([Key::Cluster])
            .any(is_reverted)
            || tenants.any(is_revived)
        {
            return true;
        }
        earlier.shards.iter().any(|(id, state)| {
            // A lower generation does not show a lost write if, in `earlier`, the name was removed and in its grace
            // period: its old shard states were still stored, and a new use of the name may start below their
            // generations.
            (is_older(id, state) && !earlier.is_kept(&Name::of(id)))
                || (is_lost(Key::Shard(id.clone()), state.revision)
                    && !is_removed(&Name::of(id), state.revision))
        }) || earlier.specs.iter().any(|(name, spec)| {
            is_lost(Key::Spec(name.clone()), spec.revision) && !is_removed(name, spec.revision)
        }) || earlier
            .gone
            .iter()
            .any(|(name, gone)| is_lost(Key::Gone(name.clone()), gone.revision))
    }

    /// For each key that has become unreadable, keeps its value from `earlier`.
    pub(super) fn inherit_unreadable(&mut self, earlier: &Self) {
        if self.unreadable.is_empty() {
            return;
        }
        for entry in earlier.snapshot().entries {
            if let Some(key) =
                Key::parse(&entry.key).filter(|key| self.unreadable.contains_key(key))
            {
                // This cannot fail: `earlier` has decoded the same entry.
                let _ = self.take(&key, &entry);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_brings_token_keys_back_is_a_loss() {
        let view = |revision, written_at: Option<u64>| {
            let tenant = written_at.map(|revision| Entry {
                key: "tenant/t".into(),
                value: Some(r#"{"v":1,"keys":[]}"#.into()),
                revision,
            });
            View::of(&Snapshot {
                revision,
                entries: tenant.into_iter().collect(),
            })
        };
        for (seen, found, is_loss) in [
            (Some(8), Some(5), true),
            (None, Some(5), true),
            (Some(8), Some(8), false),
            (None, Some(11), false),
            (Some(8), None, false),
        ] {
            assert_eq!(
                view(1000, found).has_lost_writes_of(&view(10, seen)),
                is_loss,
                "{seen:?} {found:?}"
            );
        }
    }
}
