//! Keeps the time on the network out of the timeout of requests on the replication streams.
//!
//! Such a request is repeated after a timeout. If it had only been slow to cross the link, its copy would queue behind
//! it and time out too, without end. So when one is overdue, the link sends a *marker* behind it: a request that the
//! peer answers as soon as it reads it. A stream is ordered both ways, so the marker's answer shows that the earlier
//! requests have arrived, and all answers that the peer had written by then. Their timeout starts again at that moment.
//!
//! Forwards keep their plain timeout: a client waits for them, and they are not repeated after it.
//!
//! Bound: one marker on each stream, for at most [`MAX_TRANSFER`].

use std::time::Duration;

use felix_uring_protocol::ids::CorrelationId;

use super::link::{InFlight, PeerLink, State};
use super::streams::ALL_STREAMS;
use super::{LinkAction, Request, StreamSlot};
use crate::MonoTime;
use crate::correlation::Family;
use crate::outcome::ForwardKind;

/// Ends the wait for a peer that keeps its connection and reads nothing. The largest record and a default replication
/// window cross 0.6 Mbit/s in this time.
const MAX_TRANSFER: Duration = Duration::from_secs(300);

/// What is known of a request's way to the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transfer {
    Unknown,
    /// A marker is in flight behind it.
    Marked,
    /// The marker behind it has ended, so its next timeout is final.
    Ended,
    /// The request is itself a marker.
    Marker,
}

/// The newest marker of a stream, which may have ended.
#[derive(Debug, Clone, Copy)]
struct Marker {
    correlation: CorrelationId,
    deadline: MonoTime,
}

#[derive(Debug)]
pub(super) struct Markers<T> {
    token: T,
    by_stream: [Option<Marker>; ALL_STREAMS],
}

impl<T: Copy, R> PeerLink<T, R> {
    /// Lets overdue requests on the replication streams wait for their transfer. For each `Transmit` with `token`, the
    /// driver writes a request of [`Family::ReplicateRecords`] that the peer answers at once.
    pub fn with_markers(mut self, token: T) -> Self {
        self.markers = Some(Markers {
            token,
            by_stream: [None; ALL_STREAMS],
        });
        self
    }

    /// Whether an overdue request gets more time. Sends a marker if it needs one.
    pub(super) fn awaits_transfer(&mut self, now: MonoTime, overdue: CorrelationId) -> bool {
        let Some(&InFlight {
            stream, transfer, ..
        }) = self.in_flight.get(overdue)
        else {
            return false;
        };
        let marker = self.marker_on(stream);
        match transfer {
            Transfer::Unknown | Transfer::Marked => {
                marker.is_some() || self.send_marker(now, stream).is_some()
            }
            Transfer::Marker if marker.is_some_and(|marker| now < marker.deadline) => true,
            Transfer::Marker => {
                self.on_marker_ended(now, stream);
                false
            }
            Transfer::Ended => false,
        }
    }

    /// Starts the final timeout of the requests that were sent before the stream's marker.
    #[cold]
    pub(super) fn on_marker_ended(&mut self, now: MonoTime, stream: StreamSlot) {
        let deadline = now + self.limits.request_timeout;
        for request in self.advance(stream, Transfer::Marked, Transfer::Ended) {
            self.in_flight.postpone(request, deadline);
        }
    }

    fn marker_on(&self, stream: StreamSlot) -> Option<Marker> {
        let marker = self.markers.as_ref()?.by_stream[usize::from(stream.0)]?;
        self.in_flight.get(marker.correlation).map(|_| marker)
    }

    /// `None` if the stream has no markers, or the link cannot send one.
    fn send_marker(&mut self, now: MonoTime, stream: StreamSlot) -> Option<()> {
        if !stream.is_for_replication() || !matches!(self.state, State::Up { .. }) {
            return None;
        }
        let token = self.markers.as_ref()?.token;
        let request = Request {
            token,
            family: Family::ReplicateRecords,
            kind: ForwardKind::Authorized,
            // A link whose bytes are at their bound needs its marker most.
            bytes: 0,
            pin: Some(stream),
        };
        let placed = self.put_in_flight(now, &request)?;
        let correlation = placed.correlation;
        self.in_flight.get_mut(correlation)?.transfer = Transfer::Marker;
        self.markers.as_mut()?.by_stream[usize::from(stream.0)] = Some(Marker {
            correlation,
            deadline: now + MAX_TRANSFER,
        });
        self.advance(stream, Transfer::Unknown, Transfer::Marked);
        self.actions.push_back(LinkAction::Transmit {
            token,
            stream,
            correlation,
            kind: placed.kind,
        });
        Some(())
    }

    /// Moves a stream's requests from one state to the next, and returns them, oldest deadline first.
    fn advance(&mut self, stream: StreamSlot, from: Transfer, to: Transfer) -> Vec<CorrelationId> {
        let mut requests = self.in_flight.ids();
        requests.retain(|&request| match self.in_flight.get_mut(request) {
            Some(sent) if sent.stream == stream && sent.transfer == from => {
                sent.transfer = to;
                true
            }
            Some(_) | None => false,
        });
        requests
    }
}
