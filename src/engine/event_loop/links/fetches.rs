//! Requests for the offsets and records of other replicas. Their number is bounded by the repairs and hand-overs that
//! run at once, and by the window of `/caught-up`.

use std::collections::VecDeque;

use bytes::Bytes;
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::outcome::{PeerCode, SendResult};
use felix_uring_machines::peer::REPLICATION_SLOT;
use felix_uring_machines::replication::leader::Answered;
use felix_uring_protocol::ids::{CorrelationId, NodeId};
use felix_uring_protocol::wire::internal::{FetchAnswer, FetchRequest, Message};

use super::{Links, Requester, own_request};
use crate::event_loop::context::{Context, Slots};
use crate::event_loop::host::Host;

/// About the size of a request, for the link's bound on bytes.
const REQUEST_BYTES: u32 = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoAnswer {
    /// The peer is a foreign one, which lacks the kind.
    Unsupported,
    Failed,
}

/// Who waits for a fetch, by its own token.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fetcher {
    Repair(u64),
    HandOver(u64),
    CatchUp(u64),
}

pub(crate) type FetchResult = Result<FetchAnswer, NoAnswer>;

#[derive(Default)]
pub(super) struct Fetches {
    in_flight: Slots<(Fetcher, FetchRequest)>,
    ended: VecDeque<(Fetcher, FetchResult)>,
}

impl Fetches {
    pub(super) fn encode(&self, id: u64, correlation: CorrelationId) -> Option<[Bytes; 3]> {
        let request = self.in_flight.get(id)?.1.clone();
        Message::Fetch(FetchRequest {
            correlation,
            ..request
        })
        .parts()
        .ok()
    }

    pub(super) fn handle_answer(&mut self, id: u64, result: SendResult<PeerReply>) {
        let result = match result {
            SendResult::Ok(PeerReply::Fetched(answer)) => Ok(*answer),
            other => match Answered::of(&other).code() {
                Some(PeerCode::UnsupportedKind | PeerCode::Malformed) => Err(NoAnswer::Unsupported),
                _ => Err(NoAnswer::Failed),
            },
        };
        self.ended
            .extend(self.in_flight.remove(id).map(|it| (it.0, result)));
    }
}

impl Links {
    /// [`Self::poll_fetched`] returns `token` once.
    pub(crate) fn fetch(
        &mut self,
        cx: &mut Context<impl Host>,
        node: &NodeId,
        token: Fetcher,
        request: FetchRequest,
    ) {
        let Some(link) = self.open(cx, node) else {
            return self.fetches.ended.push_back((token, Err(NoAnswer::Failed)));
        };
        let requester = Requester::Fetch(self.fetches.in_flight.insert((token, request)));
        self.request(
            cx,
            link,
            own_request(requester, REQUEST_BYTES, REPLICATION_SLOT),
        );
    }

    pub(crate) fn poll_fetched(&mut self) -> Option<(Fetcher, FetchResult)> {
        self.fetches.ended.pop_front()
    }
}
