//! The network of a real core: QUIC over its UDP sockets.

use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;
use felix_uring_engine::delegate;
use felix_uring_engine::event_loop::host::Network;
use felix_uring_engine::metrics::CoreMetrics;
use felix_uring_protocol::ids::NodeId;
use rustls::pki_types::CertificateDer;

use crate::host::dial_sockets::{DialSockets, unmapped};
use crate::quic::{
    ConnId, ConnStats, EndpointId, Pump, PumpEvent, ReadEnd, SendCounters, StrayDatagram,
    StreamError, StreamId,
};

pub(super) struct Quic {
    pub pump: Pump,
    pub listeners: [EndpointId; 2],
    pub dial: DialSockets,
    pub peer_client_config: quinn_proto::ClientConfig,
    pub authenticates_peers: bool,
}

impl Network for Quic {
    fn dial(&mut self, addr: SocketAddr, node: &NodeId, now: Instant) -> Result<ConnId, String> {
        self.redial(addr, node, 0, now)
    }

    fn redial(
        &mut self,
        addr: SocketAddr,
        node: &NodeId,
        unanswered: u32,
        now: Instant,
    ) -> Result<ConnId, String> {
        let addr = unmapped(addr);
        let endpoint = self
            .dial
            .choose(&mut self.pump, addr, node, unanswered)
            .map_err(|error| error.to_string())?;
        let config = self.peer_client_config.clone();
        self.pump
            .connect(endpoint, addr, node.as_str(), config, now)
            .map_err(|error| error.to_string())
    }

    fn peer_names(&self, certificates: &[CertificateDer<'static>]) -> Option<Vec<String>> {
        self.authenticates_peers
            .then(|| crate::tls::peer_names(certificates))
    }

    fn copy_totals(&self, m: &CoreMetrics) {
        self.pump.publish_client_count();
        let received = self.pump.counters();
        m.udp_datagrams_in.set_total(received.received_datagrams);
        m.udp_bytes_in.set_total(received.received_bytes);
        m.udp_receive_errors.set_total(received.receive_errors);
        m.handshake_retries.set_total(received.handshake_retries);
        m.handshakes_deferred
            .set_total(received.handshakes_deferred);
        m.closes_unsent.set_total(received.closes_unsent);
        let endpoints = self.listeners.into_iter().chain(self.dial.all());
        let sent: Vec<_> = endpoints.map(|it| self.pump.send_counters(it)).collect();
        let sum = |of: fn(&SendCounters) -> u64| sent.iter().map(of).sum();
        m.udp_sends.set_total(sum(|it| it.calls));
        m.udp_datagrams_out.set_total(sum(|it| it.datagrams));
        m.udp_bytes_out.set_total(sum(|it| it.bytes));
        m.udp_send_errors
            .set_total(sum(|it| it.errors() - it.too_large));
        m.udp_oversize.set_total(sum(|it| it.too_large));
        m.udp_gso_off
            .set(sent.iter().any(|it| it.batching_off).into());
    }

    delegate! {
        to pump;
        fn poll_io(&mut self, now: Instant) -> bool;
        fn next_event(&mut self) -> Option<PumpEvent>;
        fn flush(&mut self, now: Instant) -> bool;
        fn inject(&mut self, endpoint: EndpointId, datagram: StrayDatagram, now: Instant);
        fn ping(&mut self, conn: ConnId) -> Option<u64>;
        fn close(&mut self, conn: ConnId, code: u32, reason: &[u8], now: Instant);
        fn open_bi(&mut self, conn: ConnId) -> Result<StreamId, StreamError>;
        fn open_uni(&mut self, conn: ConnId) -> Result<StreamId, StreamError>;
        fn read_each(
            &mut self, conn: ConnId, stream: StreamId, max_bytes: usize, each: impl FnMut(Bytes)
        ) -> ReadEnd;
        fn send_parts(
            &mut self, conn: ConnId, stream: StreamId, parts: impl IntoIterator<Item = Bytes>
        ) -> Result<(), StreamError>;
        fn send_copy(
            &mut self, conn: ConnId, stream: StreamId, bytes: &[u8]
        ) -> Result<(), StreamError>;
        fn finish(&mut self, conn: ConnId, stream: StreamId) -> Result<(), StreamError>;
        fn reset(&mut self, conn: ConnId, stream: StreamId, code: u32) -> Result<(), StreamError>;
        fn stop_sending(
            &mut self, conn: ConnId, stream: StreamId, code: u32
        ) -> Result<(), StreamError>;
    }

    delegate! {
        to pump;
        fn queued_bytes(&self, conn: ConnId, stream: StreamId) -> usize;
        fn conn_queued_bytes(&self, conn: ConnId) -> usize;
        fn all_queued_bytes(&self) -> usize;
        fn open_connections(&self) -> usize;
        fn conn_stats(&self, conn: ConnId) -> Option<ConnStats>;
    }
}
