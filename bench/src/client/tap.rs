//! What a load has had acknowledged so far, for the threads that watch a long run while it goes on.

use std::sync::mpsc::{Receiver, Sender, channel};

use parking_lot::Mutex;

use crate::meter::Latency;
use crate::verify::{Checkpoint, Ledger};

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
    acked: Mutex<Vec<Acked>>,
    /// `None` unless somebody keeps a timeline, since it costs a lock for each acknowledgement.
    interval: Option<Mutex<Interval>>,
    verifier: Mutex<Option<Sender<Vec<Checkpoint>>>>,
}

/// The offsets of one shard that were acknowledged.
#[derive(Debug, Clone, Copy, Default)]
struct Acked {
    first: Option<u64>,
    tail: u64,
}

/// The acknowledged records of some time, and the latencies of their batches.
#[derive(Debug, Default)]
pub(crate) struct Interval {
    pub records: u64,
    pub latency: Latency,
}

impl Tap {
    pub(crate) fn new(shards: Vec<StreamShard>) -> Self {
        Self {
            acked: Mutex::new(vec![Acked::default(); shards.len()]),
            interval: None,
            verifier: Mutex::default(),
            shards,
        }
    }

    /// A tap that also serves [`Self::take_interval`].
    pub(crate) fn with_intervals(shards: Vec<StreamShard>) -> Self {
        Self {
            interval: Some(Mutex::default()),
            ..Self::new(shards)
        }
    }

    pub(super) fn on_acked(&self, records: u64, latency_ns: u64) {
        if let Some(interval) = &self.interval {
            let mut interval = interval.lock();
            interval.records += records;
            interval.latency.record(latency_ns);
        }
    }

    /// Takes over the offsets that one thread of the load has had acknowledged.
    pub(super) fn note_offsets(&self, ledger: &Ledger) {
        for (acked, known) in self.acked.lock().iter_mut().zip(ledger.shards()) {
            acked.first = acked.first.into_iter().chain(known.first_offset).min();
            acked.tail = acked.tail.max(known.end_offset);
        }
    }

    /// Passes the outcomes in `ledger` to the verifier, so that they need not be kept.
    pub(super) fn checkpoint(&self, ledger: &mut Ledger) {
        let checkpoints = ledger.take_checkpoints();
        if let Some(verifier) = &*self.verifier.lock() {
            // A verifier that has ended needs none.
            let _ = verifier.send(checkpoints);
        }
    }

    /// The checkpoints from here on, each time one for every shard. Only one verifier can have them.
    pub(super) fn checkpoints(&self) -> Receiver<Vec<Checkpoint>> {
        let (sender, receiver) = channel();
        *self.verifier.lock() = Some(sender);
        receiver
    }

    /// The lowest offset that was acknowledged in a shard.
    pub(super) fn first_offset(&self, shard: u32) -> Option<u64> {
        self.acked.lock()[shard as usize].first
    }

    /// For each shard, the offset after its last acknowledged record.
    pub(crate) fn tails(&self) -> Vec<u64> {
        self.acked.lock().iter().map(|acked| acked.tail).collect()
    }

    /// What was acknowledged since the previous call.
    pub(crate) fn take_interval(&self) -> Interval {
        let mut taken = Interval::default();
        if let Some(interval) = &self.interval {
            std::mem::swap(&mut *interval.lock(), &mut taken);
        }
        taken
    }
}
