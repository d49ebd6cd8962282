//! A core's share of the requests that its block device queues.
//!
//! On ext4 and xfs, `io_uring_enter` sleeps while the device has no free request, and the whole core with it. So reads
//! beyond the share wait in the core's own queue. The share is fixed, which needs no lock between cores.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::format::ALIGN;

/// Reads leave one request in this many to commits and upkeep.
const SPARED_PARTS: usize = 3;

/// How many of a device's requests the reads of one core may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReadShare {
    pub requests: usize,
    /// The kernel splits a longer read into several requests.
    pub request_bytes: usize,
}

impl ReadShare {
    /// For a file system without a block device, or one that `/sys` does not show.
    pub(super) const UNLIMITED: Self = Self {
        requests: usize::MAX,
        request_bytes: usize::MAX,
    };

    /// The share of the core whose directory is `own`. `all` are the directories of all cores.
    pub(super) fn of_core(own: &Path, all: impl Iterator<Item = PathBuf>) -> Self {
        let Some(disk) = disk_of(own) else {
            return Self::UNLIMITED;
        };
        let sharers = all.filter(|dir| disk_of(dir).as_ref() == Some(&disk));
        Self::of_disk(&disk, sharers.count().max(1))
    }

    /// `disk` is a directory of `/sys`. RAID, LVM and encryption queue nothing themselves, so the disks below them count.
    fn of_disk(disk: &Path, cores: usize) -> Self {
        let entries = |name| {
            std::fs::read_dir(disk.join(name))
                .into_iter()
                .flatten()
                .flatten()
        };
        let below = entries("slaves").filter_map(|entry| whole_disk(&entry.path()));
        let shares = below.map(|disk| Self::of_disk(&disk, cores));
        if let Some(least) = shares.min_by_key(|share| share.requests) {
            return least;
        }
        let number = |name| {
            let text = std::fs::read_to_string(disk.join("queue").join(name)).ok()?;
            text.trim().parse::<usize>().ok()
        };
        // Each hardware queue has requests of its own, and serves a part of the CPUs.
        let queues = entries("mq").count();
        let Some(queued) = number("nr_requests").filter(|_| queues > 0) else {
            return Self::UNLIMITED;
        };
        let by_size = number("max_sectors_kb").map(|kib| kib << 10);
        // At worst, each page of a buffer is a segment of its own.
        let by_pages = number("max_segments").map(|segments| segments * ALIGN);
        let limits = by_size.into_iter().chain(by_pages);
        Self {
            requests: ((queued - queued / SPARED_PARTS) / cores.div_ceil(queues)).max(1),
            request_bytes: limits.min().unwrap_or(usize::MAX).max(ALIGN),
        }
    }

    pub(super) fn requests_for(self, bytes: usize) -> usize {
        bytes.div_ceil(self.request_bytes)
    }
}

/// The directory in `/sys` of the disk that holds `dir`, or will once that is created.
fn disk_of(dir: &Path) -> Option<PathBuf> {
    let existing = dir
        .ancestors()
        .find_map(|path| std::fs::metadata(path).ok());
    let device = existing?.dev();
    let major = libc::major(device);
    let minor = libc::minor(device);
    whole_disk(Path::new(&format!("/sys/dev/block/{major}:{minor}")))
}

fn whole_disk(device: &Path) -> Option<PathBuf> {
    let mut device = device.canonicalize().ok()?;
    if device.join("partition").exists() {
        device.pop();
    }
    Some(device)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(root: &Path, name: &str, queues: usize, requests: usize) -> PathBuf {
        let disk = root.join(name);
        for dir in (0..queues)
            .map(|queue| format!("mq/{queue}"))
            .chain(["queue".into()])
        {
            std::fs::create_dir_all(disk.join(dir)).expect("makes it");
        }
        for (name, value) in [
            ("nr_requests", requests),
            ("max_sectors_kb", 1280),
            ("max_segments", 64),
        ] {
            std::fs::write(disk.join("queue").join(name), format!("{value}\n")).expect("writes");
        }
        disk
    }

    #[test]
    fn cores_divide_the_requests_of_a_hardware_queue() {
        let root = tempfile::tempdir().expect("a directory");
        let sata = disk(root.path(), "sda", 1, 31);
        let nvme = disk(root.path(), "nvme0n1", 16, 1023);
        let requests = |disk, cores| ReadShare::of_disk(disk, cores).requests;
        assert_eq!([1, 4, 64].map(|cores| requests(&sata, cores)), [21, 5, 1]);
        assert_eq!(
            [1, 16, 32].map(|cores| requests(&nvme, cores)),
            [682, 682, 341]
        );
        assert_eq!(ReadShare::of_disk(&sata, 1).requests_for(1 << 20), 4);
    }

    #[test]
    fn a_volume_has_the_share_of_its_shortest_disk() {
        let root = tempfile::tempdir().expect("a directory");
        let volume = disk(root.path(), "dm-0", 0, 128);
        assert_eq!(ReadShare::of_disk(&volume, 1), ReadShare::UNLIMITED);
        std::fs::create_dir(volume.join("slaves")).expect("makes it");
        for (name, requests) in [("sda", 31), ("sdb", 256)] {
            let partition = disk(root.path(), name, 1, requests).join("part1");
            std::fs::create_dir(&partition).expect("makes it");
            std::fs::write(partition.join("partition"), "1\n").expect("writes");
            std::os::unix::fs::symlink(partition, volume.join("slaves").join(name)).expect("links");
        }
        assert_eq!(ReadShare::of_disk(&volume, 1).requests, 21);
    }
}
