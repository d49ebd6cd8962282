//! What this host's disk and network take without a broker. Reports set the brokers' figures against these.

mod path;
mod throughput;

pub(crate) use path::{PathProbe, PathSample, one_outstanding};
pub(crate) use throughput::{bound_mb_per_s, disk, hop};
