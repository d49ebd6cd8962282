//! The receive path: routes datagrams from the sockets and from other cores to their connections.
//!
//! Invariants: a datagram for another core is only passed on as `PumpEvent::Stray`; a new connection beyond a limit is
//! refused and counted.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use felix_uring_machines::scheduler::IN_FLIGHT_BYTES;
use quinn_proto::{ConnectionHandle, DatagramEvent, EcnCodepoint};
use quinn_udp::RecvMeta;

use super::buffers::SLOTS;
use super::handshakes::Admission;
use super::keys::{foreign_core, undirected_id};
use super::pump::{Pump, touch};
use super::{CloseReason, ConnId, EndpointId, PumpEvent, Side, StrayDatagram};

/// Most batches of coalesced (GRO) datagrams that one turn takes from a socket during a bulk transfer, so that they are
/// still in the CPU cache when they are read.
pub(super) const BULK_BATCHES_PER_TURN: usize = 4;
/// A batch of this size is part of a bulk transfer.
const BULK_BYTES: usize = 32 << 10;
/// A packet of this size, QUIC's minimum MTU, suggests a bulk sender. Smaller packets get no ECN marks.
const FULL_PACKET_BYTES: usize = 1200;

impl Pump {
    pub(super) fn receive(&mut self, index: usize, now: Instant) -> bool {
        let endpoint = &mut self.endpoints[index];
        let may_receive = endpoint.is_polled() && endpoint.outbox.io.may_receive();
        let full = may_receive && self.receive_batches(index, now);
        self.endpoints[index].more_to_receive = full;
        if !full {
            self.endpoints[index].backlog_bytes = 0;
        }
        full
    }

    /// Returns true if the socket may hold more.
    fn receive_batches(&mut self, index: usize, now: Instant) -> bool {
        let mut meta = [RecvMeta::default(); SLOTS];
        let mut full = false;
        for _ in 0..self.config.receive_calls_per_turn.max(1) {
            let slots = match self.endpoints[index].is_bulk {
                true => self.buffers.slot_count().min(BULK_BATCHES_PER_TURN),
                false => self.buffers.slot_count(),
            };
            let mut slices = self.buffers.io_slices();
            let received = self.endpoints[index]
                .outbox
                .io
                .recv(&mut slices[..slots], &mut meta[..slots]);
            let batches = match received {
                Ok(n) => n,
                Err(e) => {
                    if e.kind() != io::ErrorKind::WouldBlock {
                        self.counters.receive_errors += 1;
                        tracing::debug!(error = %e, "cannot receive");
                    }
                    full = false;
                    break;
                }
            };
            for (slot, meta) in meta.iter_mut().enumerate().take(batches) {
                self.mark_congestion(index, meta);
                let bytes = self.buffers.take(slot, meta.len);
                self.split_batch(EndpointId(index as u8), now, meta, bytes);
            }
            full = batches == slots;
            let bytes: usize = meta[..batches].iter().map(|it| it.len).sum();
            let is_bulk = bytes >= batches * BULK_BYTES;
            self.endpoints[index].is_bulk = is_bulk;
            if !full || is_bulk && slots >= BULK_BATCHES_PER_TURN {
                break;
            }
            self.buffers.grow();
        }
        full
    }

    /// Active queue management for the clients' socket. Without it, a fast sender fills the
    /// socket's buffer with megabytes, behind which every other client's request waits. An ECN mark makes the sender
    /// shrink its congestion window, and loses nothing.
    fn mark_congestion(&mut self, index: usize, meta: &mut RecvMeta) {
        if self.client_endpoint != Some(EndpointId(index as u8)) {
            return;
        }
        let backlog = &mut self.endpoints[index].backlog_bytes;
        // A socket that yields this much without becoming empty has a standing queue.
        if *backlog >= IN_FLIGHT_BYTES && meta.stride >= FULL_PACKET_BYTES {
            meta.ecn = meta.ecn.and(Some(quinn_udp::EcnCodepoint::Ce));
        }
        *backlog += meta.len;
    }

