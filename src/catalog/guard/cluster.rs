//! Decides whether two catalogs belong to different clusters.
//!
//! If both catalogs name their cluster, the names decide. Otherwise peer CAs, token keys and addresses are compared.
//! Each of those may be replaced over time, so the catalogs belong to different clusters only if they have no CA, key
//! or address in common.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Catalog, TenantKey};

/// The first eight bytes of the SHA-256, in hex.
pub fn fingerprint(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    let head = digest.as_ref().iter().take(8);
    format!(
        "{:016x}",
        head.fold(0, |all, byte| all << 8 | u64::from(*byte))
    )
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterIdentity {
    pub name: Option<String>,
    authorities: BTreeSet<String>,
    token_keys: BTreeSet<String>,
    addresses: BTreeSet<String>,
}

impl ClusterIdentity {
    /// `authorities` are fingerprints of the peer CAs.
    pub(super) fn of(catalog: &Catalog, authorities: &BTreeSet<String>) -> Self {
        let keys = catalog.tenants.iter().flat_map(|tenant| &tenant.keys);
        let nodes = catalog.nodes.iter();
        Self {
            name: catalog.cluster.clone(),
            authorities: authorities.clone(),
            token_keys: keys.map(|key| fingerprint(&key.x)).collect(),
            addresses: nodes.map(|node| node.internal_addr.to_string()).collect(),
        }
    }

    /// Whether a tenant has keys, and no tenant of this cluster had any of them.
    pub(super) fn knows_none_of(&self, keys: &[TenantKey]) -> bool {
        let is_known = |key: &TenantKey| self.token_keys.contains(&fingerprint(&key.x));
        !keys.is_empty() && !keys.iter().any(is_known)
    }

    pub(super) fn is_other_than(&self, other: &Self) -> bool {
        if let (Some(ours), Some(theirs)) = (&self.name, &other.name) {
            return ours != theirs;
        }
        let pairs = self.traits().into_iter().zip(other.traits());
        let differ: Vec<bool> = pairs
            .filter(|((_, ours), (_, theirs))| !ours.is_empty() && !theirs.is_empty())
            .map(|((_, ours), (_, theirs))| ours.is_disjoint(theirs))
            .collect();
        differ.len() > 1 && differ.iter().all(|differs| *differs)
    }

    fn traits(&self) -> [(&str, &BTreeSet<String>); 3] {
        [
            ("peer CA", &self.authorities),
            ("token key", &self.token_keys),
            ("a broker at", &self.addresses),
        ]
    }
}

impl fmt::Display for ClusterIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = &self.name {
            return write!(f, "cluster {name:?}");
        }
        let traits = self.traits().into_iter();
        let shown = traits.filter_map(|(what, all)| Some(format!("{what} {}", all.first()?)));
        write!(
            f,
            "an unnamed cluster ({})",
            shown.collect::<Vec<_>>().join(", ")
        )
    }
}
