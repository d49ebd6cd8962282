//! Writes to the data directory for the control thread, which must take signals and catalogs even if the disk hangs.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};

use super::serve::{ServeError, start_error};

type Job = Box<dyn FnOnce(&Path) -> io::Result<()> + Send>;

pub(super) struct DirWriter {
    jobs: Sender<Job>,
    results: Receiver<io::Result<()>>,
    /// How long [`Self::run`] waits. There is no limit at first, since a start cannot go on without its writes.
    pub timeout: Duration,
    /// A job has timed out, and its result has not been taken.
    is_behind: bool,
}

impl DirWriter {
    pub(super) fn start(dir: PathBuf) -> Result<Self, ServeError> {
        let ((jobs, waiting), (done, results)) = (bounded::<Job>(1), bounded(1));
        std::thread::Builder::new()
            .name("dir-writer".into())
            .spawn(move || waiting.iter().try_for_each(|job| done.send(job(&dir))))
            .map_err(|error| start_error("cannot start the dir-writer thread", &error))?;
        Ok(Self {
            jobs,
            results,
            timeout: Duration::MAX,
            is_behind: false,
        })
    }

    /// Calls `job` with the directory. A job that times out may still take effect; until it ends, others fail at once.
    pub(super) fn run(
        &mut self,
        job: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let is_free = !self.is_behind || self.results.try_recv().is_ok();
        let is_sent = is_free && self.jobs.send(Box::new(job)).is_ok();
        let result = is_sent.then(|| self.results.recv_timeout(self.timeout).ok());
        let result = result.flatten();
        self.is_behind = result.is_none();
        result.unwrap_or_else(|| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the disk is stalled",
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_job_overtakes_one_that_hangs_or_gets_its_result() {
        let mut writer = DirWriter::start(PathBuf::new()).unwrap();
        let (thaw, frozen) = bounded::<()>(0);
        writer.timeout = Duration::ZERO;
        let hung = writer.run(move |_| frozen.recv().map_err(io::Error::other));
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);
        writer.timeout = Duration::MAX;
        assert!(writer.run(|_| unreachable!()).is_err());
        drop(thaw);
        while writer.results.is_empty() {
            std::thread::yield_now();
        }
        writer.run(|_| Ok(())).unwrap();
    }
}
