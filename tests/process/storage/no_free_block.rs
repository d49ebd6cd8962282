//! Another program has taken every block of the disk. The broker starts all the same, and its owner can free space.

use std::time::Instant;

use felix_uring::wire::client::PublishOutcome;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::etcd::harness::prepare;
use crate::manage::Operator;
use crate::support::brokers::Brokers;
use crate::support::client::{Client, json_request};
use crate::support::command::{felix, run};
use crate::support::faults::{SmallDisk, did, small_disk, small_ext4, small_xfs};
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{client, read_all, replicated};
use crate::support::{PATIENCE, eventually};

const LOGS: &str = "stream/t1/default/logs";
const JOBS: usize = 1500;
/// Less than three segments, which is what the stream `logs` holds at least.
const FREED_BYTES: f64 = (20 << 20) as f64;

/// One broker on `disk`, with a stream `logs` that fills its segments and a stream `jobs` that is to be kept.
struct Scene {
    brokers: Brokers,
    runtime: Runtime,
    disk: SmallDisk,
}

impl Scene {
    fn on(disk: SmallDisk) -> Self {
        Self::of_user(disk, None)
    }

    /// The broker is an ordinary user, and no block that it frees comes back to it.
    fn beside_blocks_of_root() -> Self {
        Self::of_user(small_ext4(240 << 20, &["-m", "50"]), Some(65_534))
    }

    fn of_user(disk: SmallDisk, user: Option<u32>) -> Self {
        let mut brokers = prepare(1, |spec| {
            let streams = ["logs", "jobs"].map(|name| replicated(name, 1, "leader"));
            spec.streams = streams.into();
            spec.extra_args
                .retain(|flag| !flag.starts_with("--reserve-bytes"));
            let flags = ["--reserve-bytes=12MiB", "--retention-grace-s=0"];
            spec.extra_args.extend(flags.map(String::from));
        });
        let node = brokers.cluster.node_mut(0);
        node.set_flag("--segment-bytes", "12MiB");
        std::fs::remove_dir_all(node.data_dir()).unwrap();
        std::fs::create_dir(disk.at.join("data")).unwrap();
        std::os::unix::fs::symlink(disk.at.join("data"), node.data_dir()).unwrap();
        std::os::unix::fs::chown(disk.at.join("data"), user, user).unwrap();
        disk.fill(84 << 20);
        brokers.start_all();
        let runtime = Runtime::new().unwrap();
        runtime.block_on(async {
            let (_client, mut stream) = client(&brokers, 0).await;
            let records = Vec::from_iter((0..JOBS).map(|number| format!("r{number}")));
            stream.start_publish("jobs", &records).await;
            stream.answers.ack().await;
        });
        Self {
            brokers,
            runtime,
            disk,
        }
    }

    /// Publishes until no prewritten segment is left whose blocks a start could release.
    fn use_up_segments(&self) {
        self.runtime.block_on(async {
            let (_client, mut stream) = client(&self.brokers, 0).await;
            for bytes in [512 << 10, 32 << 10, 1] {
                let record = vec![7; bytes];
                while let PublishOutcome::Accepted { .. } = stream.publish("logs", &record).await {}
            }
        });
        self.disk.take_last_block();
    }

    fn restart(&mut self, is_killed: bool) {
        if is_killed {
            self.brokers.kill(0);
        } else {
            let exit = self.brokers.stop(0);
            assert!(exit.is_clean(), "{exit}: {}", self.brokers.log(0));
        }
        self.start_on_full_disk();
        self.disk.take_last_block();
    }

    fn start_on_full_disk(&mut self) {
        self.disk.take_last_block();
        self.brokers.start_all();
    }

    fn token_for_trims(&self) -> String {
        let permissions =
            ["trim", "subscribe"].map(|action| format!("stream.{action}:stream:t1/*"));
        (self.brokers).token_of(|request| request.perms.extend(permissions))
    }

    fn trim_all(&self) {
        self.trim_before(u64::MAX);
    }

    fn trim_before(&self, offset: u64) {
        let token = self.token_for_trims();
        self.runtime.block_on(self.brokers.wait_fresh_status(0));
        let end = self.brokers.durable_offset(0, "logs");
        let auth = json!({"type": "auth", "token": token, "client_flags": 0x7FFF, "client_features": u32::MAX, "client_features_hi": 0x1F});
        let trim = json!({"type": "trim_before", "before": offset.min(end), "expected_offset": end, "shard": 0, "request_id": 1});
        self.runtime.block_on(async {
            let client = Client::connect(&self.brokers, 0).await;
            let mut stream = client.open().await;
            stream.send(json_request("logs", auth)).await;
            stream.answers.undecoded().await;
            stream.send(json_request("logs", trim)).await;
            let answer: Value = serde_json::from_slice(&stream.answers.undecoded().await).unwrap();
            assert_eq!(answer["type"], "trim_ok", "{answer}");
        });
    }

