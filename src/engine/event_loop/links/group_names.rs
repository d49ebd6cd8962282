//! Core 0 tells the other replicas of a stream which groups this broker's shards have, so that every leader, also a new
//! one, counts the lag of groups that have never polled its shards. A broker without such groups sends nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use felix_uring_machines::group::names;
use felix_uring_machines::peer::StreamSlot;
use felix_uring_protocol::ids::{CorrelationId, NodeId};
use felix_uring_protocol::wire::internal::Message;

use super::{Links, Requester, own_request};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;
use crate::shared::groups::REPORT_PERIOD;
use crate::throttle::Throttle;

/// The frame around the names.
const HEAD_BYTES: u32 = 24;

#[derive(Default)]
pub(super) struct Sender {
    period: Throttle,
    encoded: Bytes,
    in_flight: BTreeSet<NodeId>,
}

impl Links {
    /// Call it in each round of housekeeping.
    pub(crate) fn tell_group_names(&mut self, cx: &mut Context<impl Host>) {
        let sender = &mut self.group_names;
        if cx.index != 0 || cx.is_draining {
            return;
        }
        let has_new_group = cx.state.groups.take_new_group();
        if !sender.period.is_due(cx.now, REPORT_PERIOD) && !has_new_group {
            return;
        }
        cx.state.groups.forget_old(cx.now);
        let (streams, names) = cx.state.groups.own_names();
        let routes = streams
            .iter()
            .filter_map(|shard| cx.routes.stream_of(shard));
        let shards = routes.flat_map(|route| &route.shards);
        let holders = BTreeSet::from_iter(
            shards.flat_map(|shard| shard.replicas.iter().copied().chain([shard.leader])),
        );
        let holders = holders
            .into_iter()
            .map(|node| &cx.routes.node(node).node_id);
        let due = holders.filter(|node| **node != cx.me && !sender.in_flight.contains(*node));
        let due = Vec::from_iter(due.cloned());
        sender.encoded = names::encode(&names);
        let bytes = HEAD_BYTES + sender.encoded.len() as u32;
        for node in due {
            if let Some(link) = self.open(cx, &node) {
                self.group_names.in_flight.insert(node);
                let request = own_request(Requester::GroupNames, bytes, StreamSlot(0));
                self.request(cx, link, request);
            }
        }
    }
}

impl Sender {
    pub(super) fn encode(&self, correlation: CorrelationId) -> Option<[Bytes; 3]> {
        let names = self.encoded.clone();
        Message::GroupNames { correlation, names }.parts().ok()
    }

    /// The next period offers the list again. The link drops it if the peer has refused the kind.
    pub(super) fn handle_answer(&mut self, node: &NodeId) {
        self.in_flight.remove(node);
    }
}
