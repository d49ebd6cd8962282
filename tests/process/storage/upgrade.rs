//! This build must read everything in the archived data directories and catalogs of earlier releases.
//!
//! `tests/fixtures/README.md` says what the archives hold.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring::wire::client::Blob;
use felix_uring_server::local_cluster::{
    CACHE, ClusterSpec, EtcdSpec, STREAM, ShardedSpec, TENANT,
};
use serde_json::{Value, json};
use storage_uring::LogKind;

use super::{log, stop};
use crate::backup::peer_settings;
use crate::manage::Operator;
use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, scratch};
use crate::support::client::{Client, Stream, json_request};
use crate::support::command::{felix, run};
use crate::support::replica_set::{Log, equal_replicas, read_all};
use crate::verify::verify;

const SHARDED: &str = "sharded";

/// An archived cluster on etcd, and what it holds beyond the data of all archives.
struct Archive {
    file: &'static str,
    cluster_id: &'static str,
    /// The number of keys in the cache `SHARDED`.
    sharded_keys: u32,
    has_trimmed_stream: bool,
    /// The group `jobs` has a dead letter, and `readers` had open claims at the stop.
    has_unfinished_jobs: bool,
    /// Only `keep_for` holds the jobs 30 to 99 of the stream `queue`.
    has_work_queue: bool,
    /// The stream `moved` was restored at new offsets, and its group `gaps` has left five jobs unfinished.
    has_moved_stream: bool,
}

const FIRST_ON_ETCD: Archive = Archive {
    file: "data-ad3371f-etcd.tar.xz",
    cluster_id: "94a2efde791f9599",
    sharded_keys: 0,
    has_trimmed_stream: false,
    has_unfinished_jobs: false,
    has_work_queue: false,
    has_moved_stream: false,
};
const REGROUPED: Archive = Archive {
    file: "data-a9c7654-etcd-backup.tar.xz",
    cluster_id: "7a9fa44d34774c1c",
    sharded_keys: 6000,
    has_trimmed_stream: false,
    has_unfinished_jobs: false,
    has_work_queue: false,
    has_moved_stream: false,
};
const TRIMMED: Archive = Archive {
    file: "data-3aa4971-etcd-backup-trim.tar.xz",
    cluster_id: "9ab0e191d30132f2",
    sharded_keys: 6000,
    has_trimmed_stream: true,
    has_unfinished_jobs: false,
    has_work_queue: false,
    has_moved_stream: false,
};
const REUSED: Archive = Archive {
    file: "data-28804aa-etcd-backup-trim-reused.tar.xz",
    cluster_id: "195ecb50355fb965",
    sharded_keys: 6000,
    has_trimmed_stream: true,
    has_unfinished_jobs: false,
    has_work_queue: false,
    has_moved_stream: false,
};
const CLAIMED: Archive = Archive {
    file: "data-de3f8ee-etcd-backup-trim-reused-claims.tar.xz",
    cluster_id: "fdcd0c123dd79530",
    sharded_keys: 6000,
    has_trimmed_stream: true,
    has_unfinished_jobs: true,
    has_work_queue: false,
    has_moved_stream: false,
};
const WITH_SPARES: Archive = Archive {
    file: "data-4429caa-etcd-backup-trim-reused-claims.tar.xz",
    cluster_id: "b55b144c474e2c93",
    ..CLAIMED
};
const WITH_QUEUE: Archive = Archive {
    file: "data-04a7ac1-etcd-backup-trim-reused-claims-queue.tar.xz",
    cluster_id: "ec6ecf13af30ae45",
    has_work_queue: true,
    ..CLAIMED
};
const WITH_MOVED: Archive = Archive {
    file: "data-0a4954c-etcd-backup-trim-reused-claims-queue-moved.tar.xz",
    cluster_id: "6eff529f8f8dff95",
    has_moved_stream: true,
    ..WITH_QUEUE
};

/// Unpacks `members` of an archive, or all of it if none are named.
fn untar(archive: &str, to: &Path, members: &[&str]) {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    let unpacked = Command::new("tar")
        .arg("-xf")
        .arg(fixtures.join(archive))
        .arg("-C")
        .arg(to)
        .args(members)
        .status();
    assert!(unpacked.expect("tar runs").success());
}

