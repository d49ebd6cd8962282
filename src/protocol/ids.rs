//! Validated names and numeric ids.
//!
//! Text that arrives from a peer, a client or a file becomes one of these exactly once; code
//! behind that point never checks it again.

use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault};
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::hash::NameHasher;
use crate::limits::MAX_NAME_BYTES;

/// Why a piece of text is not the name it should be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The text is empty.
    #[error("{what} is empty; give it a name")]
    Empty {
        /// The kind of name, such as `tenant id`.
        what: &'static str,
    },
    /// The text is longer than [`MAX_NAME_BYTES`].
    #[error("{what} has {len} bytes; at most {max} are allowed")]
    TooLong {
        /// The kind of name, such as `tenant id`.
        what: &'static str,
        /// The length of the text, in bytes.
        len: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// A node id is not a DNS name.
    #[error(
        "node id {value:?} is not a DNS name: use letters, digits, '-' and '.', labels of 1 to 63 characters that neither start nor end with '-'"
    )]
    NotDns {
        /// The first 80 characters of the text.
        value: String,
    },
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        text_id!($(#[$doc])* $name);

        impl $name {
            /// 1 to [`MAX_NAME_BYTES`] bytes of UTF-8.
            pub fn new(text: &str) -> Result<Self, NameError> {
                if text.is_empty() {
                    return Err(NameError::Empty { what: $what });
                }
                if text.len() > MAX_NAME_BYTES {
                    return Err(NameError::TooLong { what: $what, len: text.len(), max: MAX_NAME_BYTES });
                }
                Ok(Self::of(text))
            }
        }
    };
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Eq, PartialOrd, Ord)]
        pub struct $name {
            text: Arc<str>,
            /// A hash of the text, so that a shard's id is hashed without reading its names.
            digest: u64,
        }

        impl PartialEq for $name {
            /// Most names are clones of the catalog's, so their addresses tell.
            #[inline]
            fn eq(&self, other: &Self) -> bool {
                Arc::ptr_eq(&self.text, &other.text) || (self.digest == other.digest && self.text == other.text)
            }
        }

        impl std::hash::Hash for $name {
            fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
                self.text.hash(state);
            }
        }

        impl $name {
            fn of(text: &str) -> Self {
                let digest = BuildHasherDefault::<NameHasher>::new().hash_one(text);
                Self { text: Arc::from(text), digest }
            }

            /// The name as it was given.
            #[inline]
            pub fn as_str(&self) -> &str {
                &self.text
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.text)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:?})"), &self.text)
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.text
            }
        }
    };
}

text_id!(
    /// A tenant.
    TenantId,
    "tenant id"
);
text_id!(
    /// A namespace inside a tenant.
    Namespace,
    "namespace"
);
text_id!(
    /// A stream's or a cache's name inside a namespace.
    StreamName,
    "stream or cache name"
);

text_id!(
    /// A broker. Always a valid DNS name, because its certificate must carry it.
    NodeId
);

impl NodeId {
    /// A copy with a reference count of its own.
    #[doc(hidden)]
    pub fn unshared(&self) -> Self {
        Self::of(self.as_str())
    }

    /// A hash of the id, which is the same in every process.
    #[doc(hidden)]
    #[inline]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Accepts a DNS name of up to 253 bytes.
    pub fn new(text: &str) -> Result<Self, NameError> {
        if text.is_empty() {
            return Err(NameError::Empty { what: "node id" });
        }
        let label_ok = |label: &str| {
            (1..=63).contains(&label.len())
                && label
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        if text.len() > 253 || !text.split('.').all(label_ok) {
            return Err(NameError::NotDns {
                value: text.chars().take(80).collect(),
            });
        }
        Ok(Self::of(text))
    }
}

impl serde::Serialize for NodeId {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.text)
    }
}

impl<'de> serde::Deserialize<'de> for NodeId {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::new(&String::deserialize(from)?).map_err(serde::de::Error::custom)
    }
}

named_enum! {
    /// A stream and a cache may share a name, so every map keyed by a shard carries this.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum ShardKind {
        /// Records in the order in which they were published.
        Stream = "stream",
        /// Values and counters by key.
        Cache = "cache",
    }
    #[doc(hidden)]
    pub const fn word;
}

/// One shard of one stream or cache.
#[derive(Debug, Clone, Eq, PartialOrd, Ord)]
pub struct ShardId {
    /// Whether `name` is that of a stream or a cache.
    pub kind: ShardKind,
    /// The tenant that owns the stream or cache.
    pub tenant: TenantId,
    /// Its namespace within the tenant.
    pub namespace: Namespace,
    /// Its name within the namespace.
    pub name: StreamName,
    /// The index of the shard, counted from 0.
    pub shard: u32,
}

