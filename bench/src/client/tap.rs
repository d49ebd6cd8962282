//! What a load has had acknowledged so far, for the threads that watch a long run while it goes on.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::meter::Latency;

/// A shard of one of the streams under load.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StreamShard {
    pub stream: String,
    pub index: u32,
}

impl StreamShard {
    pub(crate) fn all(stream: &str, count: u32) -> Vec<Self> {
        let shard = |index| Self {
            stream: stream.into(),
            index,
        };
        (0..count).map(shard).collect()
    }
}

/// The shards under load and their acknowledgements. A load numbers the shards of all its streams consecutively.
#[derive(Debug)]
pub(crate) struct Tap {
    pub shards: Vec<StreamShard>,
    acked: Mutex<Acked>,
}

#[derive(Debug)]
struct Acked {
    tails: Vec<u64>,
    records: u64,
    latency: Latency,
}

impl Tap {
    pub(crate) fn new(shards: Vec<StreamShard>) -> Self {
        let acked = Mutex::new(Acked {
            tails: vec![0; shards.len()],
            records: 0,
            latency: Latency::new(),
        });
        Self { shards, acked }
    }

    fn lock(&self) -> MutexGuard<'_, Acked> {
        self.acked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn on_acked(&self, shard: u32, offset: Option<u64>, records: u64, latency_ns: u64) {
        let mut acked = self.lock();
        let tail = &mut acked.tails[shard as usize];
        *tail = offset.map_or(*tail + records, |offset| (offset + records).max(*tail));
        acked.records += records;
        acked.latency.record(latency_ns);
    }

    /// For each shard, the offset after its last acknowledged record.
    pub(crate) fn tails(&self) -> Vec<u64> {
        self.lock().tails.clone()
    }

    /// The records acknowledged since the previous call, and the latencies of their batches.
    pub(crate) fn take(&self) -> (u64, Latency) {
        let empty = Latency::new();
        let mut acked = self.lock();
        let latency = std::mem::replace(&mut acked.latency, empty);
        (std::mem::take(&mut acked.records), latency)
    }
}
