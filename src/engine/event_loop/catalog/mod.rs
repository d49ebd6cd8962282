//! Putting a new catalog in force.
//!
//! The logs of a removed stream or cache are emptied once the catalog has ended its grace period. Declared again,
//! it stays unknown to this core until that is durable. So no part ever sees one use turn into the next. A shard of
//! the new use is led only once its log begins at that use's first offset; followers learn it from their leader.

mod fences;
mod removed;
mod unassigned;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::{Catalog, RouteTable};
use felix_uring_machines::replication::ReplicateAnswer;
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, ShardId};
use storage_uring::{ControlEvent, LogRef, Loss};

use super::EventLoop;
use super::context::{Context, Failure, Response, Ticket, Writer, log_name};
use super::host::{Host, Storage};
use super::replication::log_kind;

#[derive(Default)]
pub(super) struct ReusedNames {
    emptied: BTreeMap<Name, removed::Emptied>,
    /// The revisions of the catalog and of its saved copy at which no log was left to forget.
    forgotten_at: Option<(u64, u64)>,
    fences: fences::Fences,
    unassigned: unassigned::Unassigned,
    /// The newest catalog from etcd, including the names and shards that this core does not serve yet.
    whole: Option<Arc<Catalog>>,
    /// Some log has yet to be fenced, emptied or placed.
    is_waiting: bool,
    /// Such a write has completed, or a peer has sent a fence, since the catalog was last applied.
    pub has_news: bool,
}

impl<H: Host> EventLoop<H> {
    pub(super) fn on_catalog(&mut self, catalog: &Arc<Catalog>) {
        let routes = self.cx.routes_of(catalog);
        let Some(view) = catalog.view() else {
            return self.apply_routes(routes);
        };
        self.reused.fences.handle_view(view, &self.cx.me);
        let emptied = &self.reused.emptied;
        let is_known = |name: &Name| {
            view.specs.contains_key(name) || !view.unreadable.contains_key(&Key::Spec(name.clone()))
        };
        let removed = view
            .gone
            .iter()
            .filter(|(name, _)| is_known(name))
            .map(|(name, gone)| {
                // A name that was imported again, or whose removal was undone, keeps its logs.
                let first = view
                    .specs
                    .get(name)
                    .map_or_else(|| gone.deleted_below(), |spec| spec.first_generation);
                (name, (gone.shards, first))
            });
        let mut hidden: Vec<_> = removed
            .filter(|(name, (_, first))| emptied.get(name).is_none_or(|it| it.below != *first))
            .collect();
        let mut is_placed = self.apply_without(&routes, view, hidden.iter().map(|it| it.0));
        let before = hidden.len();
        hidden.retain(|&(name, (shards, first))| {
            let logs = held_logs(&self.cx, name, shards).into_iter();
            let left = logs.filter(|(_, log)| !empty_if_older(&mut self.cx, *log, first));
            let is_empty = left.count() == 0;
            if is_empty {
                let emptied = removed::Emptied {
                    below: first,
                    is_forgotten: false,
                };
                self.reused.emptied.insert(Name::clone(name), emptied);
            }
            !is_empty
        });
        if hidden.len() < before {
            self.dispatch();
            is_placed = self.apply_without(&routes, view, hidden.iter().map(|it| it.0));
        }
        let is_fenced = self.reused.fences.confirm(&mut self.cx, view);
        self.reused.is_waiting = !(hidden.is_empty() && is_placed && is_fenced);
        self.reused.whole = Some(Arc::clone(catalog));
        if hidden.is_empty() && is_placed {
            self.cx
                .state
                .note_served(self.cx.index.into(), view.revision);
        }
    }

    pub(super) fn retry_catalog(&mut self) {
        self.reused.has_news = false;
        if let Some(catalog) = self.reused.whole.clone().filter(|_| self.reused.is_waiting) {
            self.on_catalog(&catalog);
            self.dispatch();
        }
    }

    /// Leads the shards that could not be led when the catalog came.
    pub(super) fn reapply_catalog(&mut self) {
        match self.reused.whole.clone() {
            Some(catalog) => self.on_catalog(&catalog),
            None => self.leader.lead_assigned(&mut self.cx),
        }
        self.dispatch();
    }

