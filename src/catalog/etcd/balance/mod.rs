//! Evens out replicas and leaders over the brokers: first those of each stream or cache, then those of all.
//! The spread over each broker's cores ranks last.
//!
//! A broker's *share* is proportional to its weight, and may be rounded either way. Every move lowers the sum of the
//! squared distances from the shares, so balancing ends, and leaves an even placement as it is. Brokers are named by
//! their index in [`Balancer::nodes`].

mod cores;
mod relief;
mod slots;
mod tally;

use std::collections::{BTreeMap, VecDeque};

use felix_uring_protocol::ids::{NodeId, ShardId};

use super::values::Intent;
use super::view::View;
use cores::CoreFit;
use tally::{BrokerSize, Tally};

#[derive(Clone, Copy)]
enum Role {
    Replica,
    Leader,
}

pub(super) struct Placed {
    pub id: ShardId,
    /// The leader is first.
    pub replicas: Vec<usize>,
    /// The brokers that may lead it to relieve an overloaded one, the preferred leader first; see `relief`.
    pub relievers: Vec<usize>,
    /// Its core on each broker.
    cores: Vec<u16>,
    new_slot: Option<u32>,
}

/// The shards of one stream or cache.
pub(super) struct Stream {
    pub shards: Vec<Placed>,
    /// By [`Role`].
    tallies: [Tally; 2],
}

/// What a move does for its two brokers. The better kinds go first, so that few shards move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Gain {
    HelpsBoth,
    HarmsNeither,
    HelpsOverall,
}

/// What a chain of hand-overs is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Aim {
    /// Even totals, at no cost to any stream.
    EvenTotals,
    /// No broker far above its share, whatever that costs a stream.
    NoOverload,
}

pub(super) struct Balancer<'a> {
    pub view: &'a View,
    /// The brokers that have a share, in order.
    pub nodes: Vec<&'a NodeId>,
    /// For each broker, whether it neither gives nor takes replicas.
    pub is_away: Vec<bool>,
    /// Whether relieving a broker that leads far more than its share ranks above the evenness of each stream.
    relieves_overload: bool,
    /// [`View::crowding`] of each pair of brokers.
    crowding: Vec<Vec<(usize, usize)>>,
    empty: Tally,
    totals: [Tally; 2],
    /// The moves so far.
    pub moves: usize,
}

impl<'a> Balancer<'a> {
    /// For shards that exist. A broker that is away keeps its share, since it is expected back.
    pub(super) fn new(view: &'a View) -> Self {
        let staying = (view.nodes.iter()).filter(|(_, node)| node.intent != Intent::Leaving);
        let nodes = Vec::from_iter(staying.map(|(id, _)| id));
        Self {
            is_away: nodes.iter().map(|node| view.is_away(node)).collect(),
            ..Self::over(view, nodes, |node| view.core_count(node))
        }
    }

    /// For the leaders of shards whose preferred leader is away.
    pub(super) fn for_stand_ins(view: &'a View) -> Self {
        Self {
            relieves_overload: true,
            ..Self::over(view, view.active().collect(), |node| view.core_count(node))
        }
    }

    /// For new shards, whose cores are chosen after their brokers.
    pub(super) fn ignoring_cores(view: &'a View) -> Self {
        Self::over(view, view.active().collect(), |_| 1)
    }

    fn over(view: &'a View, nodes: Vec<&'a NodeId>, cores: impl Fn(&NodeId) -> u16) -> Self {
        let size = |it: &&NodeId| BrokerSize {
            weight: view.weight(it).into(),
            cores: cores(it),
        };
        let empty = Tally::new(nodes.iter().map(size).collect());
        let row = |node: &&NodeId| nodes.iter().map(|it| view.crowding(node, [*it])).collect();
        Self {
            view,
            crowding: nodes.iter().map(row).collect(),
            is_away: vec![false; nodes.len()],
            relieves_overload: false,
            nodes,
            totals: [empty.clone(), empty.clone()],
            empty,
            moves: 0,
        }
    }

