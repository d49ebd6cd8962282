//! Logging that cannot harm the broker: a bounded queue before standard error, and a limit on
//! lines that repeat.

#[cfg(feature = "runtime")]
mod stderr;
mod throttle;

#[cfg(feature = "runtime")]
pub use stderr::{dropped_lines, flush, start_writer, write_line, Stderr};
pub use throttle::Throttle;
