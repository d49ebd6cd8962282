//! The network of a real core: QUIC over its UDP sockets.

use std::net::SocketAddr;
use std::time::Instant;

use bytes::Bytes;
use rustls::pki_types::CertificateDer;

use crate::driver::core::host::Network;
use crate::driver::dial_sockets::DialSockets;
use crate::driver::quic::{
    ConnId, ConnStats, EndpointId, Pump, PumpEvent, ReadEnd, StrayDatagram, StreamError, StreamId,
};
use crate::ids::NodeId;
use crate::metrics::CoreMetrics;

pub(super) struct Quic {
    pub pump: Pump,
    pub listeners: [EndpointId; 2],
    pub dial: DialSockets,
    pub peer_client_config: quinn_proto::ClientConfig,
    pub authenticates_peers: bool,
}

impl Network for Quic {
    fn dial(&mut self, addr: SocketAddr, node: &NodeId, now: Instant) -> Result<ConnId, String> {
        let config = self.peer_client_config.clone();
        self.dial
            .connect(&mut self.pump, addr, node.as_str(), config, now)
    }

    fn peer_names(&self, certificates: &[CertificateDer<'static>]) -> Option<Vec<String>> {
        self.authenticates_peers
            .then(|| crate::tls::peer_names(certificates))
    }

    fn copy_totals(&self, m: &CoreMetrics) {
        let received = self.pump.counters();
        m.udp_datagrams_in.set_total(received.received_datagrams);
        m.udp_bytes_in.set_total(received.received_bytes);
        m.udp_receive_errors.set_total(received.receive_errors);
        m.handshake_retries.set_total(received.handshake_retries);
        m.handshakes_deferred
            .set_total(received.handshakes_deferred);
        m.closes_unsent.set_total(received.closes_unsent);
        let mut calls = [0; 5];
        let mut is_batching_off = false;
        for endpoint in self.listeners.into_iter().chain(self.dial.all()) {
            let sent = self.pump.send_counters(endpoint);
            for (sum, value) in calls.iter_mut().zip([
                sent.calls,
                sent.datagrams,
                sent.bytes,
                sent.errors() - sent.too_large,
                sent.too_large,
            ]) {
                *sum += value;
            }
            is_batching_off |= sent.batching_off;
        }
        let [sends, datagrams, bytes, errors, oversize] = calls;
        m.udp_sends.set_total(sends);
        m.udp_datagrams_out.set_total(datagrams);
        m.udp_bytes_out.set_total(bytes);
        m.udp_send_errors.set_total(errors);
        m.udp_oversize.set_total(oversize);
        m.udp_gso_off.set(u64::from(is_batching_off));
    }

    fn poll_io(&mut self, now: Instant) -> bool {
        self.pump.poll_io(now)
    }

    fn next_event(&mut self) -> Option<PumpEvent> {
        self.pump.next_event()
    }

    fn flush(&mut self, now: Instant) -> bool {
        self.pump.flush(now)
    }

    fn inject(&mut self, endpoint: EndpointId, datagram: StrayDatagram, now: Instant) {
        self.pump.inject(endpoint, datagram, now)
    }

    fn close(&mut self, conn: ConnId, code: u32, reason: &[u8], now: Instant) {
        self.pump.close(conn, code, reason, now)
    }

    fn open_bi(&mut self, conn: ConnId) -> Result<StreamId, StreamError> {
        self.pump.open_bi(conn)
    }

    fn open_uni(&mut self, conn: ConnId) -> Result<StreamId, StreamError> {
        self.pump.open_uni(conn)
    }

    fn read_each(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        max_bytes: usize,
        each: impl FnMut(Bytes),
    ) -> ReadEnd {
        self.pump.read_each(conn, stream, max_bytes, each)
    }

    fn send_parts(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        parts: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), StreamError> {
        self.pump.send_parts(conn, stream, parts)
    }

    fn finish(&mut self, conn: ConnId, stream: StreamId) -> Result<(), StreamError> {
        self.pump.finish(conn, stream)
    }

    fn reset(&mut self, conn: ConnId, stream: StreamId, code: u32) -> Result<(), StreamError> {
        self.pump.reset(conn, stream, code)
    }

    fn stop_sending(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        code: u32,
    ) -> Result<(), StreamError> {
        self.pump.stop_sending(conn, stream, code)
    }

    fn queued_bytes(&self, conn: ConnId, stream: StreamId) -> usize {
        self.pump.queued_bytes(conn, stream)
    }

    fn conn_queued_bytes(&self, conn: ConnId) -> usize {
        self.pump.conn_queued_bytes(conn)
    }

    fn all_queued_bytes(&self) -> usize {
        self.pump.all_queued_bytes()
    }

    fn open_connections(&self) -> usize {
        self.pump.open_connections()
    }

    fn conn_stats(&self, conn: ConnId) -> Option<ConnStats> {
        self.pump.conn_stats(conn)
    }
}
