//! Places in a shard as people write them, and the offsets that they stand for.

use std::ops::Range;
use std::str::FromStr;

use felix_uring_client::{request, Client};
use felix_uring_protocol::wire::client::messages::{OffsetForTime, OffsetValue};
use time::format_description::well_known::Rfc3339;
use time::OffsetDateTime;

use super::{CommandError, Result};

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

    /// The offset of a position in a shard with these `bounds`. Only an explicit offset can lie outside them.
    pub(super) async fn resolve(
        self,
        client: &Client,
        shard: u32,
        bounds: &Range<u64>,
    ) -> Result<u64> {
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

    /// [`Self::resolve`] for a position that must not lie beyond the end.
    pub(super) async fn locate(
        self,
        client: &Client,
        shard: u32,
        bounds: &Range<u64>,
    ) -> Result<u64> {
        match self.resolve(client, shard, bounds).await? {
            offset if offset <= bounds.end => Ok(offset),
            offset => Err(CommandError::usage(format!(
                "shard {shard} ends at offset {}, before {offset}",
                bounds.end
            ))),
        }
    }
}