    /// The indexes of those of `nodes` that have a share.
    pub(super) fn indexes(&self, nodes: &[NodeId]) -> Vec<usize> {
        let index = |node| self.nodes.binary_search(&node).ok();
        nodes.iter().filter_map(index).collect()
    }

    /// Counts a shard towards the totals, with those of its replicas that are on [`Self::nodes`].
    pub(super) fn count(&mut self, id: ShardId, replicas: &[NodeId]) -> Placed {
        let shard = Placed {
            replicas: self.indexes(replicas),
            relievers: Vec::new(),
            cores: self.cores_of(&id),
            new_slot: None,
            id,
        };
        add_shard(&mut self.totals, &shard, 1);
        shard
    }

    /// Counts the shards of a stream or cache, and returns them for balancing.
    pub(super) fn stream(
        &mut self,
        shards: impl IntoIterator<Item = (ShardId, Vec<NodeId>)>,
    ) -> Stream {
        let mut tallies = [self.empty.clone(), self.empty.clone()];
        let shards = Vec::from_iter(shards.into_iter().map(|(id, replicas)| {
            let shard = self.count(id, &replicas);
            add_shard(&mut tallies, &shard, 1);
            shard
        }));
        Stream { shards, tallies }
    }

    pub(super) fn names(&self, shard: &Placed) -> Vec<NodeId> {
        shard
            .replicas
            .iter()
            .map(|it| self.nodes[*it].clone())
            .collect()
    }

