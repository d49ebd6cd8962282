//! Core 0 tells the other leaders of a stream which groups this broker's shards have, so that they count the lag of
//! groups that have never polled theirs. A broker without such groups sends nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use felix_uring_protocol::ids::{CorrelationId, NodeId};
use felix_uring_protocol::machines::group::names;
use felix_uring_protocol::machines::peer::StreamSlot;
use felix_uring_protocol::wire::internal::Extension;

use super::{own_request, Links, Requester};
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
    /// The brokers that had a use for the last list. They get one more, which shows them what was deleted.
    told: BTreeSet<NodeId>,
    in_flight: BTreeSet<NodeId>,
}

impl Links {
    /// Call it in each round of housekeeping.
    pub(crate) fn tell_group_names(&mut self, cx: &mut Context<impl Host>) {
        let sender = &mut self.group_names;
        if cx.index != 0 || cx.is_draining || !sender.period.is_due(cx.now, REPORT_PERIOD) {
            return;
        }
        let (streams, names) = cx.state.groups.own_names();
        let routes = streams
            .iter()
            .filter_map(|first| cx.routes.stream_of(first));
        let leaders = BTreeSet::from_iter(
            routes
                .flat_map(|route| &route.shards)
                .map(|shard| shard.leader),
        );
        let leaders = leaders
            .into_iter()
            .map(|leader| &cx.routes.node(leader).node_id);
        let leaders = BTreeSet::from_iter(leaders.filter(|node| **node != cx.me).cloned());
        let earlier = std::mem::replace(&mut sender.told, leaders);
        let due = &(&earlier | &sender.told) - &sender.in_flight;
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
        Extension::GroupNames { correlation, names }.parts().ok()
    }

    /// Whatever the answer is, the next period sends the list again.
    pub(super) fn handle_answer(&mut self, node: &NodeId) {
        self.in_flight.remove(node);
    }
}
