//! The client of the *noisy* tenant, which overloads the brokers: it never waits for answers, and one connection never
//! reads any.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use felix_uring_protocol::wire::client::{Features, FrameReader, ReadEvent, ReadLimits};
use serde::Serialize;
use serde_json::json;
use tokio::task::spawn_local;

use super::kinds::{Data, Kind, json_frame};
use crate::cache_client::{CachePlan, connect, connect_with};
use crate::cpu::CpuShare;
use crate::runtime::block_on;

pub(super) const CONNECTIONS: usize = 4;
const STREAMS: usize = 16;
/// Small requests are concatenated into writes of about this size.
const RUN_BYTES: usize = 16 << 10;
/// The most requests that `fill` has in flight.
const FILL_WINDOW: usize = 1000;
/// The QUIC idle timeout. It is short because quinn sends no CONNECTION_CLOSE while the congestion window is full. The
/// broker then keeps the connection until this timeout, and its unread answers fill the tenant's memory quota and stall
/// the next round.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1500);
const PATIENCE: Duration = Duration::from_secs(60);

/// Counts of the answers that the noisy tenant received, as evidence that the brokers worked on its requests.
#[derive(Debug, Default, Serialize)]
pub(super) struct Achieved {
    pub answers: u64,
    pub refused: u64,
    pub received_bytes: u64,
    pub first_refusal: Option<String>,
}

impl Achieved {
    pub(super) fn absorb(&mut self, other: Self) {
        self.answers += other.answers;
        self.refused += other.refused;
        self.received_bytes += other.received_bytes;
        self.first_refusal = self.first_refusal.take().or(other.first_refusal);
    }