fn unpack(archive: &str, spec: &mut ClusterSpec) {
    untar(archive, &spec.dir, &[]);
    spec.env
        .push(("FELIX_SEGMENT_BYTES".into(), "16777216".into()));
    spec.streams = vec![ShardedSpec::new(STREAM, 1), ShardedSpec::new(SHARDED, 4)];
}

fn blob(bytes: impl AsRef<[u8]>) -> Value {
    json!(Blob(Bytes::copy_from_slice(bytes.as_ref())))
}

fn bytes_of(value: &Value) -> Bytes {
    let blob: Blob = serde_json::from_str(&value.to_string()).expect("base64");
    blob.0
}

fn number_of(record: &[u8]) -> u64 {
    u64::from_be_bytes(record[..8].try_into().unwrap())
}

/// A connection to each broker, for requests to shards whose leader the test does not know.
struct Clients {
    token: String,
    streams: Vec<(Client, Stream)>,
}

impl Clients {
    async fn connect(brokers: &Brokers) -> Self {
        let (token, deadline) = (brokers.token(), Instant::now() + PATIENCE);
        let mut streams = Vec::new();
        while streams.len() < brokers.cluster.nodes().len() {
            let client = Client::connect(brokers, streams.len()).await;
            match client.stream_of(TENANT, &token).await {
                Ok(stream) => streams.push((client, stream)),
                // Retry: a broker learns of the key that verifies the token a moment after etcd has stored it.
                Err(refusal) => {
                    assert!(Instant::now() < deadline, "{refusal:?}");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
        Self { token, streams }
    }

    async fn request(&mut self, name: &str, mut request: Value) -> Value {
        if request["type"] == "counter_get" {
            request["cache"] = name.into();
        }
        self.request_all(name, &[request]).await.remove(0)
    }

    /// Sends `requests` to the brokers in turn, for as long as they answer one with `not_leader` or with a refusal.
    async fn request_all(&mut self, name: &str, requests: &[Value]) -> Vec<Value> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let (client, stream) = &mut self.streams[0];
            for (id, mut request) in (1..).zip(requests.iter().cloned()) {
                request["request_id"] = id.into();
                stream.send(json_request(name, request)).await;
            }
            let mut answers = Vec::new();
            let refusal = loop {
                let answer = stream.answers.json().await;
                if answer["type"] == "not_leader" || answer.get("retry").is_some() {
                    break answer;
                }
                answers.push(answer);
                if answers.len() == requests.len() {
                    answers.sort_by_key(|it| it["request_id"].as_u64());
                    return answers;
                }
            };
            assert!(Instant::now() < deadline, "{}: {refusal}", requests[0]);
            // Open a new QUIC stream, since the broker may close one after a refusal.
            *stream = client.stream(&self.token).await;
            self.streams.rotate_left(1);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// All records of a shard. Asserts that their offsets start at 0 and have no gaps.
    async fn records(&mut self, name: &str, shard: u32) -> Vec<Bytes> {
        let mut records = Vec::new();
        loop {
            let read = json!({"type": "stream_read", "shard": shard, "from": records.len()});
            let answer = self.request(name, read).await;
            assert_eq!(answer["type"], "stream_records", "{answer}");
            let batch = answer["records"].as_array().unwrap();
            if batch.is_empty() {
                return records;
            }
            for record in batch {
                assert_eq!(record["offset"], records.len(), "{name}/{shard}");
                records.push(bytes_of(&record["payload"]));
            }
        }
    }

    /// Checks the data that every archive holds, expecting `events` records in `STREAM`, and appends one record to
    /// `STREAM`. Returns the records of `SHARDED`.
    async fn check_and_append(&mut self, events: u64) -> BTreeMap<u32, Vec<Bytes>> {
        let records = self.records(STREAM, 0).await;
        assert!(records.iter().map(|it| number_of(it)).eq(0..events));
        for n in 0..300 {
            let get = json!({"type": "cache_get", "key": format!("k{n}")});
            let answer = self.request(CACHE, get).await;
            assert_eq!(answer["type"], "cache_value", "{answer}");
            assert_eq!(answer["value"].is_null(), n % 5 == 0, "{answer}");
            assert_ne!(answer["value"], blob("old"), "k{n}");
        }
        for n in 0..6i64 {
            let get = json!({"type": "counter_get", "key": format!("c{n}")});
            let sum: i64 = (n..60).step_by(6).map(|m| m - 20).sum();
            assert_eq!(self.request(CACHE, get).await["value"], sum, "c{n}");
        }
        let describe = json!({"type": "group_describe", "shard": 0, "group": "readers"});
        assert_eq!(self.request(STREAM, describe).await["committed"], 40);
        let appended = self.streams[0].1.must_publish(STREAM, events.to_be_bytes());
        assert_eq!(appended.await, events);
        let mut sharded = BTreeMap::new();
        for shard in 0..4 {
            sharded.insert(shard, self.records(SHARDED, shard).await);
        }
        sharded
    }

    async fn check_trimmed_stream(&mut self) {
        let read = |from: u64| json!({"type": "stream_read", "shard": 0, "from": from});
        let answer = self.request("trimmed", read(40)).await;
        let records = answer["records"].as_array().expect("records").iter();
        let lines = Vec::from_iter(records.map(|record| bytes_of(&record["payload"])));
        assert_eq!(
            lines,
            Vec::from_iter((40..100).map(|line| line.to_string()))
        );
        let answer = self.request("trimmed", read(39)).await;
        assert_eq!(answer["available"], 40, "{answer}");
    }

    async fn check_dead_letter(&mut self) {
        let list = json!({"type": "group_dead_letters", "shard": 0, "group": "jobs"});
        let answer = self.request(STREAM, list).await;
        assert_eq!(answer["offsets"], json!([0]), "{answer}");
    }

    async fn check_work_queue(&mut self) {
        let describe = json!({"type": "group_describe", "shard": 0, "group": "billing"});
        assert_eq!(self.request("queue", describe).await["committed"], 30);
        let read = json!({"type": "stream_read", "shard": 0, "from": 30});
        let answer = self.request("queue", read).await;
        let records = answer["records"].as_array().expect("records").iter();
        let jobs = Vec::from_iter(records.map(|record| bytes_of(&record["payload"])));
        assert_eq!(jobs, Vec::from_iter((30..100).map(|job| job.to_string())));
    }

    /// Asserts that `moved` has all its lines above offset 0, and returns the offset of the first.
    async fn check_moved_stream(&mut self) -> u64 {
        let read = |from: u64| json!({"type": "stream_read", "shard": 0, "from": from});
        let answer = self.request("moved", read(0)).await;
        let first = answer["available"].as_u64().expect("a log start offset");
        let answer = self.request("moved", read(first)).await;
        let records = answer["records"].as_array().expect("records").iter();
        let lines = Vec::from_iter(records.map(|record| bytes_of(&record["payload"])));
        assert_eq!(lines, Vec::from_iter((0..60).map(|line| line.to_string())));
        first
    }

    /// The group `gaps` gets the four jobs that were claimed and the ten that it had not come to, and no others.
    async fn check_gaps(&mut self) {
        let first = self.check_moved_stream().await;
        self.wait_for_lapsed_claims("moved", "gaps").await;
        let poll = json!({"type": "group_poll", "shard": 0, "group": "gaps", "max_records": 60});
        let mut lines = BTreeSet::new();
        let deadline = Instant::now() + PATIENCE;
        // The lapsed jobs come after their retry delay.
        while lines.len() < 14 {
            assert!(Instant::now() < deadline, "only {lines:?} have come");
            let answer = self.request("moved", poll.clone()).await;
            let records = answer["records"].as_array().expect("records").iter();
            lines.extend(records.map(|record| record["offset"].as_u64().unwrap() - first));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(lines, [0, 10, 30, 40].into_iter().chain(50..60).collect());
    }

    async fn wait_for_lapsed_claims(&mut self, stream: &str, group: &str) {
        let describe = json!({"type": "group_describe", "shard": 0, "group": group});
        let deadline = Instant::now() + PATIENCE;
        while self.request(stream, describe.clone()).await["in_flight"] != 0 {
            assert!(Instant::now() < deadline, "the claims do not lapse");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until the stored claims have lapsed. They were second deliveries, which count only if they were restored.
    async fn check_claims(&mut self) {
        self.wait_for_lapsed_claims(STREAM, "readers").await;
        let poll = json!({"type": "group_poll", "shard": 0, "group": "readers", "max_records": 1});
        let answer = self.request(STREAM, poll).await;
        let record = &answer["records"][0];
        assert_eq!(record["offset"], 40, "{answer}");
        assert_eq!(record["attempts"], 3, "{answer}");
        assert_eq!(number_of(&bytes_of(&record["payload"])), 40);
    }

    /// [`Self::check_and_append`] for the later archives, which hold more.
    async fn check_all_and_append(&mut self, events: u64, archive: &Archive) {
        let sharded = self.check_and_append(events).await;
        assert_eq!(sharded.values().flatten().count(), 400 + 30);
        for n in 0..10 {
            let (entity, key) = (blob(format!("order{n}")), format!("state{n}"));
            let get = json!({"type": "state_get", "entity_key": entity, "key": key});
            let answer = self.request(SHARDED, get).await;
            assert_eq!(answer["value"], blob(format!("v{}", 20 + n)), "{answer}");
        }
        for numbers in Vec::from_iter(0..archive.sharded_keys).chunks(60) {
            let get = |n| json!({"type": "cache_get", "key": format!("s{n}")});
            let gets = Vec::from_iter(numbers.iter().map(get));
            for (n, answer) in numbers.iter().zip(self.request_all(SHARDED, &gets).await) {
                assert_eq!(answer["value"], blob(n.to_string()));
            }
        }
        if archive.has_trimmed_stream {
            self.check_trimmed_stream().await;
        }
        if archive.has_unfinished_jobs {
            self.check_dead_letter().await;
        }
        if archive.has_work_queue {
            self.check_work_queue().await;
        }
        if archive.has_moved_stream {
            self.check_moved_stream().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_the_first_release_opens_whole() {
    let mut brokers = Brokers::prepare_with(1, |spec| unpack("data-54b7a8a.tar.gz", spec));
    let before = log(&brokers, "dump", 0).stdout;
    assert_eq!(before.matches("stream/t1/default/sharded/").count(), 400);
    // The second start reads what the first has added to the directory.
    for events in [700, 701] {
        brokers.start_node(0);
        let mut clients = Clients::connect(&brokers).await;
        let sharded = clients.check_and_append(events).await;
        assert_eq!(sharded.values().flatten().count(), 400);
        let delivered = read_all(&brokers, 0, STREAM, events as usize + 1).await;
        let numbers = delivered.iter().map(|(at, it)| (*at, number_of(it)));
        assert!(numbers.eq((0..=events).zip(0..)));
        stop(&mut brokers);
    }
    log(&brokers, "verify", 0);
    let after = log(&brokers, "dump", 0).stdout;
    let is_sharded = |line: &&str| line.contains("/sharded/");
    assert!(
        before
            .lines()
            .filter(is_sharded)
            .eq(after.lines().filter(is_sharded))
    );
}

/// Lets the tenant accept the tokens of this test, since the archives have no private keys.
fn trust_own_key(brokers: &Brokers) {
    let keys = brokers.cluster.signing_key().with_extension("jwks.json");
    Operator::of(brokers).change(&format!("set tenant/t1 --jwks-file {}", keys.display()));
}

/// Runs `felix-uring backup` on `dir`, and returns its report.
fn backup(brokers: &Brokers, dir: &Path, line: &str) -> Value {
    let mut command = felix(&["backup"]);
    command.args(line.split(' ')).arg(dir).arg("--json");
    let ran = run(command.envs(peer_settings(brokers)), PATIENCE);
    assert_eq!(ran.code(), 0, "{line}: {}", ran.text());
    ran.stdout.parse().unwrap()
}

/// Adds to the archive's backup of this cluster, if it has one.
fn continue_backup(brokers: &Brokers) {
    let dir = brokers.cluster.ca().with_file_name("backup");
    if dir.exists() {
        let report = backup(brokers, &dir, "create");
        assert!(
            report["written_bytes"].as_u64() < report["bytes"].as_u64(),
            "{report}"
        );
        let pruned = backup(brokers, &dir, "prune --keep 1 --yes");
        assert_eq!(pruned["backups"].as_array().unwrap().len(), 1);
        backup(brokers, &dir, "verify --strict");
    }
}

/// Starts an archived cluster on etcd twice, and reads everything each time.
async fn check_cluster_on_etcd(archive: &Archive, cores: usize) {
    let mut brokers = Brokers::prepare_with(3, |spec| {
        unpack(archive.file, spec);
        spec.cores_per_node = cores;
        spec.extra_args.push("--if-copied=rejoin".into());
        spec.etcd = Some(EtcdSpec::new(1));
    });
    // Check that this is the archive's cluster, and not a new one that the launcher created in an empty etcd.
    let keys = brokers.etcd().keys().unwrap();
    assert_eq!(keys["cluster"]["id"], archive.cluster_id);
    // Update the brokers' addresses in etcd before any starts: the archived ports may now belong to another test.
    for node in brokers.cluster.nodes() {
        let key = format!("node/{}", node.node_id());
        let mut value = keys[&key].clone();
        value["internal"] = node.internal_addr().to_string().into();
        brokers.etcdctl(&format!("put /felix-uring/{key} {value}"));
    }
    let stored = |brokers: &Brokers| -> Vec<_> {
        let logs = (0..4).map(|shard| Log {
            shard,
            ..Log::of(LogKind::Stream, SHARDED)
        });
        logs.map(|log| equal_replicas(brokers, &[0, 1, 2], log).records)
            .collect()
    };
    let before = stored(&brokers);
    for events in [700, 701] {
        brokers.start_all();
        if events == 700 {
            trust_own_key(&brokers);
        }
        let mut clients = Clients::connect(&brokers).await;
        clients.check_all_and_append(events, archive).await;
        if events == 700 && archive.has_unfinished_jobs {
            clients.check_claims().await;
        }
        if events == 700 && archive.has_moved_stream {
            clients.check_gaps().await;
        }
        verify(&brokers, "--rate 0", 0);
        continue_backup(&brokers);
        stop(&mut brokers);
    }
    assert!(stored(&brokers) == before, "a replica has changed");
    log(&brokers, "verify", 0);
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_on_etcd_opens_whole() {
    check_cluster_on_etcd(&FIRST_ON_ETCD, 1).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_with_regrouped_segments_opens_whole() {
    check_cluster_on_etcd(&REGROUPED, 1).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_of_two_cores_with_a_trim_opens_whole() {
    check_cluster_on_etcd(&TRIMMED, 2).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_with_reused_segments_opens_whole() {
    check_cluster_on_etcd(&REUSED, 2).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_with_a_dead_letter_and_claims_opens_whole() {
    check_cluster_on_etcd(&CLAIMED, 2).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_with_spare_files_opens_whole() {
    check_cluster_on_etcd(&WITH_SPARES, 2).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_with_a_work_queue_opens_whole() {
    check_cluster_on_etcd(&WITH_QUEUE, 2).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_cluster_with_a_restored_stream_opens_whole() {
    check_cluster_on_etcd(&WITH_MOVED, 2).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_backup_is_restored_whole() {
    check_restore(&REGROUPED).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_backup_with_a_trim_is_restored_whole() {
    check_restore(&TRIMMED).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_backup_made_after_a_removal_is_restored_whole() {
    check_restore(&REUSED).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_backup_with_a_dead_letter_is_restored_whole() {
    check_restore(&CLAIMED).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_release_0_6_is_restored_whole() {
    check_restore(&WITH_SPARES).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_backup_with_a_work_queue_is_restored_whole() {
    check_restore(&WITH_QUEUE).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_backup_of_a_restored_stream_is_restored_whole() {
    check_restore(&WITH_MOVED).await;
}

async fn check_restore(archive: &Archive) {
    let brokers = crate::etcd::harness::start(3, |_| {});
    // Every local cluster starts with these two names, and a restore overwrites none.
    for name in ["stream/t1/default/events", "cache/t1/default/primary"] {
        Operator::of(&brokers).change(&format!("remove {name} --now"));
    }
    let dir = scratch();
    untar(archive.file, dir.path(), &["backup"]);
    for line in [
        "verify",
        "restore --keep-offsets --yes --wait",
        "create",
        "verify",
    ] {
        backup(&brokers, &dir.path().join("backup"), line);
    }
    let mut clients = Clients::connect(&brokers).await;
    clients.check_all_and_append(700, archive).await;
    if archive.has_moved_stream {
        clients.check_gaps().await;
    }
    verify(&brokers, "--rate 0", 0);
}
