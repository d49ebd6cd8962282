//! One QUIC connection to a broker, and the event streams that arrive on it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use felix_uring_protocol::limits::MAX_STREAM_SHARDS;
use felix_uring_protocol::wire::client::messages::EventStreamHello;
use tokio::sync::{Mutex, Semaphore};

use crate::{Attempt, Fault, Frames};

/// A broker that misses a close notices by its idle timeout, so the wait for sending one is short.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);
/// Subscribe requests in flight. Further ones wait in order.
const SUBSCRIBES: u32 = 8;
/// The event streams that a broker may open at first. quinn takes memory for each, so the limit rises only with use.
pub(crate) const FIRST_EVENT_STREAMS: u32 = 200;

/// Less than the connection's window, so that an event stream that is not read leaves room for answers.
pub(crate) fn stream_window_bytes(window_bytes: u32) -> u32 {
    window_bytes / 4 * 3
}

pub(crate) struct Link {
    pub quic: quinn::Connection,
    window_bytes: u32,
    /// A permit is held from a subscribe request until its event stream has arrived.
    pub subscribes: Semaphore,
    /// The most of those permits that were held at once.
    most_subscribes: Cell<u32>,
    subscriptions: Cell<u32>,
    accepting: Mutex<()>,
    /// Event streams that have arrived, by their subscription's id.
    unclaimed: RefCell<BTreeMap<u64, Frames>>,
}

impl Link {
    pub(crate) fn new(quic: quinn::Connection, window_bytes: u32) -> Self {
        Self {
            quic,
            window_bytes,
            subscribes: Semaphore::new(SUBSCRIBES as usize),
            most_subscribes: Cell::new(1),
            subscriptions: Cell::new(0),
            accepting: Mutex::default(),
            unclaimed: RefCell::default(),
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.quic.close_reason().is_none()
    }

    /// Raises the connection's limits for one more subscription. The caller holds a permit of `subscribes`.
    pub(crate) fn expect_subscription(&self) {
        let count = (self.subscriptions.get() + 1).min(MAX_STREAM_SHARDS as u32);
        self.subscriptions.set(count);
        // quinn tells the broker of a higher limit only once it has risen by an eighth.
        self.quic
            .set_max_concurrent_uni_streams(FIRST_EVENT_STREAMS.max(2 * count).into());
        let in_flight = SUBSCRIBES - self.subscribes.available_permits() as u32;
        if in_flight == 1 {
            // Whoever waited for these has been cancelled.
            self.unclaimed.borrow_mut().clear();
        } else if in_flight > self.most_subscribes.get() {
            // Nobody reads an event stream before its answer has come, for which the window must still have room.
            self.most_subscribes.set(in_flight);
            let unread_bytes = (in_flight - 1) * stream_window_bytes(self.window_bytes);
            self.quic
                .set_receive_window((self.window_bytes + unread_bytes).into());
        }
    }

    /// The event stream of the subscription or watch `id`.
    pub(crate) async fn accept_events(&self, id: u64) -> Attempt<Frames> {
        loop {
            // The lock is given up after each stream, so that one who waits for it sees whether that was theirs.
            let _turn = self.accepting.lock().await;
            if let Some(events) = self.unclaimed.borrow_mut().remove(&id) {
                return Ok(events);
            }
            let mut events = Frames::new(self.quic.accept_uni().await.map_err(Fault::lost)?);
            let hello: EventStreamHello = events.expect().await?;
            if hello.subscription_id == id {
                return Ok(events);
            }
            let mut unclaimed = self.unclaimed.borrow_mut();
            unclaimed.insert(hello.subscription_id, events);
        }
    }

    /// Ends the connection's subscriptions and polls at once. Returns when the broker has been sent the close.
    pub(crate) async fn close(&self) {
        let sent = self.quic.stats().udp_tx.datagrams;
        let was_open = self.is_open();
        self.quic.close(0u32.into(), b"");
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while was_open && self.quic.stats().udp_tx.datagrams == sent && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}
