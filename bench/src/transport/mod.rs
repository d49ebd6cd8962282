//! Benchmarks the broker's QUIC driver, without a broker, against tokio with quinn, in one run on the same CPUs.

mod command;
mod measure;
pub(crate) mod probe;
mod server;

pub use command::{QuicArgs, run_quic};
pub use measure::{Shape, measure};
pub use server::{ServerArgs, ServerProcess, Side, run_server};
