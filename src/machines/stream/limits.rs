//! The bounds of the stream indexes' memory and reads.

use std::time::Duration;

/// Limits for the stream indexes of one core.
#[derive(Debug, Clone, Copy)]
pub struct IndexLimits {
    /// The most producers remembered; a producer counts once for each shard that it writes to.
    pub producers: usize,
    /// The most memory, in bytes, for the keys of the streams' state.
    pub state_bytes: usize,
    /// How far back the log is searched for a duplicate of a producer's first batch: `recent_bytes` or
    /// `recent`, whichever reaches further.
    pub recent_bytes: u64,
    pub recent: Duration,
    /// How long after its last batch a producer's state is still preserved in copy records.
    pub producer_life: Duration,
    /// The most bytes of keys and values in one copy record, unless it has only one key.
    pub copy_bytes: usize,
    /// How many records the backward scan reads in its first step.
    pub first_range: u64,
    /// The bytes of plain records between two skip hints.
    pub hint_bytes: u64,
    /// The least backlog at which a checkpoint is written.
    pub checkpoint_bytes: u64,
}

impl Default for IndexLimits {
    fn default() -> Self {
        Self {
            producers: felix_uring_protocol::limits::MAX_PRODUCERS_PER_CORE,
            state_bytes: felix_uring_protocol::limits::STATE_INDEX_BYTES_PER_CORE,
            recent_bytes: felix_uring_protocol::limits::FIRST_BATCH_SEARCH_BYTES,
            recent: felix_uring_protocol::limits::FIRST_BATCH_SEARCH_TIME,
            producer_life: felix_uring_protocol::limits::PRODUCER_LIFE,
            copy_bytes: 256 << 10,
            first_range: 16,
            hint_bytes: 64 << 10,
            checkpoint_bytes: 4 << 20,
        }
    }
}
