//! Parses the text of a catalog file into a [`Catalog`], collecting all errors instead of stopping at the first.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use felix_uring_protocol::host_port::HostPort;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NameError, NodeId, ShardKind, TenantId};

use super::NameMap;
use super::assignments::{place, read_assignments};
use super::declared::{Declared, MAX_GENERATION, read_sharded};
use super::document::{Document, parse};
use super::etcd::import::WrittenKeys;
use super::fault::{CatalogErrors, Faults};
use super::issuer_options::KeyFiles;
use super::jwks::{decode_x, parse_jwks};
use super::model::{Catalog, NodeIdx, NodeInfo, Tenant, TenantKey};
use super::names::{named, plain};
use super::policy::{TenantPolicy, read_policy};
use super::queue::index_queues;
use super::section::{Located, Section};
use super::trust::read_trust;

/// The maximum number of nodes in a cluster.
pub(super) const MAX_NODES: usize = 1024;
/// The most token verification keys of one tenant. A token without a matching key id is checked against every key.
pub const MAX_KEYS_PER_TENANT: usize = 16;
/// The maximum number of shards in the whole catalog.
pub(super) const MAX_SHARDS_IN_ALL: u64 = 1_000_000;

/// Parses `text`, the content of the catalog file `path`. A tenant's `jwks_file` is relative to the directory of `path`
/// and is read through `read`, so that the caller controls all disk access.
pub fn parse_catalog(
    path: &Path,
    text: &str,
    read: &mut dyn FnMut(&Path) -> std::io::Result<String>,
) -> Result<Catalog, CatalogErrors> {
    parse_for(&mut Purpose::Serving, path, text, read)
}

pub(super) enum Purpose<'a> {
    Serving,
    /// Tenants, streams and caches for a cluster on etcd, which has its own nodes and placement.
    Declaring(&'a mut WrittenKeys),
}

pub(super) fn parse_for(
    purpose: &mut Purpose,
    path: &Path,
    text: &str,
    read: &mut dyn FnMut(&Path) -> std::io::Result<String>,
) -> Result<Catalog, CatalogErrors> {
    let mut faults = Faults::new(path, "");
    let document = Document::split(text, &mut faults);
    let mut catalog = None;
    if faults.is_empty() {
        faults.within(&document.rest, 0, |faults| {
            if let Some(table) = parse(&document.rest, faults) {
                let mut root = Section::new("the catalog", 1, &table);
                catalog = Some(read_root(purpose, &document, &mut root, path, faults, read));
                root.finish(faults);
            }
        });
    }
    catalog
        .filter(|_| faults.is_empty())
        .ok_or_else(|| faults.into_errors())
}

fn read_root(
    purpose: &mut Purpose,
    document: &Document,
    root: &mut Section,
    path: &Path,
    faults: &mut Faults,
    read: &mut dyn FnMut(&Path) -> std::io::Result<String>,
) -> Catalog {
    let default_generation = root
        .number(faults, "generation", 0..=MAX_GENERATION)
        .map_or(0, |found| found.value);
    let cluster = root.text(faults, "cluster");
    if let Some(blank) = cluster.as_ref().filter(|name| name.value.trim().is_empty()) {
        faults.at(
            blank.line,
            "cluster is empty",
            "give the cluster a name of its own",
        );
    }
    let (nodes, node_index) = read_nodes(purpose, root, faults);
    let mut policies = NameMap::default();
    let (tenants, tenant_index) = read_tenants(purpose, root, path, faults, read, &mut policies);
    let mut declared: Vec<Declared> = Vec::new();
    let mut names = HashMap::new();
    for (kind, title) in [
        (ShardKind::Stream, "[[stream]]"),
        (ShardKind::Cache, "[[cache]]"),
    ] {
        document.visit(root, faults, title, |section, faults| {
            let keys = section.keys();
            let Some(read) = read_sharded(section, kind, faults) else {
                return;
            };
            let spec = &read.spec;
            if let Purpose::Declaring(written) = purpose {
                written.sharded.insert(Name::of(&spec.shard_id(0)), keys);
            }
            if !tenant_index.contains_key(&spec.tenant) {
                let cause = format!("{} names tenant {:?}", spec.title(), spec.tenant.as_str());
                faults.at(spec.line, cause, "add a [[tenant]] with that id");
            }
            if usize::from(spec.replicas) > nodes.len() && !nodes.is_empty() {
                let cause = format!("{} has {} replicas", spec.title(), spec.replicas);
                let remedy = format!("use at most {}, the number of nodes", nodes.len());
                faults.at(spec.line, cause, remedy);
            }
            if let Some(first) = names.insert(spec.shard_id(0), declared.len()) {
                let line = declared[first].spec.line;
                let cause = format!("{} is declared again", spec.title());
                faults.at(
                    spec.line,
                    cause,
                    format!("remove it or the one on line {line}"),
                );
            }
            declared.push(read);
        });
    }
    let total: u64 = declared.iter().map(|spec| u64::from(spec.shards)).sum();
    let by_hand = read_assignments(document, root, faults, &declared, &names, &node_index);
    let sharded = if total > MAX_SHARDS_IN_ALL {
        faults.whole(
            format!("the catalog has {total} shards"),
            format!("use at most {MAX_SHARDS_IN_ALL}"),
        );
        Vec::new()
    } else if matches!(purpose, Purpose::Declaring(_)) {
        declared.into_iter().map(Declared::unplaced).collect()
    } else if faults.is_empty() {
        place(declared, &nodes, &by_hand, default_generation)
    } else {
        Vec::new()
    };
    Catalog {
        generation: Generation(default_generation),
        source: path.to_path_buf(),
        nodes,
        node_index,
        tenants,
        tenant_index,
        policies,
        queue_index: index_queues(&sharded),
        sharded,
        cluster: cluster.map(|name| name.value.to_owned()),
        by_hand,
        view: None,
        withheld: HashSet::new(),
        is_stopping: false,
        is_store_away: false,
    }
}

