//! Requests to the key-value store (etcd), and its answers. Keys are relative to the cluster's prefix.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::key::Key;
use super::values::encode;

/// The most `Step`s in one transaction. etcd allows 128 for the number of steps plus the number of operations in the
/// largest step.
pub const MAX_STEPS: usize = 100;
/// The most bytes of `Step`s in one transaction, well below the 1.5 MiB that etcd allows.
const MAX_BYTES: usize = 1 << 20;
/// The bytes added to each key in size estimates, for the cluster's prefix and the protobuf framing.
const KEY_OVERHEAD_BYTES: usize = 512;
/// The most keys that one `Request::Page` reads.
pub const PAGE_KEYS: usize = 1000;

/// etcd's write counter. A key that does not exist has revision 0.
pub type Revision = u64;
pub type LeaseId = i64;

/// A key, with the value and revision of its last write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub key: String,
    /// `None`: deleted or absent.
    #[serde(serialize_with = "write_text", deserialize_with = "read_text")]
    pub value: Option<Arc<str>>,
    pub revision: Revision,
}

impl Entry {
    pub fn absent(key: &str, revision: Revision) -> Self {
        Self {
            key: key.into(),
            value: None,
            revision,
        }
    }
}

fn write_text<S: serde::Serializer>(text: &Option<Arc<str>>, to: S) -> Result<S::Ok, S::Error> {
    text.as_deref().serialize(to)
}

fn read_text<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Arc<str>>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.map(Arc::from))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Put {
        key: String,
        value: Arc<str>,
        lease: Option<LeaseId>,
    },
    Delete(String),
    DeletePrefix(String),
}

impl Change {
    pub fn put(key: &Key, value: &impl Serialize, lease: Option<LeaseId>) -> Self {
        Self::Put {
            key: key.to_string(),
            value: encode(value),
            lease,
        }
    }
}

/// Changes that are applied atomically, and only if every key in `unchanged` still has its expected revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The keys to compare, each with its expected revision. Never empty.
    pub unchanged: Vec<(String, Revision)>,
    pub changes: Vec<Change>,
}

impl Step {
    pub fn new(key: &Key, read_at: Revision, change: Change) -> Self {
        Self {
            unchanged: vec![(key.to_string(), read_at)],
            changes: vec![change],
        }
    }

    pub fn put(key: &Key, read_at: Revision, value: &impl Serialize) -> Self {
        Self::new(key, read_at, Change::put(key, value, None))
    }

    pub fn delete(key: &Key, read_at: Revision) -> Self {
        Self::new(key, read_at, Change::Delete(key.to_string()))
    }

    pub fn if_unchanged(mut self, key: &Key, read_at: Revision) -> Self {
        self.unchanged.push((key.to_string(), read_at));
        self
    }

    fn bytes(&self) -> usize {
        // The first compared key counts twice, because the step reads it back if a comparison fails. A deleted prefix
        // also counts twice, because it is sent as the two ends of a key range.
        let compared = self.unchanged.iter().chain(self.unchanged.first());
        let changed = self.changes.iter().map(|change| match change {
            Change::Put { key, value, .. } => key.len() + value.len(),
            Change::Delete(key) => key.len(),
            Change::DeletePrefix(key) => 2 * key.len() + KEY_OVERHEAD_BYTES,
        });
        let parts = compared.map(|(key, _)| key.len()).chain(changed);
        parts.map(|bytes| bytes + KEY_OVERHEAD_BYTES).sum()
    }

    /// How many of the first steps fit one transaction; at least one, if there is one.
    pub fn fitting<'a>(steps: impl IntoIterator<Item = &'a Self>) -> usize {
        let mut bytes = 0;
        let fits = |(at, step): &(usize, &Self)| {
            bytes += step.bytes();
            *at == 0 || bytes <= MAX_BYTES
        };
        steps
            .into_iter()
            .take(MAX_STEPS)
            .enumerate()
            .take_while(fits)
            .count()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// A linearizable read of one key.
    Get(String),
    /// Reads up to [`PAGE_KEYS`] keys, starting at `from`, as of `revision`. Revision 0 is a linearizable read.
    Page {
        from: String,
        revision: Revision,
    },
    /// Applies up to [`MAX_STEPS`] independent steps, if the etcd key `cluster` has the expected value. The field
    /// `cluster` holds that value, or `None` if the key must be absent.
    Write {
        cluster: Option<Arc<str>>,
        steps: Vec<Step>,
    },
    Grant(Duration),
    KeepAlive(LeaseId),
    Revoke(LeaseId),
    Health,
}

impl Request {
    /// The time after which the etcd client answers [`StoreError::Unavailable`] and tries another endpoint.
    pub fn timeout(&self) -> Duration {
        match self {
            Self::KeepAlive(_) | Self::Get(_) => Duration::from_secs(1),
            _ => Duration::from_secs(2),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The store's revision when it answered.
    pub revision: Revision,
    pub body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Body {
    /// The answer to `Get` and `Page`, sorted by key.
    Entries {
        entries: Vec<Entry>,
        has_more: bool,
    },
    /// The result of each step. If a step's comparison failed, the current entry of its first compared key.
    Written(Vec<Result<(), Entry>>),
    /// The etcd key `cluster` does not have the value that the `Write` expected; nothing was written.
    ClusterChanged,
    /// The answer to `Grant` and `KeepAlive`.
    Lease {
        id: LeaseId,
        ttl: Duration,
    },
    Revoked,
    Health(Health),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    pub version: String,
    pub used_bytes: u64,
    pub quota_bytes: u64,
    /// The alarm `NOSPACE` is raised.
    pub is_full: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// etcd did not answer. If the request was a write, it may have been applied, or may still be.
    #[error("etcd does not answer: {0}")]
    Unavailable(String),
    #[error("etcd refuses the credentials or the access: {0}")]
    Denied(String),
    #[error("etcd is full; run `etcdctl compact`, `etcdctl defrag` and `etcdctl alarm disarm`")]
    Full,
    #[error("the lease has expired")]
    LeaseExpired,
    #[error("etcd has compacted the revision that was being read")]
    Compacted,
    #[error(
        "etcd refuses the request as invalid: {0}; its --max-txn-ops and --max-request-bytes must be at least the defaults"
    )]
    Invalid(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// The changes of one or more complete revisions, in order.
    Changed(Vec<Entry>),
    Progress(Revision),
    Ended(StoreError),
}
