//! A data directory records its node, its cluster and its last catalog. A broker refuses a directory or catalog that
//! contradicts this record. Tests each refusal and its remedy.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use felix_uring::wire::client::PublishOutcome;
use felix_uring_server::local_cluster::{Cluster, ShardedSpec};
use storage_uring::LogKind;

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, FIRST, SECOND, scratch};
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::command::{Ran, felix, run};
use crate::support::replica_set::{Log, assign, client, replica_of, wait_tail};

const RELOADS: &str = "felix_catalog_reloads_total";
const REFUSALS: &str = "felix_catalog_reload_errors_total";

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

pub(super) fn data_dir(brokers: &Brokers, node: usize) -> PathBuf {
    brokers.file(node, "data")
}

fn catalog_command(brokers: &Brokers, verb: &str, args: &[&str]) -> Ran {
    run(
        felix(&["catalog", verb, text(brokers.cluster.catalog())]).args(args),
        PATIENCE,
    )
}

/// Runs `catalog accept`, so that a broker uses the catalog file even if that leaves stored records unreachable.
pub fn force_catalog(brokers: &Brokers, node: usize) {
    let ran = catalog_command(
        brokers,
        "accept",
        &["--data-dir", text(&data_dir(brokers, node)), "--yes"],
    );
    assert_eq!(ran.code(), 0, "{ran:?}");
}

fn check_config(brokers: &Brokers) -> std::process::Command {
    let mut command = felix(&["serve", "--check-config", "--node-id=node-1"]);
    command.env("FELIX_CATALOG", brokers.cluster.catalog());
    command.env("FELIX_DATA_DIR", data_dir(brokers, 0));
    command.env("FELIX_INTERNAL_TLS_CA", brokers.cluster.ca());
    command.env("FELIX_INTERNAL_TLS_CERT", brokers.file(0, "peer-cert.pem"));
    command.env("FELIX_INTERNAL_TLS_KEY", brokers.file(0, "peer-key.pem"));
    command
}

/// Asserts that starting node 0, and `--check-config`, both exit with `status` and print `why`.
fn assert_refused(brokers: &mut Brokers, status: i32, why: &str) {
    let node = brokers.cluster.node_mut(0);
    node.stop().expect("stopped");
    node.start().expect("a process");
    let died = node.wait_ready().expect_err("a refusal").to_string();
    assert!(died.contains(&format!("exit status {status}")), "{died}");
    assert!(brokers.log(0).contains(why), "{died}");
    let checked = run(&mut check_config(brokers), PATIENCE);
    assert!(
        checked.code() == status && checked.stderr.contains(why),
        "{checked:?}"
    );
}

