//! The requests of a consumer group's member: it claims records, waits for more, and reports their outcomes.
//!
//! A claim belongs to no connection, so any member can settle what another has claimed.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_protocol::limits::MAX_ACKS_PER_REQUEST;
use felix_uring_protocol::wire::client::messages::{
    CacheOk, GroupAckAll, GroupAcked, GroupDefaults, GroupDefaultsView, GroupDescribe, GroupExtend,
    GroupExtended, GroupInfo, GroupNack, GroupPoll, GroupProbe, GroupRecord, GroupRecords,
    GroupRelease,
};
use felix_uring_protocol::wire::client::{ErrorCode, Message};

use crate::{Attempt, Client, Connection, Fault, Lookup, Outage, Record, encode, request};

/// A wait that is overdue by this much is given up: its leader may be cut off.
const WAIT_GRACE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    pub shard: u32,
    pub offset: u64,
    /// The record's deliveries, this one included.
    pub attempts: u32,
}

pub struct Claimed {
    pub record: Record,
    pub attempts: u32,
}

impl Claimed {
    pub fn claim(&self) -> Claim {
        Claim {
            shard: self.record.shard,
            offset: self.record.offset,
            attempts: self.attempts,
        }
    }
}

/// What has become of a claimed record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Ack,
    /// It comes again after this delay. With zero, the stream's settings choose one.
    Nack(Duration),
    /// Nobody has worked on it, so the delivery does not count.
    Release,
}

/// Verdicts that one shard's leader has yet to confirm, and the claims that have turned out to be over.
struct Report {
    unanswered: Vec<(Claim, Verdict)>,
    stale: Vec<Claim>,
    has_been_refused: bool,
}

#[derive(Clone, Copy)]
pub struct Member<'a> {
    pub client: &'a Client,
    pub group: &'a str,
    /// How long a claim lasts. With zero, a poll leaves that to the stream's settings.
    pub claim_time: Duration,
}

impl<'a> Member<'a> {
    pub fn new(client: &'a Client, group: &'a str) -> Self {
        Self {
            client,
            group,
            claim_time: Duration::ZERO,
        }
    }

    /// The settings of the group.
    pub async fn defaults(&self, shard: u32) -> Attempt<GroupDefaultsView> {
        let name = &self.client.name;
        let query = GroupDefaults {
            namespace: name.namespace.to_string(),
            stream: name.name.to_string(),
            group: self.group.to_owned(),
            request_id: 0,
        };
        self.client.call(shard, &query).await
    }

    pub async fn describe(&self, shard: u32) -> Attempt<GroupInfo> {
        let describe =
            async |broker: &Connection, _: &Outage| self.describe_at(broker, shard).await;
        self.client.at_leader(shard, describe).await
    }

    /// This and the other methods with a `broker` run in an attempt of [`Client::at_leader`].
    pub async fn describe_at(&self, broker: &Connection, shard: u32) -> Attempt<GroupInfo> {
        let group = self.group.to_owned();
        let describe = request!(
            self.client,
            GroupDescribe {
                stream,
                shard,
                group,
                request_id: 0
            }
        );
        self.client.in_time(broker.call(encode(&describe)?)).await
    }

    fn poll_request(&self, shard: u32, max_records: u32, wait: Duration) -> GroupPoll {
        request!(
            self.client,
            GroupPoll {
                stream,
                shard,
                group: self.group.to_owned(),
                max_records,
                wait_ms: wait.as_millis() as u64,
                request_id: 0,
                consumer: None,
                reclaim: false,
                visibility_ms: self.claim_time.as_millis() as u64,
            }
        )
    }

    pub async fn poll(
        &self,
        broker: &Connection,
        shard: u32,
        max_records: u32,
        wait: Duration,
    ) -> Attempt<Vec<Claimed>> {
        let poll = self.poll_request(shard, max_records, wait);
        self.claim(broker, shard, &poll).await
    }

    /// Claims the record that has failed least often. Unless `may_retry` is set, that must be one which never has.
    pub async fn probe(
        &self,
        broker: &Connection,
        shard: u32,
        may_retry: bool,
    ) -> Attempt<Vec<Claimed>> {
        let probe = GroupProbe::in_place_of(self.poll_request(shard, 1, Duration::ZERO), may_retry);
        self.claim(broker, shard, &probe).await
    }

    async fn claim(
        &self,
        broker: &Connection,
        shard: u32,
        request: &impl Message,
    ) -> Attempt<Vec<Claimed>> {
        let answer: GroupRecords = self.client.in_time(broker.call(encode(request)?)).await?;
        // Trimmed offsets lie below all others, so only the first gap can have any.
        if let Some(record) = answer
            .records
            .iter()
            .find(|record| record.skipped_before > 0)
        {
            Box::pin(self.report_gap(broker, shard, record)).await;
        }
        let claimed = |record: GroupRecord| Claimed {
            record: Record {
                shard,
                offset: record.offset,
                time_us: record.timestamp_micros.unwrap_or(0),
                payload: record.payload.0,
            },
            attempts: record.attempts,
        };
        Ok(answer.records.into_iter().map(claimed).collect())
    }

