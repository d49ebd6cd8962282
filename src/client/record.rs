//! A record as readers and group members get it.

use bytes::Bytes;
use felix_uring_protocol::wire::client::messages::StreamRecord;
use time::OffsetDateTime;
use time::macros::format_description;

pub struct Record {
    pub shard: u32,
    pub offset: u64,
    pub time_us: u64,
    pub payload: Bytes,
}

impl Record {
    pub(crate) fn stored(shard: u32, record: StreamRecord) -> Self {
        Self {
            shard,
            offset: record.offset,
            time_us: record.timestamp_micros,
            payload: record.payload.0,
        }
    }
}

/// `None` for a time beyond the year 9999.
pub fn format_time_us(time_us: u64) -> Option<String> {
    let form =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:6]Z");
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time_us) * 1000).ok()?;
    time.format(form).ok()
}
