//! Tests a broker with several data directories, which an operator adds, moves, removes or loses.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use felix_uring::wire::client::PublishOutcome;
use felix_uring::wire::client::messages::StartAt;
use felix_uring_server::local_cluster::ShardedSpec;

use super::lag::{HEALTHY, status};
use super::{Running, fetch, serve};
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};
use crate::support::faults::small_disk;
use crate::support::replica_set::client;
use crate::support::{PATIENCE, eventually};

const STREAMS: [&str; 8] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7"];

/// A broker of two cores. Its data directories are named by a letter each.
struct Host(Brokers);

impl Host {
    fn new() -> Self {
        Self(Brokers::prepare_with(1, |spec| {
            spec.streams = STREAMS.map(|name| ShardedSpec::new(name, 1)).into()
        }))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.file(0, name)
    }

    fn shell(&self, script: &str) {
        assert!(
            Command::new("sh")
                .args(["-ec", script])
                .current_dir(self.path(""))
                .status()
                .unwrap()
                .success()
        );
    }

    fn serve(&self, dirs: &str) -> Command {
        let mut command = serve(&self.0);
        command.env("FELIX_CORES", "2");
        for dir in dirs.split(' ') {
            command.arg("--data-dir").arg(self.path(dir));
        }
        command
    }

    fn start(&self, dirs: &str) -> Running {
        Running::ready(&self.0, &mut self.serve(dirs))
    }

    #[track_caller]
    fn expect(&self, command: &mut Command, code: i32, told: &str) {
        let ran = run(command.current_dir(self.path("")), PATIENCE);
        assert!(ran.code() == code && ran.text().contains(told), "{ran:?}");
    }

    #[track_caller]
    fn log(&self, line: &str, code: i32, told: &str) {
        self.expect(felix(&["log"]).args(line.split(' ')), code, told);
    }

