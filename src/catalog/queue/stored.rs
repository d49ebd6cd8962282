//! The queue settings in etcd, and therefore in backups and in a broker's copy of the catalog.
//!
//! Releases up to 0.6.0 do not know `keep_for`. Two measures stop them from deleting a kept record:
//! * While any stream has queue settings, the cluster needs the feature [`WORK_QUEUES`], so older brokers cannot join.
//! * A stream with `keep_for` stores the largest possible limits where older releases read its retention, and its real
//!   limits in another field. An older `backup restore`, `cluster export` or `cluster dump` drops the fields that it does
//!   not know, and so declares a stream that keeps everything.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_uring_protocol::limits::{MAX_RETENTION_AGE_S, MAX_RETENTION_BYTES};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{GroupOrder, QueueFault, QueueSettings, queue_of};
use crate::etcd::import::spec_of;
use crate::etcd::later_fields::{QUEUE, QUEUE_RETENTION};
use crate::etcd::values::{Spec, SpecFields};
use crate::etcd::view::View;
use crate::guard::Limits;
use crate::{Catalog, ShardedSpec};

/// Feature flag: the broker obeys the queue settings of streams.
pub const WORK_QUEUES: &str = "work-queues";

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

pub fn queue_of_spec(spec: &Spec) -> QueueSettings {
    QUEUE.get(&spec.unknown).unwrap_or_default()
}

/// `settings` must have no faults. The default adds no field, so older releases find the value as they would write it.
pub fn set_queue(spec: &mut Spec, settings: &QueueSettings) {
    let field = Some(settings).filter(|settings| !settings.is_default());
    QUEUE.set(&mut spec.unknown, field);
}

/// A stream or cache of `catalog` as etcd stores it.
pub fn spec_with_queue(catalog: &Catalog, declared: &ShardedSpec) -> Spec {
    let mut spec = spec_of(declared);
    set_queue(&mut spec, queue_of(catalog, &declared.shard_id(0)));
    spec
}

/// Whether a stream has queue settings. A removed one counts for as long as its removal can be undone.
pub(crate) fn is_used(view: &View) -> bool {
    let has_queue = |spec: &Spec| QUEUE.is_set(&spec.unknown);
    let mut removed = view.gone.values().filter_map(|gone| gone.kept());
    view.specs.values().any(|spec| has_queue(spec)) || removed.any(|kept| has_queue(&kept.spec))
}

impl Serialize for Spec {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if queue_of_spec(self).keep_for.is_empty() {
            return SpecFields::serialize(self, to);
        }
        let mut stored = self.clone();
        let real = Limits {
            bytes: stored.retention_bytes.replace(MAX_RETENTION_BYTES),
            age_s: stored.retention_age_s.replace(MAX_RETENTION_AGE_S),
        };
        QUEUE_RETENTION.set(&mut stored.unknown, Some(&real));
        SpecFields::serialize(&stored, to)
    }
}

impl<'de> Deserialize<'de> for Spec {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut spec = SpecFields::deserialize(from)?;
        let Some(real) = QUEUE_RETENTION.get(&spec.unknown) else {
            return Ok(spec);
        };
        QUEUE_RETENTION.set(&mut spec.unknown, None);
        // Any other limit was set later, by an older command.
        if spec.retention_bytes == Some(MAX_RETENTION_BYTES) {
            spec.retention_bytes = real.bytes;
        }
        if spec.retention_age_s == Some(MAX_RETENTION_AGE_S) {
            spec.retention_age_s = real.age_s;
        }
        Ok(spec)
    }
}
