//! The catalog of a simulated cluster: shards, assignments, and the files brokers read them from.
//!
//! Each version is a complete catalog file. The operator writes it to every broker, and each broker reads it after its
//! own delay, unless a newer version has replaced it by then. A generation of a shard has one leader for all time.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use felix_uring_catalog::policy::Quotas;
use felix_uring_catalog::queue::{FileKeys, QueueSettings};
use felix_uring_catalog::{
    Catalog, CatalogDraft, Consistency, DraftAssignment, DraftKey, DraftNode, DraftSharded,
    DraftTenant, core_of, parse_catalog,
};
use felix_uring_machines::replication::ReplicaView;
use felix_uring_protocol::ids::{Namespace, NodeId, ShardId, ShardKind, StreamName, TenantId};
use felix_uring_protocol::wire::internal::ShardRef;

use super::log::SimLog;
use super::workload::REVOCABLE;

/// Catalog files that the simulated operator installs by mistake get version numbers from this value up.
const WRONG: usize = 1 << 32;

/// The tenants that may own shards. Most runs have only the first.
pub(super) const TENANTS: [&str; 3] = ["t", "u", "v"];

/// Who leads and who follows, at one generation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub generation: u64,
    pub leader: usize,
    /// The replica set, including the leader.
    pub replicas: Vec<usize>,
}

/// A shard's consistency: whether a publish waits for the leader's disk or for a majority's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Acknowledge {
    Leader,
    Quorum,
}

#[derive(Debug, Clone)]
pub(crate) struct Shard {
    pub id: ShardId,
    pub acknowledge: Acknowledge,
}

impl Shard {
    pub(crate) fn is_cache(&self) -> bool {
        self.id.kind == ShardKind::Cache
    }

    /// The log that holds the shard's records or values, as opposed to its companion logs.
    pub(crate) fn main_log(&self) -> SimLog {
        match self.id.kind {
            ShardKind::Stream => SimLog::Stream,
            ShardKind::Cache => SimLog::Cache,
        }
    }
}

/// All versions of the catalog so far.
#[derive(Debug)]
pub(crate) struct SimCatalog {
    pub nodes: Vec<NodeId>,
    pub shards: Vec<Shard>,
    versions: Vec<Vec<Assignment>>,
    /// Files installed by mistake, numbered from [`WRONG`] on.
    wrong: Vec<Vec<Assignment>>,
    leaders: Vec<BTreeMap<u64, usize>>,
    parsed: BTreeMap<usize, Arc<Catalog>>,
    quotas: BTreeMap<&'static str, Quotas>,
    /// The first version that revokes the tokens of `REVOCABLE`.
    revoked_from: Option<usize>,
    /// The queue settings by shard, and by the first version that has them.
    queues: BTreeMap<(usize, usize), QueueSettings>,
}

impl SimCatalog {
    /// Version 0: every shard at generation 0.
    pub(crate) fn new(nodes: usize, shards: Vec<Shard>, first: Vec<Assignment>) -> Self {
        let name = |i: usize| NodeId::new(&format!("n{i}"));
        let leaders = first
            .iter()
            .map(|a| BTreeMap::from([(a.generation, a.leader)]))
            .collect();
        Self {
            nodes: (0..nodes).filter_map(|i| name(i).ok()).collect(),
            shards,
            versions: vec![first],
            wrong: Vec::new(),
            parsed: BTreeMap::new(),
            leaders,
            quotas: BTreeMap::new(),
            revoked_from: None,
            queues: BTreeMap::new(),
        }
    }

    pub(crate) fn newest(&self) -> usize {
        self.versions.len() - 1
    }

    pub(crate) fn assignment(&self, version: usize, shard: usize) -> &Assignment {
        &self.file(version)[shard]
    }

    /// The assignments of all shards in a version.
    pub(crate) fn file(&self, version: usize) -> &[Assignment] {
        match version.checked_sub(WRONG) {
            None => &self.versions[version],
            Some(at) => &self.wrong[at],
        }
    }

    /// Whether the version is a file that was installed by mistake.
    pub(crate) fn is_wrong(&self, version: usize) -> bool {
        version >= WRONG
    }

    /// Adds a file that is installed by mistake, and returns its version number.
    pub(crate) fn add_wrong(&mut self, file: Vec<Assignment>) -> usize {
        self.wrong.push(file);
        WRONG + self.wrong.len() - 1
    }

    pub(crate) fn current(&self, shard: usize) -> &Assignment {
        self.assignment(self.newest(), shard)
    }

    /// Whether the shard has followers. This never changes during a simulator run.
    pub(crate) fn is_replicated(&self, shard: usize) -> bool {
        self.current(shard).replicas.len() > 1
    }

    /// Whether acknowledgements and readers of the shard wait for its commit offset.
    pub(super) fn needs_majority(&self, shard: usize) -> bool {
        self.shards[shard].acknowledge == Acknowledge::Quorum && self.is_replicated(shard)
    }

