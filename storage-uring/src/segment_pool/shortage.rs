//! Logs why segments cannot be created, freed or rewritten, without a line for each attempt.

use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Worker;
use super::files::FreeSpace;
use crate::stats::Shortage;

const QUIET: Duration = Duration::from_secs(1);
/// The least time between two warnings that a segment cannot be freed or rewritten.
const OWED_QUIET: Duration = Duration::from_secs(60);
const NO_SPACE: &str = "no space for another segment";
const NO_DESCRIPTOR: &str = "no file descriptor for another segment; raise the limit on open files (ulimit -n, LimitNOFILE)";
const DEVICE: &str = "a new segment file was thrown away";

#[derive(Debug, Default)]
pub(super) struct ShortageLog {
    /// The last logged reason why a segment could not be created; cleared once the failures have stopped.
    logged: Option<&'static str>,
    logged_at: Option<Instant>,
    failed_at: Option<Instant>,
    warned_of_owed_at: Option<Instant>,
}

impl ShortageLog {
    /// Notes a failure, and returns whether to log it.
    fn on_failure(&mut self, cause: &'static str, now: Instant) -> bool {
        self.failed_at = Some(now);
        let is_due =
            self.logged != Some(cause) && self.logged_at.is_none_or(|at| now >= at + QUIET);
        if is_due {
            (self.logged, self.logged_at) = (Some(cause), Some(now));
        }
        is_due
    }

    /// Ends the shortage once nothing has failed for `QUIET`, and returns the cause that was logged for it.
    fn poll_over(&mut self, now: Instant) -> Option<&'static str> {
        self.failed_at.filter(|at| now >= *at + QUIET)?;
        self.logged.take().inspect(|_| self.logged_at = Some(now))
    }
}

impl Worker {
    /// A full XFS has no inodes either, so space is judged first.
    pub(super) fn find_shortage(&self, free: &FreeSpace) -> Option<Shortage> {
        if !self.has_space_for_segment(free.bytes) {
            Some(Shortage::Space)
        } else if !free.has_inodes {
            Some(Shortage::Inodes)
        } else {
            self.is_over_quota.then_some(Shortage::Quota)
        }
    }

    pub(super) fn note_shortage(&mut self, error: &io::Error) {
        let cause = match error.raw_os_error() {
            Some(libc::ENOSPC | libc::EDQUOT) => NO_SPACE,
            Some(libc::EMFILE | libc::ENFILE) => NO_DESCRIPTOR,
            _ => {
                self.gauges.sync_failures.fetch_add(1, Ordering::Relaxed);
                DEVICE
            }
        };
        if self.shortage.on_failure(cause, Instant::now()) {
            tracing::warn!(core = self.config.core, %error, "{cause}");
        }
    }

    /// `action` is "freed" or "rewritten".
    pub(super) fn warn_of_owed_space(
        &mut self,
        segment: u64,
        action: &str,
        error: impl std::fmt::Display,
    ) {
        let warned_at = &mut self.shortage.warned_of_owed_at;
        if warned_at.is_none_or(|at| at.elapsed() >= OWED_QUIET) {
            *warned_at = Some(Instant::now());
            tracing::warn!(core = self.config.core, segment, %error, "a segment cannot be {action} yet");
        }
    }

    pub(super) fn note_supply(&mut self) {
        if self.gauges.no_space.load(Ordering::Relaxed) {
            return;
        }
        let core = self.config.core;
        match self.shortage.poll_over(Instant::now()) {
            Some(NO_SPACE) => tracing::info!(core, "there is space for segments again"),
            Some(_) => tracing::info!(core, "segments can be created again"),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flapping_shortage_is_logged_once_and_its_end_once() {
        let (mut shortage, start) = (ShortageLog::default(), Instant::now());
        for tick in 0..50 {
            let now = start + QUIET / 10 * tick;
            assert_eq!(shortage.poll_over(now), None);
            assert_eq!(shortage.on_failure(NO_DESCRIPTOR, now), tick == 0);
        }
        assert_eq!(shortage.poll_over(start + QUIET * 6), Some(NO_DESCRIPTOR));
        assert!(!shortage.on_failure(NO_SPACE, start + QUIET * 6));
        assert!(shortage.on_failure(NO_SPACE, start + QUIET * 7));
    }
}
