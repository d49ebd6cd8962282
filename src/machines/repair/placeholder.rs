//! Records without effect, which take the offsets of records whose loss an operator has accepted.

use std::ops::Range;

use bytes::Bytes;
use felix_uring_protocol::wire::internal::ReplicaLog;

use crate::cache::record::{CounterRecord, ValueRecord};
use crate::stream::{COPY_MARK, Labels, empty_copy};

/// A key that no application is expected to use.
const KEY: &str = "\0lost";

/// The payloads and labels for `offsets`. In a stream they are copy records, which no reader is shown.
pub fn placeholders(log: ReplicaLog, offsets: Range<u64>, time_us: u64) -> (Vec<Bytes>, Labels) {
    let mut labels = Labels::default();
    let payload = match log {
        ReplicaLog::Stream => {
            labels.push(0, COPY_MARK, Some(time_us));
            empty_copy(offsets.start).into()
        }
        ReplicaLog::Counters => CounterRecord::Delta { key: KEY, delta: 0 }.encode(),
        ReplicaLog::Cache | ReplicaLog::GroupCursors | ReplicaLog::GroupDeadLetters => {
            ValueRecord::Delete { key: KEY }.encode()
        }
    };
    (offsets.map(|_| payload.clone()).collect(), labels)
}
