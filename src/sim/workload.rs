//! Generates the simulated clients' publishes and cache operations. A record contains the id of its request, so that
//! a checker can identify it in any log, unless the run repeats payloads (`habits`).

use std::num::NonZeroU64;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use felix_uring_catalog::auth::{MintRequest, SigningKey, mint};
use felix_uring_machines::cache::{CacheRequest, Operation};
use felix_uring_machines::forward::ForwardOp;
use felix_uring_machines::stream::COMMIT_VERSION;
use felix_uring_protocol::wire::internal::Payloads;

use super::catalog::{Shard, TENANTS};
use super::core::Work;
use super::env::{Env, Fault};
use super::random::Choices;

/// The number of cache keys. Small, so that operations often touch the same key.
const KEYS: u64 = 4;

pub(super) fn signing_key() -> SigningKey {
    SigningKey::from_secret([1; 32]).expect("any 32 bytes are a key")
}

/// The subject whose tokens a run may revoke.
pub(super) const REVOCABLE: &str = "former";

/// Whose token a client presents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// Its permissions are for another namespace.
    Stranger,
    Allowed,
    /// Allowed, until the run revokes its tokens.
    Revocable,
    /// Another allowed publisher, so that runs have several credentials.
    Second,
}

/// A valid token of the first tenant, for the simulated namespace or for another one.
pub(super) fn token(is_allowed: bool) -> &'static str {
    let subject = [Subject::Stranger, Subject::Allowed][usize::from(is_allowed)];
    token_of(0, subject)
}

/// A token of the tenant with this index in `TENANTS`.
pub(super) fn token_of(tenant: usize, subject: Subject) -> &'static str {
    static TOKENS: LazyLock<[[String; 4]; TENANTS.len()]> = LazyLock::new(|| {
        let subjects = [
            ("sim", "other"),
            ("sim", "ns"),
            (REVOCABLE, "ns"),
            ("two", "ns"),
        ];
        TENANTS.map(|tenant| subjects.map(|(sub, namespace)| mint_for(tenant, sub, namespace)))
    });
    &TOKENS[tenant][subject as usize]
}

pub(super) fn mint_for(tenant: &str, sub: &str, namespace: &str) -> String {
    let actions = "stream.publish:stream stream.subscribe:stream stream.trim:stream group.manage:stream cache.read:cache cache.write:cache";
    let perms = actions
        .split(' ')
        .map(|it| format!("{it}:{tenant}/{namespace}/*"));
    mint_with(tenant, sub, perms.collect())
}

pub(super) fn mint_with(tenant: &str, sub: &str, perms: Vec<String>) -> String {
    let request = MintRequest {
        tenant: tenant.into(),
        sub: sub.into(),
        iat: 0,
        exp: u32::MAX.into(),
        nbf: None,
        kid: Some("k".into()),
        perms,
    };
    mint(&request, &signing_key()).expect("valid permissions")
}

/// One request of one client.
#[derive(Debug)]
pub(crate) struct Request {
    pub id: u64,
    pub shard: usize,
    pub work: Work,
    pub has_good_credential: bool,
}

impl Request {
    pub(crate) fn forward_op(&self) -> ForwardOp {
        match &self.work {
            Work::Publish(_) => ForwardOp::Publish,
            Work::Cache(request) => request.forward_op(),
        }
    }
}

/// The header of a workload record: its request, its index in the batch, and the shard that it was sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordMark {
    pub request: u64,
    pub place: u16,
    pub shard: u16,
}

const MARK_BYTES: usize = 12;

impl RecordMark {
    /// Parses the header. `None` if the record has none: an empty value, a short record or a client's commit.
    pub(crate) fn read(record: &[u8]) -> Option<Self> {
        if record.first() == Some(&COMMIT_VERSION) {
            return None;
        }
        let (request, rest) = record.split_first_chunk::<8>()?;
        let (place, rest) = rest.split_first_chunk::<2>()?;
        let (shard, _) = rest.split_first_chunk::<2>()?;
        (*request != NO_REQUEST).then(|| Self {
            request: u64::from_be_bytes(*request),
            place: u16::from_be_bytes(*place),
            shard: u16::from_be_bytes(*shard),
        })
    }
}

/// Begins a record that has no [`RecordMark`].
const NO_REQUEST: [u8; 8] = [0xff; 8];

/// A record of `bytes` that the checkers of single requests pass over. `id` makes it unique.
pub(crate) fn unmarked_record(id: u64, bytes: usize) -> Bytes {
    let mut record = [NO_REQUEST, id.to_be_bytes()].concat();
    record.resize(bytes, 0);
    record.into()
}

pub(crate) fn is_unmarked(record: &[u8]) -> bool {
    record.starts_with(&NO_REQUEST)
}

