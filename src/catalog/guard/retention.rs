//! Delays lowered retention limits by a grace period, so that a typo or a half-written catalog file can be corrected
//! before any records are deleted.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use felix_uring_protocol::time::MonoTime;
use serde::{Deserialize, Serialize};

use crate::Catalog;

/// A stream's retention limits. In each field, `None` means the broker's default and 0 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub bytes: Option<u64>,
    pub age_s: Option<u64>,
}

impl Limits {
    /// Takes each limit from `wanted`, unless it would keep fewer records than the current one.
    fn raised_to(self, wanted: Self, defaults: Self) -> Self {
        let longer = |old: Option<u64>, new: Option<u64>, default: Option<u64>| {
            let keeps =
                |limit: Option<u64>| limit.or(default).filter(|n| *n > 0).unwrap_or(u64::MAX);
            if keeps(new) < keeps(old) { old } else { new }
        };
        Self {
            bytes: longer(self.bytes, wanted.bytes, defaults.bytes),
            age_s: longer(self.age_s, wanted.age_s, defaults.age_s),
        }
    }

    fn or(self, defaults: Self) -> Self {
        Self {
            bytes: self.bytes.or(defaults.bytes),
            age_s: self.age_s.or(defaults.age_s),
        }
    }
}

/// Describes the records that these limits delete.
impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.bytes.unwrap_or(0), self.age_s.unwrap_or(0)) {
            (0, 0) => f.write_str("nothing"),
            (bytes, 0) => write!(f, "all but the newest {bytes} bytes of each shard"),
            (0, age) => write!(f, "records older than {age} s"),
            (bytes, age) => write!(
                f,
                "all but the newest {bytes} bytes of each shard, and records older than {age} s"
            ),
        }
    }
}

/// A stream whose retention was lowered, and whose grace period has begun.
#[derive(Debug)]
pub struct Lowered {
    pub title: String,
    pub from: Limits,
    pub to: Limits,
}

/// Lowered limits whose grace period is running. They are in memory only, so a restart begins the period again.
#[derive(Debug, Default)]
pub struct Grace {
    pub(super) period: Duration,
    defaults: Limits,
    pending: BTreeMap<String, (Limits, MonoTime)>,
}

impl Grace {
    pub fn new(period: Duration, defaults: Limits) -> Self {
        Self {
            period,
            defaults,
            pending: BTreeMap::new(),
        }
    }

    /// Applies the catalog's higher retention limits to `in_force` at once, and starts a grace period for lower ones.
    pub(super) fn on_catalog(
        &mut self,
        catalog: &Catalog,
        in_force: &mut BTreeMap<String, Limits>,
        now: MonoTime,
    ) -> Vec<Lowered> {
        let mut earlier = std::mem::take(&mut self.pending);
        let mut lowered = Vec::new();
        for spec in catalog.streams() {
            let title = spec.title();
            let wanted = Limits {
                bytes: spec.retention.bytes,
                age_s: spec.retention.age.map(|age| age.as_secs()),
            };
            let limits = in_force.entry(title.clone()).or_insert(wanted);
            *limits = limits.raised_to(wanted, self.defaults);
            if *limits == wanted {
                continue;
            }
            let running = earlier.remove(&title).filter(|(to, _)| *to == wanted);
            if running.is_none() {
                lowered.push(Lowered {
                    title: title.clone(),
                    from: limits.or(self.defaults),
                    to: wanted.or(self.defaults),
                });
            }
            self.pending
                .insert(title, running.unwrap_or((wanted, now + self.period)));
        }
        lowered
    }

    /// Removes and returns the limits whose grace period is over.
    pub(super) fn take_due(&mut self, now: MonoTime) -> Vec<(String, Limits)> {
        let due = self.pending.extract_if(.., |_, (_, at)| *at <= now);
        due.map(|(title, (limits, _))| (title, limits)).collect()
    }
}
