//! Clients for scenarios about load. Each has a connection, keeps a number of requests in flight, and times them.
//!
//! Their records name no request, so the checkers of single requests, whose work grows with the square
//! of the requests, pass them over. Those of logs and replicas apply.

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_uring_protocol::wire::client::ack::PublishOutcome;
use felix_uring_protocol::wire::client::blob::Blob;
use felix_uring_protocol::wire::client::{Answer, Refusal, RetryClass, ToClient};
use felix_uring_protocol::wire::internal::Payloads;
use serde_json::json;

use crate::workload::{Subject, unmarked_record};
use crate::world::World;

/// The keys that puts and gets go round.
const KEYS: u64 = 4;
/// How long the published clients wait for an answer.
const CLIENT_TIMEOUT_US: u64 = 30_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ask {
    Publish,
    Put,
    Get,
    /// From the stream's start. Each event counts as served.
    Subscribe,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tally {
    pub served: u64,
    /// The bytes of the frames of the publishes among them.
    pub served_bytes: u64,
    /// Failures of any kind, and those of them whose outcome is unknown.
    pub refused: u64,
    pub unknown: u64,
    /// The longest wait for an answer, also for one that has not come yet.
    pub longest_us: u64,
}

struct Client {
    node: usize,
    conn: u32,
    shard: usize,
    ask: Ask,
    window: usize,
    /// The least time between two requests.
    gap_us: u64,
    next_us: u64,
    /// By request id: when it was sent, and the size of a publish's frame.
    pending: BTreeMap<u64, (u64, u64)>,
    /// So many of `pending` have got an error, which names no request.
    unnamed_errors: usize,
    /// The request id and offset of each publish, in the order of their acknowledgements.
    stored: Vec<(u64, u64)>,
    tally: Tally,
}

pub(super) struct Traffic<'a> {
    pub world: &'a mut World,
    /// Whose token further clients use.
    pub subject: Subject,
    /// The size of records and values, if they are to be longer than a few bytes.
    pub record_bytes: Option<usize>,
    /// The records of each publish.
    pub batch_records: usize,
    clients: Vec<Client>,
    requests: u64,
}

impl<'a> Traffic<'a> {
    pub(super) fn new(world: &'a mut World) -> Self {
        Self {
            world,
            subject: Subject::Allowed,
            record_bytes: None,
            batch_records: 1,
            clients: Vec::new(),
            requests: 0,
        }
    }

    /// Adds a client of broker `node` that keeps `window` requests in flight. Returns its number.
    pub(super) fn add(&mut self, node: usize, shard: usize, ask: Ask, window: usize) -> usize {
        let conn = self.world.new_connection();
        self.world.subscribers.scripted.push(conn);
        self.world.nodes[node][0].authenticate(conn, 0, shard, self.subject);
        self.clients.push(Client {
            node,
            conn,
            shard,
            ask,
            window,
            gap_us: 0,
            next_us: 0,
            pending: BTreeMap::new(),
            unnamed_errors: 0,
            stored: Vec::new(),
            tally: Tally::default(),
        });
        self.clients.len() - 1
    }

    /// Adds a client that sends one request at a time, at least `gap_us` apart.
    pub(super) fn add_paced(&mut self, node: usize, shard: usize, ask: Ask, gap_us: u64) -> usize {
        let number = self.add(node, shard, ask, 1);
        self.clients[number].gap_us = gap_us;
        number
    }

    /// Makes a client send at most `per_s` requests a second.
    pub(super) fn set_rate(&mut self, client: usize, per_s: f64) {
        self.clients[client].gap_us = (1e6 / per_s) as u64;
    }

    /// Makes a client send no further requests.
    pub(super) fn pause(&mut self, client: usize) {
        self.clients[client].window = 0;
    }

    /// The request id and offset of each publish of the client that was acknowledged.
    pub(super) fn acknowledged(&self, client: usize) -> &[(u64, u64)] {
        &self.clients[client].stored
    }

    /// Ends the requests of all clients so far, and waits for their answers.
    pub(super) fn finish(&mut self) {
        for client in &mut self.clients {
            client.window = 0;
        }
        let deadline_us = self.world.env.now_us + CLIENT_TIMEOUT_US;
        while self
            .clients
            .iter()
            .any(|client| client.pending.len() > client.unnamed_errors)
        {
            assert!(
                self.world.env.now_us < deadline_us,
                "I40: a request gets no answer"
            );
            self.run(100);
        }
    }

