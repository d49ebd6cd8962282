//! Decides whether a data directory may be used with a catalog, at a start and at a reload alike.
//!
//! No I/O: the caller stores the [`Identity`], queries the peers and passes in the time.
//!
//! Invariants:
//! * CAT-1: a directory serves only the node and the cluster it was first used for.
//! * CAT-2: an accepted catalog maps no record key to a different shard, and no shard away from the nodes with its
//!   data.
//! * CAT-3: a broker with a new directory leads a shard that has no explicit assignment only after every other node has
//!   named it as the leader. Until then the shard is *withheld*, because any of those nodes may have its data.
//! * CAT-4: a lower retention limit, or the removal of a group from `keep_for`, applies only after it has been in the
//!   catalog for a whole grace period.
//! * CAT-5: once a peer remembers another directory of this broker, only an operator opens its unreplicated shards.
//! * CAT-6: only an operator opens a name that is declared again over the data of its earlier use.

mod cluster;
mod filling;
mod kept;
mod replaced;
mod retention;
mod reused;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::time::MonoTime;
use serde::{Deserialize, Serialize};

use super::declared::title_of;
use super::etcd::values::ClusterState;
use super::layout::{Layout, Pinned, Shape, ShardChange};
use super::queue::index_queues;
use super::transition::{faults, generation_fault, shard_fault};
use super::{Assignment, Catalog, CatalogError, Consistency, NodeInfo};

use cluster::ClusterIdentity;
pub use cluster::fingerprint;
pub use filling::Progress;
use kept::{KeptGroups, Removals};
use replaced::{Announcement, Standing};
pub use replaced::{DirectoryAnswer, PeerDirectories};
pub use retention::{Grace, Limits, Lowered};

/// The shards with a log in a data directory, and the highest generation each has accepted.
pub type Stored = BTreeMap<ShardId, Generation>;

/// The node, cluster and placement that a data directory was last used with. It is stored in the directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub node: String,
    cluster: ClusterIdentity,
    /// The broker no longer waits for its peers to confirm which shards it leads (CAT-3).
    pub joined: bool,
    /// `layout` comes from the catalog file with which the directory first started, and peers have not confirmed it.
    unconfirmed: bool,
    /// The catalog is in etcd. Catalog files are then refused: a file could name a leader that was since replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_on_etcd: bool,
    /// The placement in the last accepted catalog.
    pub layout: Layout,
    /// Streams and caches that were removed from the catalog while this directory had their data.
    removed: BTreeMap<String, Shape>,
    /// The retention limits in force, by stream.
    retention: BTreeMap<String, Limits>,
    /// The `keep_for` in force.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    keep_for: KeptGroups,
    #[serde(default)]
    standing: Standing,
    #[serde(default)]
    peers: PeerDirectories,
    /// Streams and caches whose only replica of a shard may be in another directory of this broker (CAT-5).
    #[serde(default)]
    missing: BTreeSet<String>,
    /// Streams and caches that stay closed because of the data of their earlier use (CAT-6).
    #[serde(default)]
    reused: BTreeSet<String>,
    /// `quorum` streams and caches that are served as `leader` until their first followers are filled.
    #[serde(default)]
    filling: BTreeSet<String>,
}

/// The groups for which the directory's broker keeps the records of the stream with this title.
pub fn kept_groups<'a>(identity: &'a Identity, title: &str) -> Option<&'a BTreeSet<String>> {
    identity.keep_for.get(title)
}

impl Identity {
    /// The limits in force for the stream with this title.
    pub fn retention_of(&self, title: &str) -> Option<Limits> {
        self.retention.get(title).copied()
    }

    /// Whether `change` may be the correction of a wrong first catalog. A new data directory may have started with a
    /// file that the other brokers refused, and must accept the corrected file for shards that it has not led.
    fn may_be_correction(&self, change: &ShardChange) -> bool {
        let leads = [change.was.leader(), change.is.leader()].contains(&self.node.as_str());
        let was_never_served = !self.joined && change.was.pinned == Pinned::Nothing;
        was_never_served || (self.unconfirmed && !leads && !change.is_drift)
    }

