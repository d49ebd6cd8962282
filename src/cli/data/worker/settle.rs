//! Tells the leaders what has become of a worker's claims, and extends the one that the sink works on.

use std::cmp::Reverse;
use std::time::Duration;

use felix_uring_client::{Claim, Verdict};

use super::claims::{Finished, Outcome, Retry};
use super::{TICK, Worker};

impl Worker<'_> {
    /// Runs until the worker ends.
    pub(super) async fn settle(&self, shard: u32) {
        loop {
            let mut batch = self.shared.next_finished(shard).await;
            if let Err(fault) = Box::pin(self.adjust_retries(shard, &mut batch)).await {
                self.shared.fail(fault);
            }
            // The lowest goes last, because in an ordered group a release ends the claims of all later records, and
            // because of single acks only one that moves the group's position waits for the disk.
            batch.sort_by_key(|finished| Reverse(finished.claim.offset));
            let verdicts = batch.iter().map(verdict_on).collect();
            let settled = Box::pin(self.member.settle(shard, verdicts)).await;
            let stale = settled.map_err(|fault| self.shared.fail(fault));
            let were_valid = stale.unwrap_or_default().is_empty();
            if !were_valid {
                tracing::warn!(
                    "shard {shard}: claims have ended early, as in a failover; some records come again, unless an operator has discarded them"
                );
            }
            self.shared.on_settled(shard, &batch, were_valid);
        }
    }

    /// Runs until the worker ends.
    pub(super) async fn extend_claims(&self) {
        let current = || self.shared.with(|claims| claims.current());
        loop {
            tokio::time::sleep(TICK).await;
            let Some(claim) = current() else { continue };
            let finished = async {
                while current() == Some(claim) {
                    tokio::time::sleep(TICK).await;
                }
            };
            tokio::select! {
                biased;
                () = finished => {}
                () = self.keep_alive(claim) => {}
            }
        }
    }

    async fn keep_alive(&self, claim: Claim) {
        loop {
            tokio::time::sleep(self.member.claim_time / 5).await;
            match self.member.extend(claim).await {
                Ok(true) => {}
                // The job goes on, and its ack may still count.
                Ok(false) => {
                    let Claim { shard, offset, .. } = claim;
                    // An extension can also cross the ack of a job that has just ended.
                    if self.shared.with(|claims| claims.current()) == Some(claim) {
                        tracing::warn!(
                            "shard {shard}, offset {offset}: the claim has ended, so another member may be doing this record too, unless an operator has discarded it"
                        );
                    }
                    std::future::pending().await
                }
                Err(fault) => self.shared.fail(fault),
            }
        }
    }
}

fn verdict_on(finished: &Finished) -> (Claim, Verdict) {
    let verdict = match finished.outcome {
        Outcome::Done => Verdict::Ack,
        Outcome::Unused => Verdict::Release,
        Outcome::Failed(Retry::ByStream(_)) => Verdict::Nack(Duration::ZERO),
        Outcome::Failed(Retry::AtLeast(rest)) => Verdict::Nack(rest),
    };
    (finished.claim, verdict)
}