    /// A version of the catalog, written as TOML and parsed as a broker parses it.
    pub(super) fn parsed(&mut self, version: usize) -> Arc<Catalog> {
        if !self.parsed.contains_key(&version) {
            let text = self.text(version);
            let no_files = &mut |_: &Path| Err(std::io::ErrorKind::NotFound.into());
            let parsed = parse_catalog(Path::new("catalog.toml"), &text, no_files);
            self.parsed.insert(version, parsed.expect("valid").into());
        }
        Arc::clone(&self.parsed[&version])
    }

    /// A draft has no fields for quotas, revocations and queue settings, so they are added to its TOML.
    fn text(&self, version: usize) -> String {
        let mut text = draft(self, version).to_toml().expect("a draft is TOML");
        for tenant in TENANTS {
            let id = format!("[[tenant]]\nid = \"{tenant}\"\n");
            let quotas = self.quotas.get(tenant).copied().unwrap_or_default();
            let mut policy = toml::to_string(&quotas).expect("quotas are TOML");
            if self.revoked_from.is_some_and(|from| version >= from) {
                policy += &format!("revoked = [{{ sub = \"{REVOCABLE}\", issued_before = 1 }}]\n");
            }
            text = text.replacen(&id, &(id.clone() + &policy), 1);
        }
        for (shard, Shard { id, .. }) in self.shards.iter().enumerate() {
            let (tenant, name) = (&id.tenant, &id.name);
            let table = format!(
                "[[stream]]\ntenant = \"{tenant}\"\nnamespace = \"ns\"\nname = \"{name}\"\n"
            );
            let keys = FileKeys::from(self.queue_at(version, shard));
            let keys = toml::to_string(&keys).expect("settings are TOML");
            assert!(keys.is_empty() || text.contains(&table), "{table}");
            text = text.replacen(&table, &(table.clone() + &keys), 1);
        }
        text
    }

    /// Sets a tenant's quotas in all versions. Call it before a broker starts.
    pub(super) fn set_quotas(&mut self, tenant: &'static str, quotas: Quotas) {
        self.quotas.insert(tenant, quotas);
    }

    /// Adds a version that revokes the tokens of `REVOCABLE`. Returns its number.
    pub(super) fn revoke(&mut self) -> usize {
        let version = self.repeat_newest();
        *self.revoked_from.insert(version)
    }

    /// Adds a version with the assignments of the newest. Returns its number.
    pub(super) fn repeat_newest(&mut self) -> usize {
        self.versions.push(self.versions[self.newest()].clone());
        self.newest()
    }

    /// Sets a stream's queue settings from `version` on.
    pub(super) fn set_queue(&mut self, version: usize, shard: usize, settings: QueueSettings) {
        self.queues.insert((shard, version), settings);
    }

    /// A stream's newest queue settings.
    pub(super) fn queue(&self, shard: usize) -> QueueSettings {
        self.queue_at(self.newest(), shard)
    }

    fn queue_at(&self, version: usize, shard: usize) -> QueueSettings {
        let latest = self.queues.range((shard, 0)..=(shard, version)).next_back();
        latest
            .map(|(_, settings)| settings.clone())
            .unwrap_or_default()
    }

    pub(super) fn replica_view(&self, version: usize, shard: usize) -> ReplicaView {
        let assignment = self.assignment(version, shard);
        let node = |at: &usize| self.nodes[*at].clone();
        ReplicaView {
            generation: felix_uring_protocol::ids::Generation(assignment.generation),
            leader: node(&assignment.leader),
            replicas: assignment
                .replicas
                .iter()
                .map(node)
                .collect::<Arc<[NodeId]>>(),
            consistency: match self.shards[shard].acknowledge {
                Acknowledge::Leader => Consistency::Leader,
                Acknowledge::Quorum => Consistency::Quorum,
            },
        }
    }

    /// The leader of a generation, if that generation has been assigned.
    pub(crate) fn leader_of(&self, shard: usize, generation: u64) -> Option<usize> {
        self.leaders[shard].get(&generation).copied()
    }

    /// Adds a version that gives one shard a new assignment at its next generation. Returns the
    /// version number.
    pub(crate) fn assign(&mut self, shard: usize, leader: usize, replicas: Vec<usize>) -> usize {
        let mut next = self.versions[self.newest()].clone();
        let generation = next[shard].generation + 1;
        next[shard] = Assignment {
            generation,
            leader,
            replicas,
        };
        self.leaders[shard].insert(generation, leader);
        self.versions.push(next);
        self.newest()
    }

    pub(super) fn index_of(&self, shard: &ShardId) -> usize {
        let index = self.shards.iter().position(|it| it.id == *shard);
        index.expect("a shard of the catalog")
    }

    pub(crate) fn node_by_name(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.as_str() == name)
    }

    /// The index of the shard that a broker-to-broker message names.
    pub(crate) fn shard_by_ref(&self, kind: ShardKind, shard: &ShardRef) -> Option<usize> {
        self.shards.iter().position(|s| {
            s.id.kind == kind
                && s.id.shard == shard.shard
                && shard.tenant == s.id.tenant.as_str()
                && shard.namespace == s.id.namespace.as_str()
                && shard.stream == s.id.name.as_str()
        })
    }
}