    /// The crowding of broker `to` if it had the shard's replica in place of `from`.
    pub(super) fn crowding(&self, shard: &Placed, from: usize, to: usize) -> (usize, usize) {
        let others = shard.replicas.iter().filter(|it| **it != from);
        others
            .map(|it| self.crowding[to][*it])
            .fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1))
    }

    /// Whether a majority of the shard's replicas is there to carry out a move.
    pub(super) fn can_move(&self, shard: &Placed) -> bool {
        let brokers = shard.replicas.iter();
        !brokers.clone().any(|broker| self.is_away[*broker])
            || self
                .view
                .can_move(&shard.id, brokers.map(|broker| self.nodes[*broker]))
    }

    /// Whether `to` can take the replica of `from` without worsening the spread over zones and racks.
    pub(super) fn fits(&self, shard: &Placed, from: usize, to: usize) -> bool {
        !shard.replicas.contains(&to)
            && !self.is_away[from]
            && !self.is_away[to]
            && self.can_move(shard)
            && self.crowding(shard, from, to) <= self.crowding(shard, from, from)
    }

    /// Gives `to` the place of `from` among a shard's replicas. If `to` has a replica already, they swap places.
    pub(super) fn exchange(&mut self, stream: &mut Stream, shard: usize, from: usize, to: usize) {
        let shard = &mut stream.shards[shard];
        add_shard(&mut stream.tallies, shard, -1);
        add_shard(&mut self.totals, shard, -1);
        for broker in shard
            .replicas
            .iter_mut()
            .filter(|it| [from, to].contains(it))
        {
            *broker = if *broker == from { to } else { from };
        }
        add_shard(&mut stream.tallies, shard, 1);
        add_shard(&mut self.totals, shard, 1);
        self.moves += 1;
    }

    /// Moves replicas. `accept(shard, from, to)` has the last word on each move.
    pub(super) fn spread_replicas(
        &mut self,
        streams: &mut [Stream],
        mut accept: impl FnMut(&ShardId, usize, usize) -> bool,
    ) {
        self.spread(streams, Role::Replica, &mut |balancer, shard, from, to| {
            balancer.fits(shard, from, to) && accept(&shard.id, from, to)
        });
    }

    /// Chooses the leaders among each shard's replicas.
    pub(super) fn spread_leaders(
        &mut self,
        streams: &mut [Stream],
        may_lead: &dyn Fn(&ShardId, usize) -> bool,
    ) {
        loop {
            self.spread(streams, Role::Leader, &mut |_, shard, _, to| {
                shard.replicas.contains(&to) && may_lead(&shard.id, to)
            });
            let before = self.moves;
            for stream in streams.iter_mut().filter(|it| it.shards.len() > 1) {
                let helps = |from, to| self.gain(stream, Role::Leader, from, to).is_some();
                for (from, to, shard) in find_chain(hand_overs(stream, may_lead), helps) {
                    self.exchange(stream, shard, from, to);
                }
            }
            self.pass_on(streams, may_lead, Aim::EvenTotals);
            if self.relieves_overload {
                self.pass_on(streams, may_lead, Aim::NoOverload);
            }
            if self.moves == before {
                self.trade_leaders(streams, may_lead);
            }
            if self.moves == before {
                return;
            }
        }
    }

    /// Makes one chain of hand-overs, in any streams, if there is one that serves `aim`.
    fn pass_on(
        &mut self,
        streams: &mut [Stream],
        may_lead: &dyn Fn(&ShardId, usize) -> bool,
        aim: Aim,
    ) {
        let allowed = streams.iter().enumerate().flat_map(|(at, stream)| {
            let leaders = &stream.tallies[Role::Leader as usize];
            hand_overs(stream, may_lead)
                .filter(move |(from, to, _)| {
                    aim == Aim::NoOverload || leaders.cost_of_move(*from, *to) <= 0
                })
                .map(move |(from, to, shard)| (from, to, (at, shard)))
        });
        let helps = |from, to| {
            let overload = self.overload_of_hand_over(from, to);
            let unevenness = self.totals[Role::Leader as usize].cost_of_move(from, to);
            match aim {
                Aim::EvenTotals => overload <= 0 && unevenness < 0,
                Aim::NoOverload => overload < 0,
            }
        };
        for (from, to, (at, shard)) in find_chain(allowed, helps) {
            self.exchange(&mut streams[at], shard, from, to);
        }
    }

    fn overload_of_hand_over(&self, from: usize, to: usize) -> i64 {
        if !self.relieves_overload {
            return 0;
        }
        let leaders = &self.totals[Role::Leader as usize];
        leaders.overload(from, -1) + leaders.overload(to, 1)
    }

    fn gain(&self, stream: &Stream, role: Role, from: usize, to: usize) -> Option<Gain> {
        let tallies = [&stream.tallies, &self.totals].map(|it| &it[role as usize]);
        let (giver, taker) = (
            tallies.map(|it| it.cost(from, -1)),
            tallies.map(|it| it.cost(to, 1)),
        );
        let gain = match giver.max(taker).cmp(&[0, 0]) {
            std::cmp::Ordering::Less => Gain::HelpsBoth,
            std::cmp::Ordering::Equal => Gain::HarmsNeither,
            std::cmp::Ordering::Greater => Gain::HelpsOverall,
        };
        let overload = match role {
            Role::Replica => 0,
            Role::Leader => self.overload_of_hand_over(from, to),
        };
        ([overload, giver[0] + taker[0], giver[1] + taker[1]] < [0; 3]).then_some(gain)
    }

    /// Makes single moves until none helps.
    fn spread(&mut self, streams: &mut [Stream], role: Role, accept: &mut Accept<'_, 'a>) {
        let (gains, fits) = (
            [Gain::HelpsBoth, Gain::HarmsNeither, Gain::HelpsOverall],
            self.core_fits(),
        );
        for least in gains
            .into_iter()
            .flat_map(|gain| fits.iter().map(move |fit| (gain, *fit)))
        {
            let mut before = None;
            while before.replace(self.moves) != Some(self.moves) {
                for stream in streams.iter_mut() {
                    (0..self.nodes.len())
                        .for_each(|from| self.shed(stream, role, from, least, accept));
                }
            }
        }
    }

    /// Moves what `from` has too much of.
    fn shed(
        &mut self,
        stream: &mut Stream,
        role: Role,
        from: usize,
        (least, least_fit): (Gain, CoreFit),
        accept: &mut Accept<'_, 'a>,
    ) {
        if stream.tallies[role as usize].counts[from] == 0 {
            return;
        }
        let helps = |balancer: &Self, stream: &Stream, to| {
            balancer
                .gain(stream, role, from, to)
                .is_some_and(|it| it <= least)
        };
        let mut takers =
            Vec::from_iter((0..self.nodes.len()).filter(|to| helps(self, stream, *to)));
        takers.sort_by_key(|to| self.totals[role as usize].cost(*to, 1));
        for at in 0..stream.shards.len() {
            if takers.is_empty() {
                return;
            }
            let shard = &stream.shards[at];
            let has_role = match role {
                Role::Replica => shard.replicas.contains(&from),
                Role::Leader => shard.replicas.first() == Some(&from),
            };
            if !has_role {
                continue;
            }
            let fits = |to| self.core_fit(stream, role, at, from, to) <= least_fit;
            if let Some(&to) = takers
                .iter()
                .find(|to| fits(**to) && accept(self, shard, from, **to))
            {
                self.exchange(stream, at, from, to);
                takers.retain(|to| helps(self, stream, *to));
            }
        }
    }
}

