//! Standard error that neither fails nor, once [`start_writer`] was called, blocks its caller.
//!
//! Invariant: a line that does not fit the queue or cannot be written is dropped and counted.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};

const MAX_QUEUED_LINES: usize = 8192;
/// A line is taken while less than this is queued, so that no line is too long by itself.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// How long an exit waits for a reader of the log.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUE: OnceLock<Sender<Vec<u8>>> = OnceLock::new();
static QUEUED_BYTES: AtomicUsize = AtomicUsize::new(0);
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Takes one event a write, and keeps it on one line whatever text its fields hold.
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let text = super::one_line(text.strip_suffix('\n').unwrap_or(&text));
        write_line(format!("{text}\n").as_bytes());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes or queues `line`, which includes its newline.
pub fn write_line(line: &[u8]) {
    let is_taken = match QUEUE.get() {
        Some(queue) => enqueue(queue, line),
        None => io::stderr().write_all(line).is_ok(),
    };
    if !is_taken {
        DROPPED_LINES.fetch_add(1, Relaxed);
    }
}

fn enqueue(queue: &Sender<Vec<u8>>, line: &[u8]) -> bool {
    let has_room = QUEUED_BYTES.fetch_add(line.len(), Relaxed) < MAX_QUEUED_BYTES;
    let is_queued = has_room && queue.try_send(line.to_vec()).is_ok();
    if !is_queued {
        QUEUED_BYTES.fetch_sub(line.len(), Relaxed);
    }
    is_queued
}

/// Hands all further lines to a thread, which inherits the caller's signal mask.
pub fn start_writer() -> io::Result<()> {
    // A descriptor of its own: a blocked write must not hold the lock that a panic report needs.
    let out = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let (queue, lines) = bounded(MAX_QUEUED_LINES);
    let thread = std::thread::Builder::new().name("log-writer".into());
    thread.spawn(move || write_queued(&lines, out))?;
    QUEUE.get_or_init(|| queue);
    Ok(())
}

fn write_queued(lines: &Receiver<Vec<u8>>, mut out: File) {
    let mut reported = 0;
    for line in lines {
        let dropped = dropped_lines();
        if out.write_all(&line).is_err() {
            DROPPED_LINES.fetch_add(1, Relaxed);
        } else if dropped > reported && lines.is_empty() {
            tracing::warn!(
                lines = dropped - reported,
                "log lines were dropped: standard error did not take them"
            );
            reported = dropped;
        }
        QUEUED_BYTES.fetch_sub(line.len(), Relaxed);
    }
}

/// Waits, for a bounded time, until the queued lines are written.
pub fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    while QUEUED_BYTES.load(Relaxed) > 0 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

pub(crate) fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Relaxed)
}
