//! What one login has open at one broker: its authenticated QUIC streams, and the calls on them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use felix_uring_protocol::wire::client::Message;
use felix_uring_protocol::wire::client::messages::{AuthOk, Subscribed};
use futures_util::future::try_join;
use quinn::SendStream;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use crate::frames::decode_as;
use crate::link::Link;
use crate::pipeline::Pipelines;
use crate::pool::Slot;
use crate::{Attempt, Fault, Frames, Login, Pool};

/// Authenticated QUIC streams that are kept for later requests.
const IDLE_STREAMS: usize = 64;
/// Calls and producers in flight. Further ones wait in order. They must not wait for QUIC's limit of streams, 128 or
/// more, which never rises while earlier callers reuse their streams.
const CALLS: usize = IDLE_STREAMS;

pub struct Connection {
    pool: Rc<Pool>,
    addr: Rc<str>,
    /// In a shared pool, streams also use other links.
    pub(crate) link: Rc<Link>,
    pub(crate) login: Arc<Login>,
    pub(crate) pipelines: Pipelines,
    pub(crate) calls: Semaphore,
    idle: RefCell<Vec<Stream>>,
}

pub struct Subscription {
    pub events: Frames,
    /// The end of the shard when the subscription began.
    pub live_offset: Option<u64>,
}

impl Connection {
    /// Connects to `addr`, a `HOST:PORT`, unless the pool is connected to it.
    pub async fn to(addr: Rc<str>, pool: Rc<Pool>, login: Arc<Login>) -> Attempt<Self> {
        Ok(Self {
            link: pool.slot(&addr)?.link().await?,
            pool,
            addr,
            login,
            pipelines: Pipelines::default(),
            calls: Semaphore::new(CALLS),
            idle: RefCell::default(),
        })
    }

    pub fn quic(&self) -> &quinn::Connection {
        &self.link.quic
    }

    /// An authenticated QUIC stream.
    pub async fn open(&self) -> Attempt<Stream> {
        let token = self.login.current();
        while let Some(stream) = self.idle.borrow_mut().pop() {
            // A stream ends when the token with which it was opened expires.
            if stream.token_serial == token.serial && !stream.slot.has_ended() {
                return Ok(stream);
            }
        }
        // A subscription must not move to another link, where nobody would read its events.
        if let Some(reason) = self.link.quic.close_reason() {
            return Err(Fault::lost(reason));
        }
        let slot = self.pool.slot(&self.addr)?;
        let link = slot.link().await?;
        let (send, receive) = link.quic.open_bi().await.map_err(Fault::lost)?;
        let mut stream = Stream {
            send,
            token_serial: token.serial,
            answers: Frames::new(receive),
            slot,
            has_width: false,
        };
        stream.send(token.frame).await;
        stream.answers.expect::<AuthOk>().await?;
        Ok(stream)
    }

    /// Takes back a stream on which everything has been answered.
    pub fn release(&self, stream: Stream) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_STREAMS {
            idle.push(stream);
        }
    }

    pub async fn call<A: Message + DeserializeOwned>(&self, request: Bytes) -> Attempt<A> {
        self.call_noting(request, &Cell::new(false)).await
    }

    /// [`Self::call`] that sets `is_sent` from the moment at which the broker may have the request.
    pub(crate) async fn call_noting<A: Message + DeserializeOwned>(
        &self,
        request: Bytes,
        is_sent: &Cell<bool>,
    ) -> Attempt<A> {
        let _turn = self.calls.acquire().await;
        let mut stream = self.open().await?;
        is_sent.set(true);
        stream.send(request).await;
        let answer = stream.answers.expect().await?;
        self.release(stream);
        Ok(answer)
    }

    /// [`Self::call`], but gives up an answer of which more than `max_bytes` have arrived.
    pub(crate) async fn call_within<A: Message + DeserializeOwned>(
        &self,
        request: Bytes,
        max_bytes: usize,
    ) -> Attempt<Option<A>> {
        let _turn = self.calls.acquire().await;
        let mut stream = self.open().await?;
        stream.send(request).await;
        let Some(frame) = stream.answers.frame_within(max_bytes).await? else {
            return Ok(None);
        };
        let answer = decode_as(frame)?;
        self.release(stream);
        Ok(Some(answer))
    }

    /// Sends several requests at once. The answers come in any order, and none follows a refusal.
    pub async fn call_all<A: Message + DeserializeOwned>(
        &self,
        requests: &[Bytes],
        mut on_answer: impl FnMut(A),
    ) -> Attempt<()> {
        let _turn = self.calls.acquire().await;
        let mut stream = self.open().await?;
        let send = async {
            // If this fails, the reads do too, and have the broker's reason.
            let _ = stream.send.write_chunk(requests.concat().into()).await;
            Attempt::Ok(())
        };
        let receive = async {
            for _ in requests {
                on_answer(stream.answers.expect().await?);
            }
            Ok(())
        };
        try_join(send, receive).await?;
        self.release(stream);
        Ok(())
    }

    /// The caller holds a permit of [`Link::subscribes`].
    pub(crate) async fn subscribe(&self, request: Bytes) -> Attempt<Subscription> {
        self.link.expect_subscription();
        let answer: Subscribed = self.call(request).await?;
        Ok(Subscription {
            events: self.accept_events(answer.subscription_id).await?,
            live_offset: answer.live_offset,
        })
    }

    /// The event stream of the subscription or watch `id`.
    pub async fn accept_events(&self, id: u64) -> Attempt<Frames> {
        self.link.accept_events(id).await
    }

    /// Closes all connections of the pool, which ends their subscriptions and polls at once.
    pub async fn close(&self) {
        self.pool.close().await;
    }
}

pub struct Stream {
    pub(crate) send: SendStream,
    pub(crate) token_serial: u64,
    pub answers: Frames,
    pub(crate) slot: Slot,
    /// The broker has been told by which number of shards the publishes on this stream are routed.
    pub(crate) has_width: bool,
}

impl Stream {
    /// If this fails, the next read does too, and has the broker's reason.
    pub async fn send(&mut self, bytes: Bytes) {
        let _ = self.send.write_chunk(bytes).await;
    }
}
