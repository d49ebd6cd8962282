//! What a core says of its disk while it can create no segment: the cause, and which streams hold the segments.

use std::collections::HashMap;
use std::sync::Arc;

use felix_uring_protocol::ids::ShardId;
use storage_uring::Shortage;

use super::status::{DirShortage, StoredName};

/// How many streams `/status` and the answer to a trim name.
pub(crate) const LISTED_HOLDERS: usize = 5;

/// A stream or cache, with the bytes of its shards on some cores.
#[derive(Debug, Clone)]
pub(crate) struct Holder {
    /// Any one of those shards.
    pub shard: Arc<ShardId>,
    pub bytes: u64,
}

impl Holder {
    /// As commands take it.
    pub(crate) fn name(&self) -> String {
        let mut name = self.shard.to_string();
        name.truncate(name.rfind('/').unwrap_or(name.len()));
        name
    }
}

#[derive(Debug, Clone)]
pub(crate) struct ShortDisk {
    pub cause: Shortage,
    /// Largest first.
    pub holders: Vec<Holder>,
}

impl ShortDisk {
    /// Adds up the `parts` of each stream.
    pub(crate) fn new(cause: Shortage, parts: impl Iterator<Item = Holder>) -> Self {
        let mut streams = HashMap::new();
        for part in parts.filter(|part| part.bytes > 0) {
            streams
                .entry(part.shard.stream_digest())
                .and_modify(|holder: &mut Holder| holder.bytes += part.bytes)
                .or_insert(part);
        }
        let mut holders = Vec::from_iter(streams.into_values());
        holders.sort_by_key(|holder| (u64::MAX - holder.bytes, holder.shard.stream_digest()));
        Self { cause, holders }
    }

    /// The `shortage` of a data directory in `/status`, from the reports of its cores; `None` if none is short.
    pub(super) fn describe(cores: &[Arc<Self>]) -> Option<DirShortage> {
        let first = cores.first()?;
        let parts = cores.iter().flat_map(|core| core.holders.iter().cloned());
        let cause = match first.cause {
            Shortage::Inodes => "inodes",
            Shortage::Quota => "quota",
            _ => "space",
        };
        let all = Self::new(first.cause, parts);
        let largest = all.holders.iter().take(LISTED_HOLDERS);
        let largest = largest.map(|holder| StoredName {
            name: holder.name(),
            bytes: holder.bytes,
        });
        Some(DirShortage {
            cause: cause.to_owned(),
            largest: largest.collect(),
        })
    }
}