fn address(faults: &mut Faults, text: Option<Located<&str>>) -> Option<Located<HostPort>> {
    let text = text?;
    match HostPort::parse(text.value) {
        Ok(value) => Some(Located {
            value,
            line: text.line,
        }),
        Err(why) => {
            faults.at(
                text.line,
                format!("address {:?} {why}", text.value),
                "write host:port as others dial it, for example \"10.0.0.1:5000\"",
            );
            None
        }
    }
}

fn read_nodes(
    purpose: &Purpose,
    root: &mut Section,
    faults: &mut Faults,
) -> (Vec<NodeInfo>, NameMap<NodeId, NodeIdx>) {
    let mut nodes: Vec<NodeInfo> = Vec::new();
    let mut index = NameMap::default();
    let mut addresses: HashMap<HostPort, u32> = HashMap::new();
    let sections = root.tables(faults, "node", "[[node]]");
    if sections.is_empty() && matches!(purpose, Purpose::Serving) {
        faults.whole("there is no [[node]]", "add one for every broker");
    }
    if sections.len() > MAX_NODES {
        let cause = format!("there are {} nodes", sections.len());
        faults.whole(cause, format!("use at most {MAX_NODES}"));
        return (nodes, index);
    }
    for mut section in sections {
        let text = section.required_text(faults, "id", "\"broker-1\"");
        let id = named(faults, text, node_id);
        let text = section.required_text(faults, "client", "\"10.0.0.1:5000\"");
        let client = address(faults, text);
        let text = section.required_text(faults, "internal", "\"10.0.0.1:5001\"");
        let internal = address(faults, text);
        let line = section.line;
        section.finish(faults);
        for found in [&client, &internal].into_iter().flatten() {
            if let Some(first) = addresses.insert(found.value.clone(), found.line) {
                let cause = format!("address {} is used twice", found.value);
                let remedy = format!("give each listener its own; the other is on line {first}");
                faults.at(found.line, cause, remedy);
            }
        }
        let (Some(node_id), Some(client), Some(internal)) = (id, client, internal) else {
            continue;
        };
        if index.contains_key(&node_id) {
            let cause = format!("node {:?} is declared again", node_id.as_str());
            faults.at(line, cause, "give every node its own id");
            continue;
        }
        index.insert(node_id.clone(), NodeIdx(nodes.len() as u16));
        nodes.push(NodeInfo {
            node_id,
            client_addr: Arc::from(client.value.to_string()),
            internal_addr: internal.value,
        });
    }
    (nodes, index)
}

/// Parses a node id. IP addresses are refused: TLS would never match one against a certificate's DNS name.
fn node_id(text: &str) -> Result<NodeId, NameError> {
    if text.parse::<std::net::IpAddr>().is_ok() {
        return Err(NameError::NotDns {
            value: text.to_string(),
        });
    }
    NodeId::new(text)
}