    /// Runs `free`, and waits until segments have gone.
    fn expect_freed_segments(&self, free: impl FnOnce(&Self)) {
        let stored = || self.brokers.metric(0, "felix_storage_segment_bytes");
        self.brokers
            .wait_metric(0, "felix_storage_segment_bytes", FREED_BYTES);
        self.runtime.block_on(self.brokers.wait_fresh_status(0));
        let before = stored();
        free(self);
        eventually("freed segments", || stored() < before - FREED_BYTES);
    }

    /// Also waits until publishes are taken again.
    fn expect_space_from(&self, free: impl FnOnce(&Self)) {
        self.expect_freed_segments(free);
        self.runtime.block_on(async {
            let jobs = read_all(&self.brokers, 0, "jobs", JOBS).await;
            assert_eq!(jobs.len(), JOBS);
            let (_client, mut stream) = client(&self.brokers, 0).await;
            stream.publish_until_taken("jobs").await;
        });
    }

    /// Fills 36 MiB of segments, of which `jobs` takes less than a third.
    fn publish_to_both(&self) {
        self.runtime.block_on(async {
            let (_client, mut stream) = client(&self.brokers, 0).await;
            for _ in 0..40 {
                stream.must_publish("logs", vec![7; 640 << 10]).await;
                stream.must_publish("jobs", vec![7; 256 << 10]).await;
            }
        });
    }

    /// Checks that what the full disk had switched off works again.
    fn expect_recovery(mut self) {
        std::fs::remove_file(self.disk.at.join("filler")).unwrap();
        Operator::of(&self.brokers).change("create stream/t1/default/new --replicas 1");
        let core = self.disk.at.join("data/core-log/0");
        eventually("a new reserve file", || {
            let found = core.join("reserve.spare").metadata();
            found.is_ok_and(|file| file.len() == 4 << 20) && !core.join("spare-kept.fxs").exists()
        });
        eventually("indexes", || {
            self.brokers.metric(0, "felix_storage_unindexed_segments") == 0.0
        });
        assert!(self.brokers.stop(0).is_clean());
        let reader = storage_uring::offline::Reader::open(&self.disk.at.join("data"), 1);
        let report = reader.unwrap().verify();
        assert!(report.is_clean(), "{report:?}");
    }
}

/// Frees space with `free` after a stop on one file system, and after a kill on the other.
fn frees_space_after_restarts(kills_on_xfs: bool, free: impl Fn(&Scene)) {
    for is_xfs in [false, true] {
        let disk = if is_xfs {
            small_xfs()
        } else {
            small_disk(120 << 20)
        };
        let mut scene = Scene::on(disk);
        scene.use_up_segments();
        // The first start uses up what the broker had set aside.
        for _ in 0..2 {
            scene.restart(is_xfs == kills_on_xfs);
        }
        scene.expect_space_from(&free);
        scene.expect_recovery();
    }
}

#[test_host::needs(etcd, mounts, xfs)]
#[test]
fn a_trim_frees_space() {
    frees_space_after_restarts(true, Scene::trim_all);
}

#[test_host::needs(etcd, mounts, xfs)]
#[test]
fn a_removal_frees_space() {
    frees_space_after_restarts(false, |scene| {
        Operator::of(&scene.brokers).change(&format!("remove {LOGS} --now"));
    });
}

#[test_host::needs(etcd, mounts, xfs)]
#[test]
fn lower_retention_frees_space() {
    frees_space_after_restarts(true, |scene| {
        Operator::of(&scene.brokers).change(&format!("set {LOGS} --retention-bytes 1MiB"));
    });
}

#[test_host::needs(etcd, mounts)]
#[test]
fn a_directory_of_a_release_without_the_spare_files_can_free_space() {
    let mut scene = Scene::on(small_disk(120 << 20));
    scene.use_up_segments();
    scene.brokers.stop(0);
    let remove = r#"rm "$0"/data/meta.spare "$0"/data/core-log/0/reserve*.spare"#;
    did("sh", &["-c", remove, scene.disk.at.to_str().unwrap()]).unwrap();
    scene.start_on_full_disk();
    scene.expect_space_from(Scene::trim_all);
}

#[test_host::needs(etcd, mounts)]
#[test]
fn a_stream_is_deleted_from_a_stopped_broker() {
    let mut scene = Scene::on(small_disk(120 << 20));
    scene.use_up_segments();
    scene.brokers.stop(0);
    scene.disk.take_last_block();
    let delete = ["log", "delete", "--stream", "t1/default/logs", "--yes"];
    let ran = run(felix(&delete).arg(scene.disk.at.join("data")), PATIENCE);
    assert_eq!(ran.code(), 0, "{}", ran.text());
    scene.start_on_full_disk();
    scene.runtime.block_on(async {
        let (_client, mut stream) = client(&scene.brokers, 0).await;
        stream.publish_until_taken("jobs").await;
    });
}

