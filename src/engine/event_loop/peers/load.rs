//! The requests of peers that a core works on. Replication has a count of its own, so forwards never hold it up.
//!
//! With one tenant, streams are not read past `peer-inbound-in-flight`. Several tenants share the streams, so pausing
//! one would stop them all: each may take its share of a larger limit instead, and is refused past that.
//!
//! That larger limit also applies while forwards end slowly. Unread ones would then use up their timeout where this broker
//! cannot see their age.

use felix_uring_catalog::NameSet;
use felix_uring_machines::MonoTime;
use felix_uring_machines::shares::{Pool, Tenant};

use super::stream::StreamState;
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;
use crate::transport::{ConnId, StreamId};

/// How much larger the limit is that several tenants share. A refusal costs more than a pause.
const SHARED_FACTOR: usize = 16;

/// Forwards end slowly if `peer-inbound-in-flight` of them take this fraction of the time that one may wait.
const SLOW_DIVISOR: u32 = 20;

/// Times how long it takes `peer-inbound-in-flight` forwards to end.
struct Round {
    began: MonoTime,
    forwards_left: usize,
}

/// Of all peers together.
#[derive(Default)]
pub(super) struct Load {
    forwards: Pool,
    replication: usize,
    /// Set while the forwards are at their limit.
    round: Option<Round>,
    is_slow: bool,
    pub paused: NameSet<(ConnId, StreamId)>,
}

impl Load {
    pub(super) fn in_flight(&self) -> usize {
        self.forwards.total() + self.replication
    }

    /// Whether a stream that carries replication, or one that does not, must not be read.
    pub(super) fn is_full(&self, cx: &Context<impl Host>, is_replication: bool) -> bool {
        let max = cx.settings.peer_inbound_in_flight;
        match (is_replication, cx.has_several_tenants()) {
            (true, _) => self.replication >= max,
            (false, false) => self.forwards.total() >= max && !self.is_slow,
            (false, true) => false,
        }
    }

    /// Call it once a turn.
    pub(super) fn review_pace(&mut self, cx: &Context<impl Host>) {
        let max = cx.settings.peer_inbound_in_flight;
        if self.forwards.total() < max && self.paused.is_empty() {
            self.round = None;
            self.is_slow = false;
            return;
        }
        self.round.take_if(|round| round.forwards_left == 0);
        let round = self.round.get_or_insert(Round {
            began: cx.mono,
            forwards_left: max,
        });
        self.is_slow |= cx.mono >= round.began + cx.settings.max_forward_wait() / SLOW_DIVISOR;
    }

    /// Counts a forward of a tenant, or replication as that of none. False if it must be refused.
    pub(super) fn take(
        &mut self,
        cx: &Context<impl Host>,
        stream: &mut StreamState,
        tenant: Tenant,
    ) -> bool {
        let cap = cx.cap(SHARED_FACTOR * cx.settings.peer_inbound_in_flight);
        stream.is_replication = tenant == Tenant::NONE;
        if stream.is_replication {
            self.replication += 1;
        } else if self.forwards.has_room(tenant, cap) {
            self.forwards.take(tenant, 1);
        } else {
            return false;
        }
        stream.in_flight += 1;
        true
    }

    pub(super) fn release(&mut self, tenant: Tenant) {
        match tenant {
            Tenant::NONE => self.replication -= 1,
            tenant => {
                self.forwards.release(tenant, 1);
                if let Some(round) = &mut self.round {
                    round.forwards_left = round.forwards_left.saturating_sub(1);
                }
            }
        }
    }
}
