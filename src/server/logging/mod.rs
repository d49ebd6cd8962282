//! Logging that cannot harm the broker: a bounded queue before standard error, and escapes for what clients and peers
//! have written.

mod escape;
mod stderr;

pub use escape::one_line;
pub use stderr::{Stderr, dropped_lines, flush, start_writer, write_line};