    fn split_batch(
        &mut self,
        endpoint: EndpointId,
        now: Instant,
        meta: &RecvMeta,
        mut bytes: BytesMut,
    ) {
        let ecn = meta.ecn.and_then(|it| EcnCodepoint::from_bits(it as u8));
        self.counters.received_bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            let data = bytes.split_to(meta.stride.clamp(1, bytes.len()));
            self.counters.received_datagrams += 1;
            let stray_of = self.endpoints[endpoint.index()]
                .shared_port
                .then(|| self.other_core(endpoint, &data, now))
                .flatten();
            let datagram = StrayDatagram {
                data,
                remote: meta.addr,
                local_ip: meta.dst_ip,
                ecn,
            };
            match stray_of {
                None => self.feed(endpoint, now, datagram),
                Some(core) => {
                    self.counters.strays_out += 1;
                    self.events.push_back(PumpEvent::Stray {
                        core,
                        endpoint,
                        datagram,
                    });
                }
            }
        }
    }

    /// The core that a datagram on a shared port is for, unless it is this one.
    fn other_core(&mut self, endpoint: EndpointId, data: &[u8], now: Instant) -> Option<u16> {
        let this = self.config.core;
        match undirected_id(data).filter(|_| self.client_endpoint == Some(endpoint)) {
            Some(id) => self
                .spread
                .as_mut()?
                .core_for(id, now)
                .filter(|it| *it != this),
            None => foreign_core(data, this, self.config.cores),
        }
    }

    pub(super) fn feed(&mut self, endpoint: EndpointId, now: Instant, got: StrayDatagram) {
        let ep = &mut self.endpoints[endpoint.index()];
        self.response.clear();
        let bytes = got.data.len();
        let (proto, response) = (&mut ep.proto, &mut self.response);
        match proto.handle(now, got.remote, got.local_ip, got.ecn, got.data, response) {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                let index = ep.by_handle[handle.0];
                if let Some(conn) = self.conns.at(index) {
                    conn.proto.handle_event(event);
                    conn.ack.on_received(bytes, conn.proto.current_mtu());
                    touch(conn, &mut self.touched);
                }
            }
            Some(DatagramEvent::NewConnection(incoming)) => self.admit(endpoint, incoming, now),
            Some(DatagramEvent::Response(transmit)) => {
                ep.outbox.send_or_drop(&transmit, &self.response);
            }
            None => {}
        }
    }

    fn admit(&mut self, endpoint: EndpointId, incoming: quinn_proto::Incoming, now: Instant) {
        let remote = incoming.remote_address();
        let ep = &mut self.endpoints[endpoint.index()];
        let admission = if ep.is_full() {
            ep.refusing_at = Some(now);
            Admission::Refuse
        } else {
            ep.handshakes.admit(validated_ip(&incoming))
        };
        match admission {
            Admission::Accept => self.accept(endpoint, incoming, now),
            Admission::Retry => {
                self.counters.handshake_retries += 1;
                match ep.proto.retry(incoming, &mut self.response) {
                    Ok(transmit) => ep.outbox.send_or_drop(&transmit, &self.response),
                    Err(error) => ep.proto.ignore(error.into_incoming()),
                }
            }
            Admission::Defer => {
                self.counters.handshakes_deferred += 1;
                ep.proto.ignore(incoming);
            }
            Admission::Refuse => {
                self.counters.refused_at_limit += 1;
                let transmit = ep.proto.refuse(incoming, &mut self.response);
                ep.outbox.send_or_drop(&transmit, &self.response);
                self.events.push_back(PumpEvent::HandshakeFailed {
                    conn: None,
                    endpoint,
                    side: Side::Server,
                    remote,
                    reason: CloseReason::Refused,
                });
            }
        }
        if matches!(admission, Admission::Retry | Admission::Defer)
            && self.crowded_line.is_due(now, Duration::from_secs(1))
        {
            tracing::warn!(%remote, ?admission, "many handshakes are unfinished; new connections are delayed");
        }
    }

    fn accept(&mut self, endpoint: EndpointId, incoming: quinn_proto::Incoming, now: Instant) {
        let (remote, validated) = (incoming.remote_address(), validated_ip(&incoming));
        let ep = &mut self.endpoints[endpoint.index()];
        match ep.proto.accept(incoming, now, &mut self.response, None) {
            Ok((handle, proto)) => {
                let id = self.adopt(endpoint, handle, proto, now);
                let ep = &mut self.endpoints[endpoint.index()];
                ep.handshakes.start(id.index, validated);
            }
            Err(error) => {
                if let Some(transmit) = &error.response {
                    ep.outbox.send_or_drop(transmit, &self.response);
                }
                self.counters.handshakes_failed += 1;
                self.events.push_back(PumpEvent::HandshakeFailed {
                    conn: None,
                    endpoint,
                    side: Side::Server,
                    remote,
                    reason: error.cause.into(),
                });
            }
        }
    }

    pub(super) fn adopt(
        &mut self,
        endpoint: EndpointId,
        handle: ConnectionHandle,
        proto: quinn_proto::Connection,
        now: Instant,
    ) -> ConnId {
        let deadline = now + self.config.handshake_timeout;
        let id = self.conns.insert(endpoint, handle, proto, deadline);
        let ep = &mut self.endpoints[endpoint.index()];
        ep.open += 1;
        if ep.by_handle.len() <= handle.0 {
            ep.by_handle.resize(handle.0 + 1, u32::MAX);
        }
        ep.by_handle[handle.0] = id.index;
        if let Some(conn) = self.conns.get_mut(id) {
            touch(conn, &mut self.touched);
        }
        id
    }
}

fn validated_ip(incoming: &quinn_proto::Incoming) -> Option<IpAddr> {
    let ip = incoming.remote_address().ip();
    incoming.remote_address_validated().then_some(ip)
}
