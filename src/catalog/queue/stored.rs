//! The queue settings in etcd, and therefore in backups and in a broker's copy of the catalog.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{GroupOrder, QueueFault, QueueSettings};

/// [`QueueSettings`] as JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Stored {
    keep_for: BTreeSet<String>,
    max_backlog_bytes: Option<u64>,
    group_order: GroupOrder,
    group_retry_delays_ms: Vec<u64>,
    group_max_attempts: Option<u32>,
    group_visibility_timeout_ms: Option<u64>,
}

impl From<QueueSettings> for Stored {
    fn from(settings: QueueSettings) -> Self {
        let millis = |time: Duration| time.as_millis() as u64;
        Self {
            keep_for: settings.keep_for,
            max_backlog_bytes: settings.max_backlog_bytes,
            group_order: settings.order,
            group_retry_delays_ms: settings.retry_delays.into_iter().map(millis).collect(),
            group_max_attempts: settings.max_attempts,
            group_visibility_timeout_ms: settings.visibility_timeout.map(millis),
        }
    }
}

impl TryFrom<Stored> for QueueSettings {
    type Error = QueueFault;

    fn try_from(stored: Stored) -> Result<Self, QueueFault> {
        let delays_ms = stored.group_retry_delays_ms.into_iter();
        let timeout_ms = stored.group_visibility_timeout_ms;
        let settings = Self {
            keep_for: stored.keep_for,
            max_backlog_bytes: stored.max_backlog_bytes,
            order: stored.group_order,
            retry_delays: delays_ms.map(Duration::from_millis).collect(),
            max_attempts: stored.group_max_attempts,
            visibility_timeout: timeout_ms.map(Duration::from_millis),
        };
        settings.faults().pop().map_or(Ok(settings), Err)
    }
}
