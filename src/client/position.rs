//! Places in a shard as people write them, and the offsets that they stand for.

use std::ops::Range;
use std::str::FromStr;

use felix_uring_protocol::first_offsets::{OFFSET_STEP, is_first_offset};
use felix_uring_protocol::wire::client::messages::{OffsetForTime, OffsetValue, StreamRecords};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::{Attempt, Client, Fault, Record, format_time_us, request};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Position {
    Earliest,
    Latest,
    Offset(u64),
    /// Microseconds since 1970.
    Time(u64),
}

/// This host's time in microseconds since 1970.
pub(crate) fn now_us() -> u64 {
    let since_epoch = std::time::UNIX_EPOCH.elapsed();
    since_epoch.unwrap_or_default().as_micros() as u64
}

impl FromStr for Position {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let date = || {
            let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
            Some((time.unix_timestamp_nanos() / 1000).max(0) as u64)
        };
        let ago = || {
            let age = std::time::Duration::from_secs(
                felix_uring_protocol::units::seconds_with_unit(text)?,
            );
            Some(now_us().saturating_sub(age.as_micros() as u64))
        };
        match (text, text.parse()) {
            ("earliest", _) => Ok(Self::Earliest),
            ("latest", _) => Ok(Self::Latest),
            (_, Ok(offset)) => Ok(Self::Offset(offset)),
            _ => date().or_else(ago).map(Self::Time).ok_or(
                "write earliest, latest, an offset, a time with its zone such as 2026-01-31T12:00:00Z, or an age such as 15m"),
        }
    }
}

impl Position {
    /// Each shard counts its own offsets, so one for several shards is a mistake.
    pub fn check_shards(self, shards: &Range<u32>, shard_option: &str) -> Attempt<()> {
        match (self, shards.len()) {
            (Self::Offset(1..), count @ 2..) => Err(Fault::Invalid(format!(
                "an offset belongs to one shard, and the stream has {count}; add {shard_option}, or give a time"
            ))),
            _ => Ok(()),
        }
    }

    /// The offset of a position in a shard with these `bounds`. Only an explicit offset can lie outside them.
    pub(crate) async fn resolve(
        self,
        client: &Client,
        shard: u32,
        bounds: &Range<u64>,
    ) -> Attempt<u64> {
        Ok(match self {
            Position::Earliest => bounds.start,
            Position::Latest => bounds.end,
            Position::Offset(offset) => offset,
            Position::Time(at_micros) => {
                let request = request!(
                    client,
                    OffsetForTime {
                        stream,
                        shard,
                        at_micros,
                        request_id: 0
                    }
                );
                let found: OffsetValue = client.call(shard, &request).await?;
                found.offset.unwrap_or(u64::MAX).min(bounds.end)
            }
        })
    }

    /// The offset of a position that must not lie beyond the end of a shard with these `bounds`.
    pub async fn locate(self, client: &Client, shard: u32, bounds: &Range<u64>) -> Attempt<u64> {
        match self.resolve(client, shard, bounds).await? {
            offset if offset <= bounds.end => Ok(offset),
            offset => Err(beyond_end(shard, bounds.end, offset)),
        }
    }

    /// [`Self::locate`] for a position from which records are to be read. Fails if some of them may be deleted.
    pub async fn replay_from(
        self,
        client: &Client,
        shard: u32,
        bounds: &Range<u64>,
    ) -> Attempt<u64> {
        let offset = self.locate(client, shard, bounds).await?;
        match self {
            Self::Offset(0) if is_first_offset(bounds.start) => Ok(bounds.start),
            Self::Offset(_) if offset < bounds.start => {
                Err(deleted_offsets(client, shard, offset..bounds.start))
            }
            Self::Time(at_us) => check_time(client, shard, at_us, offset).await,
            Self::Earliest | Self::Latest | Self::Offset(_) => Ok(offset),
        }
    }
}

impl Client {
    /// One page of at most `max_records` from `position` on, and the offset at which the next page begins.
    pub async fn read_page(
        &self,
        shard: u32,
        position: Position,
        max_records: u64,
    ) -> Attempt<(Vec<Record>, u64)> {
        loop {
            let from = match position {
                // The read itself shows whether the shard has this offset.
                Position::Offset(offset @ 1..) => offset,
                _ => {
                    position
                        .replay_from(self, shard, &self.bounds(shard).await?)
                        .await?
                }
            };
            let request = self.read_request(shard, from..u64::MAX, max_records);
            match self.call::<StreamRecords>(shard, &request).await {
                Ok(page) => {
                    let records = page.records.into_iter();
                    let records = records.map(|record| Record::stored(shard, record));
                    return Ok((records.collect(), page.next_offset));
                }
                // Retention has moved the start meanwhile.
                Err(Fault::OutOfRange(_)) if position == Position::Earliest => {}
                Err(Fault::OutOfRange(range)) if range.available > from => {
                    return Err(deleted_offsets(self, shard, from..range.available));
                }
                Err(Fault::OutOfRange(range)) => {
                    return Err(beyond_end(shard, range.available, from));
                }
                Err(fault) => return Err(fault),
            }
        }
    }
}

fn beyond_end(shard: u32, end: u64, offset: u64) -> Fault {
    Fault::Invalid(format!(
        "shard {shard} ends at offset {end}, before {offset}"
    ))
}

/// The error for a reader that needs `offsets`, where the shard begins at their end.
pub(crate) fn deleted_offsets(client: &Client, shard: u32, offsets: Range<u64>) -> Fault {
    let Range { start, end } = offsets;
    let cause = if start / OFFSET_STEP == end / OFFSET_STEP {
        format!(
            "retention or a trim has deleted the offsets {start} to {}",
            end - 1
        )
    } else {
        format!("offset {start} is from before the stream was restored or created again")
    };
    Fault::Deleted(format!(
        "{cause}: shard {shard} of {} now begins at offset {end}; give that offset, or earliest, for what is left",
        client.name
    ))
}

/// Fails unless the shard has all its records from `at_us` on. `found` is where a search for that time has ended.
async fn check_time(client: &Client, shard: u32, at_us: u64, found: u64) -> Attempt<u64> {
    // Asked after the search, because retention may have moved the start during it.
    let start = client.log_start(shard).await?;
    let keeps_older_record = found > start.offset;
    if keeps_older_record || is_first_offset(start.offset) {
        return Ok(found.max(start.offset));
    }
    let first = client.read_request(shard, start.offset..u64::MAX, 1);
    let first_us = match client.call::<StreamRecords>(shard, &first).await {
        Err(Fault::OutOfRange(_)) => None,
        page => page?.records.first().map(|record| record.timestamp_micros),
    };
    let complete_from_us = start.complete_from_micros.min(first_us.unwrap_or(u64::MAX));
    if at_us >= complete_from_us {
        return Ok(start.offset);
    }
    let since =
        format_time_us(complete_from_us).map(|time| format!(", and has every record since {time}"));
    Err(Fault::Deleted(format!(
        "retention or a trim has deleted records that may be newer than {}: shard {shard} of {} now begins at offset {}{}; \
         give a later time, or earliest, for what is left",
        format_time_us(at_us).unwrap_or_default(),
        client.name,
        start.offset,
        since.unwrap_or_default(),
    )))
}
