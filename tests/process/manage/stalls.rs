//! Disks that hang or die: file systems that are frozen or shut down under running brokers.

use std::io::Read;
use std::os::fd::AsRawFd;
use std::process::{Child, Command, Stdio};

use super::{Operator, S0};
use crate::etcd::harness::{declare, prepare};
use crate::etcd::load::Load;
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};
use crate::support::faults::{SmallDisk, small_disk};
use crate::support::replica_set::assign;
use crate::support::{PATIENCE, eventually};

const STALLED: &str = "felix_storage_stalled_cores";

/// The child thaws the disk when its input ends, and so also if the test is killed.
struct Frozen(Child);

impl Frozen {
    fn new(disk: &SmallDisk) -> Self {
        let mut child = Command::new("sh")
            .args([
                "-c",
                r#"trap '' INT TERM; fsfreeze -f "$0" || exit; echo; read _; fsfreeze -u "$0""#,
            ])
            .arg(&disk.at)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        Self(child)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.0.wait().unwrap();
    }
}

/// Gives the first broker a file system of its own.
fn own_disk(brokers: &Brokers) -> SmallDisk {
    let (disk, dir) = (small_disk(200 << 20), brokers.cluster.node(0).data_dir());
    std::fs::remove_dir_all(dir).unwrap();
    std::os::unix::fs::symlink(&disk.at, dir).unwrap();
    disk
}

#[test_host::needs(etcd, mounts)]
#[test]
fn a_broker_on_a_frozen_disk_loses_its_shards_and_can_be_drained_and_stopped() {
    let mut brokers = prepare(3, |spec| {
        let flags = ["--disk-stall-ms=5000", "--shutdown-deadline-ms=4000"];
        spec.extra_args.extend(flags.map(String::from));
    });
    let disk = own_disk(&brokers);
    brokers.start_all();
    let (operator, load) = (Operator::of(&brokers), Load::start(&brokers));
    let frozen = Frozen::new(&disk);
    load.wait_progress();
    operator.is_refused("status --check", 1, "a disk of node-1 is stalled");
    operator.is_refused(
        &format!("move {S0}/0 --leader node-1 --yes"),
        1,
        "is stalled",
    );
    operator.change("drain node-1");
    brokers.cluster.node_mut(0).signal(libc::SIGTERM).unwrap();
    eventually("the stop", || {
        brokers.log(0).contains("stopped with unfinished work")
    });
    drop(frozen);
    brokers.kill(0);
    brokers.start_all();
    load.verify(&mut brokers);
}

#[test_host::needs(mounts)]
#[test]
fn an_idle_broker_with_a_catalog_file_reports_a_frozen_disk_until_it_thaws() {
    let mut brokers = Brokers::prepare_with(1, |spec| {
        declare(spec);
        spec.env.push(("FELIX_DISK_STALL_MS".into(), "1000".into()));
    });
    let disk = own_disk(&brokers);
    brokers.start_node(0);
    let admin = brokers.cluster.node(0).admin_addr().to_string();
    let status = |flag| run(&mut felix(&["status", flag, &admin]), PATIENCE);
    let frozen = Frozen::new(&disk);
    brokers.wait_metric(0, STALLED, 1.0);
    let check = status("--check");
    assert!(
        check.code() == 1 && check.text().contains("name other leaders"),
        "{check:?}"
    );
    assert_ne!(status("--ready").code(), 0);
    assign(&brokers, "stream", "s0", 7, &[0]);
    brokers.wait_reloads(0, 1.0);
    brokers.wait_log(0, "the disk is stalled; check the device");
    drop(frozen);
    eventually("health", || status("--check").code() == 0);
}

/// Makes every further write to the file system fail.
fn shut_down(disk: &SmallDisk) {
    const EXT4_IOC_SHUTDOWN: u32 = 0x8004_587d;
    const WITHOUT_FLUSH: u32 = 2;
    let root = std::fs::File::open(&disk.at).unwrap();
    // SAFETY: the descriptor is open, and this request reads one `u32`.
    let result = unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN as _, &WITHOUT_FLUSH) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

#[test_host::needs(mounts)]
#[test]
fn an_idle_broker_reports_a_disk_that_fails_writes() {
    let mut brokers = Brokers::prepare_with(1, declare);
    let disk = own_disk(&brokers);
    brokers.start_node(0);
    shut_down(&disk);
    brokers.wait_log(0, "the disk fails writes");
    let admin = brokers.cluster.node(0).admin_addr().to_string();
    eventually("a failed check", || {
        run(&mut felix(&["status", "--check", &admin]), PATIENCE).code() == 1
    });
}
