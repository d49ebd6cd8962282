//! `cluster apply`, with the file of the manual.

use felix_uring::auth::SigningKey;

use super::{Operator, S0};
use crate::etcd::harness::start;

#[test_host::needs(etcd)]
#[test]
fn the_cluster_follows_a_file_and_loses_nothing_by_it() {
    let brokers = start(3, |_| {});
    let (operator, dir) = (Operator::of(&brokers), brokers.cluster.dir().join("git"));
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(
        dir.join("k1.jwks.json"),
        SigningKey::generate().unwrap().to_jwks("k1"),
    )
    .unwrap();
    let manual = include_str!("../../../docs/cluster.md")
        .split_once("## Keeping streams")
        .unwrap()
        .1;
    let file = &manual.split("```").nth(1).unwrap()["toml".len()..];
    let apply = |text: &str, flags: &str| {
        std::fs::write(dir.join("streams.toml"), text).unwrap();
        format!("apply {}/streams.toml{flags}", dir.display())
    };
    let declared = || {
        ["tenant", "spec"]
            .map(|it| brokers.etcdctl(&format!("get --prefix /felix-uring/{it}/"))["kvs"].take())
    };

    let before = declared();
    operator.is_refused(
        &apply(file, " --dry-run"),
        0,
        "create stream/shop/default/orders (shards 4",
    );
    operator.is_refused(
        &apply(&file.replace("orders", "o\u{308}"), " --dry-run"),
        0,
        "NFD",
    );
    assert_eq!(declared(), before);
    operator.change(&apply(file, ""));
    operator.change("revoke tenant/shop --sub thief");

    let before = declared();
    let from_windows = format!("\u{feff}{}", file.replace('\n', "\r\n"));
    operator.is_refused(&apply(&from_windows, " --yes"), 0, "change nothing");
    let suspended = file.replace("jwks_file", "suspended = true\njwks_file");
    for (text, says) in [
        (
            suspended.replace("shards = 4", "shards = 5"),
            "cannot change",
        ),
        (
            suspended.replace("replicas = 3", "replicas = 4"),
            "start more",
        ),
        (suspended.replace("shards", "shard"), "did you mean shards"),
        (format!("cluster = 'other'\n{file}"), "is for the cluster"),
        (String::new(), "declares nothing"),
    ] {
        operator.is_refused(&apply(&text, " --prune --yes"), 2, says);
    }
    operator.change("set cluster --removal-grace 0s");
    operator.is_refused(&apply(file, " --prune --yes"), 2, "cannot be undone");
    operator.change("set cluster --removal-grace 1h");
    assert_eq!(declared(), before);

    let longer = suspended.replace("7d", "8d");
    operator.is_refused(
        &apply(&longer, " --dry-run"),
        0,
        "retention_age: 604800s -> 691200s",
    );
    operator.change(&apply(&longer, " --prune"));
    let list = operator.json("list");
    assert!(
        list["declared"][1].is_null() && list["tenants"][1].is_null(),
        "{list}"
    );
    assert_eq!(list["declared"][0]["retention_age_s"], 691_200);
    assert_eq!(list["tenants"][0]["suspended"], true);
    let is_revoked = || {
        operator.json("list")["tenants"][0]
            .to_string()
            .contains("thief")
    };
    assert!(is_revoked());
    operator.change(&apply(&longer, " --prune --restore-access"));
    assert!(!is_revoked());
    let reused = file.replace("shop", "t1").replace("orders", "s0");
    operator.is_refused(&apply(&reused, " --yes"), 2, "can still be undone");
    operator.change("remove tenant/t1 --undo");
    assert!(operator.json("list")["declared"].to_string().contains(S0));
}

#[test_host::needs(etcd)]
#[test]
fn what_a_file_leaves_out_protects_as_before_and_new_names_get_three_replicas() {
    let brokers = start(3, |_| {});
    let operator = Operator::of(&brokers);
    let dir = brokers.cluster.dir();
    let jwks = SigningKey::generate().unwrap().to_jwks("k1");
    std::fs::write(dir.join("shop.json"), jwks).unwrap();
    let apply = |keys: &str| {
        let table =
            |name| format!("[[stream]]\ntenant = 'shop'\nnamespace = 'n'\nname = '{name}'\n");
        let tenant = "[[tenant]]\nid = 'shop'\njwks_file = 'shop.json'\n";
        let text = format!("{tenant}{}{}{keys}", table("plain"), table("jobs"));
        std::fs::write(dir.join("streams.toml"), text).unwrap();
        operator.change(&format!("apply {}/streams.toml", dir.display()));
    };
    let value = |key: &str| brokers.etcd().keys().unwrap()[key].clone();
    let jobs = || value("spec/stream/shop/n/jobs");

    apply("replicas = 1\nshards = 2\nrouting = 'jump_hash'");
    let plain = value("spec/stream/shop/n/plain");
    assert!(
        plain["replicas"] == 3 && plain["consistency"] == "quorum",
        "{plain}"
    );
    apply("replicas = 3");
    assert_eq!(jobs()["consistency"], "quorum");

    operator.change("set tenant/shop --stored-bytes 1GiB --connections 9");
    operator.change(
        "set stream/shop/n/jobs --retention-age 9d --retention-bytes 9GiB --keep-for billing \
         --max-backlog-bytes 1GiB --group-order shard --group-retry-delays 1h --group-max-attempts 99 \
         --group-visibility-timeout 1h",
    );
    let before = [jobs(), value("tenant/shop")];
    apply("");
    assert_eq!([jobs(), value("tenant/shop")], before);

    apply("keep-for = []\nretention_age = 'default'\ngroup_max_attempts = 'default'");
    let cleared = jobs();
    let queue = &cleared["queue"];
    assert!(
        queue["keep_for"][0].is_null() && queue["group_max_attempts"].is_null(),
        "{cleared}"
    );
    assert!(
        cleared["retention_age_s"].is_null() && queue["group_order"] == "shard",
        "{cleared}"
    );
    assert_eq!(cleared["retention_bytes"], 9_u64 << 30);
}
