//! Reads what the brokers hold at one moment: from their metrics, their data directories and the kernel.

use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use anyhow::Result;
use felix_uring_server::local_cluster::Cluster;
use procfs::process::Process;
use storage_uring::format::ALIGN;
use storage_uring::format::group::GroupHeader;
use storage_uring::format::segment::SegmentHeader;

use crate::cpu::resident_bytes;
use crate::metrics::metric;

/// Sums over all brokers, unless noted. A broker that is stopped counts only with its files.
#[derive(Debug, Default)]
pub(super) struct Gauges {
    pub file_bytes: u64,
    pub prewritten_bytes: u64,
    pub untrimmed_bytes: u64,
    pub owed_bytes: u64,
    /// Of each broker.
    pub memory_bytes: Vec<u64>,
    /// The most records that a follower lacks of one log.
    pub follower_lag: u64,
    pub under_replicated: u64,
    pub has_trimmed: bool,
}

impl Gauges {
    pub(super) fn read(cluster: &Cluster) -> Result<Self> {
        let mut all = Self::default();
        for node in cluster.nodes() {
            all.add_files(node.data_dir());
            all.memory_bytes.push(resident_bytes(node.pid()));
            if node.pid().is_none() {
                continue;
            }
            let text = node.metrics()?;
            let of = |name| metric(&text, name) as u64;
            all.untrimmed_bytes += of("felix_storage_held_record_bytes");
            all.owed_bytes += of("felix_storage_owed_bytes");
            all.follower_lag = all.follower_lag.max(of("felix_replication_lag_records"));
            all.under_replicated += of("felix_shards_under_replicated");
            all.has_trimmed |= of("felix_storage_retention_raises_total") > 0;
        }
        Ok(all)
    }

    /// Adds the allocated blocks of all files below `dir`. Files vanish during the walk, so errors are passed over.
    fn add_files(&mut self, dir: &Path) {
        let mut segments = Vec::new();
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(file) = entry.metadata() else { continue };
            if file.is_dir() {
                self.add_files(&entry.path());
                continue;
            }
            let (name, bytes) = (entry.file_name(), file.blocks() * 512);
            self.file_bytes += bytes;
            if name.as_encoded_bytes().starts_with(b"spare-") {
                self.prewritten_bytes += bytes;
            } else if entry.path().extension().is_some_and(|it| it == "fxl") {
                segments.push((entry.path(), bytes));
            }
        }
        // The next segments get their names before they are needed.
        segments.sort();
        let unused = segments.iter().rev().take_while(|it| is_unused(&it.0));
        self.prewritten_bytes += unused.map(|it| it.1).sum::<u64>();
    }
}

/// Whether a segment has no commit group of its own yet. It bypasses the page cache, since a cached page would slow the
/// broker's direct writes.
fn is_unused(segment: &Path) -> bool {
    #[repr(align(4096))]
    struct Blocks([u8; 2 * ALIGN]);
    let mut blocks = Blocks([0; 2 * ALIGN]);
    let mut options = std::fs::File::options();
    let file = options
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(segment);
    let read = file.and_then(|file| file.read_exact_at(&mut blocks.0, 0));
    let (Ok(()), Ok(header)) = (read, SegmentHeader::decode(&blocks.0)) else {
        return false;
    };
    let first = GroupHeader::decode(&header.uuid, &blocks.0[ALIGN..]);
    header.rewritten.is_none() && !first.is_ok_and(|group| group.segment == header.seq)
}

/// Counts the bytes that the brokers' processes send to the block layer, across restarts.
#[derive(Debug, Default)]
pub(super) struct DeviceWrites(Vec<(u32, u64)>);

impl DeviceWrites {
    /// The bytes written since the previous call.
    pub(super) fn take(&mut self, cluster: &Cluster) -> u64 {
        let written = |pid: u32| {
            let io = Process::new(pid.try_into().ok()?).ok()?.io().ok()?;
            Some((pid, io.write_bytes))
        };
        let nodes = cluster.nodes().iter();
        let now = nodes.filter_map(|node| written(node.pid()?)).collect();
        let before = std::mem::replace(&mut self.0, now);
        let earlier = |pid| before.iter().find(|it| it.0 == pid).map_or(0, |it| it.1);
        let grown = self.0.iter().map(|it| it.1.saturating_sub(earlier(it.0)));
        grown.sum()
    }
}
