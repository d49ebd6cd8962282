//! I36: checks a hand-over (here also *move*). The operator first reduces the replica set to the leader and its
//! successor. Once named leader, the successor must hold all that the old leader had synced when the set was reduced.

use std::collections::BTreeMap;

use super::Judge;
use crate::disk::{Journal, LogImage, LogKey};

/// The checker's state for one planned move.
#[derive(Debug)]
pub(super) struct Handover {
    /// The leader's durable logs when the operator first saw the shard open with the successor as its only follower.
    noted: Vec<(LogKey, LogImage)>,
    /// The successor's generation and node, once the operator has named it.
    switched: Option<(u64, usize)>,
}

/// The latest hand-over of each shard.
pub(super) type Handovers = BTreeMap<usize, Handover>;

impl Judge {
    /// Notes the leader's durable logs when the operator first sees it open with the successor as its only
    /// follower.
    pub(crate) fn on_narrowed(&mut self, shard: usize, keys: &[LogKey], journal: &Journal) {
        let noted = keys.iter().map(|key| (*key, durable_part(*key, journal)));
        let handover = Handover {
            noted: noted.collect(),
            switched: None,
        };
        self.handovers.insert(shard, handover);
    }

    /// Checks, when the operator makes the successor leader, that it holds every record that `on_narrowed` noted.
    pub(crate) fn on_switch(
        &mut self,
        shard: usize,
        (generation, to): (u64, usize),
        journal: &Journal,
    ) {
        let Some(handover) = self.handovers.get_mut(&shard) else {
            let seen = format!("shard {shard} goes to n{to}, and its leader was never seen open");
            return self.fail(36, seen);
        };
        handover.switched = Some((generation, to));
        let lacks = handover.noted.iter().find_map(|(key, noted)| {
            let lacks = first_lacked(noted, journal.on_disk(*key))?;
            Some((*key, lacks, noted.tail()))
        });
        self.count("handovers", 1);
        if let Some((key, offset, tail)) = lacks {
            let rank = journal.on_disk(key).map(LogImage::rank);
            let seen = format!(
                "{key:?} goes to n{to} at {generation}, which lacks {offset} of the {tail} noted; has {rank:?}"
            );
            self.fail(36, seen);
        }
    }

    /// Whether a planned move, and not a failover, made `node` the leader of this generation.
    pub(super) fn is_handed_over(&self, shard: usize, generation: u64, node: usize) -> bool {
        let handover = self.handovers.get(&shard);
        handover.is_some_and(|handover| handover.switched == Some((generation, node)))
    }
}

/// The durable prefix of a log.
fn durable_part(key: LogKey, journal: &Journal) -> LogImage {
    let mut image = journal.on_disk(key).cloned().unwrap_or_default();
    let durable = journal.durable_tail(key).saturating_sub(image.base) as usize;
    image.records.truncate(durable);
    image
}

/// The first offset of `noted` that the replica lacks. Records that either side has trimmed are not compared.
fn first_lacked(noted: &LogImage, copy: Option<&LogImage>) -> Option<u64> {
    let base = copy.map_or(0, |copy| copy.base).max(noted.base);
    let mut offsets = base..noted.tail();
    offsets.find(|offset| copy.and_then(|copy| copy.record(*offset)) != noted.record(*offset))
}
