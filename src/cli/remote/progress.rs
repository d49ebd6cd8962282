//! The line that shows how far a long command is.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use super::size;

/// Redrawn each second on a terminal, and otherwise logged twice a minute.
pub(super) struct ProgressLine {
    is_terminal: bool,
    began: Instant,
    pub due: Instant,
}

impl ProgressLine {
    const CLEAR: &str = "\r\x1b[K";

    pub(super) fn new() -> Self {
        let began = Instant::now();
        Self {
            is_terminal: std::io::stderr().is_terminal(),
            began,
            due: began + Duration::from_secs(1),
        }
    }

    pub(super) fn show(&mut self, tasks: &str, bytes: u64) {
        let rate = (bytes as f64 / self.began.elapsed().as_secs_f64()) as u64;
        let amount = (bytes > 0).then(|| format!(", {} at {}/s", size(bytes), size(rate)));
        let (start, end, interval_s) = if self.is_terminal {
            (Self::CLEAR, "", 1)
        } else {
            ("", "\n", 30)
        };
        let _ = write!(
            std::io::stderr(),
            "{start}{tasks}{}{end}",
            amount.unwrap_or_default()
        );
        self.due = Instant::now() + Duration::from_secs(interval_s);
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.is_terminal {
            let _ = write!(std::io::stderr(), "{}", Self::CLEAR);
        }
    }
}
