//! Lets a CONNECTION_CLOSE frame be sent while the congestion window is full.
//!
//! That frame is exempt from congestion control: it is not acknowledged and carries no data. But quinn-proto
//! holds it back while stream data waits for a full window, and the window never opens, because a closed
//! connection processes no more acknowledgements. The peer would learn of the close only from its idle
//! timeout. So every connection wraps CUBIC in a gate that reports an unlimited window once the connection is
//! closed.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn_proto::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::{Connection, RttEstimator};

/// Creates CUBIC controllers wrapped in a `Gate`.
pub(super) struct Gated {
    pub cubic: Arc<CubicConfig>,
}

impl ControllerFactory for Gated {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(Gate {
            inner: Arc::clone(&self.cubic).build(now, current_mtu),
            is_open: Arc::default(),
        })
    }
}

/// Makes the congestion window unlimited. Call it only on a closed connection, which sends just its close frame.
pub fn open(proto: &Connection) {
    // quinn-proto exposes only a clone of the controller, so all clones share the `is_open` flag.
    let copy = proto.congestion_state().clone_box().into_any();
    if let Ok(gate) = copy.downcast::<Gate>() {
        gate.is_open.store(true, Ordering::Relaxed);
    }
}

struct Gate {
    inner: Box<dyn Controller>,
    is_open: Arc<AtomicBool>,
}

impl Controller for Gate {
    fn window(&self) -> u64 {
        match self.is_open.load(Ordering::Relaxed) {
            true => u64::MAX,
            false => self.inner.window(),
        }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            is_open: Arc::clone(&self.is_open),
        })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }

    delegate! {
        to inner;
        fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64);
        fn on_ack(
            &mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool,
            rtt: &RttEstimator
        );
        fn on_end_acks(
            &mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>
        );
        fn on_congestion_event(
            &mut self, now: Instant, sent: Instant, is_persistent_congestion: bool, lost_bytes: u64
        );
        fn on_mtu_update(&mut self, new_mtu: u16);
    }

    delegate! {
        to inner;
        fn metrics(&self) -> ControllerMetrics;
        fn initial_window(&self) -> u64;
    }
}