/// Publishes one record once the shard is open, and returns its offset.
pub(super) async fn publish(brokers: &Brokers, node: usize, name: &str) -> u64 {
    let (_client, mut stream) = client(brokers, node).await;
    let deadline = Instant::now() + PATIENCE;
    loop {
        match stream.publish(name, b"record").await {
            PublishOutcome::Accepted { offset } => return offset.expect("an offset"),
            refused => assert!(Instant::now() < deadline, "{name}: {refused:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn set_top(brokers: &Brokers, key: &str, value: impl Into<toml::Value>) {
    brokers.edit_catalog(|catalog| drop(catalog.insert(key.into(), value.into())));
}

/// Sets a field in the catalog entry of the first stream, `events`, or of the first cache.
fn set(brokers: &Brokers, table: &str, key: &str, value: i64) {
    brokers.edit_catalog(|catalog| {
        let first = catalog[table][0].as_table_mut().expect("a table");
        first.insert(key.into(), value.into());
    });
}

pub(super) fn swap(one: &Path, other: &Path) {
    let aside = one.with_extension("aside");
    for (from, to) in [(one, &*aside), (other, one), (&aside, other)] {
        std::fs::rename(from, to).expect("renamed");
    }
}

/// Sixteen streams placed by hashing, every other one replicated.
fn hashed_streams(replicas: u16) -> Vec<ShardedSpec> {
    let stream = |n: u16| ShardedSpec {
        replicas: if n.is_multiple_of(2) { 1 } else { replicas },
        consistency: Some("quorum".into()),
        ..ShardedSpec::new(&format!("s{n}"), 1)
    };
    (0..16).map(stream).collect()
}

async fn assert_all_continue_at(brokers: &Brokers, node: usize, offset: u64) {
    for stream in hashed_streams(1) {
        assert_eq!(
            publish(brokers, node, &stream.name).await,
            offset,
            "{}",
            stream.name
        );
    }
}

/// Prepares brokers and removes the data directories that the launcher made. A broker that must create its own
/// directory leads no shard until its peers confirm the shard's placement; the launcher's directories skip that wait.
fn unprepared(nodes: usize, replicas: u16) -> Brokers {
    let brokers = Brokers::prepare_with(nodes, |spec| spec.streams = hashed_streams(replicas));
    for node in 0..nodes {
        std::fs::remove_dir_all(data_dir(&brokers, node)).expect("removed");
    }
    brokers
}

fn start_together(brokers: &mut Brokers, count: usize) {
    let nodes = &mut brokers.cluster.nodes_mut()[..count];
    nodes
        .iter_mut()
        .for_each(|node| node.start().expect("a process"));
    nodes
        .iter_mut()
        .for_each(|node| node.wait_ready().expect("ready"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_broker_takes_no_shard_from_its_data() {
    let mut brokers = unprepared(4, 3);
    let mut fourth = None;
    brokers.edit_catalog(|catalog| fourth = catalog["node"].as_array_mut().expect("nodes").pop());
    start_together(&mut brokers, 3);
    assert_all_continue_at(&brokers, 0, 0).await;

    // Naively add a node to the catalog. Placement by hash then moves shards away from the brokers with their data.
    brokers.edit_catalog(|catalog| {
        catalog["node"]
            .as_array_mut()
            .expect("nodes")
            .extend(fourth);
        catalog["generation"] = 2.into();
    });
    brokers.wait_metric(0, REFUSALS, 1.0);
    assert_refused(&mut brokers, 2, "away from its data");
    brokers.cluster.node_mut(3).start().expect("a process");
    brokers.wait_log(3, "node-1 has not answered");
    let from = data_dir(&brokers, 0);
    let plan = catalog_command(&brokers, "plan", &["--from", text(&from)]);
    assert_eq!(plan.code(), 2, "{plan:?}");
    let twin = plan
        .stdout
        .lines()
        .find(|line| line.ends_with("-> [node-4]"));
    let twin = twin
        .and_then(|line| line.split(['/', ':']).nth(2))
        .expect("a moved stream");
    let (_client, mut stream) = client(&brokers, 3).await;
    let outcome = stream.publish(twin, b"twin").await;
    assert!(matches!(outcome, PublishOutcome::Failed(_)), "{outcome:?}");

    // The remedy: `catalog pin` writes explicit assignments that keep each shard where its data is.
    let pinned = catalog_command(&brokers, "pin", &["--from", text(&from)]);
    assert!(
        pinned.code() == 0 && pinned.stdout.contains("shards that move: 0"),
        "{pinned:?}"
    );
    brokers.start_node(0);
    (1..4).for_each(|node| brokers.wait_metric(node, RELOADS, 1.0));
    brokers.cluster.node_mut(3).wait_ready().expect("ready");
    assert_all_continue_at(&brokers, 3, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_directory_waits_for_its_peers_or_for_the_operator() {
    let mut brokers = unprepared(2, 1);
    let (first, second) = (data_dir(&brokers, 0), "node-2 has not answered");
    brokers.start_node(0);
    // Even after a restart, a broker with a new directory withholds its shards until its peer has confirmed their
    // placement.
    brokers.cluster.node_mut(0).restart().expect("restarted");
    brokers.wait_log(0, second);
    let dry = catalog_command(
        &brokers,
        "accept",
        &["--data-dir", text(&first), "--dry-run"],
    );
    let withheld = dry.stdout.split('/').nth(3).expect("a withheld stream");
    let (_client, mut stream) = client(&brokers, 0).await;
    let outcome = stream.publish(withheld, b"early").await;
    assert!(matches!(outcome, PublishOutcome::Failed(_)), "{outcome:?}");
    force_catalog(&brokers, 0);
    assert_eq!(publish(&brokers, 0, withheld).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_cluster_keeps_its_records_when_it_is_started_with_more_nodes() {
    let mut brokers = Brokers::start_with(1, |spec| spec.streams = hashed_streams(1));
    assert_all_continue_at(&brokers, 0, 0).await;
    brokers.cluster.stop().expect("stopped");
    let mut spec = Brokers::spec(&scratch(), 2);
    spec.dir = brokers.cluster.dir().to_path_buf();
    spec.streams = hashed_streams(2);
    brokers.cluster = Cluster::start(&spec).expect("started");
    assert_all_continue_at(&brokers, 1, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreplicated_shard_moves_only_by_way_of_a_replica() {
    let brokers = Brokers::start(2);
    assert_eq!(publish(&brokers, 0, FIRST).await, 0);
    assign(&brokers, "stream", FIRST, 2, &[1]);
    (0..2).for_each(|node| brokers.wait_metric(node, REFUSALS, 1.0));
    assert_eq!(publish(&brokers, 1, FIRST).await, 1);
    for (step, replicas) in [(1, &[0, 1][..]), (2, &[1, 0]), (3, &[1])] {
        assign(&brokers, "stream", FIRST, step + 1, replicas);
        (0..2).for_each(|node| brokers.wait_metric(node, RELOADS, step as f64));
        assert_eq!(publish(&brokers, 0, FIRST).await, step + 1);
        wait_tail(&brokers, 1, Log::of(LogKind::Stream, FIRST), step + 2).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_shard_count_is_refused_at_a_start() {
    let caches = [CACHE, "primary"].map(|name| ShardedSpec::new(name, 1));
    let mut brokers = Brokers::start_with(1, |spec| spec.caches = caches.to_vec());
    CacheClient::connect(&brokers, 0)
        .await
        .put("key", b"value")
        .await;
    set(&brokers, "cache", "shards", 4);
    let dir = data_dir(&brokers, 0);
    catalog_command(&brokers, "accept", &["--data-dir", text(&dir)]);
    catalog_command(&brokers, "accept", &["--data-dir", text(&dir), "--dry-run"]);
    assert_refused(&mut brokers, 2, "had 1 shards and now has 4");
    // `catalog accept` allows the changed shard count only for the file as it is now; the next edit is refused again.
    force_catalog(&brokers, 0);
    set(&brokers, "cache", "shards", 3);
    assert_refused(&mut brokers, 2, "had 1 shards and now has 3");
    set(&brokers, "cache", "shards", 1);
    brokers.start_node(0);
    let value = CacheClient::connect(&brokers, 0).await.get("key").await;
    assert_eq!(value.as_deref(), Some(&b"value"[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_of_another_node_is_refused() {
    let mut brokers = Brokers::start(2);
    publish(&brokers, 0, FIRST).await;
    publish(&brokers, 1, SECOND).await;
    brokers.cluster.stop().expect("stopped");
    let (first, second) = (data_dir(&brokers, 0), data_dir(&brokers, 1));
    swap(&first, &second);
    assert_refused(&mut brokers, 2, "belongs to node-2 of");
    let path = first.join("identity");
    let identity = std::fs::read_to_string(&path).expect("an identity");
    std::fs::write(&path, identity.replacen("node-2", "node-1", 1)).expect("written");
    assert_refused(&mut brokers, 5, "identity is damaged");
    // Earlier releases wrote no `identity` file. Without it, the broker infers from the logs whose directory this is.
    std::fs::remove_file(&path).expect("removed");
    assert_refused(&mut brokers, 2, "not to node-1");
    swap(&first, &second);
    brokers.start_node(1);
    assert_eq!(publish(&brokers, 1, SECOND).await, 1);
    assert!(second.join("identity").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_of_another_cluster_is_refused() {
    let (mut ours, mut theirs) = (Brokers::start(1), Brokers::start(1));
    publish(&ours, 0, FIRST).await;
    ours.cluster.stop().expect("stopped");
    theirs.cluster.stop().expect("stopped");
    swap(&data_dir(&ours, 0), &data_dir(&theirs, 0));
    assert_refused(&mut ours, 2, "belongs to node-1 of an unnamed cluster");
    swap(&data_dir(&ours, 0), &data_dir(&theirs, 0));

    // The broker still accepts its directory after the CA and the addresses have changed. Once the cluster has a name,
    // that name identifies it, so the keys that sign tokens may change too.
    let mut spec = Brokers::spec(&scratch(), 1);
    spec.dir = ours.cluster.dir().to_path_buf();
    for count in [2, 3] {
        for file in &["ca.pem", "ca-key.pem", "k1.pem"][..count] {
            std::fs::remove_file(spec.dir.join(file)).expect("removed");
        }
        ours.cluster = Cluster::prepare(&spec).expect("prepared");
        set_top(&ours, "cluster", "live");
        ours.start_node(0);
        ours.cluster.stop().expect("stopped");
    }
    set_top(&ours, "cluster", "test");
    assert_refused(
        &mut ours,
        2,
        "\"live\", but this broker is node-1 of cluster \"test\"",
    );
    force_catalog(&ours, 0);
    ours.start_node(0);
    assert_eq!(publish(&ours, 0, FIRST).await, 1);
}

/// One broker whose stream `events` fills more than a segment, and whose `retention_bytes` was just lowered to 1073.
async fn with_lowered_retention(flags: &[&str]) -> Brokers {
    let flags = flags.iter().map(ToString::to_string);
    let brokers = Brokers::start_with(1, |spec| spec.extra_args.extend(flags));
    let (_client, mut stream) = client(&brokers, 0).await;
    for _ in 0..26 {
        stream.must_publish("events", vec![7; 1 << 20]).await;
    }
    set(&brokers, "stream", "retention_bytes", 1073);
    brokers.wait_metric(0, RELOADS, 1.0);
    brokers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_written_retention_deletes_nothing() {
    let mut brokers = with_lowered_retention(&[]).await;
    brokers.cluster.node_mut(0).restart().expect("restarted");
    publish(&brokers, 0, "events").await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    brokers.cluster.stop().expect("stopped");
    let copy = replica_of(&brokers, 0, Log::of(LogKind::Stream, "events")).expect("a log");
    assert_eq!((copy.base, copy.tail()), (0, 27));
    brokers.wait_log(0, "will delete all but the newest 1073 bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lowered_retention_takes_effect_after_the_grace_period() {
    let brokers = with_lowered_retention(&["--retention-grace-s=1"]).await;
    brokers.wait_log(0, "is now in force");
    publish(&brokers, 0, "events").await;
    brokers.wait_metric(0, "felix_storage_segments_freed_total", 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_is_declared_again_starts_empty_once_its_data_is_deleted() {
    let mut brokers = Brokers::start(1);
    publish(&brokers, 0, "events").await;
    brokers.edit_catalog(|catalog| {
        catalog["stream"][0]["name"] = "other".into();
        catalog["generation"] = 2.into();
    });
    brokers.wait_metric(0, RELOADS, 1.0);
    brokers.cluster.stop().expect("stopped");
    brokers.edit_catalog(|catalog| catalog["stream"][0]["name"] = "events".into());
    set_top(&brokers, "generation", 3);
    let remedy = "log delete DIR --stream t1/default/events";
    let checked = run(&mut check_config(&brokers), PATIENCE);
    assert!(
        checked.code() == 0 && checked.stdout.contains(remedy),
        "{checked:?}"
    );
    set(&brokers, "stream", "shards", 2);
    assert_refused(&mut brokers, 2, remedy);
    let dir = data_dir(&brokers, 0);
    let delete = |flags: &[&str]| {
        let mut delete = felix(&["log", "delete", "--stream=t1/default/events", "--yes"]);
        let deleted = run(delete.arg(&dir).args(flags), PATIENCE);
        assert_eq!(deleted.code(), 0, "{deleted:?}");
    };
    // Retention leaves such a log: it has no records, but its offsets are in use.
    delete(&["--next-offset=1000"]);
    assert_refused(&mut brokers, 2, remedy);
    delete(&[]);
    let checked = run(&mut check_config(&brokers), PATIENCE);
    assert!(
        checked.code() == 0 && !checked.stdout.contains(remedy),
        "{checked:?}"
    );
    brokers.start_node(0);
    assert_eq!(publish(&brokers, 0, "events").await, 10_000_000_000_000);
}

#[test]
fn a_tilde_is_the_home_directory_unless_data_lies_under_that_name() {
    let mut brokers = Brokers::start(1);
    brokers.cluster.stop().expect("stopped");
    // `--check-config` refuses a changed shard count only if it finds the data directory, so that refusal shows that
    // the path was resolved correctly.
    set(&brokers, "stream", "shards", 2);
    let (home, elsewhere) = (brokers.file(0, ""), scratch());
    let check = |dir: &str| {
        let mut command = check_config(&brokers);
        command.env("FELIX_DATA_DIR", dir).env("HOME", &home);
        run(command.current_dir(&elsewhere), PATIENCE).text()
    };
    assert!(check("data").contains("data-dir = data is relative"));
    assert!(check("~/data").contains("had 1 shards"));
    brokers.wait_log(0, "/node-1/data is a new data directory");
    let literal = elsewhere.path().join("~");
    std::fs::create_dir(&literal).expect("made");
    std::fs::rename(home.join("data"), literal.join("data")).expect("moved");
    assert!(check("~/data").contains("had 1 shards"));
}

#[test]
fn a_reload_gives_no_replicas_to_a_broker_without_peer_certificates() {
    let mut brokers = Brokers::prepare_with(2, |_| {});
    let variables = &mut brokers.cluster.node_mut(0).command_mut().env;
    variables.retain(|(name, _)| !name.starts_with("FELIX_INTERNAL_TLS"));
    brokers.start_node(0);
    brokers.edit_catalog(|catalog| {
        let streams = catalog["stream"].as_array_mut().expect("streams");
        let mut added = streams[0].as_table().expect("a table").clone();
        added.insert("name".into(), "added".into());
        added.insert("replicas".into(), 2.into());
        streams.push(added.into());
    });
    brokers.wait_log(
        0,
        "added has replicas, and this broker has no peer certificate",
    );
    assert_eq!(brokers.metric(0, RELOADS), 0.0);
}
