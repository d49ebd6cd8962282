//! Telling brokers that have lost etcd of the removal of a stream or cache that they hold.
//!
//! Every shard is named in turn, since only the other broker knows which of its cores has it.
//!
//! Bound: one request in flight to each broker.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_catalog::NameMap;
use felix_uring_catalog::etcd::notice::{Fenced, Notice};
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::outcome::SendResult;
use felix_uring_machines::peer::REPLICATION_SLOT;
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{CorrelationId, Generation, NodeId};
use felix_uring_protocol::wire::internal::{Message, ShardRef};

use super::{Links, Requester};
use crate::event_loop::context::{Context, Slots};
use crate::event_loop::host::Host;

/// About the size of a request, for the link's bound on bytes.
const REQUEST_BYTES: u32 = 256;

/// One broker is told of one removal.
struct Round {
    node: NodeId,
    name: Name,
    generation: Generation,
    /// It has confirmed all shards from this number on.
    confirmed_from: u32,
    is_in_flight: bool,
}

#[derive(Default)]
pub(super) struct Fences {
    rounds: Slots<Round>,
    by_node: NameMap<NodeId, u64>,
}

impl Fences {
    pub(super) fn encode(&self, id: u64, correlation: CorrelationId) -> Option<[Bytes; 3]> {
        let round = self.rounds.get(id)?;
        let shard = round.name.shard(round.confirmed_from - 1);
        let shard = ShardRef::of(&shard, round.generation).ok()?;
        let fence = Message::Fence {
            correlation,
            shard,
            log: logs_of(round.name.kind)[0],
        };
        fence.parts().ok()
    }
}

impl Links {
    /// Starts rounds, and repeats the requests that have failed. A registered broker confirms by itself.
    pub(super) fn fence_absent(&mut self, cx: &mut Context<impl Host>) {
        let routes = Arc::clone(&cx.routes);
        let Some(view) = routes.catalog().view() else {
            return;
        };
        let Fences { rounds, by_node } = &mut self.fences;
        by_node.retain(|node, id| {
            let is_wanted = rounds.get(*id).is_some_and(|round| {
                let is_awaited = view.fence(&round.name).is_some_and(|(generation, fence)| {
                    generation == round.generation && fence.holders.contains(node)
                });
                round.is_in_flight || is_awaited
            });
            if !is_wanted {
                rounds.remove(*id);
            }
            is_wanted
        });
        for (name, generation, fence) in view.fences() {
            for node in &fence.holders {
                if *node != cx.me && view.is_absent(node) && !by_node.contains_key(node) {
                    let round = Round {
                        node: node.clone(),
                        name: name.clone(),
                        generation,
                        confirmed_from: view.gone[name].shards,
                        is_in_flight: false,
                    };
                    by_node.insert(node.clone(), rounds.insert(round));
                }
            }
        }
        for id in self.fences.rounds.tokens() {
            self.send_fence(cx, id);
        }
    }

    fn send_fence(&mut self, cx: &mut Context<impl Host>, id: u64) {
        let round = self.fences.rounds.get_mut(id);
        let Some(round) = round.filter(|it| !it.is_in_flight && it.confirmed_from > 0) else {
            return;
        };
        let Some(&link) = self.by_node.get(&round.node) else {
            return;
        };
        round.is_in_flight = true;
        let request = super::own_request(Requester::Fence(id), REQUEST_BYTES, REPLICATION_SLOT);
        self.request(cx, link, request);
    }

    pub(super) fn handle_fenced(
        &mut self,
        cx: &mut Context<impl Host>,
        id: u64,
        result: &SendResult<PeerReply>,
    ) {
        let Some(round) = self.fences.rounds.get_mut(id) else {
            return;
        };
        round.is_in_flight = false;
        if !matches!(result, SendResult::Ok(PeerReply::Durable(_))) {
            return;
        }
        round.confirmed_from -= 1;
        if round.confirmed_from > 0 {
            return self.send_fence(cx, id);
        }
        cx.host.notify(Notice::Fenced(Fenced {
            name: round.name.clone(),
            generation: round.generation,
            node: round.node.clone(),
            part: 0,
            parts: 1,
        }));
    }
}
