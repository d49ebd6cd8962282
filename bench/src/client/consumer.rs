//! A subscriber of many shards that checks each record as it arrives, so that a run may outlast its retention.
//!
//! It runs on a thread of its own and connects to the shards' leaders, which must not change. If retention overtakes
//! it, it goes on from the oldest record and counts those that it skipped.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail, ensure, Context, Result};
use felix_uring_protocol::wire::client::messages::{Answer, StartAt, Subscribe};
use felix_uring_protocol::wire::client::{
    encode_message, Features, FrameReader, ReadLimits, ToClient,
};
use felix_uring_server::quic::{ConnId, Pump, PumpEvent};
use shard_executor::rt;

use super::load::{load_pump, wait};
use super::protocol::{auth_message, next_frame};
use super::reader::ReadPlan;
use super::tap::StreamShard;
use crate::cpu::on_executor;
use crate::relay::net::{self, End};
use crate::verify::LiveCheck;

/// Few enough subscriptions for the lowest `client-streams` of a broker.
const SHARDS_OF_A_CONNECTION: usize = 64;
/// The longest sleep of the loop, and the wait before a refused subscribe is sent again.
const TICK: Duration = Duration::from_millis(100);
/// A shard whose subscribes are refused this often in a row fails the run.
const MAX_REFUSALS: u32 = 300;

/// One shard to read.
pub(crate) struct Subscription {
    pub shard: StreamShard,
    pub leader: SocketAddr,
    pub check: LiveCheck,
}

/// The handle of a running subscriber. Dropping it ends the thread.
pub(crate) struct Consumer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<Result<Vec<LiveCheck>>>>,
}

struct Shared {
    /// The load's number of each shard, and the next offset to be read from it.
    positions: Vec<(usize, AtomicU64)>,
    is_over: AtomicBool,
}

impl Consumer {
    pub(crate) fn start(plan: ReadPlan, subscriptions: Vec<Subscription>) -> Result<Self> {
        let position = |it: &Subscription| (it.check.shard() as usize, it.check.next().into());
        let shared = Arc::new(Shared {
            positions: subscriptions.iter().map(position).collect(),
            is_over: AtomicBool::new(false),
        });
        let theirs = Arc::clone(&shared);
        let read = async move || Reader::connect(plan, subscriptions, theirs)?.run().await;
        let thread = std::thread::Builder::new()
            .name("consumer-control".into())
            .spawn(move || on_executor("consumer", None, read)?)?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// The records below `tails` that have not been read yet, over all shards of this subscriber.
    pub(crate) fn lag(&self, tails: &[u64]) -> u64 {
        let positions = self.shared.positions.iter();
        positions
            .map(|(shard, next)| tails[*shard].saturating_sub(next.load(Ordering::Relaxed)))
            .sum()
    }

    /// Returns the error with which the thread has ended, if it has.
    pub(crate) fn check_alive(&mut self) -> Result<()> {
        match self.thread.as_ref().is_some_and(JoinHandle::is_finished) {
            true => self.finish().map(drop),
            false => Ok(()),
        }
    }

    /// Stops reading, and returns what was seen of each shard.
    pub(crate) fn finish(&mut self) -> Result<Vec<LiveCheck>> {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("the subscriber has ended")?;
        let read = thread.join().map_err(|_| anyhow!("it panicked"));
        read.and_then(|it| it).context("a subscriber failed")
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
    }
}

/// A QUIC stream of events.
struct Feed {
    frames: FrameReader,
    /// The subscription's id, from the first frame.
    id: Option<u64>,
}

struct Reader {
    plan: ReadPlan,
    shared: Arc<Shared>,
    pump: Pump,
    subscriptions: Vec<Subscription>,
    refusals: Vec<u32>,
    /// The indexes into `subscriptions` that each connection serves once it is up.
    dialled: HashMap<ConnId, Vec<usize>>,
    /// Subscribes that await their answer.
    requests: HashMap<End, (usize, FrameReader)>,
    retries: VecDeque<(Instant, ConnId, usize)>,
    by_id: HashMap<(ConnId, u64), usize>,
    feeds: HashMap<End, Feed>,
}

fn frames() -> FrameReader {
    FrameReader::new(ReadLimits::AUTHENTICATED)
}

impl Reader {
    fn connect(
        plan: ReadPlan,
        subscriptions: Vec<Subscription>,
        shared: Arc<Shared>,
    ) -> Result<Self> {
        let mut by_leader: BTreeMap<SocketAddr, Vec<usize>> = BTreeMap::new();
        for (at, subscription) in subscriptions.iter().enumerate() {
            by_leader.entry(subscription.leader).or_default().push(at);
        }
        let groups: Vec<_> = by_leader
            .iter()
            .flat_map(|(addr, all)| all.chunks(SHARDS_OF_A_CONNECTION).map(|it| (*addr, it)))
            .collect();
        // A socket for each connection, since all of them may fill their windows at once.
        let is_v4 = groups.iter().map(|(addr, _)| addr.is_ipv4());
        let (mut pump, dial, endpoints) = load_pump(&plan.tls, is_v4)?;
        let (mut dialled, now) = (HashMap::new(), Instant::now());
        for ((addr, group), endpoint) in groups.into_iter().zip(endpoints) {
            let conn = pump.connect(endpoint, addr, &plan.server_name, dial.clone(), now)?;
            dialled.insert(conn, group.to_vec());
        }
        Ok(Self {
            plan,
            shared,
            pump,
            refusals: vec![0; subscriptions.len()],
            subscriptions,
            dialled,
            requests: HashMap::new(),
            retries: VecDeque::new(),
            by_id: HashMap::new(),
            feeds: HashMap::new(),
        })
    }

