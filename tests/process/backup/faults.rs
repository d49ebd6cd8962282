//! Backups under faults: damaged files, killed commands, operator mistakes, and unauthorized backup requests.

use std::fs;
use std::time::Duration;

use felix_uring::wire::client::messages::StartAt;

use super::{Backups, RECEIVED, read};
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::call;
use crate::support::command::{felix, run};
use crate::support::replica_set::client;
use crate::support::{PATIENCE, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_truncated_or_missing_file_is_named_and_nothing_is_restored() {
    let brokers = Brokers::start(1);
    let (backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    s.must_publish(FIRST, "record").await;
    backups.run("create");
    let catalog = fs::read(&backups.catalog_file).unwrap();
    let is_named = |path: &std::path::Path| {
        for line in ["verify", "restore @first --as @again"] {
            backups.is_refused(line, 5, path.to_str().unwrap());
        }
    };
    let (data, manifest) = (
        backups.files("blocks").remove(0),
        backups.files("manifest").remove(0),
    );
    for path in [&data, &manifest] {
        let whole = fs::read(path).unwrap();
        let mut flipped = whole.clone();
        flipped[whole.len() - 9] ^= 1;
        for content in [&flipped[..], &whole[..whole.len() - 1]] {
            fs::write(path, content).unwrap();
            is_named(path);
        }
        if *path == manifest {
            backups.is_refused("prune --keep 1 --yes", 5, "nothing was deleted");
        }
        fs::write(path, whole).unwrap();
    }
    fs::remove_file(&data).unwrap();
    is_named(&data);
    assert_eq!(fs::read(&backups.catalog_file).unwrap(), catalog);

    backups.run("create");
    assert_eq!(backups.run("verify")["backups"], 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_commands_leave_nothing_visible_and_go_on_when_repeated() {
    let mut brokers = Brokers::start(1);
    let (backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    for byte in 0..24 {
        s.must_publish(FIRST, vec![byte; 500_000]).await;
    }
    let mut create = backups.command("create --rate 100KB").spawn().unwrap();
    eventually("a partial file", || !backups.files("partial").is_empty());
    backups.is_refused("create", 1, "another backup command");
    backups.is_refused("prune --keep 1 --yes", 1, "another backup command");
    create.kill().and(create.wait()).unwrap();
    backups.is_refused("verify", 1, "no backup was finished");
    backups.run("create");

    let mut restore = backups
        .command("restore @first --as @again --rate 500KB")
        .spawn()
        .unwrap();
    eventually("some blocks", || brokers.metric(0, RECEIVED) > 2.5e6);
    restore.kill().and(restore.wait()).unwrap();
    assert_eq!(call(&mut s, "again", read(0)).await["code"], "not_found");
    brokers.kill_and_restart(0);
    backups.is_refused(
        "restore @first --as @again --until 2000000000",
        7,
        "another restore",
    );
    let resumed = backups.run("restore @first --as @again");
    assert!(
        resumed["sent_bytes"].as_u64() < Some(11_600_000),
        "{resumed}"
    );
    let shift = resumed["names"][0]["offset_shift"].as_u64().unwrap();
    let (reader, _) = client(&brokers, 0).await;
    let mut events = reader
        .subscribe(&brokers.token(), "again", StartAt::Earliest)
        .await;
    for (byte, (offset, payload)) in (0u8..).zip(events.take(24).await) {
        assert!(offset == shift + u64::from(byte) && payload == vec![byte; 500_000]);
    }
}

#[test]
fn slips_of_an_operator_are_noticed() {
    let brokers = Brokers::start(1);
    let mut backups = Backups::of(&brokers);
    backups.run("create");
    std::thread::sleep(Duration::from_secs(2));
    backups.run("create @first");
    backups.is_refused("list --max-age 1s", 1, "no backup began");

    backups.catalog_file = backups.dir.path().join("catalog.next");
    fs::write(&backups.catalog_file, "# not installed yet").unwrap();
    backups.is_refused("restore @first --as @again", 2, "install or remove it");

    let ran = run(
        &mut felix(&["backup", "create", "stream/t1/default/first"]),
        PATIENCE,
    );
    assert!(ran.text().contains("the directory comes before"), "{ran:?}");
}

#[test]
fn a_certificate_of_another_authority_reads_nothing() {
    let (brokers, other) = (Brokers::start(1), Brokers::prepare_with(1, |_| {}));
    let mut backups = Backups::of(&other);
    // Make the command trust both CAs, so that it accepts the broker's certificate and the refusal is the broker's.
    let both = [&brokers, &other].map(|it| fs::read(it.cluster.ca()).unwrap());
    fs::write(other.cluster.ca(), both.concat()).unwrap();
    backups
        .settings
        .push(("FELIX_CATALOG", brokers.cluster.catalog().to_owned()));
    backups.is_refused("create", 4, "internal-tls-cert");
}
