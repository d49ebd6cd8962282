//! The part of a report that a run at a fixed rate adds: where its slowest publishes spend their time.

use serde::Serialize;

use crate::units::micros;

/// 99th percentiles in microseconds. Those from broker metrics include the warm-up, and are the highest of any broker.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Tail {
    /// From reading a publish to writing its answer.
    pub broker_p99_us: f64,
    /// From handing a commit group to the kernel to its completion.
    pub commit_p99_us: f64,
    /// Without a broker: from when a batch is due until a sleeping thread has woken and written it durably.
    pub raw_p99_us: f64,
}

impl std::fmt::Display for Tail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [broker, commit, raw] =
            [self.broker_p99_us, self.commit_p99_us, self.raw_p99_us].map(micros);
        write!(
            f,
            "in a broker {broker}, of a commit {commit}; of raw durable writes on the same schedule {raw}"
        )
    }
}
