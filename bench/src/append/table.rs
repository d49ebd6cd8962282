//! The rows of the tables that `append` prints.

use super::cell::FileState;
use super::{AppendCell, ReadCell, StartCell, TailCell};
use crate::meter::Spread;
use crate::report::Row;
use crate::units::{count, micros};

fn rate(of: &Spread) -> String {
    format!(
        "{} ({:.0}k-{:.0}k)",
        count(of.median),
        of.min / 1e3,
        of.max / 1e3
    )
}

pub(super) fn cell(size_heading: &str, size: u64, cell: &AppendCell) -> Row {
    let files = match cell.files {
        FileState::Ready => "ready",
        FileState::Zeroing => "zeroing",
    };
    Row::default()
        .cell("shards", 6, cell.shards)
        .cell(size_heading, 10, size)
        .cell("batch", 5, cell.batch)
        .cell("files", 8, files)
        .cell("records/s", 26, rate(&cell.records_per_s))
        .number("MB/s", 8, 1, cell.mb_per_s)
        .cell("of raw writes", 18, cell.ratio_to_raw.cell(2))
        .number("raw MB/s", 8, 0, cell.raw_mb_per_s)
        .number("records/c", 10, 1, cell.group_records)
        .number("KiB/commit", 11, 1, cell.group_bytes / 1024.0)
        .cell("p50", 9, micros(cell.p50_us))
        .cell("p99", 9, micros(cell.p99_us))
        .number("CPU s/M", 8, 3, cell.cpu_s_per_million_records)
}

pub(super) fn tail(cell: &TailCell) -> Row {
    Row::default()
        .cell("shards", 6, cell.shards)
        .cell("payload", 10, cell.payload_bytes)
        .cell("batch", 5, cell.batch)
        .cell("alone/s", 26, rate(&cell.alone_per_s))
        .cell("with tail readers/s", 26, rate(&cell.with_readers_per_s))
        .cell("ratio", 18, cell.ratio.cell(2))
        .cell("read", 6, format!("{:.0}%", cell.read_share * 100.0))
}

pub(super) fn read(cell: &ReadCell) -> Row {
    Row::default()
        .cell("shards", 6, cell.shards)
        .cell("batch", 5, cell.batch)
        .cell("read of", 10, cell.read_bytes)
        .cell("payload MB/s", 18, cell.payload_mb_per_s.cell(0))
        .number("KiB/device", 12, 1, cell.device_read_bytes / 1024.0)
        .number("x device", 8, 2, cell.amplification)
        .cell("of raw reads", 18, cell.ratio_to_raw.cell(2))
        .number("CPU", 6, 2, cell.cpu_share)
        .cell("recovery s", 18, cell.recovery_s.cell(2))
        .cell("recovery s/GiB", 18, cell.recovery_s_per_gib.cell(2))
}

pub(super) fn start(cell: &StartCell) -> Row {
    let memory = cell.bytes_per_shard.map(|bytes| format!("{bytes:.0}"));
    Row::default()
        .cell("shards", 6, cell.shards)
        .cell("records", 10, cell.records)
        .number("MiB", 9, 1, cell.bytes as f64 / f64::from(1u32 << 20))
        .cell("recovery s", 18, cell.recovery_s.cell(2))
        .cell("recovery s/GiB", 18, cell.recovery_s_per_gib.cell(2))
        .cell("whole start s", 18, cell.start_s.cell(2))
        .cell("bytes a shard", 14, memory.as_deref().unwrap_or("-"))
}
