//! `promote`: the way out when the leader of a shard and all its in-sync replicas are lost.

use std::cell::OnceCell;
use std::io::Write;

use clap::Args;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::shard::{ShardState, min_in_sync};
use felix_uring_catalog::etcd::store::Step;
use felix_uring_catalog::etcd::values::{ClusterState, Intent};
use felix_uring_catalog::etcd::view::View;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::Result;
use super::brokers::{Admins, Logs};
use super::session::{Consent, Plan, expect_state, listing, names, refuse_any, state_of};

#[derive(Debug, Clone)]
enum Scope {
    Shard(ShardId),
    Name(Name),
}

fn scope(text: &str) -> std::result::Result<Scope, &'static str> {
    let shard = Name::parse_shard(text).map(Scope::Shard);
    shard
        .or_else(|| Name::parse(text).map(Scope::Name))
        .ok_or("write stream/TENANT/NAMESPACE/NAME[/SHARD], or the same with cache")
}

#[derive(Debug, Args)]
pub(crate) struct Promote {
    /// stream/TENANT/NAMESPACE/NAME/SHARD, or the same with cache; without /SHARD, all its shards that have no leader
    #[arg(value_parser = scope, required_unless_present = "all")]
    shard: Option<Scope>,
    /// All shards of the cluster that have no leader
    #[arg(long, conflicts_with = "shard")]
    all: bool,
    /// The new leader [default: a running in-sync replica, or else the running replica with the longest log]
    #[arg(long, value_name = "NODE", value_parser = NodeId::new)]
    to: Option<NodeId>,
    /// Give up for good the acknowledged records that it lacks
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
    #[arg(skip)]
    logs: OnceCell<Logs>,
    /// The shards and new leaders of the first plan, which is the one that the operator has confirmed.
    #[arg(skip)]
    chosen: OnceCell<Vec<(ShardId, NodeId)>>,
}

/// Whether an operator has replaced the broker for good.
fn is_lost(view: &View, node: &NodeId) -> bool {
    view.is_absent(node)
        && view
            .nodes
            .get(node)
            .is_none_or(|it| it.intent == Intent::Leaving)
}

/// Whether the shard has no leader, or lacks a majority that counts brokers which were replaced.
fn is_stuck(view: &View, state: &ShardState) -> bool {
    let running = state.replicas.iter().filter(|node| !view.is_absent(node));
    let has_majority = running.count() > min_in_sync(state.replicas.len());
    !view.has_leader(state) || (!has_majority && state.replicas.iter().any(|it| is_lost(view, it)))
}

