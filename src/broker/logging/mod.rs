//! Logging that cannot harm the broker: a bounded queue before standard error, a limit on
//! lines that repeat, and escapes for what clients and peers have written.

mod escape;
#[cfg(feature = "runtime")]
mod stderr;
mod throttle;

pub use escape::one_line;
#[cfg(feature = "runtime")]
pub use stderr::{dropped_lines, flush, start_writer, write_line, Stderr};
pub use throttle::Throttle;
