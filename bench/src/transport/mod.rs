//! Benchmarks the broker's QUIC driver, without a broker, against tokio with quinn, in one run on the same CPUs.

mod command;
mod measure;
mod server;

pub use command::{run_quic, QuicArgs};
pub use measure::{measure, Shape};
pub use server::{run_server, ServerArgs, ServerProcess, Side};
