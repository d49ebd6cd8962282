//! *Probes*: baseline disk measurements that bypass the storage. One thread submits to an io_uring and blocks on it.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use io_uring::{IoUring, opcode, squeue, types};
use serde::Serialize;
use shard_executor::topology::pin_current_thread;
use std::os::fd::AsRawFd;
use storage_uring::StorageError;
use storage_uring::format::align_up;
use storage_uring::slab::SlabWriter;

use super::{Percentiles, Result, failed, thread_cpu};

/// What a probe measured.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct RawReport {
    /// Number of synced writes or, in a read probe, of reads.
    pub writes: u64,
    /// `writes` per second.
    pub writes_per_s: f64,
    /// Megabytes (10^6) a second.
    pub mb_per_s: f64,
    /// Always 0. It is a field of the JSON report of `append`.
    pub records_per_s: f64,
    /// Latency of one write, in microseconds.
    pub latency_us: Percentiles,
    /// CPU seconds of the thread for each second of the run.
    pub cpu_share: f64,
}

/// The directory with a probe's files; removed on drop.
struct ProbeDir(PathBuf);

impl ProbeDir {
    fn new(dir: &Path, what: &str) -> Result<Self> {
        let dir = dir.join(format!("probe-{what}-{}", std::process::id()));
        std::fs::create_dir_all(&dir).map_err(|error| StorageError::io("creating", &dir, error))?;
        Ok(Self(dir))
    }

    /// Creates a file of `bytes` zeros, syncs it, and opens it with O_DIRECT and O_DSYNC.
    fn written_file(&self, index: usize, bytes: u64) -> Result<File> {
        let path = self.0.join(format!("file-{index}"));
        let write = || -> std::io::Result<File> {
            let file = OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(true)
                .custom_flags(libc::O_DIRECT)
                .open(&path)?;
            let mut zeros = SlabWriter::new(1 << 20);
            let mut at = 0;
            while at < bytes {
                let len = (bytes - at).min(1 << 20);
                file.write_all_at(&zeros.tail()[..len as usize], at)?;
                at += len;
            }
            file.sync_all()?;
            let flags = libc::O_DIRECT | libc::O_DSYNC;
            OpenOptions::new()
                .write(true)
                .custom_flags(flags)
                .open(&path)
        };
        write().map_err(|error| StorageError::io("writing", &path, error))
    }
}

impl Drop for ProbeDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            tracing::warn!(dir = %self.0.display(), %error, "a probe's files cannot be removed");
        }
    }
}

struct Writer {
    ring: IoUring,
    buffer: SlabWriter,
    in_flight: usize,
}

impl Drop for Writer {
    fn drop(&mut self) {
        // A probe that has failed leaves operations in flight, so its buffer must never be freed.
        if self.in_flight > 0 {
            std::mem::forget(self.buffer.split(0));
        }
    }
}

impl Writer {
    fn new(entries: u32, buffer_bytes: usize) -> Result<Self> {
        let ring = IoUring::builder()
            .setup_clamp()
            .build(entries)
            .map_err(StorageError::Ring)?;
        // Use whole huge pages, as the buffers of commit groups do.
        let mut buffer = SlabWriter::new(buffer_bytes.next_multiple_of(2 << 20));
        buffer.tail().fill(0x5a);
        Ok(Self {
            ring,
            buffer,
            in_flight: 0,
        })
    }

    fn write(&mut self, file: &File, position: u64, len: usize, tag: u64) -> Result<()> {
        let start = self.buffer.tail().as_ptr();
        let entry = opcode::Write::new(types::Fd(file.as_raw_fd()), start, len as u32)
            .offset(position)
            .build();
        self.queue(&entry, tag)
    }

    /// Queues a read into the buffer at `tag * len`, so that concurrent reads do not overlap.
    fn read(&mut self, file: &File, position: u64, len: usize, tag: u64) -> Result<()> {
        let at = tag as usize * len;
        let start = self.buffer.tail()[at..at + len].as_mut_ptr();
        let entry = opcode::Read::new(types::Fd(file.as_raw_fd()), start, len as u32)
            .offset(position)
            .build();
        self.queue(&entry, tag)
    }

    fn queue(&mut self, entry: &squeue::Entry, tag: u64) -> Result<()> {
        loop {
            // SAFETY: the buffer outlives every operation, because `drop` leaks it while any is in flight.
            let pushed = unsafe { self.ring.submission().push(&entry.clone().user_data(tag)) };
            if pushed.is_ok() {
                self.in_flight += 1;
                return Ok(());
            }
            self.ring.submit().map_err(StorageError::Ring)?;
        }
    }

    /// Waits for at least one operation, and calls `on_done` with the tag and byte count of each. `on_done` returns
    /// false for a short transfer, which fails the probe.
    fn wait(&mut self, mut on_done: impl FnMut(u64, usize) -> bool) -> Result<()> {
        loop {
            match self.ring.submit_and_wait(1) {
                Ok(_) => break,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(StorageError::Ring(error)),
            }
        }
        for entry in self.ring.completion() {
            self.in_flight -= 1;
            let (tag, result) = (entry.user_data(), entry.result());
            if !on_done(tag, usize::try_from(result).unwrap_or(0)) {
                return Err(failed(format!("a probe's I/O operation returned {result}")));
            }
        }
        Ok(())
    }
}

