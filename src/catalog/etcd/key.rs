//! The names of a cluster's keys in etcd, without the prefix that all of them share.

use std::fmt;

use percent_encoding::{percent_decode_str, utf8_percent_encode};

use felix_uring_protocol::ids::{ESCAPED, Name, NodeId, ShardId, TenantId};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Cluster,
    Planner,
    Node(NodeId),
    Live(NodeId),
    Claim(NodeId),
    Tenant(TenantId),
    Spec(Name),
    Gone(Name),
    Shard(ShardId),
}

impl Key {
    /// Parses a key. `None` for keys of a later release, and for most keys of a *nested* cluster: another cluster whose
    /// etcd prefix starts with this cluster's.
    pub fn parse(text: &str) -> Option<Self> {
        Some(match text.split_once('/').unwrap_or((text, "")) {
            ("cluster", "") => Self::Cluster,
            ("planner", "") => Self::Planner,
            ("node", id) => Self::Node(NodeId::new(id).ok()?),
            ("live", id) => Self::Live(NodeId::new(id).ok()?),
            ("claim", id) => Self::Claim(NodeId::new(id).ok()?),
            // Slashes in tenant ids are escaped, so a key with a plain slash here belongs to a nested cluster.
            ("tenant", id) if !id.contains('/') => {
                Self::Tenant(TenantId::new(&percent_decode_str(id).decode_utf8().ok()?).ok()?)
            }
            ("spec", name) => Self::Spec(Name::parse(name)?),
            ("gone", name) => Self::Gone(Name::parse(name)?),
            ("shard", shard) => Self::Shard(Name::parse_shard(shard)?),
            _ => return None,
        })
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Planner => f.write_str("planner"),
            Self::Node(id) => write!(f, "node/{id}"),
            Self::Live(id) => write!(f, "live/{id}"),
            Self::Claim(id) => write!(f, "claim/{id}"),
            Self::Tenant(id) => write!(f, "tenant/{}", utf8_percent_encode(id.as_str(), ESCAPED)),
            Self::Spec(name) => write!(f, "spec/{name}"),
            Self::Gone(name) => write!(f, "gone/{name}"),
            Self::Shard(id) => write!(f, "shard/{}/{:05}", Name::of(id), id.shard),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_survive_the_way_through_a_key() {
        let text = "shard/cache/t%201/a%2Fb/%C3%A4_-.%25/00017";
        let Some(Key::Shard(id)) = Key::parse(text) else {
            panic!("not a shard");
        };
        assert_eq!(format!("{id:#}"), "cache:t 1/a/b/ä_-.%#17");
        assert_eq!(Name::parse_shard(&id.to_string()), Some(id.clone()));
        let other = Name::parse_shard("stream:t/n/50%41#2").unwrap();
        assert_eq!(other.to_string(), "stream/t/n/50%2541/2");
        assert_eq!(Key::Shard(id).to_string(), text);
        for other in [
            "spec/stream/t/n",
            "spec/stream/t/n/x/y",
            "quota/t",
            "node/a_b",
        ] {
            assert_eq!(Key::parse(other), None, "{other}");
        }
    }
}
