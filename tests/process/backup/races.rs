//! A disk or a leader changes at the worst moment.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Stdio;

use felix_uring::ids::CorrelationId;
use felix_uring::wire::internal::{BackupOp, BackupRequest, Message, ReplicaLog};

use super::{Backups, RECEIVED, files_below, payloads, with_streams};
use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::dialler::{PeerClient, shard};
use crate::support::eventually;
use crate::support::replica_set::{assign, client};

/// Makes whoever opens the file wait until the result is dropped.
pub(super) fn lease(path: &Path) -> File {
    const F_SETSIG: i32 = 10;
    let file = File::open(path).unwrap();
    // SAFETY: the calls take no pointers. SIGURG, which is ignored, replaces the SIGIO that would end this process.
    eventually("a lease", || unsafe {
        libc::fcntl(file.as_raw_fd(), F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK) == 0
    });
    file
}

pub(super) fn wait_until_wanted(leased: &File) {
    // SAFETY: the call takes no pointers.
    let lease = || unsafe { libc::fcntl(leased.as_raw_fd(), libc::F_GETLEASE) };
    eventually("a reader of the file", || lease() != libc::F_WRLCK);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_is_replaced_during_a_restore_gets_the_finished_shards_again() {
    let (source, mut target) = (Brokers::start(1), with_streams(&[]));
    let (mut backups, (_client, mut s)) = (Backups::of(&source), client(&source, 0).await);
    s.must_publish(FIRST, vec![b'x'; 100_000]).await;
    for _ in 0..2 {
        s.must_publish(SECOND, "small").await;
        backups.create("");
    }
    backups.turn_to(&target);
    // The rate holds the command at the first file of `second`, until the lease holds it at the next.
    let mut restore = backups
        .command("restore @first @second --jobs 1 --rate 20KB")
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    target.wait_metric(0, RECEIVED, 1e5);
    let is_next = |it: &std::path::PathBuf| it.to_str().unwrap().contains("/1-2-");
    let held = lease(&backups.files("blocks").into_iter().find(is_next).unwrap());
    wait_until_wanted(&held);
    target.kill(0);
    fs::remove_dir_all(target.cluster.node(0).data_dir()).unwrap();
    target.start_node(0);
    drop(held);
    assert!(restore.wait().unwrap().success());
    assert_eq!(payloads(&target, FIRST).await.len(), 1);
    assert_eq!(payloads(&target, SECOND).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_not_sent_if_the_generation_changed_while_the_disk_was_read() {
    let mut brokers = Brokers::prepare_with(2, |_| {});
    assign(&brokers, "stream", FIRST, 5, &[0]);
    brokers.start_node(0);
    client(&brokers, 0)
        .await
        .1
        .must_publish(FIRST, "record")
        .await;
    brokers.kill_and_restart(0);
    let segment = files_below(brokers.cluster.node(0).data_dir(), "fxl").remove(0);
    let (held, peer) = (lease(&segment), PeerClient::connect(&brokers, 1, 0).await);
    let mut stream = peer.greeted("node-2").await;
    for (id, generation) in [(1, 5), (2, 4)] {
        let read = Message::Backup(BackupRequest {
            correlation: CorrelationId(id),
            shard: shard(FIRST, generation),
            log: ReplicaLog::Stream,
            op: BackupOp::Read,
            offset: 0,
            argument: 1,
            data: Default::default(),
        });
        stream.send(read.parts().unwrap().concat()).await;
    }
    let refusal = stream.message().await;
    assert_eq!(
        refusal.correlation(),
        CorrelationId(2),
        "the first read waits for the disk"
    );
    assign(&brokers, "stream", FIRST, 6, &[0]);
    brokers.wait_reloads(0, 1.0);
    drop(held);
    assert_eq!(stream.message().await.error_code(), refusal.error_code());
}