#[test_host::needs(etcd, mounts)]
#[test]
fn a_trim_frees_space_without_a_restart() {
    let scene = Scene::on(small_disk(120 << 20));
    scene.use_up_segments();
    scene.expect_space_from(Scene::trim_all);
}

#[test_host::needs(etcd, mounts)]
#[test]
fn acks_are_stored_but_leave_room_for_a_trim() {
    let mut scene = Scene::on(small_disk(120 << 20));
    scene.use_up_segments();
    scene.restart(true);
    let stored_acks = scene.runtime.block_on(async {
        let mut group = GroupClient::connect(&scene.brokers, 0, "jobs").await;
        let deadline = Instant::now() + 2 * PATIENCE;
        let mut stored_acks = 0;
        while stored_acks < JOBS {
            assert!(Instant::now() < deadline, "{stored_acks} acks");
            for (offset, _) in group.poll(50, 30_000).await {
                if group.ack(offset).await.is_err() {
                    return stored_acks;
                }
                stored_acks += 1;
            }
        }
        stored_acks
    });
    assert!(stored_acks > 100, "{stored_acks}");
    scene.expect_space_from(Scene::trim_all);
}

#[test_host::needs(etcd, mounts)]
#[test]
fn segments_that_a_trim_leaves_half_needed_are_rewritten() {
    let ordinary = || Scene::on(small_disk(120 << 20));
    for make in [ordinary, Scene::beside_blocks_of_root] {
        let mut scene = make();
        scene.publish_to_both();
        scene.restart(false);
        let stored = || scene.brokers.metric(0, "felix_storage_segment_bytes");
        eventually("the size of the segments", || stored() > FREED_BYTES);
        scene.trim_all();
        eventually("rewritten segments", || stored() < (24 << 20) as f64);
        scene.runtime.block_on(async {
            let jobs = read_all(&scene.brokers, 0, "jobs", JOBS + 40).await;
            assert_eq!(jobs.len(), JOBS + 40);
        });
    }
}

#[test_host::needs(etcd, mounts)]
#[test]
fn a_trim_frees_space_after_starts_whose_released_blocks_went_to_root() {
    let mut scene = Scene::beside_blocks_of_root();
    scene.use_up_segments();
    // Each trim is a write that frees no segment.
    for offset in 1..=3 {
        scene.restart(offset == 2);
        scene.trim_before(offset);
    }
    scene.restart(false);
    scene.expect_freed_segments(Scene::trim_all);
}

/// Runs `copy` in the directory above the stopped broker's `data`.
fn frees_space_after(copy: &str, disk: SmallDisk) {
    let mut scene = Scene::on(disk);
    scene.brokers.stop(0);
    let script = format!(r#"cd "$0" && {copy}"#);
    did("sh", &["-c", &script, scene.disk.at.to_str().unwrap()]).unwrap();
    scene.brokers.start_all();
    scene.use_up_segments();
    scene.restart(false);
    scene.expect_freed_segments(Scene::trim_all);
}

#[test_host::needs(etcd, mounts)]
#[test]
fn a_trim_frees_space_after_a_sparse_copy() {
    let copy = "mv data old && cp -a --sparse=always old data && rm -r old";
    frees_space_after(copy, small_disk(120 << 20));
}

#[test_host::needs(etcd, mounts, xfs)]
#[test]
fn a_trim_frees_space_beside_a_copy_that_shares_blocks() {
    // The copy keeps the prewritten segments, so the disk needs as much room again.
    let copy = "cp -a --reflink=always data copy && truncate -s -48M filler";
    frees_space_after(copy, small_xfs());
}

#[test_host::needs(etcd, mounts)]
#[test]
fn a_trim_on_a_full_disk_names_the_streams_that_hold_the_segments() {
    let scene = Scene::on(small_disk(120 << 20));
    scene.use_up_segments();
    eventually("the largest stream in the status", || {
        let problems = scene.brokers.status(0)["problems"].to_string();
        problems.contains(&format!("what its segments hold: {LOGS} ("))
    });
    let trim = |token: String| {
        let mut command = felix(&["trim", "stream/t1/default/jobs", "--all", "--yes"]);
        command
            .args(["--server-name", "localhost", "--addr"])
            .arg(scene.brokers.cluster.node(0).client_addr().to_string())
            .env("FELIX_CA_FILE", scene.brokers.cluster.ca())
            .env("FELIX_AUTH_TOKEN", token);
        let ran = run(&mut command, PATIENCE);
        assert_eq!(ran.code(), 0, "{ran:?}");
        ran.stderr
    };
    let warning = trim(scene.token_for_trims());
    assert!(warning.contains(&format!("hold: {LOGS} (")), "{warning}");
    let only_jobs =
        ["trim", "subscribe"].map(|action| format!("stream.{action}:stream:t1/default/jobs"));
    let warning = trim((scene.brokers).token_of(|request| request.perms = only_jobs.into()));
    assert!(
        warning.contains("hold: other streams (") && !warning.contains(LOGS),
        "{warning}"
    );
}
