//! Tests of a broker's storage: damage, full disks, retention, changed settings and upgrades.

mod checkpoints;
mod damage;
mod data_dir;
mod full_disk;
mod no_free_block;
mod no_space;
mod regrouping;
mod retention;
mod settings;
mod state_retention;
mod upgrade;

use std::path::PathBuf;

use felix_uring_server::local_cluster::{Cluster, ClusterSpec};

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, FIRST, scratch};
use crate::support::command::{Ran, felix, run};
use crate::support::replica_set::client;

fn stop(brokers: &mut Brokers) {
    brokers.cluster.stop().unwrap_or_else(|e| panic!("{e}"));
}

/// Stops a single broker and starts it on the same directory with other settings.
fn restart_with(brokers: &mut Brokers, adapt: impl FnOnce(&mut ClusterSpec)) {
    stop(brokers);
    let mut spec = Brokers::spec(&scratch(), 1);
    spec.dir = brokers.cluster.dir().to_owned();
    adapt(&mut spec);
    brokers.cluster = Cluster::start(&spec).unwrap_or_else(|e| panic!("{e}"));
}

/// Publishes `record-N.` for each N in `offsets`, and checks that it is stored at offset N.
async fn publish(brokers: &Brokers, offsets: std::ops::Range<u64>) {
    let (_client, mut stream) = client(brokers, 0).await;
    for offset in offsets {
        assert_eq!(
            stream
                .must_publish(FIRST, format!("record-{offset}."))
                .await,
            offset
        );
    }
}

/// A stopped broker with 25 records.
async fn written() -> Brokers {
    let mut brokers = Brokers::start(1);
    publish(&brokers, 0..25).await;
    stop(&mut brokers);
    brokers
}

/// Runs `felix-uring log ARGS DIR` on the first broker's data and checks its exit status.
#[track_caller]
fn log(brokers: &Brokers, args: &str, status: i32) -> Ran {
    let ran = run(
        felix(&["log"])
            .args(args.split(' '))
            .arg(brokers.cluster.node(0).data_dir()),
        PATIENCE,
    );
    assert_eq!(ran.code(), status, "{ran:?}");
    ran
}

/// The segment files of a core, oldest first.
fn segments(brokers: &Brokers, node: usize, core: u16) -> Vec<PathBuf> {
    let layout = storage_uring::datadir::Layout::new(brokers.cluster.node(node).data_dir());
    let found = layout.segments(core).expect("listed").into_iter();
    found.map(|seq| layout.segment(core, seq)).collect()
}
