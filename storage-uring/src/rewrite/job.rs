//! A rewrite's plan together with the repairs that it may rely on.

use std::collections::HashMap;
use std::ops::Range;

use super::plan::RewritePlan;
use crate::format::Place;
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::name::LogId;
use crate::recovery::corrupt_records;

/// The offsets of one log that are read from patches, each range with the location of its patch.
pub(crate) type Patches = Vec<(Range<u64>, Place)>;

#[derive(Debug, Clone)]
pub(crate) struct RewriteJob {
    pub plan: Box<RewritePlan>,
    /// Only durable patches, and only logs that have some.
    pub patches: HashMap<LogId, Patches>,
}

impl From<Box<RewritePlan>> for RewriteJob {
    fn from(plan: Box<RewritePlan>) -> Self {
        Self {
            plan,
            patches: HashMap::new(),
        }
    }
}

impl RewriteJob {
    /// Whether no read will meet the damage of the extent at `place`, which fails its checksums: each damaged record
    /// is trimmed, or replaced by a patch.
    pub(super) fn tolerates(&self, place: Place, extent: &ExtentHeader, bytes: &[u8]) -> bool {
        let need = self.plan.need_of(extent.log);
        let Some(need) = need.filter(|_| extent.kind == ExtentKind::Records) else {
            return false;
        };
        let mut needed = corrupt_records(bytes, extent);
        needed.remove_below(need.records_above);
        for (offsets, patch) in self.patches.get(&extent.log).into_iter().flatten() {
            // A damaged patch does not replace itself.
            if *patch != place {
                needed.remove(offsets);
            }
        }
        needed.is_empty()
    }
}