impl Promote {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        let pending = |view: &View| {
            let chosen = self.chosen.get().into_iter().flatten();
            chosen
                .filter_map(|(id, _)| view.shards.get(id))
                .filter(|it| !it.is_open())
                .count()
        };
        self.consent.run(out, |view| self.plan(view), pending)
    }

    fn logs(&self, view: &View) -> &Logs {
        self.logs.get_or_init(|| match &self.shard {
            Some(Scope::Shard(id)) => self.admins.replicas_of(view, id),
            _ => self.admins.logs(view),
        })
    }

    fn plan(&self, view: &View) -> Result<Plan> {
        expect_state(view, ClusterState::Running)?;
        let name = match &self.shard {
            Some(Scope::Shard(id)) => {
                let to = self
                    .choose(view, id, state_of(view, id)?)
                    .map_err(CommandError::failed)?;
                let (_, to) = &self.chosen.get_or_init(|| vec![(id.clone(), to)])[0];
                let plan = self.plan_shard(view, id, to)?;
                let why = format!("{to} is not in sync and may lack acknowledged records");
                return self.accepted(plan, &why);
            }
            Some(Scope::Name(name)) if !view.specs.contains_key(name) => {
                return Err(CommandError::usage(format!("there is no {name}")));
            }
            Some(Scope::Name(name)) => Some(name),
            None => None,
        };
        self.accepted(
            self.plan_many(view, name)?,
            "some of these leaders may lack acknowledged records",
        )
    }

    /// Refuses a plan that gives up records, unless the operator accepts that.
    fn accepted(&self, plan: Plan, why: &str) -> Result<Plan> {
        if plan.password.is_none() || self.accept_loss {
            return Ok(plan);
        }
        let why = format!("{why}; --accept-loss gives them up for good");
        Err(CommandError::new(
            Exit::WouldLoseData,
            listing(&why, &plan.details),
        ))
    }

    fn plan_many(&self, view: &View, name: Option<&Name>) -> Result<Plan> {
        let mut plan = Plan::empty("");
        let chosen = self.chosen.get_or_init(|| {
            let named = view
                .served_shards()
                .filter(|(id, _)| name.is_none_or(|it| *it == Name::of(id)));
            let mut chosen = Vec::new();
            for (id, state) in named.filter(|(_, state)| is_stuck(view, state)) {
                match self.choose(view, id, state) {
                    Ok(to) => chosen.push((id.clone(), to)),
                    Err(why) => plan.details.push(why),
                }
            }
            chosen
        });
        if chosen.is_empty() {
            refuse_any(Exit::Failed, "no leader can be chosen:", &plan.details)?;
        }
        plan.summary = format!(
            "name leaders for {} of the {} shards that need one",
            chosen.len(),
            chosen.len() + plan.details.len()
        );
        for (id, to) in chosen {
            if is_stuck(view, state_of(view, id)?) {
                let one = self.plan_shard(view, id, to)?;
                if one.password.is_some() {
                    plan.password = Some(name.map_or("all".to_owned(), Name::to_string));
                }
                plan.details
                    .push([vec![one.summary], one.details].concat().join("; "));
                plan.steps.extend(one.steps);
            }
        }
        Ok(plan)
    }

    /// The new leader, or why none can be chosen.
    fn choose(
        &self,
        view: &View,
        id: &ShardId,
        state: &ShardState,
    ) -> std::result::Result<NodeId, String> {
        let leader = state.refused.is_none().then_some(&state.leader);
        let whole = leader
            .into_iter()
            .chain(&state.in_sync)
            .find(|replica| view.can_take_over(state, replica));
        if let Some(node) = self.to.as_ref().or(whole.map(|it| &it.node)) {
            return Ok(node.clone());
        }
        let end = |node| self.logs(view).end(node, id);
        let running = || state.replicas.iter().filter(|node| !view.is_absent(node));
        if let Some(node) = running().find(|node| end(node).is_none()) {
            return Err(format!(
                "{node} cannot be asked how much it holds of {id}; use --admin or --to"
            ));
        }
        // Among equals, the preferred replica wins, unless it has just refused to lead.
        let has_refused = |node: &NodeId| state.refused.is_some() && state.leader.node == *node;
        let longest = running()
            .rev()
            .max_by_key(|node| (end(node), !has_refused(node)));
        longest
            .cloned()
            .ok_or_else(|| format!("no replica of {id} runs; start one, or use --to"))
    }

    /// What the brokers hold. An empty leader would erase the other replicas, which nobody means.
    fn candidates(
        &self,
        view: &View,
        id: &ShardId,
        state: &ShardState,
        to: &NodeId,
    ) -> Result<Vec<String>> {
        let logs = self.logs(view);
        let mut lines = logs.describe(id);
        let end = |node: &NodeId| logs.end(node, id);
        let has_records = |node: &NodeId| end(node) > Some(0);
        if !has_records(to) {
            lines.push(format!("{to} is not known to hold any record"));
        }
        let is_better = |node: &NodeId| match state.replicas.contains(to) {
            true => has_records(node) && !has_records(to),
            false => view.live.contains_key(node) && end(node) != Some(0),
        };
        if let Some(best) = state
            .replicas
            .iter()
            .filter(|node| is_better(node))
            .max_by_key(|node| end(node))
        {
            let why =
                format!("{to} would erase what the running replicas of {id} hold; promote {best}");
            return Err(CommandError::new(
                Exit::WouldLoseData,
                listing(&why, &lines),
            ));
        }
        if state.min_offset > 0 {
            lines.push(format!(
                "at least the offsets below {} were acknowledged",
                state.min_offset
            ));
        }
        Ok(lines)
    }

    /// The plan has a password if it gives up records.
    fn plan_shard(&self, view: &View, id: &ShardId, to: &NodeId) -> Result<Plan> {
        let (state, name) = (state_of(view, id)?, id.to_string());
        let leader = view.replica(to);
        if !view.is_present(&leader) {
            return Err(CommandError::usage(format!(
                "{to} is not running; see `felix-uring cluster status`"
            )));
        }
        let can_lead = view.is_present(&state.leader) && state.refused.is_none();
        if can_lead && state.leader != leader {
            return Err(CommandError::usage(format!(
                "{} leads {name}; change that with `felix-uring cluster move`",
                state.leader.node
            )));
        }
        let mut plan = Plan::empty(format!("make {to} the leader of {name}"));
        let mut next = if can_lead {
            state.next_generation()
        } else if state.in_sync.contains(&leader) && view.can_take_over(state, &leader) {
            state.led_by(leader, false)
        } else {
            plan.details = self.candidates(view, id, state, to)?;
            plan.summary += " and give up the records it lacks";
            plan.password = Some(name);
            let next = state.next_generation();
            ShardState {
                leader,
                in_sync: Vec::new(),
                stepped_down: Default::default(),
                min_offset: 0,
                clean_start: false,
                accepted_loss: Some(next.generation),
                ..next
            }
        };
        if !next.replicas.contains(to) {
            next.replicas.retain(|node| *node != state.leader.node);
            next.replicas.insert(0, to.clone());
        }
        // Brokers that were replaced for good would keep it from a majority.
        let (lost, kept): (Vec<_>, Vec<_>) =
            next.replicas.into_iter().partition(|it| is_lost(view, it));
        if !lost.is_empty() {
            plan.details.push(format!(
                "without {} it has {} replicas until new ones have caught up",
                names(&lost),
                kept.len()
            ));
        }
        let absent: Vec<_> = kept.iter().filter(|node| view.is_absent(node)).collect();
        if kept.len() - absent.len() <= min_in_sync(kept.len()) {
            plan.details.push(format!("it has no majority until {} return. If they never will: start new brokers, run `felix-uring cluster replace` for each, and promote again", names(absent)));
        }
        next.in_sync.retain(|replica| kept.contains(&replica.node));
        let next = ShardState {
            replicas: kept,
            joining: Vec::new(),
            goal: None,
            ..next
        };
        let node = Key::Node(to.clone());
        plan.steps.push(
            Step::put(&Key::Shard(id.clone()), state.revision, &next)
                .if_unchanged(&node, view.revision_of(&node)),
        );
        Ok(plan)
    }
}
