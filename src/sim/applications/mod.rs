//! Client programs that need stronger guarantees than a plain publish: idempotent producers, holders of a lock (a cache
//! key), writers of commits, and a watcher of the cache. They do no I/O, so the simulator and the tests with real
//! brokers run the same programs, on one `quorum` stream and one `quorum` cache of one shard each.
//!
//! Every write carries a unique number, by which [`Applications::check`] finds it in the log.

mod check;
mod register;

use std::collections::VecDeque;

use bytes::Bytes;
use felix_uring_protocol::wire::client::messages::{
    CacheCondition, CacheEvent, RefusedReason, StreamRecord,
};
use felix_uring_protocol::wire::client::{Answer, Blob, Refusal, RetryClass};
use serde_json::{Value, json};

const LOCK: &str = "lock";
const STATE_KEYS: u64 = 3;
/// Batches that a producer has in flight.
const PIPELINE: usize = 3;

/// What a program does after an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// More answers are to come.
    Wait,
    /// Every request is answered; the program may send more on the same QUIC stream.
    Ask,
    /// The program wants a new connection: to the named broker, or to any if `None`.
    Leave(Option<String>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Ask {
    Batch {
        producer: usize,
        sequence: u64,
        records: u64,
    },
    /// A commit, whose `change` is a key of the stream's state and whether to delete it. Without a change it is a
    /// `publish_if`, which appends only if the log ends at `expected`.
    Append {
        change: Option<(u64, bool)>,
        expected: Option<u64>,
    },
    State {
        key: u64,
    },
    Get,
    PutIf(CacheCondition),
    DeleteIf(u64),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    /// No answer arrived, or the answer leaves open whether the operation took effect.
    Unknown,
    Refused,
    Stored(Option<u64>),
    /// The condition of a conditional write failed. Holds the log end offset for a stream, or the key's version for a
    /// cache.
    Unmet(Option<u64>),
    /// The first field is `(number of the writing operation, version)` of the value, if the key was found. The second,
    /// only for `Ask::State`, is the offset of the stream's last commit.
    Read(Option<(usize, u64)>, Option<u64>),
}

#[derive(Debug, Clone)]
struct Operation {
    ask: Ask,
    outcome: Outcome,
    /// When the request was sent, in logical time, which advances with every request and answer.
    began: u64,
    ended: u64,
}

#[derive(Debug, Default)]
struct Program {
    /// Operations without an answer. A producer keeps them until they are acknowledged.
    open: VecDeque<usize>,
    /// The offset or version for the program's next conditional write. For the watcher, the offset to resume from.
    known: Option<u64>,
    steps: u64,
}

/// An event that the watcher received.
#[derive(Debug)]
enum Watched {
    Resnapshot,
    Change(CacheEvent),
}

/// The programs, numbered from 0 to [`Self::PROGRAMS`], and their history.
#[derive(Debug, Default)]
pub struct Applications {
    programs: [Program; Self::PROGRAMS],
    history: Vec<Operation>,
    watched: Vec<Watched>,
    clock: u64,
    /// Bytes added to each cached value, so that the cache's log grows enough to be compacted.
    padding: usize,
    is_ending: bool,
    /// Whether retention or checkpoints are on, so that the log has copy records, whose offsets readers do not see.
    pub(super) has_copies: bool,
    /// Whether some of those offsets hold trim records, which fail a conditional write.
    pub(super) has_trims: bool,
    faults: Vec<String>,
}

fn record(operation: usize, place: u64) -> Blob {
    Blob(Bytes::copy_from_slice(
        &((operation as u64) << 8 | place).to_be_bytes(),
    ))
}

fn operation_of(record: &[u8]) -> Option<(usize, u64)> {
    let number = u64::from_be_bytes(*record.first_chunk()?);
    Some(((number >> 8) as usize, number & 0xFF))
}

impl Applications {
    pub const PROGRAMS: usize = 8;
    /// The number of the watcher, the only program that also reads a second QUIC stream, which carries its events.
    pub(crate) const WATCHER: usize = 7;

    pub fn new(padding: usize) -> Self {
        Self {
            padding,
            ..Self::default()
        }
    }

    /// Stops the programs from starting new operations.
    pub fn end(&mut self) {
        self.is_ending = true;
    }

    /// Whether every batch is acknowledged, and the watcher has seen every acknowledged put.
    pub fn is_settled(&self) -> bool {
        let put = |it: &Operation| match (&it.ask, &it.outcome) {
            (Ask::PutIf(_), Outcome::Stored(version)) => Some(version.unwrap_or(0) + 1),
            _ => None,
        };
        let has_seen_all =
            self.programs[Self::WATCHER].known >= self.history.iter().filter_map(put).max();
        has_seen_all && self.programs.iter().all(|it| it.open.is_empty())
    }

    /// The program's next requests; the caller adds tenant, namespace and name. The lock holders and the watcher
    /// address the cache, and the other programs the stream.
    pub fn requests(&mut self, number: usize) -> Vec<Value> {
        if number == Self::WATCHER {
            let from = self.programs[number].known.unwrap_or(0);
            return vec![json!({"type": "cache_watch", "prefix": "", "from_offset": from})];
        }
        let wanted = match number {
            _ if self.is_ending => 0,
            0 | 1 => PIPELINE,
            _ => 1,
        };
        while self.programs[number].open.len() < wanted {
            let ask = self.programs[number].next_request(number);
            self.programs[number].open.push_back(self.history.len());
            self.clock += 1;
            let (outcome, began, ended) = (Outcome::Unknown, self.clock, u64::MAX);
            self.history.push(Operation {
                ask,
                outcome,
                began,
                ended,
            });
        }
        self.programs[number]
            .open
            .iter()
            .map(|id| self.request(*id))
            .collect()
    }

    fn request(&self, id: usize) -> Value {
        let (own, key) = (record(id, 0), |key: &u64| format!("k{key}"));
        let mut request = match &self.history[id].ask {
            Ask::Batch {
                producer,
                sequence,
                records,
            } => {
                let payloads: Vec<_> = (0..*records).map(|place| record(id, place)).collect();
                json!({"type": "publish_idempotent", "producer_id": producer, "sequence": sequence, "payloads": payloads})
            }
            Ask::Append {
                change: None,
                expected,
            } => {
                json!({"type": "publish_if", "payloads": [own], "expected_offset": expected})
            }
            Ask::Append {
                change: Some((changed, is_delete)),
                expected,
            } => {
                let op = if *is_delete { "delete" } else { "put" };
                let changes = [json!({"op": op, "key": key(changed), "value": own})];
                json!({"type": "commit", "entity_key": "", "event": own, "changes": changes, "expected_offset": expected})
            }
            Ask::State { key: read } => {
                json!({"type": "state_get", "entity_key": "", "key": key(read)})
            }
            Ask::Get => json!({"type": "cache_get", "key": LOCK}),
            Ask::PutIf(condition) => {
                let value = Blob([&own.0[..], &vec![0; self.padding]].concat().into());
                json!({"type": "cache_put_if", "key": LOCK, "value": value, "condition": condition})
            }
            Ask::DeleteIf(version) => {
                json!({"type": "cache_delete_if", "key": LOCK, "version": version})
            }
        };
        request["request_id"] = id.into();
        request
    }

    /// Handles a program's lost connection or timeout. Only the producers (0 and 1) keep their requests to resend.
    pub fn on_lost(&mut self, number: usize) {
        if number > 1 {
            self.programs[number].open.clear();
        }
    }

    pub fn on_answer(&mut self, number: usize, answer: Answer) -> Next {
        let leader = match &answer {
            Answer::NotLeader(it) => Some(it.node_id.clone()),
            Answer::ShardMoved(it) => it.node_id.clone(),
            Answer::PublishRefused(it) => match &it.reason {
                RefusedReason::NotLeader { node_id, .. } => Some(node_id.clone()),
                _ => None,
            },
            _ => None,
        };
        if number == Self::WATCHER {
            return self.on_watched(answer).unwrap_or(Next::Leave(leader));
        }
        let Some(&id) = self.programs[number].open.front() else {
            self.faults.push(format!("{answer:?} answers nothing"));
            return Next::Leave(None);
        };
        let outcome = self.outcome(id, answer);
        let (program, operation) = (&mut self.programs[number], &mut self.history[id]);
        let has_failed = matches!(outcome, Outcome::Unknown | Outcome::Refused);
        if has_failed && number <= 1 {
            return Next::Leave(leader);
        }
        program.open.pop_front();
        program.learn(&operation.ask, &outcome);
        self.clock += 1;
        if outcome != Outcome::Unknown {
            (operation.outcome, operation.ended) = (outcome, self.clock);
        }
        match (has_failed, program.open.is_empty()) {
            (true, _) => Next::Leave(leader),
            (false, true) => Next::Ask,
            (false, false) => Next::Wait,
        }
    }

    fn outcome(&mut self, id: usize, answer: Answer) -> Outcome {
        let failed = |refusal: Refusal| match refusal.class() {
            Some(RetryClass::OutcomeUnknown) => Ok(Outcome::Unknown),
            Some(RetryClass::Fatal) | None => Err(format!("{refusal:?}")),
            Some(_) => Ok(Outcome::Refused),
        };
        let read = |value: Option<Blob>, version: Option<u64>| {
            value
                .and_then(|it| operation_of(&it.0))
                .map(|(id, _)| (id, version.unwrap_or(u64::MAX)))
        };
        let outcome = match answer {
            Answer::PublishOk(it) if it.request_id == id as u64 => Ok(Outcome::Stored(it.offset)),
            Answer::CommitOk(it) => Ok(Outcome::Stored(Some(it.offset))),
            Answer::CacheConditionResult(it) if it.applied => Ok(Outcome::Stored(it.version)),
            Answer::CacheConditionResult(it) => Ok(Outcome::Unmet(it.version)),
            Answer::CacheValue(it) => Ok(Outcome::Read(read(it.value, it.version), None)),
            Answer::StateValue(it) => Ok(Outcome::Read(read(it.value, it.version), it.as_of)),
            Answer::NotLeader(_) => Ok(Outcome::Refused),
            Answer::PublishRefused(it) => match it.reason {
                RefusedReason::NotLeader { .. } => Ok(Outcome::Refused),
                RefusedReason::OffsetMismatch { tail } => Ok(Outcome::Unmet(Some(tail))),
                reason => Err(format!("{reason:?}")),
            },
            Answer::ErrorAnswer(it) => failed(it.into()),
            Answer::PublishErrorAnswer(it) => failed(it.refusal()),
            other => Err(format!("{other:?}")),
        };
        outcome.unwrap_or_else(|answer| {
            self.faults.push(format!(
                "{id}, {:?}, is answered {answer}",
                self.history[id]
            ));
            Outcome::Unknown
        })
    }

    fn on_watched(&mut self, answer: Answer) -> Option<Next> {
        let next = &mut self.programs[Self::WATCHER].known;
        match answer {
            Answer::EventStreamHello(_) => {}
            Answer::CacheWatchStarted(it) if it.resnapshot => {
                self.watched.push(Watched::Resnapshot)
            }
            Answer::CacheWatchStarted(_) => {}
            Answer::CacheEvent(it) => {
                *next = Some(it.offset + 1);
                self.watched.push(Watched::Change(it));
            }
            Answer::SubscribeCursorError(it) => {
                self.faults
                    .push(format!("the watcher cannot resume: {it:?}"));
                return None;
            }
            _ => return None,
        }
        Some(Next::Wait)
    }

    /// Checks the history against the stream's records. Without `has_leases` a deposed leader may answer reads, so
    /// reads may be stale. Returns named counts of rare events, to show what the run covered.
    pub fn check(
        &self,
        log: &[StreamRecord],
        has_leases: bool,
    ) -> Result<[(&'static str, u64); 5], String> {
        if let Some(fault) = self.faults.first() {
            return Err(fault.clone());
        }
        let split = check::stream(
            &self.history,
            log,
            has_leases,
            self.has_copies,
            self.has_trims,
        )?;
        register::check(&self.history, has_leases)?;
        check::watched(&self.history, &self.watched)?;
        let outcomes = || self.history.iter().map(|it| &it.outcome);
        let stored = outcomes().filter(|it| matches!(it, Outcome::Stored(_)));
        let unmet = outcomes().filter(|it| matches!(it, Outcome::Unmet(_)));
        let unknown = outcomes().filter(|it| **it == Outcome::Unknown);
        let resnapshots = self
            .watched
            .iter()
            .filter(|it| matches!(it, Watched::Resnapshot));
        Ok([
            ("writes_stored", stored.count() as u64),
            ("conditions_unmet", unmet.count() as u64),
            ("outcomes_unknown", unknown.count() as u64),
            ("batches_in_two_pieces", split),
            ("resnapshots", resnapshots.count() as u64),
        ])
    }
}

impl Program {
    fn next_request(&mut self, number: usize) -> Ask {
        self.steps += 1;
        let (step, key) = (self.steps + number as u64, self.steps / 4 % STATE_KEYS);
        let expected = Some(self.known.unwrap_or(0));
        match (number, step % 4, self.known) {
            (0 | 1, ..) => Ask::Batch {
                producer: number,
                sequence: self.steps - 1,
                records: 1 + step % 5,
            },
            (2 | 3, 0, _) => Ask::State { key },
            (2 | 3, 1, _) => Ask::Append {
                change: Some((key, step % 5 == 0)),
                expected: None,
            },
            (2 | 3, 2, _) => Ask::Append {
                change: Some((key, false)),
                expected,
            },
            (2 | 3, ..) => Ask::Append {
                change: None,
                expected,
            },
            (_, 0, _) => Ask::Get,
            (_, _, None) => Ask::PutIf(CacheCondition::Absent),
            (_, 1, Some(version)) if step % 3 == 0 => Ask::DeleteIf(version),
            (_, _, Some(version)) => Ask::PutIf(CacheCondition::Version(version)),
        }
    }

    fn learn(&mut self, ask: &Ask, outcome: &Outcome) {
        self.known = match (ask, outcome) {
            (Ask::Append { .. }, Outcome::Stored(offset)) => offset.map(|it| it + 1),
            (Ask::Append { .. }, Outcome::Unmet(tail)) => *tail,
            (Ask::PutIf(_) | Ask::DeleteIf(_), Outcome::Stored(version)) => *version,
            (Ask::Get, Outcome::Read(found, _)) => found.map(|(_, version)| version),
            _ => self.known,
        };
    }
}
