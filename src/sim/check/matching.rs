//! Checks that replicas are equal in what a comparison of acknowledged payloads does not show.

use felix_uring_machines::stream::Label;

use super::Judge;
use crate::disk::{LogImage, LogKey, SimLog};
use crate::env::Fault;
use crate::world::World;

impl Judge {
    /// I71: with etcd, a leader opens with no record that the last leader that opened did not have.
    pub(super) fn check_no_surplus(
        &mut self,
        node: usize,
        key: LogKey,
        generation: u64,
        image: Option<&LogImage>,
    ) {
        let watch = &self.replication;
        // An operator who accepts a loss may choose a replica with a surplus.
        let first = self
            .accepted_losses
            .get(&key.shard)
            .map_or(0, |at| generation.min(*at));
        let mut earlier = watch
            .opened
            .range((key.shard, first)..(key.shard, generation));
        let last = earlier.next_back().filter(|_| self.promises.is_on);
        let last = last.and_then(|((_, at), _)| watch.leaders.get(&(key, *at)));
        let (Some(last), Some(own), Some(image)) =
            (last, watch.leaders.get(&(key, generation)), image)
        else {
            return;
        };
        // A leader without followers writes without opening, so look only at records that are older than it.
        let is_surplus = |(offset, sender): &(u64, &u64)| {
            (last.tail()..own.began).contains(offset)
                && watch.opened.contains_key(&(key.shard, **sender))
        };
        if let Some((offset, _)) = (image.base..).zip(&image.generations).find(is_surplus) {
            self.fail(
                71,
                format!("n{node} opens {key:?} at {generation} with the surplus record {offset}"),
            );
        }
    }
}

impl World {
    /// I72: at the end, all replicas of a stream have the same time and metadata for each record.
    pub(crate) fn check_metadata(&mut self) {
        let env = &mut self.env;
        // Older peers are sent no metadata, and the simulator's replacement of a log does not preserve times.
        let is_replaced = |it| !env.etcd.is_on && env.faults.contains_key(it);
        if env.plan.legacy_nodes.contains(&true)
            || [Fault::DiskLost, Fault::DiskRestored]
                .iter()
                .any(is_replaced)
            || env.judge.readings.counts.contains_key("replicas_deleted")
        {
            return;
        }
        for shard in 0..env.catalog.shards.len() {
            let (key, current) = (
                LogKey::new(shard, SimLog::Stream),
                env.catalog.current(shard),
            );
            let cores = Vec::from_iter((0..self.nodes.len()).map(|it| env.core_of(it, shard)));
            let stamps = |node: usize| self.nodes[node][cores[node]].journal.stamps(key);
            let leaders = stamps(current.leader);
            for node in current.replicas.iter().filter(|it| **it != current.leader) {
                for (offset, stamp) in stamps(*node) {
                    let (own, leaders) = (Label::of(&stamp), leaders.get(&offset).map(Label::of));
                    if leaders.is_some_and(|it| (it.mark, it.time_us) != (own.mark, own.time_us)) {
                        env.judge.fail(
                            72,
                            format!("n{node} has {own:?} at {offset} of {key:?}, not {leaders:?}"),
                        );
                    }
                }
            }
        }
    }
}
