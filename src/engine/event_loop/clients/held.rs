//! Holds a request back before it is served. Its stream is not read meanwhile, so no later request overtakes it.

use std::sync::Arc;

use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::client::ToBroker;

use super::stream::Stream;
use crate::event_loop::host::Host;

pub(super) struct Held {
    message: ToBroker,
    pub cause: HoldCause,
    /// The request and what was read behind it. These bytes count as in flight on the connection.
    bytes: usize,
    pub is_released: bool,
}

pub(super) enum HoldCause {
    /// The tenant has reached a rate. The frame is charged to that rate when it is released.
    Quota { frame_bytes: usize },
    /// This broker is about to lead the request's shard.
    HandOver(Arc<ShardId>),
}

impl<H: Host> Stream<'_, H> {
    pub(super) fn hold(&mut self, message: ToBroker, frame_bytes: usize, cause: HoldCause) {
        let bytes = frame_bytes + self.state.unread_bytes();
        self.conn.in_flight_bytes += bytes;
        self.state.held = Some(Box::new(Held {
            message,
            cause,
            bytes,
            is_released: false,
        }));
    }

    #[inline]
    pub(super) fn is_held(&self) -> bool {
        self.state.held.is_some()
    }

    /// The request that has waited, once its turn has come.
    pub(super) fn take_released(&mut self) -> Option<ToBroker> {
        let is_released = self.state.held.as_ref()?.is_released;
        let held = is_released.then(|| self.drop_held())??;
        if let HoldCause::Quota { frame_bytes } = held.cause {
            self.charge_request(&held.message, frame_bytes);
        }
        Some(held.message)
    }

    pub(super) fn drop_held(&mut self) -> Option<Box<Held>> {
        let held = self.state.held.take()?;
        self.conn.in_flight_bytes -= held.bytes;
        self.conn.resume_paused(self.cx, self.id.0);
        Some(held)
    }
}
