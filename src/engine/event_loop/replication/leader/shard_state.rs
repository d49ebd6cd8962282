//! A leader's dealings with its shard state on etcd: what it reads there, and what it proposes.

use std::collections::BTreeSet;
use std::sync::Arc;

use felix_uring_catalog::etcd::disks::{CoreDisk, MAX_DAMAGED};
use felix_uring_catalog::etcd::notice::{Notice, Proposal, ProposalId, Proposed};
use felix_uring_catalog::etcd::shard::ShardState;
use felix_uring_catalog::{Consistency, NameSet, RouteTable};
use felix_uring_machines::replication::leader::{
    FollowerFacts, FollowerIdx, InSyncSpec, ShardLeader, Speeds,
};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};

use super::{Leader, LedShard};
use crate::event_loop::context::{Context, shard_of};
use crate::event_loop::host::{Host, Storage};

/// `None` with a catalog file.
pub(crate) fn state_of<'a>(routes: &'a RouteTable, shard: &ShardId) -> Option<&'a ShardState> {
    Some(routes.catalog().view()?.shards.get(shard)?)
}

/// The bytes a second at which new replicas are filled; 0 is no limit.
pub(super) fn move_rate(routes: &RouteTable) -> u64 {
    let cluster = routes
        .catalog()
        .view()
        .and_then(|view| view.cluster.as_ref());
    cluster.map_or(0, |cluster| cluster.limits.move_bytes_per_second)
}

pub(super) fn facts_of<'a>(
    routes: &'a RouteTable,
    unreachable: &'a NameSet<NodeId>,
    shard: &ShardId,
) -> Option<impl Fn(&NodeId) -> FollowerFacts + 'a> {
    let view = routes.catalog().view()?;
    let (shard, state) = view.shards.get_key_value(shard)?;
    let spec = view.specs.get(&Name::of(shard))?;
    // A follower on a stalled disk counts as gone, unless the leader's disk is no better. A `quorum` shard may still list
    // it if no other can make a majority.
    let is_stalled = move |node: &NodeId| {
        view.is_stalled(node, shard) && !view.is_stalled(&state.leader.node, shard)
    };
    let is_quorum = spec.consistency == Consistency::Quorum;
    Some(move |node: &NodeId| FollowerFacts {
        storage: view.nodes.get(node).and_then(|node| node.storage),
        is_joining: state.joining.contains(node),
        is_absent: view.is_absent(node) || is_stalled(node),
        is_unreachable: unreachable.contains(node) || (!is_quorum && is_stalled(node)),
        is_inactive: !view.is_active(node) || view.is_slow(node, shard),
        is_full: view.is_full(node, shard),
        is_damaged: view.is_damaged(node, shard),
        is_leaving: !state.target().contains(node),
        is_successor: view.is_running() && state.successor.as_ref() == Some(node),
        is_always_wanted: spec.all_in_sync,
        crowding: view.crowding(node, [&state.leader.node]),
    })
}

pub(super) fn propose(
    cx: &mut Context<impl Host>,
    shard: &Arc<ShardId>,
    generation: Generation,
    number: u64,
    change: Proposed,
) {
    tracing::debug!(%shard, %generation, ?change, "a change of the shard state is proposed");
    let shard = Arc::clone(shard);
    let id = ProposalId {
        shard,
        generation,
        number,
    };
    cx.host.notify(Notice::Proposal(Proposal { id, change }));
}

#[derive(Default)]
pub(super) struct ProposalNumbers(u64);

impl ProposalNumbers {
    /// The start of a range above all earlier ones.
    pub(super) fn next_range(&mut self) -> u64 {
        self.0 += 1 << 32;
        self.0
    }
}

impl LedShard {
    /// Tells the machine of the stops, drains and moves that concern the shard, whether etcd could store a change, and
    /// which followers are the faster ones.
    pub(super) fn update_plans<H: Host>(&mut self, cx: &Context<H>, speeds: &Speeds) {
        let catalog = cx.routes.catalog();
        let has_successor =
            state_of(&cx.routes, &self.shard).is_some_and(|state| state.successor.is_some());
        let needs_load = has_successor && self.is_large_cache(cx);
        let (Some(machine), Some(view)) = (&mut self.machine, catalog.view()) else {
            return;
        };
        if let Some(state) = view.shards.get(&self.shard) {
            machine.on_planned_change(view.planned_change(state, catalog.is_stopping()));
        }
        machine.on_catalog_away(catalog.is_store_away());
        machine.set_needs_load(needs_load, cx.stop.loads_until());
        let broker = |follower: FollowerIdx| self.followers[usize::from(follower.0)].broker;
        machine.on_speeds(|one, other| speeds.is_faster(broker(one), broker(other)));
    }

