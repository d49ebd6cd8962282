//! Writing a catalog file: used by the commands that set up a local cluster.

use serde::Serialize;

/// The unvalidated content of a catalog file. Empty lists, except `nodes`, are not written to the file.
#[derive(Debug, Clone, Default, Serialize)]
pub struct CatalogDraft {
    /// The generation of every shard that has none of its own.
    pub generation: u64,
    /// The brokers.
    #[serde(rename = "node")]
    pub nodes: Vec<DraftNode>,
    /// The tenants.
    #[serde(rename = "tenant", skip_serializing_if = "Vec::is_empty")]
    pub tenants: Vec<DraftTenant>,
    /// The streams.
    #[serde(rename = "stream", skip_serializing_if = "Vec::is_empty")]
    pub streams: Vec<DraftSharded>,
    /// The caches.
    #[serde(rename = "cache", skip_serializing_if = "Vec::is_empty")]
    pub caches: Vec<DraftSharded>,
    /// Assignments that override the automatic placement of single shards.
    #[serde(rename = "assignment", skip_serializing_if = "Vec::is_empty")]
    pub assignments: Vec<DraftAssignment>,
}

/// One broker.
#[derive(Debug, Clone, Serialize)]
pub struct DraftNode {
    /// Its id, a DNS name.
    pub id: String,
    /// Where clients reach it, `host:port`.
    pub client: String,
    /// Where brokers reach it, `host:port`.
    pub internal: String,
}

/// One tenant, with the public keys that verify its clients' tokens.
#[derive(Debug, Clone, Serialize)]
pub struct DraftTenant {
    /// Its id.
    pub id: String,
    /// The path of a JSON Web Key Set, relative to the catalog file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwks_file: Option<String>,
    /// Public keys that are listed in the catalog file itself, rather than in `jwks_file`.
    #[serde(rename = "key", skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<DraftKey>,
}

/// One public key.
#[derive(Debug, Clone, Serialize)]
pub struct DraftKey {
    /// The key id.
    pub kid: String,
    /// The Ed25519 public key in base64url.
    pub x: String,
}

/// One stream or cache. A field that is `None` is left out of the file, so its default applies.
#[derive(Debug, Clone, Default, Serialize)]
pub struct DraftSharded {
    /// The tenant.
    pub tenant: String,
    /// The namespace.
    pub namespace: String,
    /// The name.
    pub name: String,
    /// How many shards.
    pub shards: u32,
    /// How many nodes hold each shard.
    pub replicas: u16,
    /// How a record's key selects its shard: `modulo` or `jump_hash`; streams only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing: Option<String>,
    /// `leader` or `quorum`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consistency: Option<String>,
    /// Bytes a shard keeps at least; streams only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_bytes: Option<u64>,
    /// How long a shard keeps records at least: `90s`, `30m`, `12h` or `7d`; streams only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_age: Option<String>,
}

/// An explicit leader and replicas for one shard, in place of the automatic placement.
#[derive(Debug, Clone, Serialize)]
pub struct DraftAssignment {
    /// `stream` or `cache`.
    pub kind: String,
    /// The tenant.
    pub tenant: String,
    /// The namespace.
    pub namespace: String,
    /// The name of the shard's stream or cache.
    pub name: String,
    /// The shard's number, from 0.
    pub shard: u32,
    /// The node that takes writes.
    pub leader: String,
    /// Every node that holds the shard. If empty, the followers are chosen by rendezvous hashing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<String>,
    /// The shard's generation, if it overrides `CatalogDraft::generation`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
}

impl CatalogDraft {
    /// The text of the file.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(self)
    }
}
