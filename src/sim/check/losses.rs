//! What an accepted loss releases the cluster from. The committed records that the new leader holds, and all that is
//! acknowledged later, are checked as before.

use super::{Ended, Judge};
use crate::disk::{LogImage, LogKey};

impl Judge {
    /// Whether a log starts where a compaction trimmed it, and ends before the values that were appended again.
    pub(crate) fn lacks_compacted_values(&self, key: LogKey, image: &LogImage) -> bool {
        self.readings.compaction_end(key, image.base) > Some(image.tail())
    }

    /// An operator has made the replica with the main log `image` the leader of `generation`.
    pub(crate) fn on_accepted_loss(&mut self, key: LogKey, generation: u64, image: &LogImage) {
        let committed = self.replication.committed.entry(key).or_default();
        let old_end = committed.tail();
        let kept_end = committed.keep_those_of(image);
        self.count("accepted_losses", 1);
        self.count("records_given_up", old_end.saturating_sub(kept_end));
        self.accepted_losses.insert(key.shard, generation);
        self.promises.forget_companions(key.shard);
        self.refilled.retain(|(_, log), _| log.shard != key.shard);
        self.subscribers
            .handed
            .retain(|(log, offset), _| *log != key || *offset < kept_end);
        for watched in self.requests.values_mut() {
            let is_lost =
                matches!(watched.ended, Some(Ended::Stored { at, .. }) if at.last.0 >= kept_end);
            if watched.request.shard == key.shard && is_lost {
                watched.ended = Some(Ended::Indeterminate);
            }
        }
    }
}