pub(super) fn node_index(node: impl ToString) -> usize {
    match &node.to_string()[..] {
        storage_uring::HistoryEntry::UNKNOWN_LEADER => UNKNOWN_NODE,
        name => name[1..].parse().expect("nodes are n0, n1, ..."),
    }
}

/// The index that stands for the unknown leader of an inherited generation.
pub(super) const UNKNOWN_NODE: usize = usize::MAX;

/// The only shard of a stream or cache, named so that the broker gives it to core `index % cores`.
pub(super) fn placed_shard(tenant: &str, kind: ShardKind, index: usize, cores: usize) -> ShardId {
    let named = |number| ShardId {
        tenant: TenantId::new(tenant).expect("a name"),
        name: StreamName::new(&format!("same-{number}")).expect("a name"),
        ..shard_id(kind, 0)
    };
    let mut on_core = (0..)
        .map(named)
        .filter(|id| usize::from(core_of(id, cores as u16).0) == index % cores);
    // Streams and caches use the same list of names, to test that a cache and a stream of one name are kept apart.
    let nth = usize::from(kind == ShardKind::Stream) * (index / cores);
    on_core.nth(nth).expect("names without end")
}

/// The id of shard `index` of the stream or cache `t/ns/same`.
pub(crate) fn shard_id(kind: ShardKind, index: u32) -> ShardId {
    let ok = "a literal that is a name";
    ShardId {
        kind,
        tenant: TenantId::new("t").expect(ok),
        namespace: Namespace::new("ns").expect(ok),
        name: StreamName::new("same").expect(ok),
        shard: index,
    }
}

pub(super) fn draft_node(node: usize) -> DraftNode {
    DraftNode {
        id: format!("n{node}"),
        client: format!("127.0.0.1:{}", 5001 + node),
        internal: format!("127.0.0.1:{}", 6001 + node),
    }
}

pub(super) fn draft_tenant(id: &str) -> DraftTenant {
    DraftTenant {
        id: id.to_string(),
        jwks_file: None,
        keys: vec![DraftKey {
            kid: "k".to_string(),
            x: super::workload::signing_key().x(),
        }],
    }
}

fn draft(catalog: &SimCatalog, version: usize) -> CatalogDraft {
    let owns_a_shard = |id: &&str| catalog.shards.iter().any(|it| it.id.tenant.as_str() == *id);
    let mut draft = CatalogDraft {
        nodes: (0..catalog.nodes.len()).map(draft_node).collect(),
        tenants: TENANTS
            .into_iter()
            .filter(owns_a_shard)
            .map(draft_tenant)
            .collect(),
        ..CatalogDraft::default()
    };
    for shard in 0..catalog.shards.len() {
        let id = &catalog.shards[shard].id;
        let assignment = catalog.assignment(version, shard);
        let sharded = DraftSharded {
            tenant: id.tenant.to_string(),
            namespace: id.namespace.to_string(),
            name: id.name.to_string(),
            shards: 1,
            replicas: assignment.replicas.len() as u16,
            consistency: Some(match catalog.shards[shard].acknowledge {
                Acknowledge::Leader => "leader".into(),
                Acknowledge::Quorum => "quorum".into(),
            }),
            ..DraftSharded::default()
        };
        let name = |node: &usize| catalog.nodes[*node].to_string();
        draft.assignments.push(DraftAssignment {
            kind: id.kind.word().to_string(),
            tenant: sharded.tenant.clone(),
            namespace: sharded.namespace.clone(),
            name: sharded.name.clone(),
            shard: 0,
            leader: name(&assignment.leader),
            replicas: assignment.replicas.iter().map(name).collect(),
            generation: Some(assignment.generation),
        });
        match id.kind {
            ShardKind::Stream => draft.streams.push(sharded),
            ShardKind::Cache => draft.caches.push(sharded),
        }
    }
    draft
}

#[cfg(test)]
mod tests {
    use felix_uring_catalog::check_transition;

    use super::*;

    #[test]
    fn a_version_is_a_file_that_its_successor_may_follow() {
        let shards = vec![
            Shard {
                id: shard_id(ShardKind::Stream, 0),
                acknowledge: Acknowledge::Quorum,
            },
            Shard {
                id: shard_id(ShardKind::Cache, 0),
                acknowledge: Acknowledge::Leader,
            },
        ];
        let held_by = |replicas: &[usize]| Assignment {
            generation: 0,
            leader: replicas[0],
            replicas: replicas.to_vec(),
        };
        let first = vec![held_by(&[0, 1, 2]), held_by(&[1, 2, 0])];
        let mut catalog = SimCatalog::new(4, shards, first);
        let next = catalog.assign(0, 2, vec![2, 0]);
        let (first, next) = (catalog.parsed(0), catalog.parsed(next));
        check_transition(&first, &next).expect("the leader may change with the generation");
        check_transition(&next, &first).expect_err("a generation may not go back");
    }
}
