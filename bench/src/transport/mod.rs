//! Benchmarks the broker's QUIC driver, without a broker, against tokio with quinn, in one run on the same CPUs.

mod measure;
mod probe;
mod server;
mod tokio_side;

pub(crate) use measure::{Shape, measure};
pub(crate) use probe::ProbeReport;
pub(crate) use server::{ServerArgs, ServerProcess, Side, run_server};