    /// Refused until the fence is durable; the peer asks again.
    pub(super) fn handle_fence(&mut self, ticket: Ticket, shard: &ShardId, generation: Generation) {
        let (name, reused) = (Name::of(shard), &mut self.reused);
        let view = reused.whole.as_deref().and_then(Catalog::view);
        let is_news = view
            .ok_or(Failure::NotReady)
            .and_then(|view| reused.fences.handle_peer(view, &name, generation));
        if is_news == Ok(true) {
            (reused.is_waiting, reused.has_news) = (true, true);
            tracing::warn!(%name, "a peer says that this name was removed while etcd could not be reached; it is not served any more");
        }
        let reply = is_news.and_then(|_| match reused.fences.is_pending(&name) {
            true => Err(Failure::NotReady),
            false => Ok(Response::Replicated(ReplicateAnswer::Ok {
                durable_offset: 0,
            })),
        });
        self.cx.reply(ticket, reply);
    }

    /// Also holds back what peers have fenced, and shards that are being placed. True if there are no such shards.
    fn apply_without<'a>(
        &mut self,
        routes: &RouteTable,
        view: &View,
        hidden: impl Iterator<Item = &'a Name>,
    ) -> bool {
        let mut hidden: BTreeSet<&Name> = hidden.collect();
        let fenced: Vec<_> = self.reused.fences.ahead_of(view).cloned().collect();
        hidden.extend(&fenced);
        let (me, core) = (self.cx.me.clone(), self.cx.index);
        let unplaced: Vec<_> = routes
            .catalog()
            .reused_shards(&me)
            .filter(|(shard, _)| !hidden.contains(&Name::of(shard)))
            .filter(|(shard, _)| routes.shard(shard).is_some_and(|it| it.core.0 == core))
            .filter(|(shard, first)| !place_if_empty(&mut self.cx, shard, *first))
            .map(|(shard, _)| shard)
            .collect();
        self.apply_routes(routes.without(&hidden, &unplaced));
        unplaced.is_empty()
    }

    fn apply_routes(&mut self, routes: RouteTable) {
        let earlier = self.cx.handle_routes(routes);
        self.reopen_damaged();
        self.reused.unassigned.is_current = false;
        if self.cx.is_on_etcd() {
            self.leader
                .note_followed(self.follower.leaving(&self.cx.routes));
        }
        self.leader
            .handle_catalog(&mut self.cx, &earlier, self.caches.logs());
        self.follower.handle_catalog(&mut self.cx, &earlier);
        let cx = &mut self.leader.with(&mut self.cx);
        self.logs.handle_catalog(cx);
        self.caches.handle_catalog(cx);
        self.groups.handle_catalog(cx, &mut self.caches);
        self.forwards.handle_catalog(&mut self.cx, &mut self.links);
        self.links.handle_catalog(&mut self.cx);
    }
}

/// The logs that this core has of the name's first `shards` shards.
fn held_logs(cx: &Context<impl Host>, name: &Name, shards: u32) -> Vec<(Arc<ShardId>, LogRef)> {
    let own = cx.state.routing.pins.shards_on(name, cx.index).into_iter();
    let mut held = Vec::new();
    for number in own.filter(|number| *number < shards) {
        let shard = Arc::new(name.shard(number));
        let names = logs_of(shard.kind)
            .iter()
            .map(|&kind| log_name(&shard, log_kind(kind)));
        let names = names.filter(|name| cx.storage.holds(name));
        let logs = names.filter_map(|name| cx.storage.open_log(&name).ok());
        held.extend(logs.map(|log| (Arc::clone(&shard), log)));
    }
    held
}

/// True unless this core has to wait for the shard's main log to begin at `first`.
fn place_if_empty(cx: &mut Context<impl Host>, shard: &ShardId, first: u64) -> bool {
    let name = log_name(shard, log_kind(logs_of(shard.kind)[0]));
    // Whoever uses a log that is unfit reports it.
    let log = cx.storage.open_log(&name).ok();
    let is_empty = |log: &LogRef| cx.storage.durable_tail(*log) == 0;
    let Some(log) = log.filter(|log| is_empty(log) && cx.storage.damage(*log).is_none()) else {
        return true;
    };
    if cx.storage.is_settled(log) {
        // Housekeeping tries again after a refusal.
        let _ = cx.write_event(log, ControlEvent::Place(first), Writer::Emptied);
    }
    false
}

/// True once the log holds nothing of an earlier use.
fn empty_if_older(cx: &mut Context<impl Host>, log: LogRef, first: Generation) -> bool {
    let state = cx.storage.state(log);
    // A log that has lost more than records may have lost its generation. It is not reopened for a later use.
    if state.accepted >= first.0 || cx.storage.loss(log).is_some_and(|it| it != Loss::Records) {
        return true;
    }
    let is_settled = cx.storage.is_settled(log);
    if is_settled && state.tail > 0 {
        // Housekeeping tries again after a refusal.
        let _ = cx.write_event(log, ControlEvent::Place(0), Writer::Emptied);
    }
    is_settled && state.tail == 0
}