/// Files prepared like segments: every block written with zeros and synced. The rate of plain writes to them is the
/// upper bound for a core log with commits of the same sizes.
pub(crate) struct RawFiles {
    files: Vec<File>,
    /// CPU the writing thread is bound to.
    cpu: Option<usize>,
    file_bytes: u64,
    /// File and position of the next write.
    next: (usize, u64),
    // Dropped last: removes the files.
    _place: ProbeDir,
}

impl RawFiles {
    /// Prepares `count` files of `file_bytes` below `dir`, to be written from `cpu`.
    pub(crate) fn prepare(
        dir: &Path,
        count: usize,
        file_bytes: u64,
        cpu: Option<usize>,
    ) -> Result<Self> {
        let place = ProbeDir::new(dir, "raw")?;
        let files = (0..count.max(1))
            .map(|index| place.written_file(index, file_bytes))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            files,
            cpu,
            file_bytes,
            next: (0, 0),
            _place: place,
        })
    }

    /// Writes the files sequentially for `duration`, wrapping around after the last one. Keeps `depth` writes in
    /// flight, and cycles through `sizes` for their lengths.
    pub(crate) fn write(
        &mut self,
        sizes: &[u32],
        depth: usize,
        duration: Duration,
    ) -> Result<RawReport> {
        let aligned = |size: &u32| align_up(u64::from(*size).max(1)) as usize;
        let sizes: Vec<usize> = sizes.iter().map(aligned).collect();
        let Some(&largest) = sizes.iter().max() else {
            return Err(failed("no sizes to write"));
        };
        if largest as u64 > self.file_bytes {
            return Err(failed("a write larger than a file"));
        }
        on_cpu(self.cpu, || {
            let mut writer = Writer::new(256, largest)?;
            run(&mut writer, depth, duration, |writer, nth, tag| {
                let len = sizes[nth % sizes.len()];
                let (file, position) = self.place(len as u64);
                writer.write(&self.files[file], position, len, tag)?;
                Ok(len)
            })
        })
    }

    fn place(&mut self, len: u64) -> (usize, u64) {
        let (mut file, mut position) = self.next;
        if position + len > self.file_bytes {
            file = (file + 1) % self.files.len();
            position = 0;
        }
        self.next = (file, position + len);
        (file, position)
    }
}

/// Runs `work` on a thread pinned to `cpu`, like the storage core that the probe is compared with.
fn on_cpu<T: Send>(cpu: Option<usize>, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            if let Some(cpu) = cpu {
                pin_current_thread(&[cpu]).map_err(failed)?;
            }
            work()
        });
        let ended = thread.join();
        ended.map_err(|_| failed("a probe's thread panicked"))?
    })
}

/// Reads files front to back, `depth` reads of `len` bytes at once, until all are read.
pub(super) fn raw_read(
    files: &[File],
    len: usize,
    depth: usize,
    cpu: Option<usize>,
) -> Result<RawReport> {
    let len = align_up(len.max(1) as u64) as usize;
    let mut places = VecDeque::new();
    for file in files {
        let size = file.metadata().map_err(StorageError::Ring)?.len();
        places.extend((0..size / len as u64).map(|nth| (file, nth * len as u64)));
    }
    on_cpu(cpu, || {
        let mut reader = Writer::new(256, len * depth)?;
        run(&mut reader, depth, Duration::MAX, |reader, _, tag| {
            let Some((file, position)) = places.pop_front() else {
                return Ok(0);
            };
            reader.read(file, position, len, tag)?;
            Ok(len)
        })
    })
}

/// Keeps `depth` operations in flight. `start` starts the nth one and returns its length, or 0 if no operation is left
/// to start.
fn run(
    ring: &mut Writer,
    depth: usize,
    duration: Duration,
    mut start: impl FnMut(&mut Writer, usize, u64) -> Result<usize>,
) -> Result<RawReport> {
    let (started, cpu) = (Instant::now(), thread_cpu());
    let mut in_progress = vec![(started, 0usize); depth];
    let mut samples = Vec::new();
    let (mut outstanding, mut operations, mut bytes) = (0usize, 0u64, 0u64);
    let mut nth = 0;
    let mut free: Vec<u64> = (0..depth as u64).collect();
    loop {
        for tag in free.drain(..) {
            if started.elapsed() >= duration {
                continue;
            }
            let len = start(ring, nth, tag)?;
            if len > 0 {
                in_progress[tag as usize] = (Instant::now(), len);
                outstanding += 1;
                nth += 1;
            }
        }
        if outstanding == 0 {
            break;
        }
        ring.wait(|tag, stored| {
            let (since, len) = in_progress[tag as usize];
            samples.push(u32::try_from(since.elapsed().as_micros()).unwrap_or(u32::MAX));
            free.push(tag);
            operations += 1;
            bytes += len as u64;
            stored == len
        })?;
        outstanding -= free.len();
    }
    Ok(report(started, cpu, bytes, operations, &samples))
}

fn report(started: Instant, cpu: Duration, bytes: u64, writes: u64, samples: &[u32]) -> RawReport {
    let seconds = started.elapsed().as_secs_f64();
    let mut runs: Vec<_> = samples.iter().map(|us| (*us, 1)).collect();
    RawReport {
        writes,
        writes_per_s: writes as f64 / seconds,
        mb_per_s: bytes as f64 / seconds / 1e6,
        records_per_s: 0.0,
        latency_us: Percentiles::of_runs(&mut runs),
        cpu_share: (thread_cpu() - cpu).as_secs_f64() / seconds,
    }
}
