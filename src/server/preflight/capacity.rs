//! Whether memory, threads and free space suffice for a configuration.
//!
//! Warnings only: the needs are estimates, and a broker must start on a full disk to give space back.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use storage_uring::datadir::Layout;
use storage_uring::segment_pool::free_bytes;

use super::cgroup::{lowest_cpu_quota, lowest_limit};
use super::{Check, Remedy};

// `docs/tuning.md` gives the same figures.
const BASE_BYTES: u64 = 40 << 20;
const IDLE_BYTES_PER_CORE: u64 = 2 << 20;
const IDLE_BYTES_PER_LANE: u64 = 1 << 10;
/// Buffers for disk reads, received datagrams and the commit being filled, and 32 MiB for the locations of extents.
const BUFFER_BYTES_PER_CORE: u64 = 72 << 20;
/// Offset indexes and segment tables for a GiB of regrouped segments with 1,000 logs each.
const INDEX_BYTES_PER_GIB: u64 = 3 << 20;
/// The executor, four helper threads and one io_uring worker of the kernel.
const THREADS_PER_CORE: u64 = 6;
const BASE_THREADS: u64 = 32;
/// The segment being written and the two that follow it.
const OPEN_SEGMENTS_PER_CORE: u64 = 3;

/// What a configuration asks of the host beyond [`super::PreflightInput`].
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    pub cores: u64,
    pub oversubscribe: bool,
    pub data_dirs: Vec<PathBuf>,
    /// Records that one core may hold: recent ones and those not yet on disk.
    pub log_bytes_per_core: u64,
    /// Incomplete frames and unread events that one core may hold.
    pub client_bytes_per_core: u64,
    pub segment_bytes: u64,
    pub prewritten_segments: u64,
    pub reserve_bytes: u64,
}

impl Demand {
    fn idle_bytes(&self) -> u64 {
        BASE_BYTES + self.cores * (IDLE_BYTES_PER_CORE + self.cores * IDLE_BYTES_PER_LANE)
    }

    fn loaded_bytes(&self) -> u64 {
        let per_core = BUFFER_BYTES_PER_CORE + self.log_bytes_per_core + self.client_bytes_per_core;
        self.idle_bytes() + self.cores * per_core
    }
}

/// `root` is `/` outside of tests.
pub(super) fn check_memory(root: &Path, demand: &Demand) -> Check {
    let storable = volumes(demand).map(|it| it.free_bytes + it.segments * demand.segment_bytes);
    let indexes = (storable.sum::<u64>() >> 30) * INDEX_BYTES_PER_GIB;
    let (idle, loaded) = (demand.idle_bytes(), demand.loaded_bytes());
    let needed = format!(
        "{} idle, {} with full buffers, {} more for the indexes of full disks",
        mib(idle),
        mib(loaded),
        mib(indexes)
    );
    let files = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    let ram = ram_bytes(root).map(|bytes| (bytes, "of RAM".to_owned()));
    let cgroup = lowest_limit(root, "memory", &files)
        .map(|limit| (limit.value, format!("in {}", limit.file.display())));
    let Some((bytes, source)) = ram.into_iter().chain(cgroup).min() else {
        return Check::ok("memory", "not exposed", needed);
    };
    let check = Check::ok("memory", format!("{} {source}", mib(bytes)), needed);
    let cause = if bytes < idle {
        format!(
            "{} of memory may not hold an idle broker of {} cores; the kernel may kill it as it starts",
            mib(bytes),
            demand.cores
        )
    } else if bytes < loaded {
        format!(
            "the broker's buffers may grow to {}, and it may use {} of memory; the kernel may kill it under load",
            mib(loaded),
            mib(bytes)
        )
    } else if bytes < loaded + indexes {
        format!(
            "buffers and indexes may grow to {} as the disks fill, and the broker may use {} of memory; add memory, or let retention keep less",
            mib(loaded + indexes),
            mib(bytes)
        )
    } else {
        return check;
    };
    let limit_mib = (loaded + indexes).div_ceil(1 << 20);
    let remedy = Remedy::new(
        "lower cores, recent-bytes, max-queued-bytes, client-queued-bytes or client-buffered-bytes",
        format!("MemoryMax={limit_mib}M or more, and no lower MemoryHigh=, also on its slices"),
        format!("--memory {limit_mib}m or more"),
    );
    check.warn(cause, remedy)
}

