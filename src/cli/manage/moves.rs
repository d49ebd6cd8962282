//! `drain`, `undrain`, `replace`, `move` and `rebalance`. They write intents and goals; the planner does the work.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::io::Write;

use clap::{ArgGroup, Args};
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::shard::{Goal, Replica, ShardState, min_in_sync};
use felix_uring_catalog::etcd::store::Step;
use felix_uring_catalog::etcd::values::{ClusterState, Intent, Node};
use felix_uring_catalog::etcd::view::{Versioned, View};
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::Result;
use super::brokers::Admins;
use super::session::{Consent, Plan, expect_state, names, refuse_any, shard_id, state_of};

pub(super) fn count(view: &View, matches: impl Fn(&ShardState) -> bool) -> usize {
    view.served_shards()
        .filter(|(_, state)| matches(state))
        .count()
}

/// What changes if the shard gets these replicas and, if one is given, this leader.
pub(super) fn describe(state: &ShardState, replicas: &[NodeId], leader: Option<&NodeId>) -> String {
    let mut changes = Vec::new();
    if BTreeSet::from_iter(replicas) != BTreeSet::from_iter(&state.replicas) {
        changes.push(format!("{} -> {}", names(&state.replicas), names(replicas)));
    }
    match leader.filter(|node| **node != state.leader.node) {
        Some(node) => changes.push(format!("leader {} -> {node}", state.leader.node)),
        None if changes.is_empty() => changes.push(format!("preferred leader {}", replicas[0])),
        None => {}
    }
    changes.join("; ")
}

/// Adds a shard's new goal to the plan.
pub(super) fn aim(plan: &mut Plan, id: &ShardId, state: &Versioned<ShardState>, goal: Goal) {
    plan.goals.push((id.clone(), goal.clone()));
    let mut next = ShardState {
        goal: Some(goal.clone()),
        ..ShardState::clone(state)
    };
    // A rebalance does not make a move less urgent that somebody has ordered.
    if state.goal != next.goal || !plan.is_balancing {
        next.goal_is_balancing = plan.is_balancing;
    }
    if next != **state {
        let leader = goal.first_leads.then(|| &goal.replicas[0]);
        plan.details
            .push(format!("{id}: {}", describe(state, &goal.replicas, leader)));
        plan.steps
            .push(Step::put(&Key::Shard(id.clone()), state.revision, &next));
    }
}

/// What a shard risks on these replicas.
fn dangers(view: &View, id: &ShardId, state: &ShardState, replicas: &[NodeId]) -> Vec<String> {
    let new = replicas
        .iter()
        .filter(|node| !state.replicas.contains(node));
    let full = new.filter(|node| view.is_full(node, id));
    let mut dangers = Vec::from_iter(
        full.map(|node| format!("{id} cannot be copied to {node} while its disk is full")),
    );
    if view
        .better_spread(id, replicas, &state.leader.node, |_| true)
        .is_some()
    {
        dangers.push(format!("{id} would have most of its replicas in one zone or rack; the planner moves one elsewhere when it can"));
    }
    dangers
}

#[derive(Debug, Args)]
pub(crate) struct Broker {
    /// The broker's node id
    #[arg(value_parser = NodeId::new)]
    node: NodeId,
    #[command(flatten)]
    consent: Consent,
}

impl Broker {
    fn intend(&self, view: &View, intent: Intent, summary: String) -> Result<Plan> {
        expect_state(view, ClusterState::Running)?;
        let unknown = || {
            CommandError::usage(format!(
                "there is no broker {}; the cluster has {}",
                self.node,
                names(view.nodes.keys())
            ))
        };
        let node = view.nodes.get(&self.node).ok_or_else(unknown)?;
        let step = Step::put(
            &Key::Node(self.node.clone()),
            node.revision,
            &Node {
                intent,
                ..Node::clone(node)
            },
        );
        let mut plan = Plan::new(summary, vec![step]);
        plan.drained = (intent != Intent::Active).then(|| self.node.clone());
        Ok(plan)
    }

    pub(crate) fn undrain(&self, out: &mut dyn Write) -> Result<()> {
        let plan = |view: &View| {
            self.intend(
                view,
                Intent::Active,
                format!("let {} lead and take replicas again", self.node),
            )
        };
        self.consent.run(out, plan, |_| 0)
    }