    async fn run(mut self) -> Result<Vec<LiveCheck>> {
        let mut alarm = rt::Alarm::new();
        while !self.shared.is_over.load(Ordering::Relaxed) {
            self.pump.flush(Instant::now());
            wait(&mut self.pump, &mut alarm, Instant::now() + TICK).await;
            let now = Instant::now();
            self.pump.poll_io(now);
            while let Some(event) = self.pump.next_event() {
                self.on_event(event)?;
            }
            while let Some(&(_, conn, at)) = self.retries.front().filter(|it| it.0 <= now) {
                self.retries.pop_front();
                self.subscribe(conn, at, self.position(at))?;
            }
            rt::yield_if_needed().await;
        }
        self.pump.close_all(0, b"done", Instant::now());
        self.pump.flush(Instant::now());
        Ok(self.subscriptions.into_iter().map(|it| it.check).collect())
    }

    fn position(&self, at: usize) -> StartAt {
        StartAt::Offset(self.subscriptions[at].check.next())
    }

    fn on_event(&mut self, event: PumpEvent) -> Result<()> {
        match event {
            PumpEvent::Connected { conn, .. } => {
                for at in self.dialled.remove(&conn).unwrap_or_default() {
                    self.subscribe(conn, at, self.position(at))?;
                }
            }
            PumpEvent::Readable { conn, stream } if stream.dir() == quinn_proto::Dir::Bi => {
                self.on_answers((conn, stream))?;
            }
            PumpEvent::Readable { conn, stream } => {
                let feed = self.feeds.entry((conn, stream)).or_insert_with(|| Feed {
                    frames: frames(),
                    id: None,
                });
                net::read(&mut self.pump, (conn, stream), |it| feed.frames.push(it));
                self.read_feed((conn, stream))?;
            }
            PumpEvent::Closed { reason, .. } | PumpEvent::HandshakeFailed { reason, .. } => {
                bail!("its connection ended: {reason}")
            }
            _ => {}
        }
        Ok(())
    }

