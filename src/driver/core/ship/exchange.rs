//! One request to a follower and its answer.

use std::sync::Arc;

use super::super::link::LinkToken;
use super::super::EventLoop;
use super::lane::Place;
use crate::driver::core::host::{Decision, Host};
use crate::ids::{CorrelationId, NodeId};
use crate::metrics::ShipOutcome;
use crate::proto::convert::PeerReply;
use crate::proto::outcome::{ForwardKind, NotSentCause, PeerCode, SendResult};
use crate::proto::peer::{Request, StreamSlot, REPLICATION_SLOT};
use crate::proto::replication::frames::RequestFrame;
use crate::proto::replication::leader::Answered;
use crate::proto::replication::ReplicateBody;

/// The fixed part of a request, and more than its names usually take.
const FRAME_HEAD_BYTES: usize = 256;

/// Names a request to a follower among those of its link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::driver::core) struct ShipToken(pub u64);

/// A request handed to a link.
pub(super) struct ShipAsk {
    place: Place,
    bytes: u64,
    body: ReplicateBody,
}

impl<H: Host> EventLoop<H> {
    pub(super) fn send_ask(&mut self, place: Place, mut body: ReplicateBody) {
        if let Some(machine) = self.shipping.machine(place.at, place.epoch) {
            body = machine.with_commit(place.follower, place.log, body);
        }
        let (family, bytes) = (body.family(), FRAME_HEAD_BYTES + body.wire_bytes());
        let node = place.node.clone();
        let token = self.shipping.asks.insert(ShipAsk {
            place,
            bytes: bytes as u64,
            body,
        });
        if let Some(lane) = self.shipping.lanes.get_mut(&node) {
            lane.line.sent(bytes as u64);
        }
        let now = self.mono;
        let Some(machine) = self.link_machine(&node) else {
            // The broker left the catalog while a read was under way.
            let never = SendResult::NotSent(NotSentCause::UnknownPeer);
            return self.on_ship_result(ShipToken(token), never);
        };
        let request = Request {
            token: LinkToken::Ship(ShipToken(token)),
            family,
            kind: ForwardKind::Authorized,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            pin: Some(REPLICATION_SLOT),
        };
        machine.request(now, request);
        // At once: what is asked next must be written behind it.
        self.run_link(&node);
    }

    /// Writes a request; one of a machine that is gone is not sent any more (INV-8).
    pub(in crate::driver::core) fn transmit_ship(
        &mut self,
        node: &NodeId,
        token: ShipToken,
        slot: StreamSlot,
        correlation: CorrelationId,
    ) {
        let Some(ask) = self.shipping.asks.get_mut(token.0) else {
            return self.unwritten(node, correlation);
        };
        let (at, epoch) = (ask.place.at, ask.place.epoch);
        let Some(led) = self
            .shipping
            .led
            .get(at.0 as usize)
            .and_then(Option::as_ref)
            .filter(|led| led.epoch == epoch && !led.is_superseded())
        else {
            return self.unwritten(node, correlation);
        };
        let frame = RequestFrame {
            correlation,
            shard: led.shard_ref.clone(),
            log: ask.place.log,
            body: ask.body.clone(),
        };
        match frame.into_parts() {
            Ok(parts) => self.write_to_link(node, slot, parts),
            Err(error) => {
                self.metrics.internal_faults.inc();
                tracing::error!(%error, "a request to a follower does not fit a frame");
                self.unwritten(node, correlation);
            }
        }
    }

    /// What a request to a follower came to.
    pub(in crate::driver::core) fn on_ship_result(
        &mut self,
        token: ShipToken,
        result: SendResult<PeerReply>,
    ) {
        let Some(ShipAsk { place, bytes, .. }) = self.shipping.asks.remove(token.0) else {
            return;
        };
        if let Some(lane) = self.shipping.lanes.get_mut(&place.node) {
            lane.line.ended(bytes);
        }
        self.dirty_lane(&place.node);
        self.metrics.ship_batches.inc(outcome_label(&result));
        let answer = Answered::of(&result);
        let now = self.mono;
        let rebuilds = Arc::clone(&self.settings.rebuilds);
        let led = self
            .shipping
            .get_mut(place.at)
            .filter(|led| led.epoch == place.epoch);
        if let Some(super::LedShard {
            shard,
            generation,
            machine: Some(machine),
            ..
        }) = led
        {
            self.host.observe(Decision::FollowerAnswered {
                shard,
                generation: *generation,
                answer,
            });
            machine.on_answer(place.follower, place.log, place.id, answer, now, &*rebuilds);
            self.run_led(place.at);
        }
    }
}

fn outcome_label(result: &SendResult<PeerReply>) -> ShipOutcome {
    match result {
        SendResult::Ok(_) => ShipOutcome::Ok,
        SendResult::NotLeader(_) | SendResult::Unknown(_) => ShipOutcome::Unknown,
        SendResult::NotSent(_) => ShipOutcome::NotSent,
        SendResult::Error(error) => match error.code {
            PeerCode::StaleRoute => ShipOutcome::StaleRoute,
            PeerCode::Unavailable => ShipOutcome::Unavailable,
            PeerCode::Unauthorized => ShipOutcome::Unauthorized,
            PeerCode::Overload => ShipOutcome::Overload,
            PeerCode::Malformed => ShipOutcome::Malformed,
            PeerCode::StorageFailed => ShipOutcome::StorageFailed,
            PeerCode::LogGap => ShipOutcome::LogGap,
            PeerCode::LogConflict => ShipOutcome::LogConflict,
            PeerCode::FencedEpoch => ShipOutcome::FencedEpoch,
            PeerCode::UnsupportedKind | PeerCode::ProtocolVersion => ShipOutcome::UnsupportedKind,
        },
    }
}
