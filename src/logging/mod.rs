//! Logging that cannot harm the broker: a bounded queue before standard error, and a limit on
//! lines that repeat.

mod stderr;
mod throttle;

pub(crate) use stderr::{dropped_lines, flush, start_writer, write_line, Stderr};
pub(crate) use throttle::Throttle;