    /// Subscribes on a QUIC stream of its own, because a refusal may end that stream.
    fn subscribe(&mut self, conn: ConnId, at: usize, start: StartAt) -> Result<()> {
        let (names, shard) = (&self.plan.names, &self.subscriptions[at].shard);
        let auth = auth_message(names, Features::ERROR_CODES | Features::SUBSCRIPTION_LAGGED);
        let request = Subscribe {
            stream: shard.stream.clone(),
            ..names.subscribe(shard.index, start)
        };
        let stream = self.pump.open_bi(conn)?;
        self.pump.send(conn, stream, encode_message(&auth)?)?;
        self.pump.send(conn, stream, encode_message(&request)?)?;
        self.requests.insert((conn, stream), (at, frames()));
        Ok(())
    }

    fn on_answers(&mut self, end: End) -> Result<()> {
        let Some((at, answers)) = self.requests.get_mut(&end) else {
            net::read(&mut self.pump, end, drop);
            return Ok(());
        };
        let (at, conn) = (*at, end.0);
        let is_open = net::read(&mut self.pump, end, |it| answers.push(it));
        let answer = loop {
            match next_frame(answers)? {
                Some(ToClient::Answer(Answer::AuthOk(_) | Answer::PlainOk(_))) => {}
                Some(answer) => break answer,
                None if is_open => return Ok(()),
                None => bail!("a subscribe got no answer"),
            }
        };
        self.requests.remove(&end);
        // This fails only if the broker has ended the stream already.
        let _ = self.pump.finish(end.0, end.1);
        if let ToClient::Answer(Answer::Subscribed(it)) = &answer {
            self.refusals[at] = 0;
            self.by_id.insert((conn, it.subscription_id), at);
            let mut feeds = self.feeds.iter();
            let early =
                feeds.find(|(end, feed)| end.0 == conn && feed.id == Some(it.subscription_id));
            return early
                .map(|it| *it.0)
                .map_or(Ok(()), |it| self.read_feed(it));
        }
        self.refusals[at] += 1;
        ensure!(self.refusals[at] < MAX_REFUSALS, "refused: {answer:?}");
        if let ToClient::Answer(Answer::SubscribeCursorError(it)) = &answer {
            ensure!(it.available > it.requested, "a log has shrunk: {it:?}");
            return self.subscribe(conn, at, StartAt::Earliest);
        }
        self.retries.push_back((Instant::now() + TICK, conn, at));
        Ok(())
    }

    fn read_feed(&mut self, end: End) -> Result<()> {
        let Some(feed) = self.feeds.get_mut(&end) else {
            return Ok(());
        };
        if feed.id.is_none() {
            feed.id = match next_frame(&mut feed.frames)? {
                Some(ToClient::Answer(Answer::EventStreamHello(it))) => Some(it.subscription_id),
                Some(other) => bail!("an event stream begins with {other:?}"),
                None => None,
            };
        }
        // Events may arrive before the answer that says whose they are.
        let key = feed.id.map(|id| (end.0, id));
        let Some((key, &at)) = key.and_then(|key| Some((key, self.by_id.get(&key)?))) else {
            return Ok(());
        };
        let check = &mut self.subscriptions[at].check;
        while let Some(frame) = next_frame(&mut feed.frames)? {
            match frame {
                ToClient::Events(batch) => {
                    let base = batch.base_offset.context("events without offsets")?;
                    check.on_batch(base, batch.skipped_before, &batch.payloads);
                    let (_, position) = &self.shared.positions[at];
                    position.store(check.next(), Ordering::Relaxed);
                }
                ToClient::Answer(Answer::SubscriptionLagged(_)) => {
                    self.feeds.remove(&end);
                    self.by_id.remove(&key);
                    return self.subscribe(end.0, at, StartAt::Earliest);
                }
                other => bail!("a subscription ended with {other:?}"),
            }
        }
        Ok(())
    }
}
