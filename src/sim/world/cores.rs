//! Restarts brokers with another number of cores, so that their shards and connections change core.

use super::World;
use crate::disk::Journal;
use crate::random::Choices;

const MOST_CORES: usize = 4;

pub(super) fn draw_count(choices: &mut Choices) -> usize {
    1 + choices.index(MOST_CORES)
}

impl World {
    /// Call it when a broker has died. `journals` are its disks, one for each core.
    pub(super) fn maybe_change_cores(&mut self, node: usize, journals: &mut Vec<Journal>) {
        let Some(cores) = self.core_changes.as_mut().map(draw_count) else {
            return;
        };
        if cores == journals.len() || !journals.iter().all(Journal::is_intact) {
            return;
        }
        self.env.note(|| format!("n{node} gets {cores} cores"));
        self.env.judge.count("changes_of_cores", 1);
        self.thaw(node);
        self.env.network.cores[node] = cores;
        let gather =
            |core| Journal::gather(journals, |key| self.env.core_of(node, key.shard) == core);
        *journals = (0..cores).map(gather).collect();
    }
}