fn ram_bytes(root: &Path) -> Option<u64> {
    let text = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let total = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(total.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

pub(super) fn check_threads(root: &Path, demand: &Demand) -> Check {
    let needed = BASE_THREADS + demand.cores * THREADS_PER_CORE;
    let Some(limit) = lowest_limit(root, "pids", &["pids.max"]) else {
        return Check::ok("threads", "no cgroup limit", needed.to_string());
    };
    let current = format!("{} in {}", limit.value, limit.file.display());
    let check = Check::ok("threads", current, needed.to_string());
    if limit.value >= needed {
        return check;
    }
    let remedy = Remedy::new(
        format!("raise {}, or lower cores", limit.file.display()),
        format!("TasksMax={needed}"),
        format!("--pids-limit {needed}"),
    );
    let cause = "the cgroup may not allow enough threads for this many cores";
    check.warn(cause, remedy)
}

pub(super) fn check_cpu_quota(root: &Path, demand: &Demand) -> Check {
    // The other threads need time too, and a group that has used up its quota is paused as a whole.
    let advised_cpus = demand.cores + 1;
    let needed = format!("none, or more than {} CPUs", demand.cores);
    let Some(quota) = lowest_cpu_quota(root) else {
        return Check::ok("cpu-quota", "no cgroup limit", needed);
    };
    let cpus = quota.value as f64 / 1000.0;
    let current = format!("{cpus} CPUs in {}", quota.file.display());
    let check = Check::ok("cpu-quota", current, needed);
    if quota.value > demand.cores * 1000 {
        return check;
    }
    let remedy = Remedy::new(
        format!("raise or remove the quota in {}", quota.file.display()),
        format!("no CPUQuota=, or CPUQuota={advised_cpus}00%"),
        format!("--cpuset-cpus in place of --cpus, or --cpus {advised_cpus}"),
    );
    let cause = format!(
        "the cgroup's CPU quota is {cpus} CPUs; under load the kernel pauses the whole broker for the rest of each period"
    );
    check.warn(cause, remedy)
}

/// The data directories on one file system.
#[derive(Debug, Default)]
struct Volume {
    dirs: Vec<String>,
    cores: u64,
    free_bytes: u64,
    /// Files that a running or killed broker has prepared; they are part of what is needed.
    spare_bytes: u64,
    /// The number of stored segments.
    segments: u64,
}

impl Volume {
    fn count_files(&mut self, layout: &Layout) {
        let cores = layout.cores().unwrap_or_default().into_iter();
        for core in cores.filter(|core| !layout.core(*core).is_symlink()) {
            let spares = layout.spares(core).unwrap_or_default();
            let sizes = spares
                .iter()
                .filter_map(|file| Some(file.metadata().ok()?.len()));
            self.spare_bytes += sizes.sum::<u64>();
            self.segments += layout.segments(core).map_or(0, |it| it.len() as u64);
        }
    }
}

/// One check for each file system that holds data directories.
pub(super) fn check_free_space(demand: &Demand) -> Vec<Check> {
    volumes(demand).map(|it| judge_space(&it, demand)).collect()
}

fn volumes(demand: &Demand) -> impl Iterator<Item = Volume> + use<> {
    let mut volumes: BTreeMap<u64, Volume> = BTreeMap::new();
    let dir_count = demand.data_dirs.len() as u64;
    for (index, dir) in (0..).zip(&demand.data_dirs) {
        // The check of the directory itself reports one that cannot be looked at.
        let Some((device, free_bytes)) = space_at(dir) else {
            continue;
        };
        let volume = volumes.entry(device).or_default();
        volume.dirs.push(dir.display().to_string());
        volume.cores += demand.cores.saturating_sub(index).div_ceil(dir_count);
        volume.free_bytes = free_bytes;
        volume.count_files(&Layout::new(dir));
    }
    volumes.into_values()
}

/// Device and free bytes of the directory, or of its nearest parent that exists.
fn space_at(dir: &Path) -> Option<(u64, u64)> {
    let dir = std::path::absolute(dir).ok()?;
    let existing = dir.ancestors().find(|path| path.exists())?;
    Some((existing.metadata().ok()?.dev(), free_bytes(existing).ok()?))
}

fn judge_space(volume: &Volume, demand: &Demand) -> Check {
    let segments = OPEN_SEGMENTS_PER_CORE + demand.prewritten_segments;
    let needed_bytes = demand.reserve_bytes + volume.cores * segments * demand.segment_bytes;
    let dirs = volume.dirs.join(", ");
    let needed = format!(
        "{}: the reserve and {segments} segments for each of {} cores",
        mib(needed_bytes),
        volume.cores
    );
    let check = Check::ok(
        "free-space",
        format!("{dirs}: {}", mib(volume.free_bytes)),
        needed,
    );
    let bytes = volume.free_bytes + volume.spare_bytes;
    let cause = if bytes < demand.reserve_bytes + demand.segment_bytes {
        format!(
            "{dirs} has no room for a segment beside reserve-bytes; the broker starts, but refuses writes"
        )
    } else if bytes < needed_bytes {
        format!(
            "{dirs} has too little room for the segments that the cores prepare; some may refuse writes"
        )
    } else {
        return check;
    };
    let remedy = Remedy::new(
        "free some space, or lower cores, prewritten-segments, segment-bytes or reserve-bytes",
        "put the data directory on a larger disk",
        "mount a larger volume",
    );
    check.warn(cause, remedy)
}

fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::Status;

    const MIB: u64 = 1 << 20;

    fn demand(cores: u64) -> Demand {
        Demand {
            cores,
            oversubscribe: false,
            data_dirs: Vec::new(),
            log_bytes_per_core: 128 * MIB,
            client_bytes_per_core: 32 * MIB,
            segment_bytes: 64 * MIB,
            prewritten_segments: 4,
            reserve_bytes: 256 * MIB,
        }
    }

    /// A host with 4 GiB, and one file in the process's cgroup.
    fn host(file: &str, value: u64) -> tempfile::TempDir {
        let root = tempfile::tempdir().expect("directory");
        fs::create_dir_all(root.path().join("proc/self")).expect("directories");
        for (path, text) in [
            ("proc/meminfo", "MemTotal:  4194304 kB\nMemFree: 1 kB\n"),
            ("proc/self/cgroup", "0::/\n"),
            (
                "proc/self/mountinfo",
                "3 2 0:2 / / rw - cgroup2 cgroup2 rw\n",
            ),
            (file, &value.to_string()),
        ] {
            fs::write(root.path().join(path), text).expect("file");
        }
        root
    }

    #[test]
    fn memory_is_judged_against_the_lower_of_ram_and_cgroup() {
        let check = |file, limit, cores| check_memory(host(file, limit).path(), &demand(cores));
        let roomy = check("memory.max", 8192 * MIB, 4);
        assert_eq!(
            (roomy.status, &*roomy.current),
            (Status::Ok, "4096 MiB of RAM")
        );
        assert_eq!(check("memory.max", 8192 * MIB, 64).status, Status::Warn);
        let tight = check("memory.high", 512 * MIB, 4);
        assert_eq!(tight.current, "512 MiB in /memory.high");
        assert!(tight.cause.contains("under load"), "{tight:?}");
        assert!(
            check("memory.max", 64 * MIB, 64)
                .cause
                .contains("as it starts")
        );
    }

    #[test]
    fn memory_must_hold_the_indexes_of_what_the_disks_can_store() {
        let dir = tempfile::tempdir().expect("directory");
        let layout = Layout::new(dir.path());
        fs::create_dir_all(layout.core(0)).expect("directories");
        fs::write(layout.segment(0, 1), "").expect("file");
        let demand = Demand {
            data_dirs: vec![dir.path().into()],
            segment_bytes: 2 << 40,
            ..demand(4)
        };
        let check = check_memory(host("memory.max", 8192 * MIB).path(), &demand);
        assert!(check.cause.contains("as the disks fill"), "{check:?}");
    }

    #[test]
    fn threads_are_judged_against_the_cgroup() {
        let host = host("pids.max", 1024);
        assert_eq!(check_threads(host.path(), &demand(64)).status, Status::Ok);
        assert_eq!(
            check_threads(host.path(), &demand(256)).status,
            Status::Warn
        );
    }

    #[test]
    fn a_full_disk_is_a_warning_and_prepared_segments_count_as_room() {
        let check = |free_mib: u64, spare_mib: u64| {
            let volume = Volume {
                dirs: vec!["/data".into()],
                cores: 2,
                free_bytes: free_mib * MIB,
                spare_bytes: spare_mib * MIB,
                segments: 0,
            };
            judge_space(&volume, &demand(2))
        };
        assert_eq!(check(1152, 0).status, Status::Ok);
        assert_eq!(check(640, 512).status, Status::Ok);
        assert!(check(1151, 0).cause.contains("some may refuse"));
        assert_eq!(check(0, 0).status, Status::Warn);
        assert!(check(319, 0).cause.contains("refuses writes"));
    }

    #[test]
    fn directories_on_one_file_system_share_its_space() {
        let dir = tempfile::tempdir().expect("directory");
        let data_dirs = ["a", "b"].map(|name| dir.path().join(name)).into();
        let checks = check_free_space(&Demand {
            data_dirs,
            ..demand(5)
        });
        assert!(
            matches!(&checks[..], [only] if only.needed.contains("5 cores")),
            "{checks:?}"
        );
    }
}