type Accept<'f, 'a> = dyn FnMut(&Balancer<'a>, &Placed, usize, usize) -> bool + 'f;

fn add_shard(
    [holds, leads]: &mut [Tally; 2],
    Placed {
        replicas, cores, ..
    }: &Placed,
    step: i64,
) {
    replicas
        .iter()
        .for_each(|it| holds.add(*it, cores[*it], step));
    replicas
        .iter()
        .take(1)
        .for_each(|it| leads.add(*it, cores[*it], step));
}

/// A leader, a follower that could take over, and their shard.
type HandOver<Shard> = (usize, usize, Shard);

fn hand_overs<'s>(
    stream: &'s Stream,
    may_lead: &'s dyn Fn(&ShardId, usize) -> bool,
) -> impl Iterator<Item = HandOver<usize>> + 's {
    stream
        .shards
        .iter()
        .enumerate()
        .flat_map(move |(at, shard)| {
            let followers = shard
                .replicas
                .iter()
                .skip(1)
                .filter(|it| may_lead(&shard.id, **it));
            followers.map(move |to| (shard.replicas[0], *to, at))
        })
}

/// Finds an augmenting path: hand-overs in which each broker passes another shard on, so that only the counts of the
/// first and the last change, and for which `helps(first, last)`. Those two need not share a shard. Of several
/// hand-overs between two brokers, the last is used.
fn find_chain<Shard: Copy>(
    hand_overs: impl Iterator<Item = HandOver<Shard>>,
    helps: impl Fn(usize, usize) -> bool,
) -> Vec<HandOver<Shard>> {
    let mut edges: BTreeMap<usize, BTreeMap<usize, Shard>> = BTreeMap::new();
    for (from, to, shard) in hand_overs {
        edges.entry(from).or_default().insert(to, shard);
    }
    for &first in edges.keys() {
        let (mut reached_by, mut queue) = (BTreeMap::new(), VecDeque::from([first]));
        while let Some(from) = queue.pop_front() {
            for (&to, &shard) in edges.get(&from).into_iter().flatten() {
                if to == first || reached_by.contains_key(&to) {
                    continue;
                }
                if helps(first, to) {
                    let earlier = |it: &HandOver<Shard>| reached_by.get(&it.0).copied();
                    return std::iter::successors(Some((from, to, shard)), earlier).collect();
                }
                reached_by.insert(to, (from, to, shard));
                queue.push_back(to);
            }
        }
    }
    Vec::new()
}
