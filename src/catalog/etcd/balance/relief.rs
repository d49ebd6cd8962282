//! Takes shards from their preferred leader while it leads far more than its share, and returns them once it has room.
//!
//! Relieving lowers the overload, and no other move of a stand-in raises it, so leaders do not go back and forth.

use felix_uring_protocol::ids::NodeId;

use super::{Balancer, HandOver, Role, Stream, find_chain};

/// The most chains of hand-overs that one call looks for, since each search sorts all shards.
const CHAINS_AT_ONCE: usize = 16;

/// What a hand-over costs. The earlier field decides.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReliefCost {
    leaves_preferred: bool,
    in_stream: i64,
    on_cores: i64,
}

impl Balancer<'_> {
    /// Whether [`Self::relieve`] would have work with these leaders. It costs far less than counting their shards.
    pub(in crate::etcd) fn needs_relief<'n>(
        &self,
        leaders: impl Iterator<Item = &'n NodeId>,
    ) -> bool {
        let mut tally = self.empty.clone();
        for broker in leaders.filter_map(|node| self.nodes.binary_search(&node).ok()) {
            tally.add(broker, 0, 1);
        }
        (0..self.nodes.len()).any(|broker| tally.needs_relief(broker))
    }

    /// Gives shards back to their preferred leaders, unless that adds to the overload.
    pub(in crate::etcd) fn return_to_preferred(&mut self, stream: &mut Stream) {
        for at in 0..stream.shards.len() {
            let shard = &stream.shards[at];
            if let (Some(&from), Some(&to)) = (shard.replicas.first(), shard.relievers.first())
                && from != to
                && self.overload_of_hand_over(from, to) <= 0
            {
                self.exchange(stream, at, from, to);
            }
        }
    }

    /// Takes shards from brokers that lead more than 1.25 times their share plus one.
    pub(in crate::etcd) fn relieve(&mut self, streams: &mut [Stream]) {
        for _ in 0..CHAINS_AT_ONCE {
            let needs_relief = |broker| self.totals[Role::Leader as usize].needs_relief(broker);
            if !(0..self.nodes.len()).any(needs_relief) {
                return;
            }
            let helps = |from, to| needs_relief(from) && self.overload_of_hand_over(from, to) < 0;
            let chain = find_chain(self.hand_overs_cheapest_last(streams), helps);
            if chain.is_empty() {
                return;
            }
            for (from, to, (stream, shard)) in chain {
                self.exchange(&mut streams[stream], shard, from, to);
            }
        }
    }

    fn hand_overs_cheapest_last(
        &self,
        streams: &[Stream],
    ) -> impl Iterator<Item = HandOver<(usize, usize)>> + use<> {
        let totals = &self.totals[Role::Leader as usize];
        let mut priced = Vec::new();
        for (stream_at, stream) in streams.iter().enumerate() {
            for (shard_at, shard) in stream.shards.iter().enumerate() {
                let Some((&from, followers)) = shard.replicas.split_first() else {
                    continue;
                };
                let takers = followers.iter().chain(&shard.relievers);
                for &to in takers.filter(|to| **to != from) {
                    let cost = ReliefCost {
                        leaves_preferred: shard.relievers.first() == Some(&from),
                        in_stream: stream.tallies[Role::Leader as usize].cost_of_move(from, to),
                        on_cores: totals.core_cost(from, shard.cores[from], -1)
                            + totals.core_cost(to, shard.cores[to], 1),
                    };
                    priced.push((cost, (from, to, (stream_at, shard_at))));
                }
            }
        }
        priced.sort_unstable();
        priced.into_iter().rev().map(|(_, hand_over)| hand_over)
    }
}