    /// Publishes one record to each stream and reads the stream back. Returns each record's offset, or `None` if the
    /// publish failed.
    async fn publish(&self) -> Vec<Option<u64>> {
        let (client, mut publisher) = client(&self.0, 0).await;
        let mut offsets = Vec::new();
        for name in STREAMS {
            let offset = match publisher.publish(name, name).await {
                PublishOutcome::Accepted { offset } => offset,
                PublishOutcome::Failed(_) => None,
            };
            if let Some(last) = offset {
                let mut events = client
                    .subscribe(&self.0.token(), name, StartAt::Earliest)
                    .await;
                assert!(
                    events
                        .take(last as usize + 1)
                        .await
                        .iter()
                        .all(|(_, payload)| payload == name)
                );
            }
            offsets.push(offset);
        }
        offsets
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_disk_becomes_two_and_one_is_replaced() {
    let host = Host::new();
    let broker = host.start("a");
    assert_eq!(host.publish().await, [Some(0); 8]);
    host.shell("mkdir b");
    host.log("spread a b --yes", 1, "in use");
    drop(broker);
    host.expect(&mut host.serve("a b"), 2, "log spread");
    host.log("spread b a --dry-run", 0, "core 1: move from");
    host.log("spread b a --dry-run", 0, "/b gets ");
    // A dangling symlink cannot be copied, so `log spread` stops partway through moving core 1's directory to `b`.
    host.shell("test ! -e b/disks; ln -s nowhere a/core-log/1/x");
    host.log("spread a b --yes", 1, "core-log/1/x");
    host.expect(&mut host.serve("a b"), 2, "run it again");
    host.shell("rm a/core-log/1/x");
    host.log("spread a b --yes", 0, "done");
    host.shell("test -L a/core-log/1; ls b/core-log/1/seg-* >/dev/null");

    let broker = host.start("b a");
    assert_eq!(host.publish().await, [Some(1); 8]);
    assert!(status(&host.0, 0, HEALTHY, 0).contains("/b  ok  cores [1]"));
    broker.stop_in_order();
    host.log("verify b", 0, "16 records");

    host.shell("cp -a b c");
    host.log("verify c", 2, "moved or copied");
    let broker = host.start("a c");
    assert_eq!(host.publish().await, [Some(2); 8]);
    drop(broker);
    host.log("verify a", 0, "24 records");

    drop(host.start("x y"));
    drop(host.start("z"));
    host.shell("mv c d; mkdir c; ln -s a l");
    for (dirs, told) in [
        ("a", "/c is missing"),
        ("d", "/a is missing"),
        ("a c", "/c is empty"),
        ("a n", "does not exist"),
        ("a b", "/b is older"),
        ("a d b", "is a copy"),
        ("a d l", "same directory"),
        ("a y", "different brokers"),
        ("a d z", "different brokers"),
    ] {
        host.expect(&mut host.serve(dirs), 2, told);
        host.expect(host.serve(dirs).arg("--check-config"), 2, told);
    }
    let _broker = Running::ready(&host.0, host.serve("d a").env("FELIX_CORES", "1"));
    assert_eq!(host.publish().await, [Some(3); 8]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_disk_takes_only_its_own_logs_along() {
    for lost in ["a", "b"] {
        let host = Host::new();
        let broker = host.start("a b");
        assert_eq!(host.publish().await, [Some(0); 8]);
        fs::rename(host.path(lost), host.path("gone")).unwrap();
        eventually("the failure", || {
            status(&host.0, 0, "", 0).contains(&format!("/{lost}  failed"))
        });
        status(&host.0, 0, "--check", 1);
        assert_eq!(fetch(&host.0, "/ready").0, 200);
        let offsets = host.publish().await;
        assert!(
            offsets.contains(&None) && offsets.contains(&Some(1)),
            "{offsets:?}"
        );
        drop(broker);

        fs::create_dir(host.path(lost)).unwrap();
        host.log("spread a b --yes", 2, "--give-up-missing");
        host.log("spread a b --give-up-missing --yes", 0, "LOST");
        host.expect(&mut host.serve("a b"), 2, "accept-loss");
        host.log("accept-loss a --yes", 0, "done");
        host.expect(&mut host.serve("a b gone"), 2, "given up");
        let _broker = host.start("a b");
        let next: Vec<_> = offsets
            .iter()
            .map(|kept| Some(kept.map_or(0, |_| 2)))
            .collect();
        assert_eq!(host.publish().await, next);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn working_disks_are_taken_out() {
    let host = Host::new();
    let broker = host.start("a b");
    assert_eq!(host.publish().await, [Some(0); 8]);
    host.log("spread a b --remove b --yes", 1, "in use");
    broker.stop_in_order();
    host.log("disown a --yes", 0, "");
    host.shell("mkdir c a/notes; echo x >a/notes/x; echo y >b/notes; cp -a a old");
    host.log("spread a b --remove c --yes", 2, "not among");
    host.log(
        "spread a b --remove a --remove b --yes",
        2,
        "no directory would remain",
    );
    host.log("spread a b --remove a --yes", 2, "would replace");
    host.shell("rm b/notes");
    host.log(
        "spread a b c --remove a --dry-run",
        0,
        "/b becomes the main",
    );
    host.shell("diff -r a old; test ! -e c/disks");

    for _ in 0..2 {
        host.log("spread a b c --remove a --yes", 0, "done");
    }
    host.shell(
        r#"test "$(echo a/*)" = "a/disks a/lock"; test "$(stat -c %a b/quic-secret)" = 600
        for file in meta identity disowned quic-secret notes/x; do cmp old/$file b/$file; done"#,
    );
    for (dirs, told) in [
        ("a", "was removed"),
        ("a b c", "was removed"),
        ("old b c", "given up"),
    ] {
        host.expect(&mut host.serve(dirs), 2, told);
    }
    let broker = host.start("b c");
    assert_eq!(host.publish().await, [Some(1); 8]);
    drop(broker);

    host.log("spread b c --remove c --yes", 0, "done");
    host.log("spread b c --remove c --yes", 0, "nothing to do");
    host.shell("test ! -e b/disks; test ! -e c/meta.copy");
    host.expect(&mut host.serve("c"), 2, "was removed");
    let _broker = host.start("b");
    assert_eq!(host.publish().await, [Some(2); 8]);
}

#[test_host::needs(mounts)]
#[test]
fn a_removal_needs_space_for_the_logs() {
    let disk = small_disk(4 << 20);
    let host = Host::new();
    drop(host.start("a"));
    let line = format!("spread a {} --remove a --yes", disk.at.display());
    host.log(&line, 2, "use a larger disk");
    drop(host.start("a"));
}

#[test_host::needs(strace)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_is_killed_at_any_step_can_be_repeated() {
    let host = Host::new();
    let broker = host.start("a b");
    assert_eq!(host.publish().await, [Some(0); 8]);
    broker.stop_in_order();
    host.shell("mkdir saved; cp -a --sparse=always a b saved");
    let line = "spread a b --remove a --yes";
    for step in 1.. {
        host.shell("rm -r a b; cp -a saved/a saved/b .");
        let mut killed = Command::new("strace");
        killed
            .args([
                "-fo",
                "trace",
                "-e",
                &format!("inject=fsync:signal=KILL:when={step}"),
            ])
            .args([env!("CARGO_BIN_EXE_felix-uring"), "log"])
            .args(line.split(' '));
        if killed
            .current_dir(host.path(""))
            .output()
            .unwrap()
            .status
            .success()
        {
            assert!(step > 20, "{step}");
            break;
        }
        host.expect(host.serve("a").arg("--check-config"), 2, "");
        host.log(line, 0, "");
        host.log("verify b", 0, "8 records");
        host.shell(
            r#"test "$(echo a/*)" = "a/disks a/lock"; test ! -e b/disks
            for file in meta identity quic-secret; do cmp saved/a/$file b/$file; done"#,
        );
    }
    let _broker = host.start("b");
    assert_eq!(host.publish().await, [Some(1); 8]);
}