/// A record that consists of a [`RecordMark`] and `fill` further bytes.
pub(super) fn record(request: u64, place: u64, shard: usize, fill: u64) -> Bytes {
    let mut out = request.to_be_bytes().to_vec();
    out.extend((place as u16).to_be_bytes());
    out.extend((shard as u16).to_be_bytes());
    out.resize(MARK_BYTES + fill as usize, request as u8);
    Bytes::from(out)
}

/// The delta of a counter add. It is unique, so that the record in the log identifies its request.
pub(crate) fn delta_of(id: u64) -> i64 {
    id as i64 + 1
}

impl Env {
    /// Generates request number `id`: a random publish or cache operation on a random shard.
    pub(crate) fn next_request(&mut self, id: u64) -> Arc<Request> {
        let drawn = self.random.workload.index(self.catalog.shards.len());
        let shard = self.preferred_shard(drawn);
        self.request_to(id, shard)
    }

    pub(super) fn request_to(&mut self, id: u64, shard: usize) -> Arc<Request> {
        let is_cache = self.catalog.shards[shard].is_cache();
        let choices = &mut self.random.workload;
        let work = match is_cache {
            true => Work::Cache(cache_request(choices, id, shard)),
            false => Work::Publish(batch(choices, id, shard)),
        };
        let is_bad = choices.chance(self.plan.bad_credential_per_mille);
        if is_bad {
            self.count_fault(Fault::BadCredential);
        }
        Arc::new(Request {
            id,
            shard,
            work: self.with_habits(work),
            has_good_credential: !is_bad,
        })
    }

    /// Reports the end of a request to the checkers.
    pub(super) fn end_request(&mut self, request: &Request, ended: super::check::Ended) {
        if ended == super::check::Ended::Indeterminate {
            self.maybe_resend(request);
        }
        self.judge.on_end(request.id, self.now_us, ended);
        self.judge
            .note_promise(&self.catalog, request.id, self.now_us);
        self.judge
            .check_answer(request.id, self.catalog.needs_majority(request.shard));
    }

    /// Returns the randomly chosen shard `drawn`, or, 60 % of the time if `plan.prefers_cache` is set, the first cache
    /// shard.
    pub(crate) fn preferred_shard(&mut self, drawn: usize) -> usize {
        let cache = self.catalog.shards.iter().position(Shard::is_cache);
        let preferred = cache.filter(|_| self.plan.prefers_cache && self.random.upkeep.chance(600));
        preferred.unwrap_or(drawn)
    }

    /// One write for each log that clients write directly (stream, cache, counters), with ids from `id` on.
    pub(crate) fn last_requests(&mut self, id: u64, shard: usize) -> Vec<Arc<Request>> {
        let value = record(id, 0, shard, 0);
        let on_last = |operation| {
            let key = "last".into();
            Work::Cache(CacheRequest { key, operation })
        };
        let (ttl_ms, delta) = (None, delta_of(id + 1));
        let works = match self.catalog.shards[shard].is_cache() {
            false => vec![Work::Publish(
                Payloads::from_slices([value]).expect("one short record fits"),
            )],
            true => vec![
                on_last(Operation::Put { value, ttl_ms }),
                on_last(Operation::CounterAdd { delta }),
            ],
        };
        let numbered = works.into_iter().zip(id..);
        numbered
            .map(|(work, id)| {
                Arc::new(Request {
                    id,
                    shard,
                    work,
                    has_good_credential: true,
                })
            })
            .collect()
    }
}

fn batch(choices: &mut Choices, id: u64, shard: usize) -> Payloads {
    let records = match choices.chance(20) {
        true => 0,
        false => choices.between(1, 4),
    };
    let records = Vec::from_iter((0..records).map(|place| record(id, place, shard, id % 7)));
    Payloads::from_slices(records).expect("a few short records fit a frame")
}

fn cache_request(choices: &mut Choices, id: u64, shard: usize) -> CacheRequest {
    let key: Arc<str> =
        Arc::from(format!("k{}", choices.below(KEYS).min(choices.below(KEYS))).as_str());
    let operation = match choices.below(11) {
        0..=2 => {
            let value = match choices.chance(100) {
                true => Bytes::new(),
                false => record(id, 0, shard, 0),
            };
            let ttl_ms = match choices.chance(500) {
                true => NonZeroU64::new(1 << choices.below(12)),
                false => None,
            };
            Operation::Put { value, ttl_ms }
        }
        3 | 4 => Operation::Get,
        5 => Operation::Delete,
        6..=9 => Operation::CounterAdd {
            delta: delta_of(id),
        },
        _ => Operation::CounterGet,
    };
    CacheRequest { key, operation }
}
