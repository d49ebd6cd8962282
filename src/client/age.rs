//! Positions that may be ages. Brokers date the records, so an age counts from their clock.

use std::str::FromStr;

use felix_uring_protocol::units::seconds_with_unit;
use felix_uring_protocol::wire::client::messages::{ClockReading, ClockRequest};

use crate::{Attempt, Client, Position};

pub const SECOND_US: u64 = 1_000_000;

#[derive(Debug, Clone, Copy)]
pub struct PositionOrAge {
    /// By this host's clock.
    position: Position,
    age_s: Option<u64>,
}

/// A position by the brokers' clock.
pub struct Dated {
    pub position: Position,
    /// The brokers' time, if the position is a time.
    pub now_us: Option<u64>,
}

impl FromStr for PositionOrAge {
    type Err = <Position as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self {
            position: text.parse()?,
            age_s: seconds_with_unit(text),
        })
    }
}

impl PositionOrAge {
    pub const LATEST: Self = Self {
        position: Position::Latest,
        age_s: None,
    };

    /// Asks the leader of `shard` for the time, if that is needed.
    pub async fn dated(self, client: &Client, shard: u32) -> Attempt<Dated> {
        let now_us = match self.position {
            Position::Time(_) => Some(brokers_time_us(client, shard).await?),
            _ => None,
        };
        let position = match now_us.zip(self.age_s) {
            Some((now_us, age_s)) => {
                Position::Time(now_us.saturating_sub(age_s.saturating_mul(SECOND_US)))
            }
            None => self.position,
        };
        Ok(Dated { position, now_us })
    }
}

async fn brokers_time_us(client: &Client, shard: u32) -> Attempt<u64> {
    let request = ClockRequest { request_id: 0 };
    let reading: ClockReading = client.call(shard, &request).await?;
    Ok(reading.now_micros)
}
