//! A leader's dealings with its shard state on etcd: what it reads there, and what it proposes.

use std::sync::Arc;

use super::{Leader, LedShard};
use crate::catalog::engine::key::Name;
use crate::catalog::engine::notice::{Notice, Proposal, ProposalId, Proposed};
use crate::catalog::engine::shard::ShardState;
use crate::catalog::{NameSet, RouteTable};
use crate::driver::core::context::Context;
use crate::driver::core::host::{Host, Storage};
use crate::ids::{Generation, NodeId, ShardId};
use crate::proto::replication::leader::{FollowerFacts, InSyncSpec};

/// Housekeeping rounds with refused writes and no stored one after which a disk counts as full.
const FULL_AFTER: u32 = 3;
/// Rounds without a refused write after which it no longer does.
const FULL_FOR: u32 = 10;

/// Tells a disk that stays full from one where retention is about to make room.
#[derive(Default)]
pub(super) struct DiskWatch {
    stored: u64,
    refused: u64,
    full_rounds: u32,
    quiet_rounds: u32,
}

impl DiskWatch {
    /// Why the core's storage is unfit to lead. Call it once in each round.
    pub fn fault(&mut self, storage: &impl Storage) -> Option<String> {
        let stats = storage.stats().machine;
        let has_stored = std::mem::replace(&mut self.stored, stats.records) < self.stored;
        let has_refused =
            std::mem::replace(&mut self.refused, stats.refused_disk_full) < self.refused;
        self.quiet_rounds = if has_refused {
            0
        } else {
            self.quiet_rounds.saturating_add(1)
        };
        self.full_rounds = match has_stored || self.quiet_rounds >= FULL_FOR {
            true => 0,
            false => self.full_rounds + u32::from(has_refused),
        };
        let failure = storage
            .failure()
            .map(|why| format!("its storage has failed: {why}"));
        failure.or_else(|| (self.full_rounds >= FULL_AFTER).then(|| "its disk is full".to_owned()))
    }
}

/// `None` with a catalog file.
pub(in super::super) fn state_of<'a>(
    routes: &'a RouteTable,
    shard: &ShardId,
) -> Option<&'a ShardState> {
    Some(routes.catalog().view()?.shards.get(shard)?)
}

pub(super) fn facts_of<'a>(
    routes: &'a RouteTable,
    unreachable: &'a NameSet<NodeId>,
    shard: &ShardId,
) -> Option<impl Fn(&NodeId) -> FollowerFacts + 'a> {
    let (view, state) = (routes.catalog().view()?, state_of(routes, shard)?);
    let spec = view.specs.get(&Name::of(shard))?;
    Some(move |node: &NodeId| FollowerFacts {
        storage: view.nodes.get(node).and_then(|node| node.storage),
        is_joining: state.joining.contains(node),
        is_absent: view.is_absent(node),
        is_unreachable: unreachable.contains(node),
        is_inactive: !view.is_active(node),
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
    (number, change): (u64, Proposed),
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
    pub fn next_range(&mut self) -> u64 {
        self.0 += 1 << 32;
        self.0
    }
}

impl<H: Host> LedShard<H> {
    /// The error says why this broker's log is unfit to lead (I54).
    pub(super) fn in_sync_spec(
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

impl<H: Host> Leader<H> {
    pub(super) fn review(&mut self, cx: &mut Context<H>, id: u64) {
        let Some(LedShard {
            shard,
            machine: Some(machine),
            ..
        }) = self.shards.get_mut(id)
        else {
            return;
        };
        machine.review(cx.mono, |node| self.shipping.heard_at(node));
        if let Some(proposal) = machine.poll_proposal() {
            propose(cx, shard, machine.generation(), proposal);
        }
        if machine.is_draining() {
            self.draining.insert(id);
        }
    }

    pub fn handle_stored(&mut self, cx: &mut Context<H>, proposal: &ProposalId) {
        if let Some(&id) = self.by_shard.get(&proposal.shard) {
            self.drive(cx, id, |machine| machine.on_stored(proposal.number));
        }
    }

    /// Whether a broker answers pings.
    pub fn handle_reachable(&mut self, cx: &mut Context<H>, node: &NodeId, is_reachable: bool) {
        let is_news = match is_reachable {
            true => self.unreachable.remove(node),
            false => self.unreachable.insert(node.clone()),
        };
        if is_news {
            for id in self.shards.tokens() {
                self.update_facts(cx, id);
                self.run(cx, id);
            }
        }
    }

    pub(super) fn update_facts(&mut self, cx: &Context<H>, id: u64) {
        let Some(led) = self.shards.get_mut(id) else {
            return;
        };
        let facts = facts_of(&cx.routes, &self.unreachable, &led.shard);
        if let Some((machine, facts)) = led.machine.as_mut().zip(facts) {
            machine.on_facts(facts);
        }
    }

    /// Gives up the shards that this core's storage cannot serve.
    pub(super) fn check_storage(&mut self, cx: &mut Context<H>) {
        let fault = self.disk.fault(&cx.storage);
        if let (Some(why), None) = (&fault, &self.fault) {
            tracing::error!(
                why,
                "this core asks in-sync replicas to take over its shards"
            );
        }
        let is_news = fault != self.fault;
        self.fault = fault;
        for id in self.shards.tokens() {
            let is_damaged = self
                .shards
                .get(id)
                .is_some_and(|led| cx.has_failed(&led.shard));
            if is_news || is_damaged {
                let damage = is_damaged.then(|| "one of its logs is damaged".to_owned());
                let fault = damage.or_else(|| self.fault.clone());
                self.drive(cx, id, |machine| machine.on_fault(fault));
            }
        }
    }

    /// This broker cannot lead the shard at its present generation.
    pub(super) fn decline(&mut self, cx: &mut Context<H>, shard: &Arc<ShardId>, error: String) {
        if let Some(generation) = state_of(&cx.routes, shard).map(|state| state.generation) {
            let refusal = (self.numbers.next_range(), Proposed::Refusal(error.clone()));
            propose(cx, shard, generation, refusal);
        }
        self.refuse_to_lead(cx, shard, error);
    }

    /// Hands over the shards that have drained. `has_batches` tells of large batches in progress.
    pub fn hand_over(&mut self, cx: &mut Context<H>, has_batches: impl Fn(&ShardId) -> bool) {
        if self.draining.is_empty() {
            return;
        }
        // Whatever ends a write runs the shard, which enters it again.
        for id in self.draining.drain() {
            let Some(led) = self.shards.get_mut(id) else {
                continue;
            };
            let is_settled = led.logs.iter().all(|(_, log)| cx.storage.is_settled(*log));
            if let (Some(machine), true) =
                (&mut led.machine, is_settled && !has_batches(&led.shard))
            {
                for &(kind, log) in &led.logs {
                    machine.on_log(kind, cx.storage.base(log), cx.storage.durable_tail(log));
                }
                machine.on_drained();
                if let Some(proposal) = machine.poll_proposal() {
                    propose(cx, &led.shard, machine.generation(), proposal);
                }
            }
        }
    }
}