    /// Reports each stream or cache in `catalog` that was removed earlier and left its data in this directory.
    fn declared_again(&self, catalog: &Catalog) -> Vec<CatalogError> {
        let specs = catalog.sharded.iter();
        let again = specs.filter(|spec| self.removed.contains_key(&spec.title()));
        again
            .map(|spec| {
                let title = spec.title();
                let cause = format!(
                    "{title} was removed earlier, and this directory still holds its data"
                );
                let remedy = format!(
                    "to start it empty, stop its brokers and run `felix-uring log delete DIR --{title}` on each"
                );
                catalog.error(Some(spec.line), cause, remedy)
            })
            .collect()
    }
}

/// Checks each new catalog against one broker's data directory.
#[derive(Debug)]
pub struct Guard {
    node: String,
    authorities: BTreeSet<String>,
    identity: Option<Identity>,
    stored: Stored,
    grace: Grace,
    removals: Removals,
    /// Peers that have named this broker as the leader of every withheld shard of the accepted catalog.
    agreed: BTreeSet<String>,
    announcement: Announcement,
    targets: filling::Targets,
}

impl Guard {
    /// `authorities` are fingerprints of the peer CAs; `identity` and `stored` are what the directory holds.
    pub fn new(
        node: &str,
        authorities: BTreeSet<String>,
        mut identity: Option<Identity>,
        stored: Stored,
        grace: Grace,
    ) -> Self {
        if let Some(identity) = &mut identity {
            let on_disk: BTreeSet<String> = stored.keys().map(title_of).collect();
            identity.removed.retain(|title, _| on_disk.contains(title));
            identity.reused.retain(|title| on_disk.contains(title));
        }
        Self {
            node: node.to_owned(),
            authorities,
            identity,
            stored,
            grace,
            removals: Removals::default(),
            agreed: BTreeSet::new(),
            announcement: Announcement::default(),
            targets: filling::Targets::new(),
        }
    }

    /// The identity to store in the directory; `None` before the first catalog is accepted.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Why `next` must not be accepted; empty if it may.
    pub fn judge(&self, next: &Catalog) -> Vec<CatalogError> {
        let Some(known) = &self.identity else {
            return self.adoption_faults(next);
        };
        let mut errors = self.owner_faults(known, next);
        if known.is_on_etcd {
            let cause = "the data directory belongs to a cluster that runs on etcd";
            let remedy = "set catalog to its URL, or run `felix-uring cluster export` while this broker runs on it";
            errors.push(next.error(None, cause.into(), remedy.into()));
        }
        let mut before = known.layout.clone();
        for title in next.sharded.iter().map(|spec| spec.title()) {
            if let Some(shape) = known.removed.get(&title) {
                before.names.insert(title, shape.clone());
            }
        }
        errors.extend(faults(&before, next, &|change| {
            shard_fault(change, Some(&self.node)).filter(|_| !known.may_be_correction(change))
        }));
        let mut explained = known.declared_again(next);
        explained.retain(|note| errors.iter().any(|error| error.line == note.line));
        errors.extend(explained);
        errors
    }

    fn owner_faults(&self, known: &Identity, next: &Catalog) -> Vec<CatalogError> {
        let cluster = ClusterIdentity::of(next, &self.authorities);
        let mut errors = Vec::new();
        if known.node != self.node || known.cluster.is_other_than(&cluster) {
            let cause = format!(
                "the data directory belongs to {} of {}, but this broker is {} of {cluster}",
                known.node, known.cluster, self.node
            );
            errors.push(next.error(None, cause, "correct data-dir, node-id or catalog".into()));
        }
        errors
    }

    /// The reasons, if any, why the directory must not be used with `next`, the first catalog read from etcd.
    pub fn judge_first_view(&self, next: &Catalog) -> Vec<CatalogError> {
        let Some((known, view)) = self.identity.as_ref().zip(next.view()) else {
            return self.adoption_faults(next);
        };
        let mut errors = self.owner_faults(known, next);
        let mut before = known.layout.clone();
        for name in view.gone.keys() {
            before.names.remove(&title_of(&name.shard(0)));
        }
        let declared = Layout::of(next).names;
        let mut stored = self.stored.keys().map(title_of);
        if let Some(title) =
            stored.find(|title| before.names.contains_key(title) && !declared.contains_key(title))
        {
            let cause =
                format!("the data directory holds {title}, which this cluster does not know");
            let remedy = "correct data-dir or catalog; to move a cluster from a file to etcd, start its brokers with \
                the file again, and run `felix-uring cluster import` on an unused prefix, without `cluster init`";
            errors.push(next.error(None, cause, remedy.into()));
        }
        before.names.retain(|title, _| declared.contains_key(title));
        errors.extend(faults(&before, next, &generation_fault));
        errors
    }

