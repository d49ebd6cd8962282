//! Estimates what saved records will take in a broker, so that a restore can be judged before it writes.

use std::collections::HashMap;
use std::ops::{AddAssign, Range};

use felix_uring_protocol::hash::FNV_OFFSET;
use felix_uring_protocol::hash::fnv1a;
use felix_uring_protocol::wire::internal::ReplicaLog;
use storage_uring::format::record::RECORD_HEADER_BYTES;

use super::Block;
use crate::cache::record::{CounterRecord, ValueRecord};

/// A label's role and time, or the version that a cache's record gains.
const LABEL_BYTES: usize = 10;
/// The typical memory of a cache's key, beyond its own bytes.
const KEY_BYTES: usize = 100;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Footprint {
    /// The records of a stream that readers see, and those of them that are older than its retention.
    pub events: u64,
    pub expired_events: u64,
    pub disk_bytes: u64,
    /// What counts for the tenant's `stored_bytes`.
    pub quota_bytes: u64,
    pub key_bytes: u64,
}

impl AddAssign for Footprint {
    fn add_assign(&mut self, other: Self) {
        self.events += other.events;
        self.expired_events += other.expired_events;
        self.disk_bytes += other.disk_bytes;
        self.quota_bytes += other.quota_bytes;
        self.key_bytes += other.key_bytes;
    }
}

/// Adds up the blocks of one log. Except for a stream's records, it has to see them all and in order.
#[derive(Debug)]
pub struct FootprintMeter {
    log: ReplicaLog,
    /// Earlier records of a stream have expired, and later ones are not restored.
    times_us: Range<u64>,
    total: Footprint,
    /// The bytes of each current key and of its record, by the key's hash.
    keys: HashMap<u64, (u32, u32)>,
}

impl FootprintMeter {
    pub fn new(log: ReplicaLog, times_us: Range<u64>) -> Self {
        Self {
            log,
            times_us,
            total: Footprint::default(),
            keys: HashMap::new(),
        }
    }

    pub fn add(&mut self, block: &Block) {
        let mut previous = None;
        for (record, label) in block.records() {
            let mut bytes = RECORD_HEADER_BYTES + record.len();
            if self.log != ReplicaLog::Stream {
                self.total.disk_bytes += (bytes + LABEL_BYTES) as u64;
                self.note_key(record);
            } else if label.time_us < self.times_us.end {
                // Consecutive records share an equal label.
                if previous.replace((label.mark, label.time_us))
                    != Some((label.mark, label.time_us))
                {
                    bytes += LABEL_BYTES + label.mark.publisher.map_or(0, <[u8]>::len);
                }
                let (is_event, is_expired) =
                    (!label.is_copy(), label.time_us < self.times_us.start);
                self.total.events += u64::from(is_event);
                self.total.expired_events += u64::from(is_event && is_expired);
                self.total.disk_bytes += bytes as u64;
                self.total.quota_bytes += if is_expired { 0 } else { bytes as u64 };
            }
        }
    }

    fn note_key(&mut self, record: &[u8]) -> Option<(u32, u32)> {
        let hash = |key: &str| fnv1a(FNV_OFFSET, key.as_bytes());
        let key = match self.log {
            ReplicaLog::Counters => match CounterRecord::decode(record).ok()? {
                CounterRecord::Delta { key, .. } | CounterRecord::Checkpoint { key, .. } => key,
            },
            _ => match ValueRecord::decode(record).ok()? {
                ValueRecord::Put { key, .. } => key,
                ValueRecord::Delete { key } => return self.keys.remove(&hash(key)),
            },
        };
        let sizes = ((KEY_BYTES + key.len()) as u32, record.len() as u32);
        self.keys.insert(hash(key), sizes)
    }

    pub fn finish(mut self) -> Footprint {
        for (key_bytes, record_bytes) in self.keys.into_values() {
            self.total.key_bytes += u64::from(key_bytes);
            self.total.quota_bytes += u64::from(record_bytes);
        }
        self.total
    }
}
