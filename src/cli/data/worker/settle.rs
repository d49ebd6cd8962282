//! Tells the leaders what has become of a worker's claims, and extends the one that the sink works on.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bytes::Bytes;
use felix_uring_client::{Attempt, Connection, Fault, Outage, encode, request};
use felix_uring_protocol::limits::MAX_ACKS_PER_REQUEST;
use felix_uring_protocol::wire::client::ErrorCode;
use felix_uring_protocol::wire::client::messages::{
    CacheOk, GroupAck, GroupAckAll, GroupAcked, GroupExtend, GroupExtended, GroupNack, GroupRelease,
};

use super::claims::{Claim, Finished, Outcome, Retry};
use super::{TICK, Worker};

/// Outcomes that one shard's leader has yet to confirm.
struct Report {
    unanswered: Vec<Finished>,
    /// False once a claim has turned out to be over.
    were_valid: bool,
}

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
            let mut report = Report {
                unanswered: batch.clone(),
                were_valid: true,
            };
            let send = async |broker: &Connection, _: &Outage| self.send(broker, &mut report).await;
            if let Err(fault) = Box::pin(self.client.at_leader(shard, send)).await {
                self.shared.fail(fault);
            }
            if !report.were_valid {
                tracing::warn!(
                    "shard {shard}: claims have ended early, as in a failover; some records come again, unless an operator has discarded them"
                );
            }
            self.shared.on_settled(shard, &batch, report.were_valid);
        }
    }

    async fn send(&self, broker: &Connection, report: &mut Report) -> Attempt<()> {
        match self.send_acks(broker, report).await {
            // A leader before 0.8.0 takes only single acks.
            Ok(()) | Err(Fault::Unsupported) => self.send_singles(broker, report).await,
            Err(fault) => Err(fault),
        }
    }

    /// A repeated ack does no harm, so after a fault all are sent again.
    async fn send_acks(&self, broker: &Connection, report: &mut Report) -> Attempt<()> {
        let is_done = |finished: &Finished| finished.outcome == Outcome::Done;
        let done = report
            .unanswered
            .iter()
            .rev()
            .filter(|finished| is_done(finished));
        let claims = Vec::from_iter(done.map(|finished| finished.claim));
        for claims in claims.chunks(MAX_ACKS_PER_REQUEST) {
            let request = request!(
                self.client,
                GroupAckAll {
                    stream,
                    shard: claims[0].shard,
                    group: self.group.to_owned(),
                    offsets: claims.iter().map(|claim| claim.offset).collect(),
                    request_id: 0
                }
            );
            let answer: GroupAcked = self.client.in_time(broker.call(encode(&request)?)).await?;
            report.were_valid &= answer.refused.is_empty();
        }
        report.unanswered.retain(|finished| !is_done(finished));
        Ok(())
    }

    async fn send_singles(&self, broker: &Connection, report: &mut Report) -> Attempt<()> {
        while !report.unanswered.is_empty() {
            // A refusal does not name its request, so after one the others go singly.
            let at_once = if report.were_valid { usize::MAX } else { 1 };
            let requests = (report.unanswered.iter().take(at_once).zip(0..))
                .map(|(finished, id)| self.request_for(*finished, id))
                .collect::<Attempt<Vec<_>>>()?;
            let mut answered = BTreeSet::new();
            let answers = broker.call_all(&requests, |answer: CacheOk| {
                answered.insert(answer.request_id);
            });
            let result = self.client.in_time(answers).await;
            let mut ids = 0..;
            report
                .unanswered
                .retain(|_| ids.next().is_some_and(|id| !answered.contains(&id)));
            match result {
                Err(fault) if is_claim_over(&fault) => {
                    report.were_valid = false;
                    if requests.len() == 1 {
                        report.unanswered.remove(0);
                    }
                }
                result => result?,
            }
        }
        Ok(())
    }

    fn request_for(&self, finished: Finished, request_id: u64) -> Attempt<Bytes> {
        let Claim {
            shard,
            offset,
            attempts,
        } = finished.claim;
        let group = self.group.to_owned();
        let delay_ms = match finished.outcome {
            Outcome::Done => {
                return encode(&request!(
                    self.client,
                    GroupAck {
                        stream,
                        shard,
                        group,
                        offset,
                        request_id
                    }
                ));
            }
            Outcome::Unused | Outcome::Failed(Retry::ByStream(_)) => 0,
            Outcome::Failed(Retry::AtLeast(rest)) => rest.as_millis() as u64,
        };
        let nack = request!(
            self.client,
            GroupNack {
                stream,
                shard,
                group,
                offset,
                delay_ms,
                attempts,
                request_id
            }
        );
        if finished.outcome == Outcome::Unused {
            let release = GroupRelease::in_place_of(nack);
            return encode(&release);
        }
        encode(&nack)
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
        let extend = request!(
            self.client,
            GroupExtend {
                stream,
                shard: claim.shard,
                group: self.group.to_owned(),
                offset: claim.offset,
                attempts: claim.attempts,
                extend_ms: self.claim_time.as_millis() as u64,
                request_id: 0,
            }
        );
        loop {
            tokio::time::sleep(self.claim_time / 5).await;
            match self
                .client
                .call::<GroupExtended>(claim.shard, &extend)
                .await
            {
                Ok(_) => {}
                // The job goes on, and its ack may still count.
                Err(fault) if is_claim_over(&fault) => {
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

/// The request is invalid if the record lies beyond the end of a new leader's log.
fn is_claim_over(fault: &Fault) -> bool {
    fault.has_code(ErrorCode::StaleClaim) || fault.has_code(ErrorCode::InvalidRequest)
}
