//! `cluster dump`, for a cluster that uses every key of the catalog.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::Path;

use felix_uring::auth::SigningKey;
use felix_uring::catalog::parse_catalog;
use toml::{Table, Value};

use super::{Operator, S0};
use crate::etcd::harness::prepare;

const EVERY_KEY: &str = include_str!("../../fixtures/every_key.toml");
/// What `apply` ignores, or reads into another key.
const NOT_PRINTED: [&str; 5] = ["node", "assignment", "generation", "durable", "jwks_file"];

/// A key, after the names of the tables that it is in.
type KeyPath = Vec<String>;

fn keys_in(table: &Table) -> BTreeSet<KeyPath> {
    let mut paths = BTreeSet::new();
    for (key, value) in table {
        paths.insert(vec![key.clone()]);
        let tables = value
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_table);
        for inner in tables.flat_map(keys_in) {
            paths.insert([vec![key.clone()], inner].concat());
        }
    }
    paths
}

/// The keys of a table, which the parser lists when it meets an unknown one.
fn known_keys(table: &[String]) -> Vec<KeyPath> {
    let mut text = String::new();
    for depth in 1..=table.len() {
        text += &format!("[[{}]]\n", table[..depth].join("."));
    }
    text += "zzzzzzzzzzzz = 1";
    let errors = parse_catalog(Path::new("c"), &text, &mut |_| unreachable!())
        .unwrap_err()
        .to_string();
    let (_, rest) = errors.split_once("known keys are ").expect(&errors);
    let keys = rest.lines().next().unwrap().split(", ");
    keys.map(|key| [table, &[key.to_owned()]].concat())
        .collect()
}

#[test]
fn the_fixture_has_every_key_that_the_parser_knows() {
    let used = keys_in(&EVERY_KEY.parse().unwrap());
    let tables = BTreeSet::from_iter(used.iter().map(|path| &path[..path.len() - 1]));
    let known = BTreeSet::from_iter(tables.into_iter().flat_map(known_keys));
    let missing = Vec::from_iter(known.symmetric_difference(&used));
    assert!(
        missing.is_empty(),
        "add {missing:?} to tests/fixtures/every_key.toml"
    );
}

#[test_host::needs(etcd)]
#[test]
fn applying_the_printed_file_changes_nothing() {
    let mut brokers = prepare(2, |_| {});
    let mut cluster = brokers.etcd().keys().unwrap()["cluster"].clone();
    cluster["name"] = "every-key".into();
    brokers.etcdctl(&format!("put /felix-uring/cluster {cluster}"));
    brokers.start_all();
    let operator = Operator::of(&brokers);
    let dir = brokers.cluster.dir();
    let key_server = TcpListener::bind("127.0.0.1:0").unwrap();
    let written = EVERY_KEY.replace("KEY_SERVER", &key_server.local_addr().unwrap().to_string());
    let file = dir.join("streams.toml");
    std::fs::write(&file, &written).unwrap();
    let write_new_key = || {
        let key_set = SigningKey::generate().unwrap().to_jwks("k1");
        std::fs::write(dir.join("keys.json"), key_set).unwrap();
    };
    write_new_key();
    operator.change(&format!("apply {}", file.display()));
    operator.change(&format!("set {S0} --in-sync all --retention-age 0s"));
    std::fs::remove_file(dir.join("keys.json")).unwrap();

    // These include the revision of each key's last write.
    let stored = || {
        ["cluster", "tenant/", "spec/", "gone/"].map(|prefix| {
            brokers.etcdctl(&format!("get --prefix /felix-uring/{prefix}"))["kvs"].take()
        })
    };
    let before = stored();
    let printed = operator.run("dump").stdout;
    std::fs::write(&file, &printed).unwrap();
    let report = operator.json(&format!("apply {} --prune --yes", file.display()));
    assert_eq!(report["change"], "change nothing", "{report}");
    assert!(report["details"][0].is_null(), "{report}");
    assert_eq!(stored(), before);

    let mut lost = &keys_in(&written.parse().unwrap()) - &keys_in(&printed.parse().unwrap());
    lost.retain(|path| !path.iter().any(|key| NOT_PRINTED.contains(&key.as_str())));
    assert!(lost.is_empty(), "{lost:?} are not in {printed}");

    // The printed file is outdated once the issuer's key has been replaced.
    let rotated = dir.join("rotated.toml");
    std::fs::write(&rotated, &written).unwrap();
    write_new_key();
    operator.change(&format!("apply {}", rotated.display()));
    operator.is_refused(
        &format!("apply {} --yes", file.display()),
        2,
        "/listed again",
    );

    brokers.etcdctl(&format!("put /felix-uring/spec/{S0} damaged"));
    operator.is_refused("dump", 5, "would be incomplete");
}