    fn drain(&self, out: &mut dyn Write) -> Result<()> {
        let me = &self.node;
        // With fewer than three replicas there is no majority without this one, whatever is moved.
        let is_needed =
            |state: &ShardState| state.replicas.contains(me) && state.replicas.len() < 3;
        let plan = |view: &View| {
            let leads = count(view, |state| {
                state.leader.node == *me && state.replicas.len() > 1
            });
            let mut plan = self.intend(
                view,
                Intent::Draining,
                format!("drain {me}: hand over {leads} leaderships and leave every in-sync set"),
            )?;
            let needed = view.served_shards().filter(|(_, state)| is_needed(state));
            plan.details.extend(needed.map(|(id, _)| {
                format!("{id} has fewer than 3 replicas and no majority while {me} is stopped")
            }));
            for (id, state) in view
                .served_shards()
                .filter(|(_, it)| it.replicas.contains(me) && !is_needed(it))
            {
                let away = Vec::from_iter(
                    state
                        .replicas
                        .iter()
                        .filter(|node| *node != me && !view.is_active(node)),
                );
                if state.replicas.len() - away.len() - 1 <= min_in_sync(state.replicas.len()) {
                    plan.details.insert(0, format!("{id} has no majority without {me} and {}, so the drain waits until that is active again", names(away)));
                }
            }
            Ok(plan)
        };
        let has_duty = |view: &View, state: &ShardState| {
            // A broker that is drained itself may be stopped at any time.
            let stays = |it: &&Replica| view.is_present(it) && view.is_active(&it.node);
            let others = state
                .in_sync
                .iter()
                .chain([&state.leader])
                .filter(stays)
                .count();
            let is_relied_on = state.is_in_sync(me) || others <= min_in_sync(state.replicas.len());
            state.replicas.contains(me)
                && state.replicas.len() > 1
                && (state.leader.node == *me || (is_relied_on && !is_needed(state)))
        };
        self.consent
            .run(out, plan, |view| count(view, |state| has_duty(view, state)))
    }

    pub(crate) fn remove(&self, out: &mut dyn Write) -> Result<()> {
        let me = &self.node;
        let holds =
            |state: &ShardState| state.holders().chain(state.target()).any(|node| node == me);
        // Nothing can be copied without a leader, and only an operator can name one.
        let is_orphan = |view: &View, state: &ShardState| {
            !view.is_present(&state.leader) && !state.in_sync.iter().any(|it| view.is_present(it))
        };
        let plan = |view: &View| {
            let summary = format!(
                "copy the {} replicas of {me} to other brokers, and forget it once it has stopped",
                count(view, holds)
            );
            let mut plan = self.intend(view, Intent::Leaving, summary)?;
            let mut without = view.clone();
            without.live.remove(me);
            let mut stuck = Vec::new();
            for (id, state) in view.served_shards().filter(|(_, state)| holds(state)) {
                let next = without.replaced(id, state.target(), |node| node == me);
                match next.contains(me) {
                    true => stuck.push(id.to_string()),
                    false if is_orphan(view, state) => plan.details.insert(
                        0,
                        format!("{id} has no leader and needs `felix-uring cluster promote`"),
                    ),
                    false => {
                        plan.details
                            .splice(..0, dangers(&without, id, state, &next));
                        plan.details
                            .push(format!("{id}: {}", describe(state, &next, None)));
                    }
                }
            }
            for name in view.kept_names() {
                if view.shards_of(name).any(|(_, state)| holds(state)) {
                    plan.details.insert(0, format!("its replicas of the removed {name} are not copied, so an undo would be without them"));
                }
            }
            refuse_any(
                Exit::Failed,
                "no active broker is free to take these shards; start another broker, or lower their replicas:",
                &stuck,
            )?;
            Ok(plan)
        };
        self.consent.run(out, plan, |view| {
            count(view, |state| holds(state) && !is_orphan(view, state))
        })
    }
}

#[derive(Debug, Args)]
pub(crate) struct Drain {
    /// Move its replicas too, and forget the broker once it has stopped
    #[arg(long)]
    remove: bool,
    #[command(flatten)]
    broker: Broker,
}

impl Drain {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        match self.remove {
            true => self.broker.remove(out),
            false => self.broker.drain(out),
        }
    }
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("what").required(true).multiple(true)))]
pub(crate) struct Move {
    /// stream/TENANT/NAMESPACE/NAME/SHARD, or the same with cache
    #[arg(value_parser = shard_id)]
    shard: ShardId,
    /// The replica that is to lead, now and by preference
    #[arg(long, value_name = "NODE", value_parser = NodeId::new, group = "what")]
    leader: Option<NodeId>,
    /// The broker that gives up its replica
    #[arg(long, value_name = "NODE", value_parser = NodeId::new, group = "what", requires = "to")]
    from: Option<NodeId>,
    /// The broker that takes it
    #[arg(long, value_name = "NODE", value_parser = NodeId::new, requires = "from")]
    to: Option<NodeId>,
    #[command(flatten)]
    consent: Consent,
}

