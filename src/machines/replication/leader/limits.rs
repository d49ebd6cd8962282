//! The batch sizes, in-flight limits and retry delays with which a leader ships records to its followers.

use std::time::Duration;

use felix_uring_protocol::limits;

/// The limits and retry delays for sending a shard's records to its followers; the same for every shard of a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShipLimits {
    /// The most payload bytes in one batch, give or take one record.
    pub batch_bytes: u32,
    /// The most records in one batch.
    pub batch_records: u32,
    /// The most batches that one cursor has in flight.
    pub window_batches: usize,
    /// A cursor starts no further batch while it has this many payload bytes in flight.
    pub window_bytes: u64,
    /// The first wait after a follower answers `StaleRoute` (its catalog lags); doubles with each repeat.
    pub stale_base: Duration,
    pub stale_max: Duration,
    /// Upper bound of the first, jittered wait after a transient fault, such as an unreachable follower; doubles.
    pub passing_base: Duration,
    pub passing_max: Duration,
    /// The first wait before retrying a rebuild that the follower refused or that failed; doubles with each repeat.
    pub failed_base: Duration,
    pub failed_max: Duration,
    /// The first wait before an empty batch (a *probe*) is resent to a follower while the shard is not open yet;
    /// doubles.
    pub probe_base: Duration,
    /// The longest wait between probes, and the wait after a follower answers that its disk is full or has failed.
    pub probe_max: Duration,
    /// How often the leader retries a rebuild that the limit on concurrent rebuilds has put off.
    pub slot_poll: Duration,
    /// The number of `LogGap` answers (resend from a given offset) without progress after which shipping pauses. Also
    /// the number of times that a batch refused as damaged is resent before the follower is halted.
    pub patience: u32,
}

impl Default for ShipLimits {
    fn default() -> Self {
        Self {
            batch_bytes: limits::SHIP_BATCH_BYTES,
            batch_records: limits::SHIP_BATCH_RECORDS,
            window_batches: limits::SHIP_WINDOW_BATCHES,
            window_bytes: limits::SHIP_WINDOW_BYTES,
            stale_base: Duration::from_millis(10),
            stale_max: Duration::from_secs(1),
            passing_base: Duration::from_millis(50),
            passing_max: Duration::from_secs(5),
            failed_base: Duration::from_secs(5),
            failed_max: Duration::from_secs(300),
            probe_base: Duration::from_millis(200),
            probe_max: Duration::from_secs(2),
            slot_poll: Duration::from_secs(1),
            patience: 3,
        }
    }
}
