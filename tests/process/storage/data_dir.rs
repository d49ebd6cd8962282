//! The data directory: its permissions, and what a broker does when it disappears.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use felix_uring::wire::client::messages::StartAt;
use felix_uring_server::local_cluster::NodeSite;

use crate::support::PATIENCE;
use crate::support::brokers::{BROKER, Brokers, FIRST};
use crate::support::client::{Client, refusal};
use crate::support::command::run;
use crate::support::replica_set::client;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_is_renamed_away_ends_writes_and_readiness() {
    let mut brokers = Brokers::start(1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    assert_eq!(stream.must_publish(FIRST, b"kept").await, 0);
    assert_eq!(brokers.metric(0, "felix_data_dir_lost"), 0.0);
    let dir = brokers.cluster.node(0).data_dir().to_path_buf();
    let away = dir.with_extension("away");
    std::fs::rename(&dir, &away).expect("renamed");
    brokers.wait_metric(0, "felix_data_dir_lost", 1.0);

    // Wait until the broker has marked its logs as failed. It must refuse writes, because after a restart it would not
    // find records in the renamed directory.
    let asked = Instant::now();
    while brokers.metric(0, "felix_storage_failed_logs") == 0.0 {
        assert!(asked.elapsed() < PATIENCE, "the logs go on");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let (code, _) = refusal(stream.publish(FIRST, b"lost").await);
    assert_eq!(code, "storage");
    let admin = brokers.cluster.node(0).admin_addr();
    let ready = felix_uring_server::admin::get(admin, "/ready", PATIENCE).expect("answers");
    assert_eq!(ready.status, 503, "{}", ready.body);
    assert!(
        ready.body.contains("the data directory is gone"),
        "{}",
        ready.body
    );
    assert_eq!(brokers.metric(0, "felix_ready"), 0.0);
    let exit = brokers.stop(0);
    let code = exit.status.and_then(|status| status.code());
    assert_eq!(code, Some(1), "{exit}: {}", brokers.log(0));
    let log = brokers.log(0);
    let said = log.matches("Put the directory back under its name").count();
    assert_eq!(said, 1, "{log}");
    assert!(!log.contains("disk is full"), "{log}");

    std::fs::remove_dir_all(&dir).ok();
    std::fs::rename(&away, &dir).expect("renamed");
    brokers.start_node(0);
    let client = Client::connect(&brokers, 0).await;
    let mut events = client.subscribe(&token, FIRST, StartAt::Earliest).await;
    assert_eq!(&events.take(1).await[0].1[..], b"kept");
    let mut stream = client.stream(&token).await;
    assert_eq!(stream.must_publish(FIRST, b"next").await, 1);
}

fn mode(path: &Path) -> u32 {
    path.metadata().expect("there").permissions().mode() & 0o777
}

#[test]
fn a_directory_the_broker_makes_is_its_own_alone() {
    let mut brokers = Brokers::prepare_with(1, |_| {});
    let dir = brokers.cluster.node(0).data_dir().to_path_buf();
    std::fs::remove_dir(&dir).expect("an empty directory");
    brokers.start_node(0);
    assert_eq!(mode(&dir), 0o700);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_private_in_an_open_directory_whatever_the_umask() {
    let mut brokers = Brokers::prepare_with(1, |spec| {
        spec.sites = vec![NodeSite {
            ip: Ipv4Addr::LOCALHOST.into(),
            launcher: ["sh", "-c", "umask 0; exec \"$@\"", "sh"]
                .map(Into::into)
                .into(),
        }];
    });
    let dir = brokers.cluster.node(0).data_dir().to_path_buf();
    let in_dir = |line: &str| {
        let mut shell = Command::new("sh");
        let ran = run(shell.args(["-c", line, BROKER]).current_dir(&dir), PATIENCE);
        assert_eq!(ran.code(), 0, "{line}: {ran:?}");
        ran.stdout
    };
    let list_open = "find . -mindepth 1 ! -type l -perm /077";
    in_dir("chmod 755 .");
    brokers.start_node(0);
    let (_client, mut stream) = client(&brokers, 0).await;
    stream.must_publish(FIRST, "private").await;
    brokers.stop(0);
    assert_eq!(in_dir(list_open), "");
    in_dir("umask 0; \"$0\" log delete . --stream t1/default/first --yes");
    assert_eq!(in_dir(list_open), "");

    // Files that were made under a wider umask, or by a copy.
    in_dir("chmod -R go+rX .");
    brokers.start_node(0);
    assert_eq!(mode(&dir.join("core-log")), 0o700);
    assert_eq!(mode(&dir), 0o755);
}

#[test]
fn the_exported_certificate_is_for_all_users() {
    let mut brokers = Brokers::prepare_with(1, |_| {});
    let exported = brokers.file(0, "exported.pem");
    let node = brokers.cluster.node_mut(0);
    let args = &mut node.command_mut().args;
    let at = args.iter().position(|arg| arg == "--client-cert").unwrap();
    // That flag, `--client-key` and their values.
    args.drain(at..at + 4);
    node.set_flag("--tls-cert-export", &exported);
    brokers.start_node(0);
    assert_eq!(mode(&exported), 0o644);
}
