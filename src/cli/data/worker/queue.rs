//! How a worker follows the queue settings of its stream. They can change while it runs, so it asks for them
//! whenever it needs them: after a failed job, and before it leaves a shard.

use std::time::{Duration, Instant};

use felix_uring_client::Attempt;
use felix_uring_protocol::wire::client::messages::{GroupDefaultsView, GroupInfo};

use super::Worker;
use super::claims::{Finished, Outcome, Retry};

/// How long a worker waits for the position of a group that has no record in flight. A position that cannot be stored,
/// as on a full disk, never reaches the end.
const POSITION_PATIENCE: Duration = Duration::from_secs(5);
/// How long a worker waits for a dead letter to be stored, so that it is listed when the worker ends. The broker
/// answers the last nack before that, and counts the record as owed meanwhile.
const DEAD_LETTER_PATIENCE: Duration = Duration::from_secs(5);

/// What a worker has seen of an ordered group in one shard.
#[derive(Default)]
pub(super) struct GroupProgress {
    position: u64,
    /// When the position last moved, or a record was last in flight or waiting for a retry.
    active_at: Option<Instant>,
}

impl GroupProgress {
    /// Whether the group may still be at work below `end`.
    fn is_unfinished(&mut self, now: Instant, info: &GroupInfo, end: u64) -> bool {
        let position = info.committed.unwrap_or(0);
        // Between two batches of another member nothing is in flight, and the position moves only once it is durable.
        if position != self.position || info.in_flight + info.owed > 0 {
            self.position = position;
            self.active_at = None;
        }
        let active_at = *self.active_at.get_or_insert(now);
        position < end && now - active_at < POSITION_PATIENCE
    }
}

/// The worker's own delay gives way to the stream's, unless it is longer and meant to outlast an outage.
fn adjusted(own: Retry, attempts: u32, defaults: &GroupDefaultsView) -> Retry {
    if defaults.max_attempts.is_some_and(|most| attempts >= most) {
        return Retry::ByStream(DEAD_LETTER_PATIENCE);
    }
    let delays_ms = defaults.retry_delays_ms.iter();
    let delay_ms = delays_ms.take(attempts as usize).next_back();
    let delay = Duration::from_millis(delay_ms.copied().unwrap_or(0));
    match own {
        Retry::AtLeast(longer) if longer > delay => own,
        Retry::AtLeast(_) | Retry::ByStream(_) => Retry::ByStream(delay),
    }
}

impl Worker<'_> {
    /// Applies the stream's retry delays to the failed jobs of `batch`.
    pub(super) async fn adjust_retries(&self, shard: u32, batch: &mut [Finished]) -> Attempt<()> {
        for Finished { claim, outcome } in batch {
            if let Outcome::Failed(retry) = outcome {
                let defaults = self.member.defaults(shard).await?;
                *retry = adjusted(*retry, claim.attempts, &defaults);
            }
        }
        Ok(())
    }

    /// Whether an ordered group may have records below `end` that a poll did not get only because another member's batch
    /// or a delayed record came first.
    pub(super) async fn is_held_up(
        &self,
        shard: u32,
        end: u64,
        progress: &mut GroupProgress,
    ) -> Attempt<bool> {
        if !self.member.defaults(shard).await?.ordered {
            return Ok(false);
        }
        let info = self.member.describe(shard).await?;
        Ok(progress.is_unfinished(Instant::now(), &info, end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group_at(position: u64, in_flight: u64) -> GroupInfo {
        GroupInfo {
            committed: Some(position),
            tail: 10,
            in_flight,
            owed: 0,
            dead_letters: 0,
            request_id: 0,
        }
    }

    #[test]
    fn a_worker_stays_while_the_ack_of_another_is_being_stored() {
        let mut progress = GroupProgress::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert!(progress.is_unfinished(at(0), &group_at(3, 1), 10));
        assert!(progress.is_unfinished(at(60_000), &group_at(3, 1), 10));
        assert!(progress.is_unfinished(at(60_050), &group_at(3, 0), 10));
        assert!(progress.is_unfinished(at(60_100), &group_at(3, 0), 10));
        assert!(!progress.is_unfinished(at(60_150), &group_at(10, 0), 10));
    }

    #[test]
    fn a_worker_leaves_a_group_whose_position_stands_still() {
        let mut progress = GroupProgress::default();
        let start = Instant::now();
        let at = |periods| start + POSITION_PATIENCE * periods;
        assert!(progress.is_unfinished(at(0), &group_at(3, 0), 10));
        assert!(progress.is_unfinished(at(1), &group_at(4, 0), 10));
        assert!(!progress.is_unfinished(at(2), &group_at(4, 0), 10));
    }

    #[test]
    fn the_stream_decides_a_delay_unless_an_outage_needs_a_longer_one() {
        let seconds = Duration::from_secs;
        let usual = Retry::AtLeast(Duration::ZERO);
        let outage = Retry::AtLeast(seconds(9));
        let defaults = GroupDefaultsView {
            retry_delays_ms: vec![2000, 30_000],
            max_attempts: Some(5),
            ..GroupDefaultsView::default()
        };
        for (own, attempts, expected) in [
            (usual, 1, Retry::ByStream(seconds(2))),
            (usual, 4, Retry::ByStream(seconds(30))),
            (outage, 1, outage),
            (outage, 2, Retry::ByStream(seconds(30))),
            (outage, 5, Retry::ByStream(DEAD_LETTER_PATIENCE)),
        ] {
            assert_eq!(adjusted(own, attempts, &defaults), expected);
        }
    }
}
