//! Commands that delete records or restore access say so first, and go by the brokers' defaults and clock.

use std::process::Command;
use std::time::UNIX_EPOCH;

use felix_uring::auth::SigningKey;
use felix_uring_server::local_cluster::{EtcdSpec, LocalEtcd};
use serde_json::json;

use super::{Operator, S0};
use crate::etcd::harness::start;
use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::client::json_request;
use crate::support::command::{felix, run};
use crate::support::faults::WallClock;
use crate::support::replica_set::client;

const DAY_S: i64 = 86_400;
const KEY: &str = "key = [{ kid = 'k1', x = '11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo' }]";

/// Writes the file, and returns the command that applies it.
fn apply(brokers: &Brokers, text: &str) -> String {
    let path = brokers.cluster.dir().join("streams.toml");
    std::fs::write(&path, text).unwrap();
    format!("apply {}", path.display())
}

/// A file with the stream `s0`.
fn with_stream(keys: &str) -> String {
    format!(
        "[[tenant]]\nid = 't1'\n{KEY}\n\
         [[stream]]\ntenant = 't1'\nnamespace = 'default'\nname = 's0'\n{keys}"
    )
}

/// Runs the command. Standard error is written before the change, and must have all of `effects`.
#[track_caller]
fn announces(operator: &Operator, line: &str, effects: &[&str]) {
    let ran = operator.run(&format!("{line} --yes"));
    let has_all = effects.iter().all(|effect| ran.stderr.contains(effect));
    assert!(ran.code() == 0 && has_all, "{line}: {ran:?}");
}

/// Publishes three records to `s0`. The group `g` makes the first a dead letter, and leaves the others.
async fn fill(brokers: &Brokers) {
    let (_client, mut stream) = client(brokers, 0).await;
    for payload in ["a", "b", "c"] {
        stream.must_publish("s0", payload).await;
    }
    for kind in ["group_poll", "group_dead_letter"] {
        let request = json!({
            "type": kind, "shard": 0, "group": "g", "max_records": 1, "offset": 0, "request_id": 1,
        });
        stream.send(json_request("s0", request)).await;
        let answer = stream.answers.json().await;
        assert_ne!(answer["type"], "error", "{answer}");
    }
}

