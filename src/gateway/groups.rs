//! Consumer groups: polls, and acks, nacks and extensions by receipt.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use felix_uring_client::{Attempt, Claim, Claimed, Fault, Member, Verdict, each_shard};
use http::{HeaderValue, StatusCode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::Gateway;
use crate::body::{Answer, BYTES, answer, empty_answer, json_answer};
use crate::limits::{MAX_ITEMS, Share};
use crate::problem::Problem;
use crate::query::{DELAY_MS, LIMIT, VISIBILITY_MS, WAIT_MS};
use crate::ready_shards::{claim_now, claim_when_ready};
use crate::records::RecordJson;
use crate::request::{Call, bounded_list, parse_json};
use crate::routes::Operation;
use crate::sessions::Session;

/// Enough for [`MAX_ITEMS`] receipts.
const MAX_RECEIPTS_BYTES: usize = 1 << 20;

#[derive(Serialize, JsonSchema)]
pub(crate) struct Jobs<'a> {
    /// Of one shard, in order. Empty if none came in time.
    records: Vec<Job<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct Job<'a> {
    /// Settles this delivery, at any gateway.
    receipt: String,
    /// The record's deliveries, this one included.
    attempts: u32,
    #[serde(flatten)]
    record: RecordJson<'a>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Receipts {
    #[serde(deserialize_with = "bounded_list")]
    #[schemars(length(max = MAX_ITEMS))]
    receipts: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Settled {
    /// The receipts that came too late, so that their records may come again. All others have taken effect.
    stale: Vec<String>,
}

/// A claim as text. Its checksum covers the stream and the group, so that a mix-up finishes no other job.
fn receipt_of(session: &Session, claim: Claim) -> String {
    let Claim {
        shard,
        offset,
        attempts,
    } = claim;
    let claim = format!("{shard}.{offset}.{attempts}");
    let whole = format!("{}/{}/{claim}", session.client.name, session.group);
    format!("{claim}.{:08x}", crc32fast::hash(whole.as_bytes()))
}

fn claim_of(session: &Session, receipt: &str) -> Option<Claim> {
    let mut numbers = receipt.split('.');
    let claim = Claim {
        shard: numbers.next()?.parse().ok()?,
        offset: numbers.next()?.parse().ok()?,
        attempts: numbers.next()?.parse().ok()?,
    };
    Some(claim).filter(|claim| {
        claim.shard < session.layout.shards && receipt_of(session, *claim) == receipt
    })
}

/// The records of a poll, and the memory that they take.
type Polled = Result<(Vec<Claimed>, Share), Problem>;

struct Poll {
    limit: u32,
    wait: Duration,
    claim_time: Duration,
}

async fn claim(call: &Call<'_>) -> Polled {
    let usage = &call.gateway.usage;
    let share = usage.polls.take(1)?;
    let poll = Poll {
        limit: call.query.number(&LIMIT).unwrap_or(1),
        wait: call.query.duration(&WAIT_MS),
        claim_time: call.query.duration(&VISIBILITY_MS),
    };
    let gateway = Rc::clone(call.gateway);
    let session = Rc::clone(call.session);
    let (caller, answered) = oneshot::channel();
    // A task of its own outlives a caller that hangs up, and so can give back what it has claimed by then.
    tokio::task::spawn_local(async move {
        poll.run(&gateway, &session, caller).await;
        drop(share);
    });
    answered.await.map_err(Problem::unavailable)?
}

/// A poll for one record, for callers without a JSON parser or with binary payloads.
pub(crate) async fn next(call: Call<'_>) -> Result<Answer, Problem> {
    let Some(claimed) = claim(&call).await?.0.pop() else {
        return Ok(empty_answer(StatusCode::NO_CONTENT));
    };
    let claim = claimed.claim();
    let receipt = HeaderValue::try_from(receipt_of(call.session, claim));
    let mut answer = answer(BYTES, claimed.record.payload);
    let headers = answer.headers_mut();
    headers.insert(
        "felix-receipt",
        receipt.expect("digits and dots are valid in a header"),
    );
    headers.insert("felix-attempts", claim.attempts.into());
    headers.insert("felix-shard", claim.shard.into());
    headers.insert("felix-offset", claim.offset.into());
    Ok(answer)
}

pub(crate) async fn poll(call: Call<'_>) -> Result<Answer, Problem> {
    let (claimed, _share) = claim(&call).await?;
    let jobs = claimed.iter().map(|claimed| Job {
        receipt: receipt_of(call.session, claimed.claim()),
        attempts: claimed.attempts,
        record: RecordJson::from(&claimed.record),
    });
    Ok(json_answer(&Jobs {
        records: jobs.collect(),
    }))
}

impl Poll {
    async fn run(
        self,
        gateway: &Gateway,
        session: &Rc<Session>,
        mut caller: oneshot::Sender<Polled>,
    ) {
        let mut member = Member::new(&session.client, &session.group);
        member.claim_time = self.claim_time;
        let claimed = if self.wait.is_zero() {
            claim_now(session, member, self.limit)
                .await
                .map_err(Problem::from)
        } else {
            let give_up = async {
                tokio::select! {
                    () = tokio::time::sleep(self.wait) => {}
                    () = caller.closed() => {}
                    () = gateway.wait_for_stop() => {}
                }
            };
            claim_when_ready(
                session,
                &gateway.usage.watched_shards,
                member,
                self.limit,
                give_up,
            )
            .await
        };
        let claimed = match claimed {
            Ok(claimed) => claimed,
            Err(problem) => return drop(caller.send(Err(problem))),
        };
        let mut claims = Vec::from_iter(claimed.iter().map(Claimed::claim));
        let bytes = claimed.iter().map(|claimed| claimed.record.payload.len());
        let share = gateway.usage.buffered_bytes.take(bytes.sum());
        let has_room = share.is_ok();
        if caller.send(share.map(|share| (claimed, share))).is_ok() && has_room {
            return;
        }
        // The lowest goes last, because in an ordered group a release ends the claims of all later records.
        claims.reverse();
        if let Some(&Claim { shard, .. }) = claims.first() {
            let releases = claims.into_iter().map(|claim| (claim, Verdict::Release));
            // If this fails, the claims expire.
            let _ = Box::pin(member.settle(shard, releases.collect())).await;
        }
    }
}

/// The claims of a request's receipts by shard. They ascend, so that in an ordered group only the first nack counts.
fn claims_in(session: &Session, body: &[u8]) -> Result<BTreeMap<u32, BTreeSet<Claim>>, Problem> {
    let Receipts { receipts } = parse_json(body)?;
    let mut shards = BTreeMap::<_, BTreeSet<_>>::new();
    for (index, receipt) in receipts.iter().enumerate() {
        let foreign = || {
            Problem::invalid(format!(
                "receipts[{index}] is not from a poll of this stream and group"
            ))
        };
        let claim = claim_of(session, receipt).ok_or_else(foreign)?;
        shards.entry(claim.shard).or_default().insert(claim);
    }
    Ok(shards)
}

pub(crate) async fn settle(operation: Operation, mut call: Call<'_>) -> Result<Answer, Problem> {
    let (body, _share) = call.read_body(MAX_RECEIPTS_BYTES).await?;
    let session = call.session;
    let shards = claims_in(session, &body)?;
    let mut member = Member::new(&session.client, &session.group);
    member.claim_time = call.query.duration(&VISIBILITY_MS);
    // A request without receipts also goes to a broker, which judges its token.
    if shards.is_empty() || operation == Operation::Extend && member.claim_time.is_zero() {
        let shard = shards.keys().next().copied().unwrap_or(0);
        member.claim_time = Duration::from_millis(member.defaults(shard).await?.visibility_ms);
    }
    let verdict = match operation {
        Operation::Ack => Some(Verdict::Ack),
        Operation::Nack => Some(Verdict::Nack(call.query.duration(&DELAY_MS))),
        _ => None,
    };
    let settle_shard = async |(shard, claims): (u32, BTreeSet<Claim>)| match verdict {
        Some(verdict) => {
            let verdicts = claims.into_iter().map(|claim| (claim, verdict));
            member.settle(shard, verdicts.collect()).await
        }
        None => extend(member, claims).await,
    };
    let stale = each_shard(shards, settle_shard)
        .await
        .map_err(failure_of_settling)?;
    let stale = stale
        .into_iter()
        .flatten()
        .map(|claim| receipt_of(session, claim));
    Ok(json_answer(&Settled {
        stale: stale.collect(),
    }))
}

/// Returns the claims that had ended.
async fn extend(member: Member<'_>, claims: BTreeSet<Claim>) -> Attempt<Vec<Claim>> {
    let mut stale = Vec::new();
    for claim in claims {
        if !member.extend(claim).await? {
            stale.push(claim);
        }
    }
    Ok(stale)
}

/// An outage of one shard does not say what became of the earlier attempts, or of the other shards.
fn failure_of_settling(fault: Fault) -> Problem {
    if fault.is_transient() {
        return Problem::from(fault).outcome_unknown();
    }
    fault.into()
}
