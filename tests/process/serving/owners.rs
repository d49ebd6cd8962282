//! Files that root writes into a broker's directories keep belonging to the broker's user.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Running, serve};
use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, FIRST};
use crate::support::command::{felix, run};
use crate::support::replica_set::client;

const OWNER: (u32, u32) = (65_534, 65_533);

fn give_away(path: &Path) {
    let owner = format!("{}:{}", OWNER.0, OWNER.1);
    let ran = Command::new("chown")
        .args(["-hR", &owner])
        .arg(path)
        .output();
    assert!(ran.unwrap().status.success());
}

/// The files at or below `path` whose user and group are not `OWNER`.
fn foreign(path: &Path) -> Vec<PathBuf> {
    let found = path.symlink_metadata().unwrap();
    let below = found.is_dir().then(|| fs::read_dir(path).unwrap());
    let below = below
        .into_iter()
        .flatten()
        .flat_map(|entry| foreign(&entry.unwrap().path()));
    let own = ((found.uid(), found.gid()) != OWNER).then(|| path.to_owned());
    own.into_iter().chain(below).collect()
}

#[test_host::needs(root)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_root_keep_the_owner() {
    let brokers = Brokers::prepare_with(1, |_| {});
    give_away(brokers.cluster.node(0).data_dir());
    let broker = Running::ready(
        &brokers,
        serve(&brokers)
            .env("FELIX_CORES", "2")
            .arg("--oversubscribe"),
    );
    client(&brokers, 0)
        .await
        .1
        .must_publish(FIRST, "record")
        .await;
    broker.stop_in_order();
    let data_dir = brokers.cluster.node(0).data_dir();
    assert_eq!(foreign(data_dir), Vec::<PathBuf>::new(), "serve");

    let (home, data, more) = (
        brokers.file(0, ""),
        brokers.file(0, "data"),
        brokers.file(0, "more"),
    );
    let command = |line: &str, told: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let ran = run(felix(&words).current_dir(&home), PATIENCE);
        assert!(
            ran.code() == 0 && ran.stdout.contains(told),
            "{line}: {ran:?}"
        );
    };
    std::os::unix::fs::chown(data.join("meta"), Some(0), Some(0)).unwrap();
    command("check --data-dir data", "WARN file-owners");
    give_away(&data);
    // Make the data directory unreachable for the broker's user, as a backup inside root's home directory would be.
    fs::set_permissions(&home, fs::Permissions::from_mode(0o700)).unwrap();
    fs::remove_file(data.join("lock")).unwrap();
    fs::create_dir(&more).unwrap();
    let keeps_owner = |line: &str, told: &str| {
        command(line, told);
        assert_eq!(foreign(&data), Vec::<PathBuf>::new(), "{line}");
    };
    keeps_owner("check --data-dir data", "ok   file-owners");
    keeps_owner("log verify data", "good");
    keeps_owner("log delete data --stream t1/default/first --yes", "done");
    keeps_owner("log disown data --yes", "done");
    keeps_owner(
        "catalog accept ../catalog.toml --data-dir data --node-id other --yes",
        "will accept",
    );
    keeps_owner("log spread data more --yes", "done");
    assert_eq!(foreign(&more), Vec::<PathBuf>::new());
    fs::remove_dir_all(&more).unwrap();
    keeps_owner("log spread data --give-up-missing --yes", "LOST");
    keeps_owner("log accept-loss data --yes", "done");

    let (catalog, edited) = (brokers.cluster.catalog(), home.join("../edited.toml"));
    let text = fs::read_to_string(catalog).unwrap();
    let node = "[[node]]\nid = 'node-2'\nclient = '127.0.0.1:1'\ninternal = '127.0.0.1:2'\n";
    fs::write(&edited, format!("{text}\n{node}")).unwrap();
    give_away(&edited);
    command("catalog pin ../edited.toml --from ../catalog.toml", "wrote");
    assert_eq!(foreign(&edited), Vec::<PathBuf>::new());
}

#[test_host::needs(root)]
#[test]
fn root_serves_on_a_volume_of_another_user_with_or_without_capabilities() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let data = brokers.cluster.node(0).data_dir();
    give_away(data);
    fs::set_permissions(data, fs::Permissions::from_mode(0o777)).unwrap();
    let mut confined = serve(&brokers);
    // SAFETY: the closure only makes system calls that take no pointers.
    unsafe {
        confined.pre_exec(|| {
            const CAP_SETUID: libc::c_ulong = 7;
            libc::prctl(libc::PR_CAPBSET_DROP, CAP_SETUID, 0, 0, 0);
            Ok(())
        });
    }
    Running::ready(&brokers, &mut confined).stop_in_order();
    // The logs are root's now, and stay so.
    Running::ready(&brokers, &mut serve(&brokers)).stop_in_order();
    assert_eq!(data.join("meta").metadata().unwrap().uid(), 0);
}