    /// For a directory without an `Identity`: an error for each stored shard that is beyond the shard count in `next`,
    /// or that `next` gives to other nodes without changing the generation stored for that shard.
    fn adoption_faults(&self, next: &Catalog) -> Vec<CatalogError> {
        let layout = Layout::of(next);
        let fault = |(id, generation): (&ShardId, &Generation)| {
            let shards = &layout.names.get(&title_of(id))?.shards;
            let but = match shards.get(id.shard as usize) {
                None => format!("declares only {} shards", shards.len()),
                Some(is) if is.generation == generation.0 && !is.holds(&self.node) => {
                    format!(
                        "gives it to {is}, not to {}, at the same generation",
                        self.node
                    )
                }
                Some(_) => return None,
            };
            let cause = format!("the data directory holds {id}, but the catalog {but}");
            let remedy =
                "start once with the node-id and the catalog that the directory was last used with";
            Some(next.error(None, cause, remedy.into()))
        };
        self.stored.iter().filter_map(fault).collect()
    }

    /// Makes `next` the accepted catalog. Returns the streams whose retention it lowers, for which a grace period
    /// begins.
    pub fn accept(&mut self, next: &Catalog, now: MonoTime) -> Vec<Lowered> {
        let known = self.identity.get_or_insert_with(|| Identity {
            joined: !self.stored.is_empty(),
            unconfirmed: self.stored.is_empty(),
            standing: if self.stored.is_empty() {
                Standing::New
            } else {
                Standing::Established
            },
            ..Identity::default()
        });
        // In etcd, a name that is used again has new logs.
        let is_file = next.view().is_none();
        known.reused = if is_file {
            known.reused_in(next)
        } else {
            BTreeSet::new()
        };
        known.node.clone_from(&self.node);
        let name = next.cluster.clone().or(known.cluster.name.take());
        known.cluster = ClusterIdentity::of(next, &self.authorities);
        known.cluster.name = name;
        let before = std::mem::replace(&mut known.layout, Layout::of(next));
        known.unconfirmed &= !known.joined || before == known.layout;
        known.note_unreplicated(&before);
        known.filling = if is_file {
            known.filling_in(&before, next)
        } else {
            BTreeSet::new()
        };
        let cluster = next.view().and_then(|view| view.cluster.as_ref());
        known.is_on_etcd = cluster.is_some_and(|cluster| cluster.state == ClusterState::Running);
        if let Some(view) = next.view() {
            (known.joined, known.unconfirmed) = (true, false);
            known.standing = Standing::Established;
            // A catalog file may remove streams only if its generation exceeds `layout.generation`. Raise that field to
            // the highest shard generation, so that an old file cannot remove the streams that were created in etcd.
            let generations = view.shards.values().map(|state| state.generation.0);
            known.layout.generation = generations.fold(before.generation, u64::max);
        }
        let is_held = |shape: &Shape| shape.has_replica_on(&self.node);
        known
            .removed
            .extend(before.names.into_iter().filter(|(_, shape)| is_held(shape)));
        let is_declared = |title: &String| known.layout.names.contains_key(title);
        known.removed.retain(|title, _| !is_declared(title));
        let is_known = |title: &String| is_declared(title) || known.removed.contains_key(title);
        known.retention.retain(|title, _| is_known(title));
        known.keep_for.retain(|title, _| is_known(title));
        self.removals
            .on_catalog(next, &mut known.keep_for, self.grace.period, now);
        let lowered = self.grace.on_catalog(next, &mut known.retention, now);
        self.agreed.clear();
        self.join_if_agreed(next);
        self.establish_if_unopposed(next);
        lowered
    }

    /// Ends grace periods; returns the streams whose lower retention is in force from now on.
    pub fn on_time(&mut self, now: MonoTime) -> Vec<String> {
        let due = self.grace.take_due(now);
        let mut titles = BTreeSet::from_iter(due.iter().map(|(title, _)| title.clone()));
        if let Some(known) = &mut self.identity {
            known.retention.extend(due);
            titles.extend(self.removals.apply_due(&mut known.keep_for, now));
        }
        titles.into_iter().collect()
    }

