//! Benchmarks the broker's QUIC driver, without a broker, against tokio with quinn, in one run on the same CPUs.

mod command;
mod measure;
mod probe;
mod server;
pub(crate) mod tokio_side;

pub(crate) use command::{QuicArgs, run_quic};
pub(crate) use measure::{Shape, measure};
pub(crate) use server::{ServerArgs, ServerProcess, Side, run_server};
