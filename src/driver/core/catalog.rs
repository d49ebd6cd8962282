//! Putting a new catalog in force.
//!
//! The logs of a removed stream or cache are emptied. Declared again, it stays unknown to this core
//! until that is durable. So no part ever sees one use turn into the next.

use std::collections::BTreeMap;
use std::sync::Arc;

use storage_uring::{ControlEvent, LogRef};

use super::context::{log_name, Context, Writer};
use super::host::{Host, Storage};
use super::replication::log_kind;
use super::EventLoop;
use crate::catalog::engine::key::{Key, Name};
use crate::catalog::engine::view::View;
use crate::catalog::{core_of, Catalog};
use crate::ids::Generation;
use crate::proto::replication::types::logs_of;

#[derive(Default)]
pub(super) struct ReusedNames {
    /// For each name, the generation below which this core holds nothing.
    emptied_below: BTreeMap<Name, Generation>,
    /// The whole catalog, while a part of it is held back.
    waiting: Option<Arc<Catalog>>,
    /// A log has been emptied since the catalog was last tried.
    pub has_news: bool,
}

impl<H: Host> EventLoop<H> {
    pub(super) fn on_catalog(&mut self, catalog: &Arc<Catalog>) {
        let Some(view) = catalog.view() else {
            return self.apply_catalog(catalog);
        };
        log_accepted_losses(&self.cx, view);
        let emptied = &self.reused.emptied_below;
        let is_known = |name: &Name| {
            view.specs.contains_key(name) || !view.unreadable.contains_key(&Key::Spec(name.clone()))
        };
        let removed = view
            .gone
            .iter()
            .filter(|(name, _)| is_known(name))
            .map(|(name, gone)| {
                // A name that was imported again starts at 0, and keeps what it holds.
                let first = view
                    .specs
                    .get(name)
                    .map_or(Generation(gone.generation.0.saturating_add(1)), |spec| {
                        spec.first_generation
                    });
                (name, (gone.shards, first))
            });
        let mut hidden: Vec<_> = removed
            .filter(|(name, (_, first))| emptied.get(name) != Some(first))
            .collect();
        let without = |hidden: &[(&Name, _)]| match hidden {
            [] => Arc::clone(catalog),
            _ => Arc::new(catalog.without(&hidden.iter().map(|(name, _)| *name).collect())),
        };
        self.apply_catalog(&without(&hidden));
        let before = hidden.len();
        hidden.retain(|&(name, (shards, first))| {
            let is_empty = empty_old_logs(&mut self.cx, name, shards, first);
            if is_empty {
                self.reused.emptied_below.insert(Name::clone(name), first);
            }
            !is_empty
        });
        if hidden.len() < before {
            self.dispatch();
            self.apply_catalog(&without(&hidden));
        }
        self.reused.waiting = (!hidden.is_empty()).then(|| Arc::clone(catalog));
    }

    pub(super) fn retry_catalog(&mut self) {
        self.reused.has_news = false;
        if let Some(catalog) = self.reused.waiting.take() {
            self.on_catalog(&catalog);
            self.dispatch();
        }
    }

    fn apply_catalog(&mut self, catalog: &Arc<Catalog>) {
        self.cx.handle_catalog(catalog);
        if self.cx.is_on_etcd() {
            self.leader
                .note_followed(self.follower.leaving(&self.cx.routes));
        }
        self.leader.handle_catalog(&mut self.cx, self.caches.logs());
        self.follower.handle_catalog(&mut self.cx);
        let cx = &mut self.leader.with(&mut self.cx);
        self.logs.handle_catalog(cx);
        self.caches.handle_catalog(cx);
        self.groups.handle_catalog(cx, &mut self.caches);
        self.forwards.handle_catalog(&mut self.cx, &mut self.links);
        self.links.handle_catalog(&mut self.cx);
    }
}

/// True once this core holds nothing of the name's earlier uses.
fn empty_old_logs(
    cx: &mut Context<impl Host>,
    name: &Name,
    shards: u32,
    first: Generation,
) -> bool {
    let mut is_empty = true;
    for shard in (0..shards).map(|number| name.shard(number)) {
        if core_of(&shard, cx.settings.cores).0 != cx.index {
            continue;
        }
        for &kind in logs_of(shard.kind) {
            let name = log_name(&shard, log_kind(kind));
            if let Some(Ok(log)) = cx.storage.holds(&name).then(|| cx.storage.open_log(&name)) {
                is_empty &= empty_if_older(cx, log, first);
            }
        }
    }
    is_empty
}

fn empty_if_older(cx: &mut Context<impl Host>, log: LogRef, first: Generation) -> bool {
    let state = cx.storage.state(log);
    // A damaged log may have lost the record of its generation, and is never served anyway.
    if state.accepted >= first.0 || cx.storage.damage(log).is_some() {
        return true;
    }
    let is_settled = cx.storage.is_settled(log);
    if is_settled && state.tail > 0 {
        // Housekeeping tries again after a refusal.
        let _ = cx.write_event(log, ControlEvent::Place(0), Writer::Emptied);
    }
    is_settled && state.tail == 0
}

fn log_accepted_losses(cx: &Context<impl Host>, view: &View) {
    let Some(old) = cx.routes.catalog().view().filter(|_| cx.index == 0) else {
        return;
    };
    for (shard, state) in &view.shards {
        let is_news = |at: &_| {
            old.shards
                .get(shard)
                .is_some_and(|old| old.generation < *at)
        };
        if let Some(generation) = state.accepted_loss.filter(is_news) {
            tracing::warn!(%shard, %generation, leader = %state.leader.node, "an operator chose a leader that may lack committed records; replicas that hold more are rebuilt");
        }
    }
}