impl Move {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        let pending = |view: &View| {
            view.shards
                .get(&self.shard)
                .is_some_and(|state| state.is_changing())
                .into()
        };
        self.consent.run(out, |view| self.plan(view), pending)
    }

    fn plan(&self, view: &View) -> Result<Plan> {
        expect_state(view, ClusterState::Running)?;
        let state = state_of(view, &self.shard)?;
        if let Some(node) = self
            .to
            .iter()
            .chain(&self.leader)
            .find(|node| !view.is_active(node))
        {
            return Err(CommandError::usage(format!(
                "{node} is not an active broker; see `felix-uring cluster status`"
            )));
        }
        let mut named = self.to.iter().chain(&self.leader);
        if let Some(node) = named.find(|node| view.is_stalled(node, &self.shard)) {
            return Err(CommandError::failed(format!(
                "the disk of {node} is stalled; check that device, or choose another broker"
            )));
        }
        let place = |replicas: &[NodeId], node: &NodeId| {
            let found = replicas.iter().position(|it| it == node);
            found.ok_or_else(|| {
                CommandError::usage(format!(
                    "{node} is not among the shard's replicas ({})",
                    names(replicas)
                ))
            })
        };
        let mut replicas = state.target().to_vec();
        if let (Some(from), Some(to)) = (&self.from, &self.to) {
            if replicas.contains(to) {
                return Err(CommandError::usage(format!(
                    "{to} is a replica already; choose another broker"
                )));
            }
            let at = place(&replicas, from)?;
            replicas[at] = to.clone();
        }
        if let Some(leader) = &self.leader {
            let at = place(&replicas, leader)?;
            replicas.swap(0, at);
        }
        if let Some(node) = self
            .leader
            .iter()
            .find(|node| view.is_full(node, &self.shard))
        {
            return Err(CommandError::failed(format!(
                "the disk of {node} is full; free space there first"
            )));
        }
        let first_leads = self.leader.is_some() || !replicas.contains(&state.leader.node);
        let mut plan = Plan::empty("move one shard");
        plan.details = dangers(view, &self.shard, state, &replicas);
        aim(
            &mut plan,
            &self.shard,
            state,
            Goal {
                replicas,
                first_leads,
            },
        );
        plan.goals[0].1.first_leads = self.leader.is_some();
        Ok(plan)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Rebalance {
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
}

impl Rebalance {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        let sizes = OnceCell::new();
        let plan = |view: &View| {
            expect_state(view, ClusterState::Running)?;
            let sizes = sizes.get_or_init(|| self.admins.sizes(view));
            let (mut plan, mut copies, mut bytes) = (Plan::empty(""), 0, 0);
            plan.is_balancing = true;
            let rebalance = view.rebalance_with(sizes);
            for (id, mut goal) in rebalance.goals {
                let state = state_of(view, &id)?;
                let new = Vec::from_iter(
                    goal.replicas
                        .iter()
                        .filter(|node| !state.replicas.contains(node)),
                );
                if let Some(node) = new.iter().find(|node| view.is_full(node, &id)) {
                    plan.details.insert(0, format!("{id} stays, because the disk of {node} is full; rebalance again afterwards"));
                    continue;
                }
                copies += new.len();
                bytes += new.len() as u64 * sizes.shards.get(&id).unwrap_or(&0);
                // The planner would hand the shard back.
                goal.first_leads &= !view.is_full(&goal.replicas[0], &id);
                aim(&mut plan, &id, state, goal);
            }
            // A disk may fill meanwhile, and then its broker does not lead.
            plan.goals
                .iter_mut()
                .for_each(|(_, goal)| goal.first_leads = false);
            plan.summary = format!(
                "move {} shards, copying {copies} replicas of {}",
                plan.steps.len(),
                bytesize::ByteSize(bytes)
            );
            if rebalance.changed_cores > 0 {
                plan.summary += &format!(
                    "; give {} shards other cores, which takes effect as you restart each broker",
                    rebalance.changed_cores
                );
                plan.steps.extend(rebalance.slot_steps);
            }
            for node in view.nodes.keys().filter(|node| view.is_away(node)) {
                plan.details.insert(0, format!("{node} is gone, drained or has a stalled disk, so it neither gives nor takes replicas"));
            }
            Ok(plan)
        };
        let pending = |view: &View| {
            let moving = (view.served_shards()).filter(|(id, state)| {
                state.is_changing() && view.can_move(id, state.replicas.iter())
            });
            moving.count() + view.uneven_stand_ins()
        };
        self.consent.run(out, plan, pending)
    }
}
