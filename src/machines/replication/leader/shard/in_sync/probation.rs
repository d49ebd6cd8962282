//! Keeps a follower that has stalled from returning to the in-sync set at once.

use std::time::Duration;

use crate::MonoTime;

/// The length of the first probation, and of those after one and more relapses. Each return that ends in a stall pauses
/// the shard's commits and costs two writes to etcd.
const LENGTHS: [Duration; 3] = [
    Duration::from_secs(10),
    Duration::from_secs(60),
    Duration::from_secs(300),
];
/// A stall is a relapse if it comes within this time after the end of a probation.
const RELAPSE: Duration = Duration::from_secs(60);

/// During a probation, being faster or in a better zone or rack does not bring a follower into the in-sync set. It
/// still takes the place of one that stalls or is gone.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Probation {
    ends_at: Option<MonoTime>,
    /// Indexes `LENGTHS`.
    relapses: usize,
}

impl Probation {
    pub(super) fn on_stall(&mut self, now: MonoTime) {
        self.relapses = match self.ends_at {
            Some(end) if now < end => self.relapses,
            Some(end) if now < end + RELAPSE => (self.relapses + 1).min(LENGTHS.len() - 1),
            Some(_) | None => 0,
        };
        self.ends_at = Some(now + LENGTHS[self.relapses]);
    }

    pub(super) fn has_stalled_lately(&self, now: MonoTime) -> bool {
        self.ends_at.is_some_and(|end| now < end + RELAPSE)
    }

    /// When the probation ends, if it lasts at `now`.
    pub(super) fn end(&self, now: MonoTime) -> Option<MonoTime> {
        self.ends_at.filter(|end| now < *end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relapses_lengthen_a_probation_until_a_minute_passes_without_one() {
        let mut probation = Probation::default();
        let lengths = [0, 5, 20, 90, 400, 760].map(|second| {
            let now = MonoTime::ZERO + Duration::from_secs(second);
            probation.on_stall(now);
            probation.end(now).unwrap().since(now).as_secs()
        });
        assert_eq!(lengths, [10, 10, 60, 300, 300, 10]);
    }
}