impl PartialEq for ShardId {
    /// Most ids are those of the routes, so their addresses tell.
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
            || (self.shard == other.shard
                && self.kind == other.kind
                && self.name == other.name
                && self.namespace == other.namespace
                && self.tenant == other.tenant)
    }
}

impl std::hash::Hash for ShardId {
    #[inline]
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write_u64(self.stream_digest());
        state.write_u32(self.shard);
    }
}

impl ShardId {
    /// A hash of the kind and the names, which all shards of a stream or cache share.
    #[inline]
    #[doc(hidden)]
    pub fn stream_digest(&self) -> u64 {
        // The rotations keep equal names in different places apart.
        let scope = self.tenant.digest.rotate_left(42) ^ self.namespace.digest.rotate_left(21);
        scope ^ self.name.digest ^ self.kind as u64
    }

    #[inline]
    #[doc(hidden)]
    pub fn names(&self) -> [&str; 3] {
        [&self.tenant.text, &self.namespace.text, &self.name.text]
    }
}

/// What is percent-encoded in the parts of a name, in commands and in the keys of the catalog.
#[doc(hidden)]
pub const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// `stream/t1/default/orders/17`, as commands take it. The alternate form `{:#}` is that of the admin port's JSON,
/// `stream:t1/default/orders#17`.
impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.word();
        let parts = self.names();
        if f.alternate() {
            return write!(f, "{kind}:{}#{}", parts.join("/"), self.shard);
        }
        let [tenant, namespace, name] = parts.map(|part| utf8_percent_encode(part, ESCAPED));
        write!(f, "{kind}/{tenant}/{namespace}/{name}/{}", self.shard)
    }
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident, $repr:ty) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
        pub struct $name(pub $repr);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

number_id!(
    /// The assignment generation of a shard; the same number as a leader's epoch.
    Generation,
    u64
);
number_id!(
    /// A record's place in its shard's log.
    Offset,
    u64
);
number_id!(
    /// Index of a data core, counted from 0 in the order of `--cores`.
    CoreId,
    u16
);
number_id!(
    /// Matches an answer to its request within one connection.
    CorrelationId,
    u64
);

/// A stream or a cache. Displayed as in etcd's keys: `stream/t1/default/orders`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// Whether it is a stream or a cache.
    pub kind: ShardKind,
    /// Its tenant.
    pub tenant: TenantId,
    /// Its namespace.
    pub namespace: Namespace,
    /// Its name in that namespace.
    pub name: StreamName,
}

impl Name {
    /// The stream or cache that `shard` belongs to.
    pub fn of(shard: &ShardId) -> Self {
        Self {
            kind: shard.kind,
            tenant: shard.tenant.clone(),
            namespace: shard.namespace.clone(),
            name: shard.name.clone(),
        }
    }

    /// Its shard with that number.
    pub fn shard(&self, shard: u32) -> ShardId {
        ShardId {
            kind: self.kind,
            tenant: self.tenant.clone(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            shard,
        }
    }

    /// Parses the displayed form.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('/');
        let mut next = || percent_decode_str(parts.next()?).decode_utf8().ok();
        let name = Self {
            kind: match &*next()? {
                "stream" => ShardKind::Stream,
                "cache" => ShardKind::Cache,
                _ => return None,
            },
            tenant: TenantId::new(&next()?).ok()?,
            namespace: Namespace::new(&next()?).ok()?,
            name: StreamName::new(&next()?).ok()?,
        };
        parts.next().is_none().then_some(name)
    }

    /// Parses `stream/t1/default/orders/17`, or the admin port's form `stream:t1/default/orders#17`.
    pub fn parse_shard(text: &str) -> Option<ShardId> {
        if let Some((kind @ ("stream" | "cache"), rest)) = text.split_once(':') {
            let (name, number) = rest.rsplit_once('#')?;
            let name = Self::parse(&format!("{kind}/{}", name.replace('%', "%25")))?;
            return Some(name.shard(number.parse().ok()?));
        }
        let (name, number) = text.rsplit_once('/')?;
        Some(Self::parse(name)?.shard(number.parse().ok()?))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.word())?;
        [
            self.tenant.as_str(),
            self.namespace.as_str(),
            self.name.as_str(),
        ]
        .iter()
        .try_for_each(|part| write!(f, "/{}", utf8_percent_encode(part, ESCAPED)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_ids_are_dns_names() {
        for good in ["a", "node-1", "node-1.felix.example", "9"] {
            assert!(NodeId::new(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "-a",
            "a-",
            "a..b",
            "a_b",
            "ä",
            "a b",
            &"x".repeat(64),
            &"a.".repeat(130),
        ] {
            assert!(NodeId::new(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn names_are_bounded_and_not_empty() {
        assert!(TenantId::new("").is_err());
        assert!(TenantId::new(&"x".repeat(MAX_NAME_BYTES)).is_ok());
        assert!(TenantId::new(&"x".repeat(MAX_NAME_BYTES + 1)).is_err());
    }
}
