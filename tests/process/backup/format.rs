//! Checks that `tests/fixtures/backup-1`, a backup in format version 1, can still be verified and restored.

#[path = "../../../fuzz/src/backup.rs"]
mod fuzz;

use std::process::Command;

use felix_uring_server::local_cluster::CACHE;
use serde_json::json;

use super::{Backups, read};
use crate::support::brokers::Brokers;
use crate::support::client::{blob, call};
use crate::support::replica_set::client;

fn stored(brokers: &Brokers) -> Backups {
    let backups = Backups::of(brokers);
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-1/.");
    let copied = Command::new("cp")
        .args(["-r", fixture])
        .arg(backups.dir.path())
        .status();
    assert!(copied.unwrap().success());
    backups
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_is_restored() {
    let brokers = Brokers::start(1);
    let backups = stored(&brokers);
    assert_eq!(backups.run("verify")["files"], 5);
    backups.run("restore @events --as @old --keep-offsets");
    backups.run(&format!(
        "restore cache/t1/default/{CACHE} --as cache/t1/default/old"
    ));
    let (_client, mut s) = client(&brokers, 0).await;
    assert_eq!(
        call(&mut s, "old", read(0)).await["records"][0]["payload"],
        blob(&"first".repeat(100))
    );
    let poll = json!({"type": "group_poll", "shard": 0, "group": "g", "max_records": 1});
    assert_eq!(
        call(&mut s, "old", poll).await["records"][0]["payload"],
        blob("second")
    );
    assert_eq!(
        call(&mut s, "old", json!({"type": "cache_get", "key": "k"})).await["value"],
        blob("v")
    );
}

#[test]
fn the_fuzz_target_accepts_its_content_with_any_byte_changed() {
    let backups = stored(&Brokers::prepare_with(1, |_| {}));
    for (extension, header_bytes) in [("manifest", 30), ("blocks", 28)] {
        for path in backups.files(extension) {
            let content = std::fs::read(path).unwrap().split_off(header_bytes);
            for at in 0..content.len() {
                let mut changed = content.clone();
                changed[at] ^= 1 << (at % 8);
                fuzz::read_backup(&changed);
            }
        }
    }
}
