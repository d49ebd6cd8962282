//! The `append` command: measures the storage engine without a broker. The baseline is *raw writes*: plain synced file
//! writes of the same sizes as the engine's commit groups.

mod args;
mod cell;
mod reads;
mod starts;
mod table;

use std::io::Write;
use std::time::Duration;

use crate::storage::{AppendBench, RawFiles};
use felix_uring_protocol::exit::CommandError;
use serde::{Deserialize, Serialize};

pub(crate) use args::AppendArgs;
pub(crate) use cell::AppendCell;
pub(crate) use reads::{ReadCell, TailCell};
pub(crate) use starts::StartCell;

use crate::cpu::usable_cpus;
use crate::place::WorkDir;
use crate::report::{Row, write_json};
use crate::run_args::failed;
use cell::{Bench, FileState};

/// Unmeasured time before each measurement.
const WARM_UP: Duration = Duration::from_millis(300);
/// The size of each file for raw writes, which equals a broker's default segment size.
const FILE_BYTES: u64 = 64 << 20;
/// Limits both the files prepared for raw writes and the storage engine's spare segments, to 4 GiB each.
const FILES_MAX: usize = 64;

/// The report of `append`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct AppendReport {
    /// The name and version of the report's format.
    pub schema: String,
    /// Append rates by shard count and record size.
    pub cells: Vec<AppendCell>,
    /// Append rates by shard count and commit group size.
    pub groups: Vec<AppendCell>,
    /// Appends with and without readers at the tail.
    pub tails: Vec<TailCell>,
    /// Recovery time and memory use, by the number of idle shards.
    pub starts: Vec<StartCell>,
    /// Reads of records that are no longer in memory.
    pub reads: Vec<ReadCell>,
}

pub(crate) fn run_append(args: &AppendArgs, out: &mut dyn Write) -> Result<(), CommandError> {
    args.check()?;
    let dir = WorkDir::for_logs(args.data_dir.as_deref(), 1, 128)?;
    let report = measure(args, &dir, out).map_err(failed)?;
    if let Some(path) = &args.json {
        write_json(path, &report).map_err(failed)?;
    }
    Ok(())
}

fn measure(args: &AppendArgs, dir: &WorkDir, out: &mut dyn Write) -> anyhow::Result<AppendReport> {
    let mut report = AppendReport {
        schema: "felix-bench-append/3".into(),
        ..AppendReport::default()
    };
    let mut bench = Bench::prepare(dir.path(), args)?;
    if args.has_cells() {
        for shape in args.shapes() {
            let cell = bench.measure(&shape, args.file_state())?;
            add(
                out,
                table::cell("payload", cell.payload_bytes, &cell),
                cell,
                &mut report.cells,
            )?;
        }
    }
    if args.matrix {
        // Repeat the one-shard workloads, now with new segment files zero-filled during the load instead of before it.
        for shape in args.shapes().into_iter().filter(|s| s.shards == 1) {
            let cell = bench.measure(&shape, FileState::Zeroing)?;
            add(
                out,
                table::cell("payload", cell.payload_bytes, &cell),
                cell,
                &mut report.cells,
            )?;
        }
    }
    for shape in args.group_shapes() {
        let cell = bench.measure(&shape, args.file_state())?;
        let row = table::cell("commits of", cell.commit_max_bytes, &cell);
        add(out, row, cell, &mut report.groups)?;
    }
    if args.matrix || args.tail_reads {
        for shape in args.tail_shapes() {
            let cell = reads::measure_tail(&mut bench, &shape)?;
            add(out, table::tail(&cell), cell, &mut report.tails)?;
        }
    }
    if args.matrix || args.recovery {
        for shape in args.recovery_shapes(bench.cpu) {
            let base_bytes = report.starts.first().map(|first| first.grown_bytes);
            let cell = starts::measure_start(&bench, &shape, base_bytes)?;
            add(out, table::start(&cell), cell, &mut report.starts)?;
        }
    }
    if args.matrix || args.cold_reads {
        reads::print_replay(&bench, out)?;
        for shape in args.read_shapes(bench.cpu) {
            let cell = reads::measure_cold(&bench, &shape)?;
            add(out, table::read(&cell), cell, &mut report.reads)?;
        }
    }
    Ok(report)
}

/// Appends the result `cell` to `table` and prints `row`, with column headings if it is the table's first.
fn add<C>(out: &mut dyn Write, row: Row, cell: C, table: &mut Vec<C>) -> std::io::Result<()> {
    table.push(cell);
    writeln!(out, "{}", row.render(table.len() == 1))
}
