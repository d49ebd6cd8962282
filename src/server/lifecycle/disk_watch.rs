//! Watches the data directories for writes that do not end.
//!
//! The `disk-watch` thread never touches a disk. Each directory also has a `disk-probe` thread, which writes to it while
//! the cores do not, so that an idle disk is judged too. If the device fails that write, the logs of its cores end, as after
//! a failed commit.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use felix_uring_engine::event_loop::Control;
use felix_uring_engine::shared::WriteCounts;
use felix_uring_machines::MonoTime;
use felix_uring_protocol::stall::{DiskPace, StallDetector};
use shard_executor::InboxSender;

use crate::admin::SharedState;

const SAMPLE_PERIOD: Duration = Duration::from_millis(100);
/// A high `disk-stall-ms` must not hide a disk that returns errors.
const LONGEST_PROBE_PERIOD: Duration = Duration::from_secs(5);

/// Dropping it ends the threads. Nobody waits for them, because a probe may hang.
pub(super) struct DiskWatch {
    _running: Sender<()>,
}

impl DiskWatch {
    pub(super) fn start(
        state: &Arc<SharedState>,
        inboxes: &[InboxSender<Control>],
        limit: Duration,
    ) -> io::Result<Self> {
        let (_running, stop) = bounded(0);
        let mut disks = Vec::new();
        let dirs = state.disks.get().into_iter().flat_map(|it| &it.dirs);
        for (dir, cores) in dirs.filter(|(_, cores)| !cores.is_empty()) {
            let writes = |core: &usize| Arc::clone(&state.paces()[*core].writes);
            let mut probe = Probe {
                dir: dir.clone(),
                // Opened now, since descriptors may have run out when the disk first falls idle.
                file: unnamed_file(dir).ok(),
                cores: cores.iter().map(writes).collect(),
                inboxes: cores.iter().map(|core| inboxes[*core].clone()).collect(),
                ..Probe::default()
            };
            let disk = Disk {
                dir: dir.clone(),
                cores: cores.clone(),
                writers: probe.cores.iter().chain([&probe.own]).cloned().collect(),
                detector: StallDetector::new(limit),
                pace: DiskPace::Normal,
            };
            let period = disk.detector.probe_period().min(LONGEST_PROBE_PERIOD);
            repeat("disk-probe", period, stop.clone(), move || probe.run())?;
            disks.push(disk);
        }
        let (state, started) = (Arc::clone(state), Instant::now());
        repeat("disk-watch", SAMPLE_PERIOD, stop, move || {
            for disk in &mut disks {
                disk.sample(&state, MonoTime::ZERO + started.elapsed());
            }
        })?;
        Ok(Self { _running })
    }
}

fn repeat(
    name: &str,
    period: Duration,
    stop: Receiver<()>,
    mut work: impl FnMut() + Send + 'static,
) -> io::Result<()> {
    std::thread::Builder::new()
        .name(name.into())
        .spawn(move || {
            while stop.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
                work();
            }
        })?;
    Ok(())
}

struct Disk {
    dir: PathBuf,
    cores: Vec<usize>,
    writers: Vec<Arc<WriteCounts>>,
    detector: StallDetector,
    pace: DiskPace,
}

impl Disk {
    fn sample(&mut self, state: &SharedState, now: MonoTime) {
        let counts = Vec::from_iter(self.writers.iter().map(|it| it.get()));
        let pace = self.detector.sample(&counts, now);
        let age = self.detector.oldest_write();
        let (dir, oldest_write_ms) = (self.dir.display(), age.as_millis() as u64);
        match (std::mem::replace(&mut self.pace, pace), pace) {
            (before, _) if before == pace => {}
            (_, DiskPace::Stalled) => {
                tracing::error!(%dir, oldest_write_ms, "the disk is stalled; {}", state.stall_remedy());
            }
            (DiskPace::Stalled, _) => tracing::info!(%dir, "the disk completes writes again"),
            (_, DiskPace::Slow) => tracing::warn!(%dir, oldest_write_ms, "the disk is slow"),
            _ => tracing::info!(%dir, "the disk is no longer slow"),
        }
        for core in &self.cores {
            state.paces()[*core].publish(pace, age);
        }
    }
}

#[derive(Default)]
struct Probe {
    dir: PathBuf,
    file: Option<File>,
    own: Arc<WriteCounts>,
    cores: Vec<Arc<WriteCounts>>,
    inboxes: Vec<InboxSender<Control>>,
    /// Why the disk counts as failed.
    failure: Option<String>,
    /// The writes that the cores had ended at the last run.
    ended: u64,
}

impl Probe {
    fn run(&mut self) {
        let ended = self.cores.iter().map(|counts| counts.get().1).sum();
        let is_idle = ended == self.ended;
        self.ended = ended;
        if is_idle {
            self.probe();
        }
        if let Some(why) = &self.failure {
            // A core whose inbox is full is told at the next run.
            self.inboxes
                .retain(|inbox| inbox.try_send(Control::EndLog(why.clone())).is_err());
        }
    }

    fn probe(&mut self) {
        self.own.begin();
        // Unlike a commit, a probe loses nothing by a passing error, so it gets a second try.
        let result = self.write().or_else(|_| self.write());
        self.own.end();
        let Err(error) = result else {
            return;
        };
        let dir = self.dir.display();
        if is_device_failure(&error) && self.failure.is_none() {
            tracing::error!(%dir, %error, "the disk fails writes; repair or replace it, and restart the broker");
            self.failure = Some(format!("a test write to {dir} failed: {error}"));
        } else {
            tracing::debug!(%dir, %error, "the disk refused a probe");
        }
    }

    fn write(&mut self) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(unnamed_file(&self.dir)?),
        };
        file.write_all_at(&[1], 0)?;
        file.sync_data()
    }
}

/// Whether the device or its file system is broken. A lack of space, descriptors or permission says nothing about that.
fn is_device_failure(error: &io::Error) -> bool {
    const ERRNOS: [i32; 13] = [
        libc::EIO,
        libc::EROFS,
        libc::ENXIO,
        libc::ENODEV,
        libc::ENODATA,
        libc::ENOLINK,
        libc::ENOTCONN,
        libc::EREMOTEIO,
        libc::ETIMEDOUT,
        libc::EBADE,
        libc::EILSEQ,
        libc::EBADMSG,
        libc::EUCLEAN,
    ];
    error
        .raw_os_error()
        .is_some_and(|errno| ERRNOS.contains(&errno))
}

fn unnamed_file(dir: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).mode(0o600);
    match options.clone().custom_flags(libc::O_TMPFILE).open(dir) {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            let path = dir.join("probe.tmp");
            let file = options.create(true).open(&path)?;
            std::fs::remove_file(path).map(|()| file)
        }
        opened => opened,
    }
}
