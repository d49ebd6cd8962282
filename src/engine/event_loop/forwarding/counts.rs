//! The metrics of forwards. They count the requests of clients, of which one forward may carry several.

use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::outcome::{
    IndeterminateCause, NotSentCause, PeerCode, Refused, SendResult, UnknownCause,
};

use super::{ForwardBody, ForwardEnd, ForwardFailure, Pending};
use crate::event_loop::context::{Context, Failure, peer_code};
use crate::event_loop::host::Host;
use crate::metrics::{self, CoreMetrics};

pub(super) fn count_attempt(
    cx: &Context<impl Host>,
    pending: &Pending,
    result: &SendResult<PeerReply>,
) {
    let metrics = &cx.metrics;
    let requests = pending.body.requests();
    match result {
        SendResult::Ok(_) => {
            let took = cx.mono.since(pending.sent_at);
            metrics.forward_round_trip_us.record(took);
        }
        SendResult::NotLeader(_) => metrics.forwards_redirected.add(requests),
        SendResult::Error(error) if error.code == PeerCode::UnsupportedKind => {
            metrics.forwards_fell_back.add(requests)
        }
        SendResult::NotSent(NotSentCause::InFlightFull) => metrics.forwards_shed.add(requests),
        SendResult::NotSent(_) => metrics.forwards_unreachable.add(requests),
        SendResult::Error(_) | SendResult::Unknown(_) => {}
    }
}

pub(super) fn count_end(metrics: &CoreMetrics, body: &ForwardBody, end: &ForwardEnd) {
    let requests = body.requests();
    metrics.forwards_in_flight.sub(requests);
    let Err(failure) = end else {
        return metrics.forwards_acked.add(requests);
    };
    let refused = &metrics.forwards_refused;
    match failure {
        // The request is sent again with more room for its answer.
        ForwardFailure::Declined(Failure::NeedsRoom(_)) => {}
        ForwardFailure::Declined(failure) => refused.add(peer_code(failure.to_peer().0), requests),
        ForwardFailure::Refused(Refused::Peer(error)) => {
            refused.add(peer_code(error.code), requests)
        }
        ForwardFailure::Refused(Refused::RedirectLoop(_) | Refused::RedirectsExhausted(_)) => {
            refused.add(metrics::PeerCode::NotLeader, requests)
        }
        // Its attempts were counted as shed or unreachable.
        ForwardFailure::Refused(Refused::NotSent(_)) => {}
        ForwardFailure::QueueFull | ForwardFailure::Overdue => metrics.forwards_shed.add(requests),
        // It is counted among the requests that were refused as `draining`.
        ForwardFailure::Stopping => {}
        ForwardFailure::Uncommitted(_) => metrics
            .forwards_unknown
            .add(metrics::UnknownCause::BadAnswer, requests),
        ForwardFailure::Indeterminate(cause) => metrics
            .forwards_unknown
            .add(unknown_label(*cause), requests),
    }
}

fn unknown_label(cause: IndeterminateCause) -> metrics::UnknownCause {
    match cause {
        IndeterminateCause::Unknown(UnknownCause::Disconnect) => {
            metrics::UnknownCause::ConnectionLost
        }
        IndeterminateCause::Unknown(UnknownCause::Timeout) => metrics::UnknownCause::Timeout,
        IndeterminateCause::Unknown(UnknownCause::ProtocolViolation)
        | IndeterminateCause::UnexpectedCode(_)
        | IndeterminateCause::StorageFailed => metrics::UnknownCause::BadAnswer,
    }
}
