//! Delays the removal of a group from `keep_for` by the grace period of retention, because it lets retention delete the
//! group's unfinished records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_uring_protocol::time::MonoTime;

use crate::Catalog;

/// The groups for which records are kept, by the title of their stream. Streams without any are left out.
pub(super) type KeptGroups = BTreeMap<String, BTreeSet<String>>;

/// When each removal takes effect, by stream and group. A restart begins the periods again.
#[derive(Debug, Default)]
pub(super) struct Removals(BTreeMap<(String, String), MonoTime>);

impl Removals {
    /// Adds the catalog's new groups to `in_force` at once, and starts a grace period for those that it lacks.
    pub(super) fn on_catalog(
        &mut self,
        catalog: &Catalog,
        in_force: &mut KeptGroups,
        period: Duration,
        now: MonoTime,
    ) {
        let earlier = std::mem::take(&mut self.0);
        for spec in catalog.streams() {
            let wanted = &spec.queue.keep_for;
            if wanted.is_empty() && in_force.is_empty() {
                continue;
            }
            let title = spec.title();
            if !wanted.is_empty() {
                let kept = in_force.entry(title.clone()).or_default();
                kept.extend(wanted.iter().cloned());
            }
            let kept = in_force.get(&title).into_iter().flatten();
            for group in kept.filter(|group| !wanted.contains(*group)) {
                let removal = (title.clone(), group.clone());
                let due = earlier.get(&removal).copied().unwrap_or_else(|| {
                    tracing::warn!(
                        "{title} no longer has {group:?} in keep_for: in {} s retention may delete the records \
                         that this group has not finished; name the group again before then to keep them",
                        period.as_secs()
                    );
                    now + period
                });
                self.0.insert(removal, due);
            }
        }
    }

    /// Removes the groups whose grace period is over from `in_force`. Returns the titles of their streams.
    pub(super) fn apply_due(&mut self, in_force: &mut KeptGroups, now: MonoTime) -> Vec<String> {
        let mut titles = Vec::new();
        for ((title, group), _) in self.0.extract_if(.., |_, due| *due <= now) {
            if let Some(kept) = in_force.get_mut(&title) {
                kept.remove(&group);
                if kept.is_empty() {
                    in_force.remove(&title);
                }
            }
            titles.push(title);
        }
        titles
    }
}
