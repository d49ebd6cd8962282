//! Refuses an assignment whose generation is below the one that this broker's log has accepted.
//!
//! A catalog file with such an assignment is an old one that was put back by mistake, or reuses the name of a removed
//! stream or cache. The assigned leader would accept writes that the other replicas will always refuse.

use felix_uring_protocol::ids::{Generation, ShardId};

use super::fault::CatalogErrors;
use super::model::Catalog;

/// Refuses a catalog that assigns any shard at a generation below `accepted(shard)`, its accepted generation.
pub fn check_accepted(
    next: &Catalog,
    accepted: &dyn Fn(&ShardId) -> Option<Generation>,
) -> Result<(), CatalogErrors> {
    let mut errors = Vec::new();
    for spec in &next.sharded {
        for (number, assignment) in spec.assignments.iter().enumerate() {
            let shard = spec.shard_id(number as u32);
            let Some(known) = accepted(&shard).filter(|known| assignment.generation < *known)
            else {
                continue;
            };
            let cause = format!(
                "shard {number} of {} is at generation {}, but this broker has accepted {known}",
                spec.title(),
                assignment.generation
            );
            let remedy = format!(
                "put the newest file in place, or assign the shard at generation {} or more",
                known.0.saturating_add(1)
            );
            errors.push(next.error(Some(spec.line), cause, remedy));
        }
    }
    CatalogErrors::unless_empty(errors)
}

impl Catalog {
    /// Like [`check_accepted`], but for etcd, where a catalog cannot be refused: keeps this broker from leading the
    /// shards that are assigned below their accepted generation. Returns one such shard, if any.
    #[doc(hidden)]
    pub fn withhold_below(&mut self, accepted: &super::guard::Stored) -> Option<ShardId> {
        let view = self.view()?;
        let older = accepted.iter().filter(|(id, floor)| {
            view.shards
                .get(id)
                .is_some_and(|state| state.generation < **floor)
                && !view.is_dormant(&felix_uring_protocol::ids::Name::of(id))
        });
        let older: Vec<_> = older.map(|(id, _)| id.clone()).collect();
        self.withheld.extend(older.iter().cloned());
        older.into_iter().next()
    }
}