    pub(super) fn run(&mut self, ms: u64) {
        let end_us = self.world.env.now_us + ms * 1000;
        while self.world.env.now_us < end_us {
            (0..self.clients.len()).for_each(|number| self.send(number));
            self.world.within(1, World::has_unclaimed_frames);
            for (conn, frame) in self.world.take_unclaimed_frames() {
                let client = self.clients.iter_mut().find(|it| it.conn == conn);
                client.expect("ours").on_frame(frame, self.world.env.now_us);
            }
        }
    }

    /// Adds a figure to the run's report, which keeps the highest of each name.
    pub(super) fn note(&mut self, name: &'static str, value: u64) {
        let more = value.saturating_sub(self.world.counted(name));
        self.world.env.judge.count(name, more);
    }

    /// Forgets the answers so far.
    pub(super) fn reset(&mut self) {
        for client in &mut self.clients {
            client.tally = Tally::default();
        }
    }

    pub(super) fn tally(&self, clients: &[usize]) -> Tally {
        let mut sum = Tally::default();
        for client in clients.iter().map(|number| &self.clients[*number]) {
            let oldest = client.pending.values().next();
            let waited_us = oldest.map_or(0, |it| self.world.env.now_us - it.0);
            sum.served += client.tally.served;
            sum.served_bytes += client.tally.served_bytes;
            sum.refused += client.tally.refused;
            sum.unknown += client.tally.unknown;
            sum.longest_us = sum.longest_us.max(client.tally.longest_us).max(waited_us);
        }
        sum
    }

    fn send(&mut self, number: usize) {
        let (client, env) = (&mut self.clients[number], &mut self.world.env);
        let core = &mut self.world.nodes[client.node][0];
        while client.pending.len() < client.window && client.next_us <= env.now_us {
            self.requests += 1;
            let (id, conn, shard) = (self.requests, client.conn, client.shard);
            let value = match self.record_bytes {
                Some(bytes) => unmarked_record(id, bytes),
                None => Bytes::from(id.to_string()),
            };
            let key = format!("k{}", client.tally.served % KEYS);
            let mut frame_bytes = 0;
            let mut json = |request| core.send_json(env, conn, shard, request);
            match client.ask {
                Ask::Put => json(
                    json!({"type": "cache_put", "key": key, "value": Blob(value), "request_id": id}),
                ),
                Ask::Get => json(json!({"type": "cache_get", "key": key, "request_id": id})),
                Ask::Subscribe => json(json!({"type": "subscribe", "start": "earliest"})),
                Ask::Publish => {
                    let payloads =
                        Payloads::from_slices(vec![value; self.batch_records]).expect("it fits");
                    frame_bytes = core.send_publish(env, conn, shard, id, payloads);
                }
            }
            client.pending.insert(id, (env.now_us, frame_bytes));
            client.next_us = env.now_us + client.gap_us;
        }
    }
}

impl Client {
    fn check_order(&mut self, id: u64, offset: Option<u64>) {
        let Some(offset) = offset else {
            return;
        };
        if let Some((last_id, last_offset)) = self.stored.last().copied() {
            assert!(
                (last_id < id) == (last_offset < offset),
                "I39: the publishes {last_id} and {id} are stored out of order"
            );
        }
        self.stored.push((id, offset));
    }

    fn count_unknown(&mut self, refusal: &Refusal) {
        if refusal.class() == Some(RetryClass::OutcomeUnknown) {
            self.tally.unknown += 1;
        }
    }

    fn on_frame(&mut self, frame: ToClient, now_us: u64) {
        let (id, is_served) = match frame {
            ToClient::Ack(ack) => match &ack.outcome {
                PublishOutcome::Accepted { offset } => {
                    self.check_order(ack.request_id, *offset);
                    (Some(ack.request_id), true)
                }
                PublishOutcome::Failed(refusal) => {
                    self.count_unknown(refusal);
                    (Some(ack.request_id), false)
                }
            },
            ToClient::Events(it) => return self.tally.served += it.payloads.len() as u64,
            ToClient::Answer(Answer::Subscribed(_) | Answer::EventStreamHello(_)) => return,
            ToClient::Answer(Answer::CacheOk(it)) => (Some(it.request_id), true),
            ToClient::Answer(Answer::CacheValue(it)) => (it.request_id, true),
            // An error names no request, so that request keeps its place in the window.
            ToClient::Answer(Answer::ErrorAnswer(error)) => {
                self.count_unknown(&error.into());
                self.unnamed_errors += 1;
                (None, false)
            }
            ToClient::Answer(_) => (None, false),
        };
        let sent = id.and_then(|id| self.pending.remove(&id));
        match sent.filter(|_| is_served) {
            Some((sent_us, bytes)) => {
                self.tally.served += 1;
                self.tally.served_bytes += bytes;
                self.tally.longest_us = self.tally.longest_us.max(now_us - sent_us);
            }
            None => self.tally.refused += 1,
        }
    }
}
