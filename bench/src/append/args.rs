//! Flags of `append`, and the workloads that they select.

use std::path::PathBuf;
use std::time::Duration;

use crate::storage::{AppendBench, ReadBench, RecoveryBench};
use clap::Args;
use felix_uring_protocol::exit::CommandError;

use super::cell::FileState;
use crate::units::{parse_bytes, parse_duration};

/// The shard counts of the `--groups` table.
const GROUP_SHARDS: [u32; 3] = [1, 64, 10_000];
/// The commit group sizes of the `--groups` table.
const GROUP_BYTES: [u64; 3] = [4 << 10, 64 << 10, 1 << 20];
/// Records per append in the batched rows of `--matrix`.
const MATRIX_BATCH: u32 = 64;
/// The payload bytes that `--cold-reads` and `--recovery` write before they measure.
const COLD_BYTES: u64 = 512 << 20;

/// Flags of `felix-bench append`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # 1, 64 and 1000 shards at 100 B and 1 KiB\n  \
    felix-bench append\n\n  \
    # Everything there is a figure of: by shards and payload, by size of the commits, with readers\n  \
    felix-bench append --matrix --json append.json\n\n  \
    # One outstanding record: what one durable append costs\n  \
    felix-bench append --shards 1 --payload-bytes 1K --outstanding 1\n\n\
    Each cell is set against raw O_DIRECT, O_DSYNC writes, as many at once as the storage has commits in\n\
    flight, of the very sizes its commits had, in turns. The files of both were zeroed and synced before.\n\
    `zeroing` says that segments were zeroed while they were needed, as in a log that grows forever.")]
pub(crate) struct AppendArgs {
    /// Numbers of shards that are written to
    #[arg(
        long,
        default_value = "1,64,1000",
        value_name = "N",
        value_delimiter = ','
    )]
    pub shards: Vec<u32>,
    /// Sizes of a record
    #[arg(long, default_value = "100,1K", value_name = "BYTES", value_delimiter = ',', value_parser = parse_bytes)]
    pub payload_bytes: Vec<u64>,
    /// Records of one append
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub batch: u32,
    /// Most records that are appended but not yet durable
    #[arg(long, default_value_t = 4096, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub outstanding: u32,
    /// Commit groups in flight to the disk at once
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4))]
    pub commits_in_flight: u16,
    /// Microseconds that the core polls for completions before it sleeps; the default is a broker's
    #[arg(long, default_value_t = 50, value_name = "US", value_parser = clap::value_parser!(u64).range(0..=100_000))]
    pub spin_us: u64,
    /// Instead of the default table: commit groups of 4K, 64K and 1M, at 1, 64 and 10,000 shards
    #[arg(long)]
    pub groups: bool,
    /// Instead of the default table: appends with and without readers at the tail of every shard
    #[arg(long)]
    pub tail_reads: bool,
    /// Instead of the default table: reads from disk, compared with plain file reads, and recovery
    #[arg(long)]
    pub cold_reads: bool,
    /// Instead of the default table: recovery time and memory of idle shards
    #[arg(long)]
    pub recovery: bool,
    /// Measure all tables, and batches of 64 as well as single records
    #[arg(long)]
    pub matrix: bool,
    /// Fill new segment files with zeros during the load, instead of before it
    #[arg(long)]
    pub zeroing: bool,
    /// CPU for the storage engine and for the plain file writes it is compared with; by default the first
    #[arg(long, value_name = "N")]
    pub cpu: Option<usize>,
    /// Length of each measurement
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Repetitions of each measurement
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Directory for the logs, on a file system with direct I/O
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Write the figures to a file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

impl AppendArgs {
    pub(super) fn check(&self) -> Result<(), CommandError> {
        if self.shards.contains(&0) || self.payload_bytes.contains(&0) {
            return Err(CommandError::usage(
                "--shards and --payload-bytes are at least 1",
            ));
        }
        Ok(())
    }

