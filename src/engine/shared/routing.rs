//! The route tables of a broker. The thread that reads a catalog builds its table once, for all cores.

use std::sync::Arc;

use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::{Catalog, CorePins, RouteBuilder, RouteTable, describe_changes};
use felix_uring_protocol::ids::NodeId;
use parking_lot::Mutex;

/// Lines logged of one change of the catalog.
const MAX_LOGGED_CHANGES: usize = 100;

#[derive(Debug, Default)]
pub struct Routing {
    pub pins: CorePins,
    builder: Mutex<RouteBuilder>,
    /// The tables of the catalogs that a core may still use. Freeing one takes long, so no core is its last owner.
    tables: Mutex<Vec<RouteTable>>,
}

impl Routing {
    /// The newest catalog that has gone to the cores.
    pub fn catalog(&self) -> Option<Arc<Catalog>> {
        self.tables
            .lock()
            .last()
            .map(|table| Arc::clone(table.catalog()))
    }

    /// The table of `catalog` for the broker `me`. Call it before the catalog goes to the cores, which then find the
    /// table built.
    pub fn routes(&self, catalog: &Arc<Catalog>, me: &NodeId, cores: u16) -> RouteTable {
        let find = || {
            self.tables
                .lock()
                .iter()
                .find(|it| Arc::ptr_eq(it.catalog(), catalog))
                .cloned()
        };
        if let Some(table) = find() {
            return table;
        }
        let mut builder = self.builder.lock();
        find().unwrap_or_else(|| {
            if let Some(old) = builder.last_catalog() {
                log_changes(old, catalog);
            }
            let table = builder.build(catalog, me, cores, &self.pins);
            let is_unused = |it: &mut RouteTable| Arc::strong_count(it.catalog()) == 1;
            let unused = Vec::from_iter(self.tables.lock().extract_if(.., is_unused));
            drop(unused);
            self.tables.lock().push(table.clone());
            table
        })
    }
}

fn log_changes(old: &Catalog, new: &Catalog) {
    let (changes, revision) = (describe_changes(old, new), new.view().map(|it| it.revision));
    for change in changes.iter().take(MAX_LOGGED_CHANGES) {
        tracing::info!(revision, "catalog changed: {change}");
    }
    if let more @ 1.. = changes.len().saturating_sub(MAX_LOGGED_CHANGES) {
        tracing::info!(revision, "catalog changed: and {more} more changes");
    }
    if let Some((old, new)) = old.view().zip(new.view()) {
        log_accepted_losses(old, new);
    }
}

fn log_accepted_losses(old: &View, new: &View) {
    for (shard, state) in &new.shards {
        let is_recent = |at: &_| {
            old.shards
                .get(shard)
                .is_some_and(|old| old.generation < *at)
        };
        if let Some(generation) = state.accepted_loss.filter(is_recent) {
            tracing::warn!(%shard, %generation, leader = %state.leader.node, "an operator chose a leader that may lack committed records; replicas that hold more are rebuilt");
        }
    }
}