    /// Warns of the offsets that the group has skipped before `record`, unless they never held an event.
    async fn report_gap(&self, broker: &Connection, shard: u32, record: &GroupRecord) {
        let first = record.offset.saturating_sub(record.skipped_before);
        let verb = match self.client.look_up(broker, shard, first).await {
            Ok(Lookup::NoEvent) => return,
            Ok(Lookup::Trimmed) => "were",
            Ok(Lookup::Event(_) | Lookup::BeyondEnd) | Err(_) => "may have been",
        };
        tracing::warn!(
            stream = %self.client.name,
            group = self.group,
            "shard {shard}: up to {} records before offset {} {verb} trimmed before the group finished them",
            record.skipped_before,
            record.offset
        );
    }

    /// Returns when the shard may have work, or after `longest`, and claims nothing. A client may have one such wait for
    /// each shard. False if the wait has failed; the next poll then finds out why.
    pub async fn wait_for_work(&self, shard: u32, longest: Duration) -> bool {
        let mut poll = self.poll_request(shard, 0, longest);
        poll.request_id = shard.into();
        let wait = async |broker: &Connection, _: &Outage| {
            Ok(broker.wait_for_group(poll.request_id, encode(&poll)?).await)
        };
        let waited = tokio::time::timeout(longest + WAIT_GRACE, self.client.at_leader(shard, wait));
        matches!(waited.await, Ok(Ok(Ok(()))))
    }

    /// Makes the claim last `claim_time` from now. False if it has ended.
    pub async fn extend(&self, claim: Claim) -> Attempt<bool> {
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
        match self
            .client
            .call::<GroupExtended>(claim.shard, &extend)
            .await
        {
            Err(fault) if is_claim_over(&fault) => Ok(false),
            extended => extended.map(|_| true),
        }
    }

    /// Reports verdicts on claims of one shard: first the acks, then the others in their order. Returns the claims that
    /// had ended.
    pub async fn settle(&self, shard: u32, verdicts: Vec<(Claim, Verdict)>) -> Attempt<Vec<Claim>> {
        let mut report = Report {
            unanswered: verdicts,
            stale: Vec::new(),
            has_been_refused: false,
        };
        let send = async |broker: &Connection, _: &Outage| {
            self.send_acks(broker, shard, &mut report).await?;
            self.send_singles(broker, &mut report).await
        };
        self.client.at_leader(shard, send).await?;
        Ok(report.stale)
    }

    /// A repeated ack does no harm, so after a fault all are sent again.
    async fn send_acks(&self, broker: &Connection, shard: u32, report: &mut Report) -> Attempt<()> {
        let acks = report
            .unanswered
            .iter()
            .filter(|(_, verdict)| *verdict == Verdict::Ack);
        let mut claims = Vec::from_iter(acks.map(|(claim, _)| *claim));
        claims.sort_by_key(|claim| claim.offset);
        let mut refused = BTreeSet::new();
        for claims in claims.chunks(MAX_ACKS_PER_REQUEST) {
            let request = request!(
                self.client,
                GroupAckAll {
                    stream,
                    shard,
                    group: self.group.to_owned(),
                    offsets: claims.iter().map(|claim| claim.offset).collect(),
                    request_id: 0
                }
            );
            let answer: GroupAcked = self.client.in_time(broker.call(encode(&request)?)).await?;
            refused.extend(answer.refused);
        }
        claims.retain(|claim| refused.contains(&claim.offset));
        report.stale.extend(claims);
        report
            .unanswered
            .retain(|(_, verdict)| *verdict != Verdict::Ack);
        Ok(())
    }

    async fn send_singles(&self, broker: &Connection, report: &mut Report) -> Attempt<()> {
        while !report.unanswered.is_empty() {
            // A refusal does not name its request, so after one the others go singly.
            let at_once = if report.has_been_refused {
                1
            } else {
                usize::MAX
            };
            let requests = (report.unanswered.iter().take(at_once).zip(0..))
                .map(|(&(claim, verdict), id)| self.request_for(claim, verdict, id))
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
                    report.has_been_refused = true;
                    if requests.len() == 1 {
                        report.stale.push(report.unanswered.remove(0).0);
                    }
                }
                result => result?,
            }
        }
        Ok(())
    }

    fn request_for(&self, claim: Claim, verdict: Verdict, request_id: u64) -> Attempt<Bytes> {
        let Claim {
            shard,
            offset,
            attempts,
        } = claim;
        let group = self.group.to_owned();
        let delay_ms = match verdict {
            Verdict::Ack => unreachable!("`send_acks` has taken the acks"),
            Verdict::Nack(delay) => delay.as_millis() as u64,
            Verdict::Release => 0,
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
        if verdict == Verdict::Release {
            return encode(&GroupRelease::in_place_of(nack));
        }
        encode(&nack)
    }
}

/// The request is invalid if the record lies beyond the end of a new leader's log.
fn is_claim_over(fault: &Fault) -> bool {
    fault.has_code(ErrorCode::StaleClaim) || fault.has_code(ErrorCode::InvalidRequest)
}
