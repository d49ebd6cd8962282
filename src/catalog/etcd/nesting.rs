//! Recognises the keys of a *nested* cluster, whose etcd prefix lies inside this cluster's. Key names are ambiguous:
//! `live/planner` may register a broker called `planner`, or be the key `planner` of a cluster under `live/`.

use serde::de::DeserializeOwned;

use super::key::Key;
use super::shard::ShardState;
use super::store::Entry;
use super::values::{Cluster, Gone, Holder, Live, Node, Spec, TenantKeys, decode};

fn fits(key: &Key, text: &str) -> bool {
    fn is<T: DeserializeOwned>(text: &str) -> bool {
        decode::<T>(text).is_ok()
    }
    match key {
        Key::Cluster => is::<Cluster>(text),
        Key::Planner => is::<Holder>(text),
        Key::Claim(id) => decode::<Holder>(text).is_ok_and(|it| it.node == *id),
        Key::Node(_) => is::<Node>(text),
        Key::Live(_) => is::<Live>(text),
        Key::Tenant(_) => is::<TenantKeys>(text),
        Key::Spec(_) => is::<Spec>(text),
        Key::Gone(_) => is::<Gone>(text),
        Key::Shard(_) => is::<ShardState>(text),
    }
}

/// Whether an entry whose name parses as `key` belongs, judging by its value, to a nested cluster.
pub(super) fn is_nested(key: &Key, entry: &Entry) -> bool {
    let Some(text) = &entry.value else {
        return false;
    };
    let ends = entry.key.match_indices('/');
    let mut inner = ends.filter_map(|(at, _)| Key::parse(&entry.key[at + 1..]));
    inner.any(|inner| fits(&inner, text)) && !fits(key, text)
}

/// If the entry is the key `cluster` of a nested cluster, returns that cluster's prefix relative to this one.
pub fn inner_prefix(entry: &Entry) -> Option<&str> {
    let prefix = entry.key.strip_suffix("/cluster")?;
    fits(&Key::Cluster, entry.value.as_deref()?).then_some(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::view::View;

    const CLUSTER: &str = r#"{"v":1,"id":"1","epoch":1,"state":"running","needs":[],"limits":{}}"#;
    const NODE: &str =
        r#"{"v":1,"client":"h:1","internal":"h:2","weight":1,"intent":"active","features":[]}"#;

    fn view_of(key: &str, value: &str) -> View {
        let mut view = View::default();
        view.apply(&Entry {
            key: key.into(),
            value: Some(value.into()),
            revision: 1,
        });
        view
    }

    #[test]
    fn no_key_of_an_inner_cluster_is_taken_or_called_damaged() {
        let prefixes = "live node claim tenant spec/stream/t spec/cache/t/n gone/stream/t/n";
        for prefix in prefixes.split(' ') {
            for (key, value) in [
                ("cluster", CLUSTER),
                ("planner", r#"{"v":1,"node":"n1","process":"1"}"#),
                ("node/n1", NODE),
                ("tenant/t", r#"{"v":1,"keys":[]}"#),
            ] {
                assert_ne!(view_of(key, value), View::default(), "{key}");
                let key = format!("{prefix}/{key}");
                assert_eq!(view_of(&key, value), View::default(), "{key}");
            }
        }
        assert_eq!(view_of("node/cluster", NODE).nodes.len(), 1);
        assert_eq!(view_of("node/cluster", "{").unreadable.len(), 1);
    }
}
