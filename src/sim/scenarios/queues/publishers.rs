//! The queue's publishers, and the check of the backlog limit by their answers (I116).

use std::ops::Range;

use bytes::Bytes;
use felix_uring_protocol::wire::client::ack::PublishOutcome;
use felix_uring_protocol::wire::client::blob::Blob;
use felix_uring_protocol::wire::client::{Answer, ToClient};
use felix_uring_protocol::wire::internal::Payloads;
use serde_json::json;

use super::{Run, STREAM, group_at};
use crate::check::groups::first_unfinished_on_disk;
use crate::consumers::GROUPS;
use crate::core::stream_of;
use crate::env::CoreAt;
use crate::random::Choices;
use crate::workload::unmarked_record;

/// What the manual counts for a record beside its payload.
const OVERHEAD_BYTES: u64 = 16;
const PATIENCE_US: u64 = 3_000_000;

pub(super) struct Publishers {
    /// How often each publisher sends in a step.
    pub per_mille: u64,
    record_bytes: usize,
    records_made: u64,
    all: [Publisher; 2],
}

#[derive(Default)]
struct Publisher {
    /// The id of an idempotent producer, which sends each batch until it is stored, and sometimes once more.
    producer: Option<u64>,
    batches_made: u64,
    batch: Vec<Bytes>,
    /// The batch's first offset, once that has been acknowledged.
    stored_at: Option<u64>,
    /// An earlier attempt has an unknown outcome.
    may_be_stored: bool,
    flight: Option<Flight>,
}

struct Flight {
    connection: (CoreAt, u32),
    sent_us: u64,
    backlog: Option<Backlog>,
}

/// Where the backlog begins at a leader that has the newest settings.
#[derive(Debug, Clone, Copy)]
struct Backlog {
    /// [`Run::changes`] and the shard's generation. Two views tell of the time between them only if these are equal.
    epoch: (u64, u64),
    limit: u64,
    /// The first record that a named group has not finished, by the leader's disk and its answers.
    earliest: u64,
    /// The first job that a named group is certainly owed.
    latest: Option<u64>,
}

enum Told {
    Stored(u64),
    Full,
    Other,
}

impl Told {
    fn of(frame: &ToClient) -> Self {
        let refusal = match frame {
            ToClient::Ack(ack) => match &ack.outcome {
                PublishOutcome::Accepted { offset } => {
                    return offset.map_or(Self::Other, Self::Stored);
                }
                PublishOutcome::Failed(refusal) => &refusal.message,
            },
            ToClient::Answer(Answer::PublishOk(ok)) => {
                return ok.offset.map_or(Self::Other, Self::Stored);
            }
            ToClient::Answer(Answer::PublishErrorAnswer(error)) => &error.message,
            ToClient::Answer(Answer::ErrorAnswer(error)) => &error.message,
            _ => return Self::Other,
        };
        if refusal.contains("max-backlog-bytes") {
            Self::Full
        } else {
            Self::Other
        }
    }
}

fn counted_bytes<'a>(records: impl IntoIterator<Item = &'a Bytes>) -> u64 {
    let counted = |record: &Bytes| record.len() as u64 + OVERHEAD_BYTES;
    records.into_iter().map(counted).sum()
}

impl Publishers {
    pub(super) fn new() -> Self {
        Self {
            per_mille: 0,
            record_bytes: 0,
            records_made: 0,
            all: [None, Some(1)].map(|producer| Publisher {
                producer,
                ..Publisher::default()
            }),
        }
    }

    /// Long stretches of large records between small ones defeat an estimate by the mean.
    pub(super) fn draw_pace(&mut self, choices: &mut Choices) {
        self.per_mille = *choices.pick(&[30, 150, 400]);
        self.record_bytes = *choices.pick(&[16, 16, 250]);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.all.iter().all(|publisher| publisher.flight.is_none())
    }

    fn choose_batch(&mut self, number: usize, choices: &mut Choices) {
        let publisher = &mut self.all[number];
        let is_resend = publisher.producer.is_some()
            && !publisher.batch.is_empty()
            && (publisher.stored_at.is_none() || choices.chance(300));
        if is_resend {
            return;
        }
        let ids = self.records_made..self.records_made + choices.between(1, 2);
        self.records_made = ids.end;
        publisher.batch = Vec::from_iter(ids.map(|id| unmarked_record(id, self.record_bytes)));
        publisher.batches_made += 1;
        publisher.stored_at = None;
        publisher.may_be_stored = false;
    }
}