    pub fn has_joined(&self) -> bool {
        self.identity.as_ref().is_some_and(|known| known.joined)
    }

    /// The shards that this broker leads, and that `is_wanted` by their name's index, their number and their assignment.
    fn led_where(
        &self,
        accepted: &Catalog,
        is_wanted: impl Fn(usize, u32, &Assignment) -> bool,
    ) -> Vec<ShardId> {
        let me = accepted.node_by_id(&self.node);
        let mut shards = Vec::new();
        for (at, spec) in accepted.sharded.iter().enumerate() {
            for (shard, assignment) in (0..).zip(&spec.assignments) {
                if Some(assignment.leader()) == me && is_wanted(at, shard, assignment) {
                    shards.push(spec.shard_id(shard));
                }
            }
        }
        shards
    }

    /// The shards whose placement the peers have yet to confirm (CAT-3).
    pub fn withheld(&self, accepted: &Catalog) -> Vec<ShardId> {
        if self.has_joined() {
            return Vec::new();
        }
        self.led_where(accepted, |at, shard, _| {
            !accepted.by_hand.contains_key(&(at, shard))
        })
    }

    /// The shards that stay closed because their records may be on another broker or disk.
    pub fn may_lack_records(&self, accepted: &Catalog) -> BTreeSet<ShardId> {
        let shards = self.withheld(accepted).into_iter();
        shards.chain(self.maybe_elsewhere(accepted)).collect()
    }

    /// Why shards stay closed until an operator acts, each reason with its remedy.
    pub fn refusals(&self, accepted: &Catalog) -> Vec<String> {
        let replacement = self.replacement_refusal(accepted).into_iter();
        replacement.chain(self.reuse_refusals()).collect()
    }

    /// The peers that have yet to name this broker as the leader of every withheld shard.
    pub fn awaited<'a>(&self, accepted: &'a Catalog) -> Vec<&'a NodeInfo> {
        let is_awaited =
            |id: &str| !self.has_joined() && id != self.node && !self.agreed.contains(id);
        let nodes = accepted.nodes.iter();
        nodes
            .filter(|node| is_awaited(node.node_id.as_str()))
            .collect()
    }

    /// Records that `peer` names this broker as the leader of every withheld shard.
    pub fn on_agreed(&mut self, accepted: &Catalog, peer: &str) {
        self.agreed.insert(peer.to_owned());
        self.join_if_agreed(accepted);
    }

    fn join_if_agreed(&mut self, accepted: &Catalog) {
        if self.has_joined() {
            return;
        }
        if self.awaited(accepted).is_empty() {
            self.join();
        } else if self.withheld(accepted).is_empty() {
            // No shard needs the peers' confirmation, so stop waiting for them. The layout stays unconfirmed.
            self.identity.get_or_insert_default().joined = true;
        }
    }

    /// An operator has overridden the guard, which opens every shard of the accepted catalog.
    pub fn on_override(&mut self) {
        self.join();
        self.accept_directory();
        self.identity.get_or_insert_default().reused.clear();
    }

    /// Treats the placement as confirmed, so that no shard is withheld any longer for lack of the peers' agreement.
    fn join(&mut self) {
        if let Some(known) = &mut self.identity {
            known.joined = true;
            known.unconfirmed = false;
        }
    }

    /// The catalog that the cores use: `accepted`, with the closed shards marked, and the retention limits, kept groups
    /// and consistency that apply now.
    pub fn in_force(&self, accepted: &Catalog) -> Catalog {
        let mut catalog = accepted.clone();
        catalog.withheld.extend(self.may_lack_records(accepted));
        catalog.withheld.extend(self.with_old_data(accepted));
        for spec in &mut catalog.sharded {
            let known = self.identity.as_ref();
            let title = spec.title();
            if known.is_some_and(|known| known.filling.contains(&title)) {
                spec.consistency = Consistency::Leader;
            }
            if let Some(groups) = known.and_then(|known| known.keep_for.get(&title)) {
                spec.removed_groups = groups - &spec.queue.keep_for;
                spec.queue.keep_for.extend(groups.iter().cloned());
            }
            if let Some(limits) = known.and_then(|known| known.retention.get(&title)) {
                spec.retention.bytes = limits.bytes;
                spec.retention.age = limits.age_s.map(Duration::from_secs);
            }
        }
        catalog.queue_index = index_queues(&catalog.sharded);
        catalog
    }
}
