//! The settings that make a stream a work queue: for which groups it keeps records, and in which order and at which pace
//! its groups get them.
//!
//! `text` reads and writes them as people do, and `stored` as etcd and backups hold them.

mod stored;
#[cfg(test)]
mod tests;
mod text;

use std::collections::BTreeSet;
use std::time::Duration;

use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::limits::{MAX_GROUP_NAME_BYTES, MAX_RETENTION_BYTES};
use serde::{Deserialize, Serialize};

use super::{Catalog, NameMap, ShardedSpec};

use stored::Stored;

pub(super) use text::read_queue;
pub use text::{FileKeys, group_warning, parse_delay, parse_timeout};

/// The most groups that one stream declares in `keep_for`. Removed groups stay in force beside them for a grace period.
pub(crate) const MAX_KEPT_GROUPS: usize = 32;
pub(crate) const MAX_RETRY_DELAYS: usize = 32;
pub const MAX_ATTEMPTS: u32 = 1_000_000;
const MIN_VISIBILITY_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest retry delay and visibility timeout.
const MAX_WAIT: Duration = Duration::from_secs(12 * 3600);

felix_uring_protocol::named_enum! {
    /// The order in which a consumer group gets the records of a stream.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum GroupOrder {
        /// Members work on the records of one shard side by side.
        #[default]
        None = "none",
        /// A group has one batch of each shard in flight.
        Shard = "shard",
    }
    /// The name used in the catalog file.
    pub const fn as_str;
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub struct QueueSettings {
    /// Retention deletes no record that one of these groups has not finished.
    pub keep_for: BTreeSet<String>,
    /// What `keep_for` may hold in one shard before publishes are refused; never 0.
    pub max_backlog_bytes: Option<u64>,
    pub order: GroupOrder,
    /// The delay after the first, second and each further nack that names none. The last one repeats. Empty uses
    /// the default delays.
    pub retry_delays: Vec<Duration>,
    /// `None` uses the broker's setting.
    pub max_attempts: Option<u32>,
    /// `None` uses the broker's setting.
    pub visibility_timeout: Option<Duration>,
}

static NO_QUEUE: QueueSettings = QueueSettings {
    keep_for: BTreeSet::new(),
    max_backlog_bytes: None,
    order: GroupOrder::None,
    retry_delays: Vec::new(),
    max_attempts: None,
    visibility_timeout: None,
};

/// Why settings are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{cause}; {remedy}")]
pub struct QueueFault {
    pub cause: String,
    pub remedy: String,
}

impl QueueSettings {
    pub fn is_default(&self) -> bool {
        *self == NO_QUEUE
    }

    /// Every value that is out of its range. Flags, files and etcd all pass through this check.
    pub fn faults(&self) -> Vec<QueueFault> {
        let mut faults = Vec::new();
        let mut refuse = |cause: String, remedy: String| faults.push(QueueFault { cause, remedy });
        if self.keep_for.len() > MAX_KEPT_GROUPS {
            refuse(
                format!("keep_for has {} groups", self.keep_for.len()),
                format!("name at most {MAX_KEPT_GROUPS}"),
            );
        }
        let mut lengths = self.keep_for.iter().map(String::len);
        if let Some(bytes) = lengths.find(|bytes| !(1..=MAX_GROUP_NAME_BYTES).contains(bytes)) {
            refuse(
                format!("keep_for has a name of {bytes} bytes"),
                format!("a group's name has 1 to {MAX_GROUP_NAME_BYTES} bytes"),
            );
        }
        match self.max_backlog_bytes {
            Some(bytes) if !(1..=MAX_RETENTION_BYTES).contains(&bytes) => refuse(
                format!("max_backlog_bytes is {bytes}"),
                format!("use 1 to {MAX_RETENTION_BYTES} bytes"),
            ),
            Some(_) if self.keep_for.is_empty() => refuse(
                "max_backlog_bytes is set without keep_for".into(),
                "name the groups whose backlog it limits, or set max_backlog_bytes to 0".into(),
            ),
            Some(_) | None => {}
        }
        if self.retry_delays.len() > MAX_RETRY_DELAYS {
            refuse(
                format!("group_retry_delays has {} delays", self.retry_delays.len()),
                format!("give at most {MAX_RETRY_DELAYS}; the last one repeats"),
            );
        }
        if let Some(delay) = self.retry_delays.iter().find(|delay| **delay > MAX_WAIT) {
            refuse(
                format!("group_retry_delays has {delay:?}"),
                text::DELAY_RANGE.into(),
            );
        }
        let attempts = self.max_attempts;
        if let Some(count) = attempts.filter(|count| !(1..=MAX_ATTEMPTS).contains(count)) {
            refuse(
                format!("group_max_attempts is {count}"),
                format!("use a whole number from 1 to {MAX_ATTEMPTS}"),
            );
        }
        let timeouts = MIN_VISIBILITY_TIMEOUT..=MAX_WAIT;
        let timeout = self.visibility_timeout;
        if let Some(timeout) = timeout.filter(|timeout| !timeouts.contains(timeout)) {
            refuse(
                format!("group_visibility_timeout is {timeout:?}"),
                text::TIMEOUT_RANGE.into(),
            );
        }
        faults
    }
}

/// The `queue_index` of a catalog with these streams and caches.
pub(super) fn index_queues(sharded: &[ShardedSpec]) -> NameMap<u64, usize> {
    let queues = (0..)
        .zip(sharded)
        .filter(|(_, spec)| !spec.queue.is_default());
    queues
        .map(|(place, spec)| (spec.shard_id(0).stream_digest(), place))
        .collect()
}

/// The shard's stream, if that may have queue settings.
#[inline]
fn find_queue<'a>(catalog: &'a Catalog, shard: &ShardId) -> Option<&'a ShardedSpec> {
    let is_own = |spec: &&ShardedSpec| {
        spec.kind == shard.kind
            && spec.name == shard.name
            && spec.namespace == shard.namespace
            && spec.tenant == shard.tenant
    };
    let likely = &catalog.sharded[*catalog.queue_index.get(&shard.stream_digest())?];
    // Of two streams whose digests collide, the index has one.
    Some(likely)
        .filter(is_own)
        .or_else(|| catalog.sharded.iter().find(is_own))
}

/// The settings of the shard's stream; the default if it has none or does not exist. In the catalog of a running broker,
/// `keep_for` includes the removed groups whose grace period has not ended.
#[inline]
pub fn queue_of<'a>(catalog: &'a Catalog, shard: &ShardId) -> &'a QueueSettings {
    find_queue(catalog, shard).map_or(&NO_QUEUE, |stream| &stream.queue)
}

/// The groups of the stream's `keep_for` that have been removed, and whose grace period has not ended.
pub fn removed_groups<'a>(catalog: &'a Catalog, shard: &ShardId) -> &'a BTreeSet<String> {
    find_queue(catalog, shard).map_or(&NO_QUEUE.keep_for, |stream| &stream.removed_groups)
}

/// Whether any stream of the catalog has queue settings.
pub fn has_queues(catalog: &Catalog) -> bool {
    !catalog.queue_index.is_empty()
}
