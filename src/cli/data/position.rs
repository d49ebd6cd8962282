//! Places in a shard as people write them, and the offsets that they stand for.

use std::ops::Range;
use std::str::FromStr;

use felix_uring_protocol::wire::client::messages::{
    OffsetForTime, OffsetValue, StreamRead, StreamRecords,
};
use time::format_description::well_known::Rfc3339;
use time::OffsetDateTime;

use super::client::{request, Client};
use super::connection::{Attempt, Fault};
use super::{CommandError, Result};

const PAGE_BYTES: u64 = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    Earliest,
    Latest,
    Offset(u64),
    /// Microseconds since 1970.
    Time(u64),
}

impl FromStr for Position {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        let date = || {
            let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
            Some((time.unix_timestamp_nanos() / 1000).max(0) as u64)
        };
        let ago = || {
            let age = std::time::Duration::from_secs(
                felix_uring_protocol::units::seconds_with_unit(text)?,
            );
            Some(crate::since_epoch().saturating_sub(age).as_micros() as u64)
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
    pub(super) fn check_shards(self, shards: &Range<u32>) -> Result<()> {
        match (self, shards.len()) {
            (Self::Offset(1..), count @ 2..) => Err(CommandError::usage(format!(
                "an offset belongs to one shard, and the stream has {count}; add --shard, or give a time"))),
            _ => Ok(()),
        }
    }
}

impl Client {
    /// `max_records` of 0 is as many as fit a page.
    pub(super) fn read_request(
        &self,
        shard: u32,
        offsets: Range<u64>,
        max_records: u64,
    ) -> StreamRead {
        let (from, end) = (offsets.start, Some(offsets.end));
        let max_bytes = if max_records == 1 { 1 } else { PAGE_BYTES };
        request!(
            self,
            StreamRead {
                stream,
                shard,
                from,
                end,
                max_records,
                max_bytes,
                request_id: 0
            }
        )
    }

    /// The offset in the shard that is nearest to `offset`.
    async fn nearest(&self, shard: u32, offset: u64) -> Attempt<u64> {
        match self
            .call::<StreamRecords>(shard, &self.read_request(shard, offset..offset, 1))
            .await
        {
            Err(Fault::OutOfRange(it)) => Ok(it.available),
            page => page.map(|_| offset),
        }
    }

    /// The offsets that can be read now.
    pub(super) async fn bounds(&self, shard: u32) -> Result<Range<u64>> {
        Ok(self.nearest(shard, 0).await?..self.nearest(shard, u64::MAX).await?)
    }

    /// The offset of a position in a shard with these `bounds`. Only an explicit offset can lie outside them.
    pub(super) async fn resolve(
        &self,
        shard: u32,
        position: Position,
        bounds: &Range<u64>,
    ) -> Result<u64> {
        Ok(match position {
            Position::Earliest => bounds.start,
            Position::Latest => bounds.end,
            Position::Offset(offset) => offset,
            Position::Time(at_micros) => {
                let request = request!(
                    self,
                    OffsetForTime {
                        stream,
                        shard,
                        at_micros,
                        request_id: 0
                    }
                );
                let found: OffsetValue = self.call(shard, &request).await?;
                found.offset.unwrap_or(u64::MAX).min(bounds.end)
            }
        })
    }

    /// [`Self::resolve`] for a position that must not lie beyond the end.
    pub(super) async fn locate(
        &self,
        shard: u32,
        position: Position,
        bounds: &Range<u64>,
    ) -> Result<u64> {
        match self.resolve(shard, position, bounds).await? {
            offset if offset <= bounds.end => Ok(offset),
            offset => Err(CommandError::usage(format!(
                "shard {shard} ends at offset {}, before {offset}",
                bounds.end
            ))),
        }
    }

    /// Where the last `count` records among `offsets` begin. They are counted, because some offsets hold no event.
    pub(super) async fn start_of_last(
        &self,
        shard: u32,
        offsets: Range<u64>,
        mut count: u64,
    ) -> Result<u64> {
        let mut start = offsets.end;
        while count > 0 {
            let mut unread = start.saturating_sub(count)..start;
            if unread.start <= offsets.start {
                return Ok(offsets.start);
            }
            start = unread.start;
            while !unread.is_empty() {
                let page: StreamRecords = self
                    .call(shard, &self.read_request(shard, unread.clone(), 0))
                    .await?;
                count = count.saturating_sub(page.records.len() as u64);
                unread.start = page.next_offset.max(unread.start + 1);
            }
        }
        Ok(start)
    }
}