impl Run<'_> {
    pub(super) fn send_publishes(&mut self) {
        for number in 0..self.publishers.all.len() {
            let publisher = &mut self.publishers.all[number];
            let now_us = self.world.env.now_us;
            let is_overdue = |flight: &mut Flight| now_us > flight.sent_us + PATIENCE_US;
            if let Some(flight) = publisher.flight.take_if(is_overdue) {
                publisher.may_be_stored = true;
                self.world.disconnect(Some(flight.connection));
            }
            if publisher.flight.is_none() && self.choices.chance(self.publishers.per_mille) {
                self.send_publish(number);
            }
        }
    }

    fn send_publish(&mut self, number: usize) {
        let leader = self.world.leader(STREAM);
        let Some(connection @ (_, conn)) = self.world.connect(leader) else {
            return;
        };
        self.publishers.choose_batch(number, &mut self.choices);
        let flight = Flight {
            connection,
            sent_us: self.world.env.now_us,
            backlog: self.backlog_at(leader),
        };
        let publisher = &mut self.publishers.all[number];
        publisher.flight = Some(flight);
        let core = &mut self.world.nodes[leader][0];
        if let Some(producer) = publisher.producer {
            let request = json!({
                "type": "publish_idempotent", "shard": 0, "request_id": 0,
                "producer_id": producer, "sequence": publisher.batches_made - 1,
                "payloads": Vec::from_iter(publisher.batch.iter().cloned().map(Blob)),
            });
            core.send_json(&mut self.world.env, conn, STREAM, request);
        } else {
            let payloads = Payloads::from_slices(&publisher.batch).expect("short records fit");
            core.send_publish(&mut self.world.env, conn, STREAM, 0, payloads);
        }
    }

    pub(super) fn hear_publish(&mut self, conn: u32, frame: &ToClient) {
        let mut publishers = self.publishers.all.iter_mut().enumerate();
        let Some((number, flight)) = publishers.find_map(|(number, publisher)| {
            let flight = publisher
                .flight
                .take_if(|flight| flight.connection.1 == conn);
            Some((number, flight?))
        }) else {
            return;
        };
        self.world.disconnect(Some(flight.connection));
        let told = Told::of(frame);
        self.check_resend(number, &told);
        let node = flight.connection.0.node;
        let backlog = self.backlog_throughout(&flight);
        let may_be_stored = self.publishers.all[number].may_be_stored;
        match (&told, backlog) {
            (Told::Stored(first), Some(backlog)) if !may_be_stored => {
                self.check_accepted(node, backlog, *first);
            }
            (Told::Full, Some(backlog)) => self.check_refused(node, backlog),
            _ => {}
        }
        let publisher = &mut self.publishers.all[number];
        publisher.may_be_stored |= !matches!(told, Told::Full);
        if let Told::Stored(first) = told {
            publisher.stored_at = Some(first);
            let offsets = first..first + publisher.batch.len() as u64;
            self.ledger.on_published(offsets);
        }
    }

    fn backlog_at(&self, node: usize) -> Option<Backlog> {
        let current = self.world.env.catalog.current(STREAM);
        if current.leader != node || !self.is_informed(node) || self.may_be_rewinding {
            return None;
        }
        let named = (0..GROUPS.len()).filter(|group| self.is_named(*group));
        let on_disk = |group| first_unfinished_on_disk(group_at(group), self.journal(node));
        let earliest = named.clone().map(on_disk).min()?;
        Some(Backlog {
            epoch: (self.changes, current.generation),
            limit: self.settings.max_backlog_bytes?,
            earliest: earliest.min(self.workers.lowest_in_flight()),
            latest: named.filter_map(|group| self.first_owed(group)).min(),
        })
    }

    /// The bounds that have held since the publish was sent.
    fn backlog_throughout(&self, flight: &Flight) -> Option<Backlog> {
        let before = flight.backlog?;
        let after = self.backlog_at(flight.connection.0.node)?;
        (before.epoch == after.epoch).then(|| Backlog {
            earliest: before.earliest.min(after.earliest),
            latest: before.latest.zip(after.latest).map(|(a, b)| a.max(b)),
            ..after
        })
    }

    /// `None` if the broker has trimmed some of the records.
    fn bytes_of(&self, node: usize, offsets: Range<u64>) -> Option<u64> {
        let log = self.journal(node).seen(stream_of(STREAM));
        let records: Option<Vec<_>> = offsets.map(|offset| log.record(offset)).collect();
        records.map(counted_bytes)
    }

    fn check_resend(&mut self, number: usize, told: &Told) {
        let Some(stored_at) = self.publishers.all[number].stored_at else {
            return;
        };
        let judge = &mut self.world.env.judge;
        judge.count("resends_to_queues", 1);
        match told {
            Told::Full => judge.fail(116, format!("the resend of offset {stored_at} is refused")),
            Told::Stored(first) if *first != stored_at => {
                judge.fail(64, format!("a batch is stored at {stored_at} and {first}"));
            }
            Told::Stored(_) | Told::Other => {}
        }
    }

    fn check_accepted(&mut self, node: usize, backlog: Backlog, first: u64) {
        let Some(bytes) = backlog
            .latest
            .and_then(|from| self.bytes_of(node, from..first))
        else {
            return;
        };
        let batches = self.publishers.all.iter().map(|publisher| &publisher.batch);
        if bytes > backlog.limit + counted_bytes(batches.flatten()) {
            let seen = format!("n{node} takes offset {first} after {bytes} bytes: {backlog:?}");
            self.world.env.judge.fail(116, seen);
        }
    }

    fn check_refused(&mut self, node: usize, backlog: Backlog) {
        let tail = self.journal(node).seen(stream_of(STREAM)).tail();
        let Some(bytes) = self.bytes_of(node, backlog.earliest..tail) else {
            return;
        };
        let judge = &mut self.world.env.judge;
        judge.count("checked_backlog_refusals", 1);
        if bytes < backlog.limit * 9 / 10 {
            let seen = format!("n{node} refuses a publish at {bytes} bytes: {backlog:?}");
            judge.fail(116, seen);
        }
    }
}