    fn count(&mut self, body: &[u8]) {
        self.answers += 1;
        let head = String::from_utf8_lossy(&body[..body.len().min(300)]);
        if head.starts_with(r#"{"type":"error""#)
            || head.starts_with(r#"{"type":"not_leader""#)
            || head.starts_with(r#"{"type":"publish_error""#)
        {
            self.refused += 1;
            self.first_refusal.get_or_insert_with(|| head.into_owned());
        }
    }
}

/// What the noisy client shares with the thread that measures.
#[derive(Default)]
pub(super) struct Control {
    pub is_over: AtomicBool,
    /// The answers so far that were not refusals.
    pub served: AtomicU64,
}

struct Noise {
    auth: Bytes,
    kind: Kind,
    data: Arc<Data>,
    next: Cell<u64>,
    achieved: RefCell<Achieved>,
}

fn auth_frame(plan: &CachePlan) -> Bytes {
    let names = &plan.broker.names;
    json_frame(
        &json!({"type": "auth", "tenant_id": names.tenant, "token": names.token,
        "client_flags": 0x1fff, "client_features": u32::MAX, "client_features_hi": 15}),
    )
}

/// Stores the keys and records that the noisy tenant's read requests will ask for.
pub(super) fn fill(plan: &CachePlan, data: &Data) -> Result<()> {
    block_on(async {
        let connection = connect(plan).await?;
        let (mut send, recv) = connection.quic().open_bi().await?;
        let achieved = Rc::new(RefCell::new(Achieved::default()));
        let counted = Rc::clone(&achieved);
        spawn_local(async move { drain(recv, &counted).await });
        send.write_chunk(auth_frame(plan)).await?;
        let (mut frames, mut sent) = (data.stored().peekable(), 0);
        while let Some(first) = frames.peek() {
            let count = (RUN_BYTES * 8 / first.len()).clamp(1, FILL_WINDOW);
            for frame in frames.by_ref().take(count) {
                send.write_chunk(frame).await?;
                sent += 1;
            }
            let deadline = tokio::time::Instant::now() + PATIENCE;
            while achieved.borrow().answers < sent {
                let refusal = achieved.borrow().first_refusal.clone();
                ensure!(
                    refusal.is_none() && tokio::time::Instant::now() < deadline,
                    "the data cannot be stored: {refusal:?}"
                );
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        let refusal = achieved.take().first_refusal;
        ensure!(refusal.is_none(), "the data cannot be stored: {refusal:?}");
        Ok(())
    })
}

/// Sends requests numbered from `first` until `control` ends it, and signals `answered` once it has an answer. The thread runs
/// at idle priority, so that it delays other tenants only through its requests, not by taking the brokers' CPU.
pub(super) fn make(
    plan: &CachePlan,
    kind: Kind,
    data: Arc<Data>,
    first: u64,
    control: &Control,
    answered: SyncSender<()>,
) -> Result<Achieved> {
    CpuShare::GivesWay.apply()?;
    let noise = Rc::new(Noise {
        auth: auth_frame(plan),
        kind,
        data,
        next: Cell::new(first),
        achieved: RefCell::default(),
    });
    block_on(async {
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            let connection = connect_with(plan, Features::ERROR_CODES, IDLE_TIMEOUT).await?;
            // Only the windows of its QUIC streams limit what this client lets a broker send.
            connection.quic().set_receive_window(quinn::VarInt::MAX);
            connections.push(connection);
        }
        for (index, connection) in connections.iter().enumerate() {
            // Only one connection leaves answers unread: two would use up the tenant's buffer quota in the broker and
            // stall all four.
            let reads = index > 0;
            for _ in 0..STREAMS {
                spawn_local(Rc::clone(&noise).send(connection.quic().clone(), reads));
            }
            if reads {
                spawn_local(Rc::clone(&noise).read_events(connection.quic().clone()));
            }
        }
        while !control.is_over.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let Achieved {
                answers, refused, ..
            } = *noise.achieved.borrow();
            control.served.store(answers - refused, Ordering::Relaxed);
            if answers > 0 {
                // A failed send is harmless: the receiver waits only for the first signal.
                let _ = answered.try_send(());
            }
        }
        for connection in &connections {
            connection.close().await;
        }
        Ok(noise.achieved.take())
    })
}

impl Noise {
    fn frame(&self) -> Bytes {
        yield_cpu();
        (self.kind.frame)(&self.data, self.next.replace(self.next.get() + 1))
    }

    /// Sends requests on one QUIC stream after another until the connection ends. Answers are read only if `reads`.
    async fn send(self: Rc<Self>, connection: quinn::Connection, reads: bool) {
        let mut unread = Vec::new();
        while let Ok((mut send, recv)) = connection.open_bi().await {
            let noise = Rc::clone(&self);
            match reads {
                true => drop(spawn_local(
                    async move { drain(recv, &noise.achieved).await },
                )),
                false => unread.push(recv),
            }
            let mut run = [self.auth.clone(), self.frame()].concat();
            while send
                .write_chunk(std::mem::take(&mut run).into())
                .await
                .is_ok()
                && !self.kind.is_one_shot
            {
                while run.len() < RUN_BYTES {
                    run.extend_from_slice(&self.frame());
                }
                tokio::task::yield_now().await;
            }
        }
    }

    /// Reads each subscription for up to a second, then drops it, so that open subscriptions do not pile up and block
    /// new ones.
    async fn read_events(self: Rc<Self>, connection: quinn::Connection) {
        while let Ok(events) = connection.accept_uni().await {
            let noise = Rc::clone(&self);
            spawn_local(async move {
                tokio::time::timeout(Duration::from_secs(1), drain(events, &noise.achieved)).await
            });
        }
    }
}

/// Yields the CPU, at most once in 50 us. Linux occasionally runs even an idle-priority thread until the next scheduler
/// tick, so without yielding, a broker on the same CPU would wait milliseconds for this client.
fn yield_cpu() {
    thread_local!(static LAST: Cell<Instant> = Cell::new(Instant::now()));
    if LAST.get().elapsed() >= Duration::from_micros(50) {
        std::thread::yield_now();
        LAST.set(Instant::now());
    }
}

async fn drain(mut recv: quinn::RecvStream, achieved: &RefCell<Achieved>) {
    let (mut reader, mut is_greeted) = (FrameReader::new(ReadLimits::AUTHENTICATED), false);
    while let Ok(Some(chunk)) = recv.read_chunk(1 << 20, true).await {
        yield_cpu();
        let mut achieved = achieved.borrow_mut();
        achieved.received_bytes += chunk.bytes.len() as u64;
        reader.push(chunk.bytes);
        while let Some(ReadEvent::Frame(frame)) = reader.next() {
            yield_cpu();
            // Do not count a QUIC stream's first frame, which answers `auth` or names the stream's subscription.
            if std::mem::replace(&mut is_greeted, true) {
                achieved.count(&frame.body);
            }
        }
    }
}
