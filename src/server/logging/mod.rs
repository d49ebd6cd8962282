//! Logging that cannot harm the broker: a bounded queue before standard error, and escapes for what clients and peers
//! have written.

mod escape;
mod filter;
mod stderr;

pub use escape::one_line;
pub(crate) use filter::parse_filter;
pub(crate) use stderr::dropped_lines;
pub use stderr::{Stderr, flush, start_writer, write_line};