    /// Whether to measure the default table: append rates by shard count and record size.
    pub(super) fn has_cells(&self) -> bool {
        let is_other = self.groups || self.tail_reads || self.cold_reads || self.recovery;
        self.matrix || !is_other
    }

    pub(super) fn file_state(&self) -> FileState {
        match self.zeroing {
            true => FileState::Zeroing,
            false => FileState::Ready,
        }
    }

    fn shape(&self, shards: u32, payload_bytes: u64, batch: u32) -> AppendBench {
        AppendBench {
            batch,
            outstanding: self.outstanding.div_ceil(batch),
            commits_in_flight: usize::from(self.commits_in_flight),
            warm_up: super::WARM_UP,
            duration: self.duration,
            spin: Duration::from_micros(self.spin_us),
            ..AppendBench::new(shards, payload_bytes as usize)
        }
    }

    /// The workloads of the default table, by shard count and record size.
    pub(super) fn shapes(&self) -> Vec<AppendBench> {
        let batches = match self.matrix {
            true => vec![self.batch, MATRIX_BATCH],
            false => vec![self.batch],
        };
        let mut shapes = Vec::new();
        for batch in batches {
            for payload in &self.payload_bytes {
                let of = |shards: &u32| self.shape(*shards, *payload, batch);
                shapes.extend(self.shards.iter().map(of));
            }
        }
        shapes
    }

    /// The workloads of `--groups`. Each keeps enough records in flight to fill every commit group.
    pub(super) fn group_shapes(&self) -> Vec<AppendBench> {
        if !self.matrix && !self.groups {
            return Vec::new();
        }
        let mut shapes = Vec::new();
        for bytes in GROUP_BYTES {
            // Size the records so that a 4 KiB commit group holds one record, and a larger group many.
            let payload = if bytes < 8 << 10 { 3 << 10 } else { 1 << 10 };
            for shards in GROUP_SHARDS {
                let records = bytes / payload * 3 * u64::from(self.commits_in_flight);
                shapes.push(AppendBench {
                    outstanding: records as u32,
                    commit_max_bytes: bytes as usize,
                    ..self.shape(shards, payload, 1)
                });
            }
        }
        shapes
    }

    /// The workloads of `--tail-reads`.
    pub(super) fn tail_shapes(&self) -> Vec<AppendBench> {
        vec![
            self.shape(1, 100, MATRIX_BATCH),
            self.shape(1, 1024, MATRIX_BATCH),
            self.shape(64, 1024, MATRIX_BATCH),
        ]
    }

    /// The workloads of `--cold-reads`.
    pub(super) fn read_shapes(&self, cpu: Option<usize>) -> Vec<ReadBench> {
        let shape = |shards, batch, read_bytes| ReadBench {
            shards,
            payload_bytes: 1024,
            batch,
            // Unbatched records of many shards are scattered on disk and slow to read, so an eighth of the data is
            // enough.
            total_bytes: if batch == 1 {
                COLD_BYTES / 8
            } else {
                COLD_BYTES
            },
            read_bytes,
            cpu,
        };
        vec![
            shape(1, MATRIX_BATCH, 1 << 20),
            shape(1, MATRIX_BATCH, 64 << 10),
            shape(64, MATRIX_BATCH, 1 << 20),
            shape(64, 1, 1 << 20),
        ]
    }

    /// The workloads of `--recovery`.
    pub(super) fn recovery_shapes(&self, cpu: Option<usize>) -> Vec<RecoveryBench> {
        let shape = |shards, total_bytes, payload_bytes| RecoveryBench {
            shards,
            total_bytes,
            payload_bytes,
            cpu,
        };
        vec![
            // The baseline: its memory is subtracted from that of the other workloads to get the memory per shard.
            shape(1, 0, 100),
            shape(10_000, 0, 100),
            shape(10_000, COLD_BYTES, 1024),
            shape(1, COLD_BYTES, 1024),
        ]
    }
}
