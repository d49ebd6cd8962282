//! How a stream spreads keys over its shards, and whether a copy by shard numbers keeps each key in one shard.

use std::fmt;

use felix_uring_protocol::wire::client::messages::{StreamShards, StreamShardsView};
use felix_uring_protocol::wire::routing::{Routing, shard_for_key};

use crate::{Attempt, Client, request};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    pub shards: u32,
    pub routing: Routing,
}

impl Layout {
    pub async fn of(client: &Client) -> Attempt<Self> {
        let request = request!(
            client,
            StreamShards {
                stream,
                request_id: 0
            }
        );
        let view: StreamShardsView = client.call(0, &request).await?;
        Ok(Self {
            shards: client.shards(None)?.end,
            routing: view.routing.map_or(Routing::Modulo, Routing::from),
        })
    }

    pub fn shard_of(self, key: Option<&[u8]>) -> u32 {
        shard_for_key(key, self.shards, self.routing)
    }

    /// Whether every key of a shard of `source` belongs to that shard's number here, modulo the number of shards.
    pub fn keeps_keys_of(self, source: Self) -> bool {
        let both_are_modulo = self.routing == Routing::Modulo && source.routing == Routing::Modulo;
        self == source
            || self.shards == 1
            || both_are_modulo && source.shards.is_multiple_of(self.shards)
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.shards == 1 { "" } else { "s" };
        write!(formatter, "{} shard{plural}", self.shards)?;
        if self.routing != Routing::Modulo {
            write!(formatter, " routed by {}", self.routing.name())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_allowed_exactly_if_it_splits_no_key() {
        let layouts = || {
            let of_width = |shards| {
                [Routing::Modulo, Routing::JumpHash].map(|routing| Layout { shards, routing })
            };
            (1..=12).flat_map(of_width)
        };
        let shard_in = |layout: Layout, key: u32| layout.shard_of(Some(&key.to_be_bytes()));
        for source in layouts() {
            for target in layouts() {
                let stays = |key| shard_in(source, key) % target.shards == shard_in(target, key);
                let is_allowed = target.keeps_keys_of(source);
                assert_eq!(is_allowed, (0..200).all(stays), "{source} into {target}");
            }
        }
    }
}