fn as_client(brokers: &Brokers, line: &str) -> Command {
    let permissions = ["stream.manage:*", "stream.subscribe:*", "group.manage:*"].map(String::from);
    let mut command = felix(&Vec::from_iter(line.split(' ')));
    command
        .env(
            "FELIX_BROKERS",
            brokers.cluster.nodes()[0].client_addr().to_string(),
        )
        .env("FELIX_CA_FILE", brokers.cluster.ca())
        .env("FELIX_SERVER_NAME", "localhost")
        .env(
            "FELIX_AUTH_TOKEN",
            brokers.token_of(|token| token.perms.extend(permissions)),
        );
    command
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_confirmation_names_its_cluster() {
    let brokers = start(1, |_| {});
    fill(&brokers).await;
    let operator = Operator::of(&brokers);
    let by_catalog = format!("the cluster at {}", brokers.etcd().url());
    let by_broker = format!("the cluster at {}", brokers.cluster.node(0).client_addr());
    for flag in ["", " --dry-run", " --yes"] {
        for command in ["group seek @ g --to 1", "trim @ --all"] {
            let line = command.replace('@', S0) + flag;
            let ran = run(&mut as_client(&brokers, &line), PATIENCE);
            assert!(ran.stderr.contains(&by_broker), "{line}: {ran:?}");
        }
        let ran = operator.run(&format!("remove {S0} --now{flag}"));
        assert!(ran.stderr.contains(&by_catalog), "{flag}: {ran:?}");
    }

    let named = Operator(format!("{}/other", brokers.etcd().url()));
    named.json("init --name tokyo --yes");
    named.is_refused(
        "set cluster --move-timeout 5m",
        2,
        "in the cluster \"tokyo\" at",
    );
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_is_judged_by_the_brokers_default_and_names_its_readers() {
    let brokers = start(1, |spec| {
        spec.extra_args.push("--retention-age-s=86400".into())
    });
    let operator = Operator::of(&brokers);
    fill(&brokers).await;
    let raised = operator.json(&format!("set {S0} --retention-age 365d --yes"));
    let reader = "the group \"g\" has not finished 2";
    let letters = "the group \"g\" has 1 dead letters";
    announces(
        &operator,
        &apply(&brokers, &with_stream("retention_age = 'default'")),
        &[
            "older than 1d are deleted",
            "holds 3 records",
            reader,
            letters,
        ],
    );
    assert_eq!(raised["warnings"], json!([]));
    announces(
        &operator,
        &format!("remove {S0} --wait"),
        &["deleted", reader, letters],
    );
    announces(&operator, "export", &["s0 are deleted"]);
}

#[test_host::needs(etcd)]
#[test]
fn a_silent_file_weakens_nothing() {
    let brokers = start(2, |_| {});
    let operator = Operator::of(&brokers);
    operator.change("set tenant/t1 --suspended");
    operator.change(&apply(&brokers, &with_stream("")));
    let list = operator.json("list");
    let declared = list["declared"].as_array().unwrap();
    let stream = declared.iter().find(|row| row["name"] == S0).unwrap();
    assert_eq!(stream["consistency"], "quorum");
    assert_eq!(stream["replicas"], 2);
    assert_eq!(list["tenants"][0]["suspended"], true);
    let explicit = with_stream("replicas = 1\nconsistency = 'leader'")
        .replace("key =", "suspended = false\nkey =");
    announces(
        &operator,
        &apply(&brokers, &explicit),
        &[
            "no longer suspended",
            "by a majority",
            "replicas are deleted",
        ],
    );
}

#[test_host::needs(etcd)]
#[test]
fn a_removed_key_comes_back_only_on_request() {
    let brokers = start(1, |_| {});
    let operator = Operator::of(&brokers);
    let file = format!("[[tenant]]\nid = 'shop'\n{KEY}");
    let is_refused = |text: &str| {
        operator.is_refused(
            &format!("{} --yes", apply(&brokers, text)),
            2,
            "would trust the removed key",
        )
    };
    let next = brokers.cluster.dir().join("k2.json");
    std::fs::write(&next, SigningKey::generate().unwrap().to_jwks("k2")).unwrap();
    operator.change(&apply(&brokers, &file));
    operator.change(&format!(
        "set tenant/shop --add-key {} --remove-key k1",
        next.display()
    ));
    is_refused(&file);
    is_refused(&file.replace("k1", "renamed"));
    operator.change("remove tenant/shop");
    is_refused(&file);

    let routine = apply(&brokers, &file);
    announces(
        &operator,
        &format!("{routine} --restore-access"),
        &["\"k1\" is trusted again"],
    );
    assert_eq!(operator.json(&routine)["change"], "change nothing");
    announces(
        &operator,
        &format!("set tenant/shop --add-key {}", next.display()),
        &["\"k2\" is trusted again"],
    );
    operator.change("revoke tenant/shop --sub thief");
    let earlier = file + "\nrevoked = [{ sub = 'thief', issued_before = 1 }]";
    announces(
        &operator,
        &format!("{} --prune --restore-access", apply(&brokers, &earlier)),
        &["no longer revoked"],
    );
}

#[test_host::needs(etcd, faketime)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trim_goes_by_the_brokers_clock_and_names_its_readers() {
    let clock = WallClock::start();
    let brokers = start(1, |_| {});
    fill(&brokers).await;
    clock.set_offset(8 * DAY_S);
    for (command, status, says) in [
        ("trim @ --before 7d --yes", 0, "at 0 offsets"),
        ("trim @ --before 2999-01-01T00:00:00Z --yes", 2, "future"),
        ("group seek @ g --to 7d --dry-run --json", 0, "\"to\":0"),
        ("trim @ --before 2 --dry-run", 0, "has not finished 1 of"),
        ("trim @ --before 1 --dry-run", 0, "of 1 dead letters"),
        ("trim @ --before 0s --yes", 0, "about to delete"),
    ] {
        let mut command = as_client(&brokers, &command.replace('@', S0));
        let ran = run(command.envs(clock.env()), PATIENCE);
        assert!(
            ran.code() == status && ran.text().contains(says),
            "{says}: {ran:?}"
        );
    }
}

#[test_host::needs(etcd, faketime)]
#[test]
fn revocations_and_removals_are_dated_by_the_brokers() {
    let clock = WallClock::start();
    let brokers = start(1, |_| {});
    let operator = Operator::of(&brokers);
    let began_s = UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    for (offset_s, line) in [
        (-DAY_S, "revoke tenant/t1 --sub app"),
        (2 * DAY_S, &format!("remove {S0}")),
    ] {
        clock.set_offset(offset_s);
        let mut command = felix(&["cluster"]);
        command
            .args(line.split(' '))
            .args(["--yes", "--catalog", &operator.0]);
        assert_eq!(run(command.envs(clock.env()), PATIENCE).code(), 0);
    }
    let list = operator.json("list");
    for time in [
        &list["tenants"][0]["revoked"][0]["issued_before"],
        &list["removed"][0]["kept_until"],
    ] {
        assert!(
            (began_s..began_s + DAY_S).contains(&time.as_i64().unwrap()),
            "{list}"
        );
    }
}

#[test_host::needs(etcd)]
#[test]
fn an_outdated_copy_of_the_catalog_is_not_imported() {
    let brokers = Brokers::start(1);
    let etcd = LocalEtcd::start(brokers.cluster.dir(), &EtcdSpec::new(1)).unwrap();
    let operator = Operator(etcd.url());
    let current = std::fs::read_to_string(brokers.cluster.catalog()).unwrap();
    let copy = brokers.cluster.catalog().with_extension("copy");
    let import = format!(
        "import {} --admin {} --dry-run",
        copy.display(),
        brokers.cluster.nodes()[0].admin_addr()
    );
    for (table, key, says) in [
        ("[[tenant]]", "operator = true", "other tenants, keys"),
        ("[[stream]]", "retention_age = '1h'", "another retention"),
    ] {
        std::fs::write(&copy, &current).unwrap();
        assert!(!operator.run(&import).text().contains(says));
        std::fs::write(&copy, current.replace(table, &format!("{table}\n{key}"))).unwrap();
        operator.is_refused(&import, 7, says);
    }
}