fn read_tenants(
    purpose: &mut Purpose,
    root: &mut Section,
    path: &Path,
    faults: &mut Faults,
    read: &mut dyn FnMut(&Path) -> std::io::Result<String>,
    policies: &mut NameMap<TenantId, TenantPolicy>,
) -> (Vec<Tenant>, HashMap<TenantId, usize>) {
    let mut tenants: Vec<Tenant> = Vec::new();
    let mut index = HashMap::new();
    for mut section in root.tables(faults, "tenant", "[[tenant]]") {
        let text = section.required_text(faults, "id", "\"t1\"");
        let id = plain(faults, text, TenantId::new);
        if let (Purpose::Declaring(written), Some(id)) = (&mut *purpose, &id) {
            written.tenants.insert(id.clone(), section.keys());
        }
        let line = section.line;
        let name = id.as_ref().map_or("", TenantId::as_str);
        let mut files = KeyFiles {
            catalog: path,
            read: &mut *read,
        };
        let (trust, options) = read_trust(&mut section, name, &mut files, faults);
        let policy = read_policy(&mut section, trust, options, faults);
        let keys = read_keys(&mut section, &policy, path, faults, read);
        section.finish(faults);
        let Some(id) = id else { continue };
        if index.contains_key(&id) {
            let cause = format!("tenant {:?} is declared again", id.as_str());
            faults.at(line, cause, "keep one of them, with all keys");
            continue;
        }
        if policy != TenantPolicy::default() {
            policies.insert(id.clone(), policy);
        }
        index.insert(id.clone(), tenants.len());
        tenants.push(Tenant { id, keys });
    }
    (tenants, index)
}

fn read_keys(
    tenant: &mut Section,
    policy: &TenantPolicy,
    path: &Path,
    faults: &mut Faults,
    read: &mut dyn FnMut(&Path) -> std::io::Result<String>,
) -> Vec<TenantKey> {
    let faults_before = faults.count();
    let mut keys: Vec<(TenantKey, u32)> = Vec::new();
    for mut section in tenant.tables(faults, "key", "[[tenant.key]]") {
        let kid = section.required_text(faults, "kid", "\"k1\"");
        let x = section.required_text(faults, "x", "\"<base64url, 32 bytes>\"");
        let line = section.line;
        section.finish(faults);
        let (Some(kid), Some(x)) = (kid, x) else {
            continue;
        };
        match decode_x(x.value) {
            Some(bytes) => {
                let kid = kid.value.to_string();
                keys.push((TenantKey { kid, x: bytes }, line));
            }
            None => faults.at(
                x.line,
                "x is not a public key",
                "write the 32 bytes of the Ed25519 public key in base64url without padding",
            ),
        }
    }
    if let Some(file) = tenant.text(faults, "jwks_file") {
        let full = path.parent().unwrap_or(Path::new("")).join(file.value);
        let parsed = read(&full)
            .map_err(|error| format!("cannot be read: {error}"))
            .and_then(|json| parse_jwks(&json).map_err(|error| error.to_string()));
        match parsed {
            Ok(list) => keys.extend(list.into_iter().map(|key| (key, file.line))),
            Err(why) => faults.at(
                file.line,
                format!("jwks_file {} {why}", full.display()),
                "name a readable file with at least one Ed25519 key",
            ),
        }
    }
    if keys.is_empty() && policy.trust.is_empty() && faults_before == faults.count() {
        faults.at(
            tenant.line,
            "[[tenant]] has no key, so no token of it can ever verify",
            "add [[tenant.key]] or jwks_file, or else jwks_url or [[tenant.issuer]]",
        );
    }
    if keys.len() > MAX_KEYS_PER_TENANT {
        let cause = format!("[[tenant]] has {} keys", keys.len());
        faults.at(
            tenant.line,
            cause,
            format!("use at most {MAX_KEYS_PER_TENANT}"),
        );
    }
    for (at, (key, line)) in keys.iter().enumerate() {
        // Empty key ids may repeat: a JWKS file may omit key ids, and a token is then checked against every key.
        if !key.kid.is_empty() && keys[..at].iter().any(|(other, _)| other.kid == key.kid) {
            let cause = format!("key id {:?} is used twice", key.kid);
            faults.at(*line, cause, "give every key its own kid");
        }
    }
    keys.into_iter().map(|(key, _)| key).collect()
}