    /// The error says why this broker's log is unfit to lead (I54).
    pub(super) fn in_sync_spec<H: Host>(
        &self,
        cx: &Context<H>,
        state: &ShardState,
        last_number: u64,
    ) -> Result<InSyncSpec, String> {
        let (tail, committed) = (cx.storage.durable_tail(self.main_log()), state.min_offset);
        if tail < committed && state.accepted_loss != Some(state.generation) {
            return Err(format!(
                "its log ends at offset {tail}, but {committed} records were committed"
            ));
        }
        Ok(InSyncSpec {
            patience: cx.settings.in_sync_patience,
            lease: cx.limits.lease,
            last_number,
            continues: self
                .was_open_at
                .is_some_and(|at| state.generation.0 <= at.0.saturating_add(1)),
            accepted_loss: state.accepted_loss,
            serves_from: self.serves_from,
        })
    }
}

/// Whether the machines have yet to learn that the core's storage has failed or recovered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StorageFault {
    Changed,
    Unchanged,
}

impl Leader {
    pub(super) fn review<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        let Some(LedShard {
            shard,
            machine: Some(machine),
            epoch,
            ..
        }) = self.shards.get_mut(id)
        else {
            return;
        };
        machine.review(cx.mono, |node| self.shipping.heard_at(node));
        if let Some((number, change)) = machine.poll_proposal() {
            propose(cx, shard, machine.generation(), number, change);
        }
        if let Some(successor) = machine.poll_load_request() {
            self.load_requests.push(id, *epoch, successor);
        }
        if machine.is_draining() {
            self.draining.insert(id);
        }
    }

    pub(crate) fn handle_stored<H: Host>(&mut self, cx: &mut Context<H>, proposal: &ProposalId) {
        if let Some(&id) = self.by_shard.get(&proposal.shard) {
            self.drive(cx, id, |machine| machine.on_stored(proposal.number));
        }
    }

    /// Whether a broker answers pings.
    pub(crate) fn handle_reachable<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        node: &NodeId,
        is_reachable: bool,
    ) {
        let is_news = match is_reachable {
            true => self.unreachable.remove(node),
            false => self.unreachable.insert(node.clone()),
        };
        if is_news {
            for id in self.shards.tokens() {
                self.update_facts(cx, id);
                self.carry_out(cx, id);
            }
        }
    }

    pub(super) fn update_facts<H: Host>(&mut self, cx: &Context<H>, id: u64) {
        let Some(led) = self.shards.get_mut(id) else {
            return;
        };
        let facts = facts_of(&cx.routes, &self.unreachable, &led.shard);
        if let Some((machine, facts)) = led.machine.as_mut().zip(facts) {
            machine.on_facts(facts);
        }
        led.update_plans(cx, &self.speeds);
    }

    /// Passes on which brokers have become clearly faster than others. A shard acts on that at its next input, so idle
    /// shards write nothing to etcd.
    pub(super) fn compare_speeds<H: Host>(&mut self, cx: &Context<H>) {
        let changed = self.speeds.on_time(cx.mono);
        if changed.is_empty() {
            return;
        }
        for (one, other) in changed {
            if self.speeds.is_faster(one, other) {
                let [faster, slower] = [one, other].map(|at| &self.shipping.brokers[at].node);
                tracing::info!(%faster, %slower, "one follower answers much sooner than another, and is preferred as in-sync replica");
            }
        }
        for id in self.shards.tokens() {
            if let Some(led) = self.shards.get_mut(id) {
                led.update_plans(cx, &self.speeds);
            }
        }
    }

    /// Tells the member how this core's storage stands, and gives up the shards that it cannot serve. A full disk
    /// is no reason for that: the planner hands those shards over if another replica has room.
    pub(super) fn check_storage<H: Host>(&mut self, cx: &mut Context<H>, is_full: bool) {
        let damaged = cx.storage.damaged_logs();
        let damaged: BTreeSet<_> = damaged
            .iter()
            .filter_map(|(log, _)| shard_of(log))
            .collect();
        let stats = cx.storage.stats();
        let disk = CoreDisk {
            core: cx.index,
            cores: cx.settings.cores,
            is_full,
            stored_bytes: stats.segment_bytes,
            headroom_bytes: cx.state.headroom(stats.free_bytes),
            damaged: damaged
                .iter()
                .take(MAX_DAMAGED)
                .map(ShardId::to_string)
                .collect(),
        };
        if !disk.is_like(&self.disk) {
            self.disk = disk.clone();
            cx.host.notify(Notice::Disk(disk));
        }
        let fault = stats
            .failure
            .map(|why| format!("its storage has failed: {why}"));
        if let (Some(why), None) = (&fault, &self.fault) {
            tracing::error!(
                why,
                "this core asks in-sync replicas to take over its shards"
            );
        }
        let is_news = fault != self.fault;
        self.fault = fault;
        self.beyond_repair.retain(|it| damaged.contains(it));
        self.damaged.retain(|it| self.by_shard.contains_key(it));
        if is_news {
            // A failed storage takes no writes, so its shards do not wait for their slices.
            for id in self.shards.tokens() {
                self.update_fault(cx, id, StorageFault::Changed);
            }
        }
    }

    /// Gives up those of the led shards that are damaged, and has the others look for damage at their followers.
    pub(super) fn check_damage<H: Host>(&mut self, cx: &mut Context<H>, ids: &[u64]) {
        let mut registered = cx
            .routes
            .catalog()
            .view()
            .into_iter()
            .flat_map(|it| it.live.values());
        let is_any_damaged = registered.any(|live| !live.disks.damaged.is_empty());
        for &id in ids {
            if is_any_damaged {
                self.drive(cx, id, ShardLeader::ask_damaged);
            }
            self.update_fault(cx, id, StorageFault::Unchanged);
        }
    }

    /// Tells a shard's machine why it cannot be served, or that it can be again.
    fn update_fault<H: Host>(&mut self, cx: &mut Context<H>, id: u64, storage: StorageFault) {
        let Some(led) = self.shards.get(id) else {
            return;
        };
        // Without a successor it is better to serve the other records.
        let has_successor = || {
            let named = led.machine.as_ref().and_then(|it| it.in_sync_replicas());
            named.is_some_and(|mut it| it.next().is_some())
        };
        let is_unfit = self.beyond_repair.contains(&led.shard);
        let is_damaged = cx.has_failed(&led.shard) || (is_unfit && has_successor());
        let was_damaged = self.damaged.remove(&led.shard);
        if is_damaged {
            self.damaged.insert(ShardId::clone(&led.shard));
        }
        if storage == StorageFault::Changed || is_damaged || was_damaged {
            let damage = is_damaged.then(|| "one of its logs is damaged".to_owned());
            let fault = damage.or_else(|| self.fault.clone());
            self.drive(cx, id, |machine| machine.on_fault(fault));
        }
    }

    /// This broker cannot lead the shard at its present generation.
    pub(super) fn decline<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        shard: &Arc<ShardId>,
        error: String,
    ) {
        if let Some(generation) = state_of(&cx.routes, shard).map(|state| state.generation) {
            let refusal = Proposed::Refusal(error.clone());
            propose(cx, shard, generation, self.numbers.next_range(), refusal);
        }
        self.refuse_to_lead(cx, shard, error);
    }

    /// Hands over the shards that have drained. `has_batches` tells of large batches in progress.
    pub(crate) fn hand_over<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        has_queued_writes: impl Fn(&ShardId) -> bool,
    ) {
        if self.draining.is_empty() {
            return;
        }
        // Whatever ends a write runs the shard, which enters it again.
        for id in self.draining.drain() {
            let Some(led) = self.shards.get_mut(id) else {
                continue;
            };
            let is_settled = led.logs.iter().all(|(_, log)| cx.storage.is_settled(*log));
            if let (Some(machine), true) = (
                &mut led.machine,
                is_settled && !has_queued_writes(&led.shard),
            ) {
                for &(kind, log) in &led.logs {
                    machine.on_log(kind, cx.storage.base(log), cx.storage.durable_tail(log));
                }
                machine.on_drained();
                if let Some((number, change)) = machine.poll_proposal() {
                    propose(cx, &led.shard, machine.generation(), number, change);
                }
            }
        }
    }
}
