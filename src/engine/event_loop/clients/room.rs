//! Finds room for a new subscription or watch: within `max-subscriptions`, and among its client's event streams.
//!
//! Before either limit refuses a request, quiet subscriptions are reclaimed. The request may have to wait for that, and
//! then starts over. At most one request of a stream waits, for at most [`ROOM_PATIENCE`].

use std::time::Duration;

use felix_uring_machines::MonoTime;
use felix_uring_machines::cache::watch::WatchFilter;
use felix_uring_machines::client_code::draining;
use felix_uring_machines::client_session::ROOM_PATIENCE;
use felix_uring_machines::subscription::StartPosition;
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::wire::client::{ErrorCode, Refusal};

use super::stream::Stream;
use super::subscriptions::Among;
use crate::event_loop::context::{ClientSubscribe, Failure, Timer};
use crate::event_loop::host::Host;

const RETRY_PERIOD: Duration = Duration::from_millis(20);
const NO_EVENT_STREAM: &str = "the client grants no more event streams; close subscriptions or watches, or use a second client";

/// A request for a subscription, or with a filter for a watch.
pub(super) struct Opening {
    pub request: ClientSubscribe,
    pub filter: Option<WatchFilter>,
}

pub(super) struct RoomWait {
    /// `None` while it is being tried again.
    opening: Option<Opening>,
    until: MonoTime,
}

impl<H: Host> Stream<'_, H> {
    /// Counts a subscription or a watch that starts. Returns it, unless it has to wait.
    pub(super) fn find_room(&mut self, opening: Opening) -> Result<Option<Opening>, Refusal> {
        let request = &opening.request;
        let may_resume = opening.filter.is_none() && matches!(request.start, StartPosition::At(_));
        let subscriptions = &mut self.shared.subscriptions;
        if !subscriptions.try_start(self.cx, request, may_resume) {
            let has_reclaimed = subscriptions.make_room(self.cx, Among::Tenant(request.tenant));
            if !subscriptions.try_start(self.cx, request, may_resume) {
                let waits = has_reclaimed && self.try_wait(opening);
                return waits.then_some(None).ok_or_else(|| {
                    Refusal::new(ErrorCode::LimitExceeded, Limit::Subscriptions.text())
                });
            }
        }
        self.cx.metrics.subscriptions.add(1);
        Ok(Some(opening))
    }

    /// The client grants a new stream only after it has read the end of others, so even a reclaim makes no room at once.
    pub(super) fn await_event_stream(&mut self, opening: Opening) -> Result<(), Refusal> {
        if self.conn.habits.resumes_subscriptions() {
            let among = Among::Connection(self.id.0);
            self.shared.subscriptions.make_room(self.cx, among);
            if self.try_wait(opening) {
                return Ok(());
            }
        }
        Err(Refusal::new(ErrorCode::LimitExceeded, NO_EVENT_STREAM))
    }

    fn try_wait(&mut self, opening: Opening) -> bool {
        let now = self.cx.mono;
        let wait = self.state.room_wait.get_or_insert_with(|| {
            Box::new(RoomWait {
                opening: None,
                until: now + ROOM_PATIENCE,
            })
        });
        if wait.opening.is_some() || now >= wait.until {
            return false;
        }
        wait.opening = Some(opening);
        let (conn, stream) = self.id;
        let timer = Timer::ClientStream { conn, stream };
        self.cx.timers.push(now + RETRY_PERIOD, timer);
        true
    }

    /// A subscription has started, so the stream's next request may wait for the full time.
    pub(super) fn end_room_wait(&mut self) {
        self.state.room_wait.take_if(|wait| wait.opening.is_none());
    }

    /// Finds out whether this is a further connection of a cluster client, which ends when the client's pool does.
    pub(super) fn note_subscribed(&mut self) {
        let remote = self.conn.remote;
        let is_further = self.conn.pool.is_none() && self.cx.state.client_pools.contains(&remote);
        self.conn.habits.on_subscribed(is_further);
        if is_further {
            self.shared.subscriptions.tie_to_pool(self.id.0, remote);
        }
    }

    pub(super) fn retry_opening(&mut self) {
        let wait = self.state.room_wait.as_mut();
        let Some(opening) = wait.and_then(|wait| wait.opening.take()) else {
            return;
        };
        let class = opening.request.class;
        let result = if self.cx.is_draining {
            Err(draining())
        } else if self.state.session.is_withdrawn() {
            // The token has lapsed meanwhile, and the client's retry will be told so.
            Err(Failure::NotReady.to_client(false))
        } else {
            self.begin_subscription(opening)
        };
        if let Err(refusal) = result {
            self.refuse(class, refusal);
        }
    }
}
