//! Clusters that share an etcd, where one cluster's key prefix lies under another's.

use super::{Operator, S0};
use crate::etcd::harness::start;

#[test_host::needs(etcd)]
#[test]
fn nested_prefixes_are_refused_and_existing_ones_are_left_alone() {
    let brokers = start(1, |_| {});
    let at = |prefix: &str| Operator(format!("{}{prefix}", brokers.etcd().url()));
    let import = format!("import {} --yes", brokers.cluster.catalog().display());
    at("/a/b/c").change("init");
    at("/a/b/cd").change("init");
    for (prefix, other) in [("/a", "/a/b/c"), ("/felix-uring/x/y", "  /felix-uring")] {
        at(prefix).is_refused("init --yes", 2, other);
        at(prefix).is_refused(&import, 2, other);
    }

    // Earlier releases allowed nested prefixes. Create the inner clusters by copying the outer one's keys.
    let mut keys = brokers.etcd().keys().unwrap();
    let holder = serde_json::json!({"v": 1, "node": "n", "process": "1"});
    keys.insert("planner".into(), holder);
    let inner = ["live", "node", "tenant", &format!("shard/{S0}")];
    let prefixes = inner.map(|it| format!("/felix-uring/{it}"));
    for (prefix, (key, value)) in prefixes
        .iter()
        .flat_map(|it| keys.iter().map(move |kv| (it, kv)))
    {
        brokers.etcdctl(&format!("put {prefix}/{key} {value}"));
    }
    let backup = brokers.cluster.dir().join("backup.json");
    let contents = || {
        prefixes.each_ref().map(|prefix| {
            at(prefix).json(&format!("export --snapshot {}", backup.display()));
            let snapshot = std::fs::read_to_string(&backup).unwrap();
            snapshot.parse::<serde_json::Value>().unwrap()["entries"].take()
        })
    };
    let (outer, before) = (Operator::of(&brokers), contents());
    outer.json("status --check");
    outer.change("recover");
    outer.change(&format!("remove {S0} --now"));
    outer.wait_healthy();
    assert_eq!(contents(), before);
    let tenants = brokers.etcd().keys().unwrap().into_keys();
    assert_eq!(tenants.filter(|it| it.starts_with("tenant/")).count(), 1);
    assert!(!brokers.log(0).contains("is damaged"));
}
