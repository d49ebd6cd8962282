//! Lets requests that only a leader serves wait at the successor of a hand-over, instead of redirecting them.
//!
//! Brokers learn of the new leader at slightly different times, and a client asks no broker twice for one request. So
//! if the successor named the old leader, which already names the successor, the request would fail.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::{NameMap, RouteTable, ShardRoute};
use felix_uring_machines::MonoTime;
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::wire::client::{Request, ToBroker};

use super::at_leader::Address;
use super::held::HoldCause;
use super::stream::Stream;
use super::watch::watched_shard;
use crate::event_loop::context::{Context, Timer};
use crate::event_loop::host::Host;
use crate::event_loop::replication::state_of;

/// How long the requests for a shard wait, counted from the first of them. Most hand-overs take a few milliseconds.
/// One that takes longer must not slow down every request, because the old leader serves until it ends.
const PATIENCE: Duration = Duration::from_millis(500);
const REVIEW_PERIOD: Duration = Duration::from_millis(5);

/// For each shard that this broker takes over: the generation that ends, and when requests stop waiting for that.
#[derive(Default)]
pub(super) struct HandOvers(NameMap<Arc<ShardId>, (Generation, MonoTime)>);

impl HandOvers {
    fn must_wait(&mut self, cx: &Context<impl Host>, shard: &ShardRoute) -> bool {
        if shard.is_local || cx.is_draining || !is_successor(cx, &shard.shard_id) {
            return false;
        }
        match self.0.get(&shard.shard_id) {
            Some(&(generation, until)) if generation == shard.generation => cx.mono < until,
            _ => {
                // Hand-overs that have ended are forgotten before the map would grow.
                if self.0.len() == self.0.capacity() {
                    self.0.retain(|id, _| is_successor(cx, id));
                }
                let wait = (shard.generation, cx.mono + PATIENCE);
                self.0.insert(Arc::clone(&shard.shard_id), wait);
                true
            }
        }
    }
}

fn is_successor(cx: &Context<impl Host>, shard: &ShardId) -> bool {
    state_of(&cx.routes, shard).is_some_and(|state| state.successor.as_ref() == Some(&cx.me))
}

impl<H: Host> Stream<'_, H> {
    /// Returns the request, unless it has to wait for a hand-over.
    pub(super) fn pass_hand_over(
        &mut self,
        message: ToBroker,
        frame_bytes: usize,
    ) -> Option<ToBroker> {
        let identity = self.state.identity.as_ref();
        let shard = shard_at_leader(&self.cx.routes, &message).filter(|shard| {
            identity.is_some_and(|who| who.grant.tenant == shard.shard_id.tenant)
                && self.shared.hand_overs.must_wait(self.cx, shard)
        });
        let Some(shard) = shard else {
            return Some(message);
        };
        let cause = HoldCause::HandOver(Arc::clone(&shard.shard_id));
        self.hold(message, frame_bytes, cause);
        self.schedule_review();
        None
    }

    /// Releases a request whose hand-over has ended or takes too long. It is then served or redirected as usual.
    pub(super) fn review_hand_over(&mut self) {
        let Some(held) = self.state.held.as_mut().filter(|it| !it.is_released) else {
            return;
        };
        let HoldCause::HandOver(shard) = &held.cause else {
            return;
        };
        let shard = self.cx.routes.shard(shard);
        if shard.is_some_and(|shard| self.shared.hand_overs.must_wait(self.cx, shard)) {
            return self.schedule_review();
        }
        held.is_released = true;
        self.cx.read_again.push(self.id);
    }

    fn schedule_review(&mut self) {
        let (conn, stream) = self.id;
        let timer = Timer::ClientStream { conn, stream };
        self.cx.timers.push(self.cx.mono + REVIEW_PERIOD, timer);
    }
}

/// The shard of a request that other brokers than its leader redirect. `None` for other requests and unknown shards.
fn shard_at_leader<'r>(routes: &'r RouteTable, message: &ToBroker) -> Option<&'r ShardRoute> {
    macro_rules! numbered {
        ($m:expr) => {
            numbered!($m, $m.shard)
        };
        ($m:expr, $shard:expr) => {
            routes
                .stream(&$m.tenant_id, &$m.namespace, &$m.stream)?
                .shards
                .get($shard as usize)
        };
    }
    let ToBroker::Request(request) = message else {
        return None;
    };
    match request {
        Request::Subscribe(m) => numbered!(m, m.shard.unwrap_or(0)),
        Request::CacheWatch(m) => watched_shard(routes, m).ok(),
        Request::GroupPoll(m) => numbered!(m),
        Request::GroupAck(m) => numbered!(m),
        Request::GroupNack(m) => numbered!(m),
        Request::GroupExtend(m) => numbered!(m),
        Request::GroupDeadLetter(m) => numbered!(m),
        Request::GroupDeadLetters(m) => numbered!(m),
        Request::GroupDiscard(m) => numbered!(m),
        Request::GroupRedrive(m) => numbered!(m),
        Request::GroupSeek(m) => numbered!(m),
        Request::GroupDescribe(m) => numbered!(m),
        Request::GroupDelete(m) => numbered!(m),
        Request::GroupProbe(m) => numbered!(m),
        Request::GroupList(m) => numbered!(m),
        Request::GroupRelease(m) => numbered!(m),
        Request::GroupSkip(m) => numbered!(m),
        Request::GroupAckAll(m) => numbered!(m),
        Request::GroupStatus(m) => numbered!(m),
        Request::TrimBefore(m) => numbered!(m),
        Request::Trim(m) => numbered!(m),
        Request::LogStart(m) => numbered!(m),
        other => Address::of(other)?.0.shard(routes).ok(),
    }
}
