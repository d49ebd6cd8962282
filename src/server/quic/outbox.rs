//! Sends the datagrams of one socket, with fallbacks for what the kernel refuses.
//!
//! Single datagrams, such as the answers of one commit to many clients, are queued until the end of the turn and share
//! a system call.
//!
//! Some kernels accept segmentation offload on the socket and refuse it on the first *batch* (several datagrams in one
//! send call), or refuse the ECN mark. A refused batch is sent again at once as single datagrams, and a refused
//! datagram without its ECN mark. A feature is switched off only when the send succeeds without it, because an
//! undeliverable datagram gives the same errors. Nothing waits for a QUIC timeout.
//!
//! The kernel decides by the route, so a feature is switched off only for that host, and is tried again after a while.
//!
//! Invariants: every error but `WouldBlock` is counted by reason; at most one warning per socket; datagrams
//! held back by `WouldBlock` go out before any newer one.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, Instant};

use super::socket::DatagramIo;

/// A batch is at most the congestion window divided by this. A receiver with a full buffer drops a whole batch, and
/// without later batches in flight only a timeout would reveal the loss.
const BATCHES_PER_WINDOW: u64 = 4;
/// Even a small congestion window allows batches of this many packets, which is QUIC's initial congestion window.
const MIN_BATCH_PACKETS: usize = 10;
/// The largest UDP payload over IPv4. The kernel applies this limit to a whole batch as well.
const MAX_BATCH_BYTES: usize = 65_507;
/// The most single datagrams that wait for one system call. The first waits while the others are encrypted.
const MAX_QUEUED: usize = 32;
/// How long refusals are remembered. Trying again costs one failed system call for each host.
const REFUSALS_LAST: Duration = Duration::from_secs(60);
/// The most hosts for which a refusal is remembered. For any further one, each send is tried twice.
const MAX_REFUSING_HOSTS: usize = 16_384;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct SendCounters {
    /// Send calls that succeeded.
    pub calls: u64,
    pub datagrams: u64,
    /// UDP payload bytes sent.
    pub bytes: u64,
    /// Calls that found the socket buffer full; their datagrams were kept for a retry.
    pub would_block: u64,
    /// Sends that failed with EIO.
    pub io_errors: u64,
    /// Sends that failed with EINVAL.
    pub invalid: u64,
    /// Sends that failed with EMSGSIZE, which is expected for path MTU probes.
    pub too_large: u64,
    /// Sends that failed because there was no route, or the interface was down.
    pub unreachable: u64,
    /// Sends that failed with EPERM or EACCES, usually because of a firewall.
    pub forbidden: u64,
    /// Sends that failed with ENOBUFS or ENOMEM.
    pub no_buffers: u64,
    /// Sends that failed with ECONNREFUSED.
    pub refused: u64,
    /// Send errors of any other kind.
    pub other: u64,
    /// Whether batching is switched off for some host because the kernel refused a batch.
    pub batching_off: bool,
    /// Whether ECN is switched off for some host because the kernel refused it.
    pub ecn_off: bool,
}

impl SendCounters {
    /// All errors together.
    pub fn errors(&self) -> u64 {
        self.io_errors
            + self.invalid
            + self.too_large
            + self.unreachable
            + self.forbidden
            + self.no_buffers
            + self.refused
            + self.other
    }

    fn count_error(&mut self, error: &io::Error) {
        *match error.raw_os_error() {
            Some(libc::EIO) => &mut self.io_errors,
            Some(libc::EINVAL) => &mut self.invalid,
            Some(libc::EMSGSIZE) => &mut self.too_large,
            Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::ENETDOWN | libc::EADDRNOTAVAIL) => {
                &mut self.unreachable
            }
            Some(libc::EPERM | libc::EACCES) => &mut self.forbidden,
            Some(libc::ENOBUFS | libc::ENOMEM) => &mut self.no_buffers,
            Some(libc::ECONNREFUSED) => &mut self.refused,
            _ => &mut self.other,
        } += 1;
    }
}

/// A datagram, or the unsent rest of a batch.
struct Queued {
    /// Where it is in `Outbox::queued_bytes`.
    range: Range<usize>,
    address: Address,
    segment_bytes: usize,
}

#[derive(Clone, Copy)]
struct Address {
    destination: SocketAddr,
    ecn: Option<quinn_udp::EcnCodepoint>,
    src_ip: Option<IpAddr>,
}

/// The hosts on whose route the kernel has refused one feature.
#[derive(Default)]
struct RefusingHosts(HashSet<IpAddr>);

impl RefusingHosts {
    fn contains(&self, destination: SocketAddr) -> bool {
        !self.0.is_empty() && self.0.contains(&destination.ip())
    }

    fn insert(&mut self, destination: SocketAddr) {
        if self.0.len() < MAX_REFUSING_HOSTS {
            self.0.insert(destination.ip());
        }
    }
}

/// One socket, and the datagrams that wait for the end of the turn or for room in its send buffer.
pub(super) struct Outbox {
    pub(super) io: Box<dyn DatagramIo>,
    pub(super) counters: SendCounters,
    queue: VecDeque<Queued>,
    queued_bytes: Vec<u8>,
    is_blocked: bool,
    warned: bool,
    without_batches: RefusingHosts,
    without_ecn: RefusingHosts,
    forget_refusals_at: Option<Instant>,
}

impl Outbox {
    pub(super) fn new(io: Box<dyn DatagramIo>) -> Self {
        Self {
            io,
            counters: SendCounters::default(),
            queue: VecDeque::new(),
            queued_bytes: Vec::new(),
            is_blocked: false,
            warned: false,
            without_batches: RefusingHosts::default(),
            without_ecn: RefusingHosts::default(),
            forget_refusals_at: None,
        }
    }

    /// Switches everything on again once the oldest refusal is `REFUSALS_LAST` old. Call it in every turn.
    pub(super) fn forget_old_refusals(&mut self, now: Instant) {
        let is_any_off = self.counters.batching_off || self.counters.ecn_off;
        if !is_any_off || now < *self.forget_refusals_at.get_or_insert(now + REFUSALS_LAST) {
            return;
        }
        self.without_batches = RefusingHosts::default();
        self.without_ecn = RefusingHosts::default();
        self.forget_refusals_at = None;
        self.counters.batching_off = false;
        self.counters.ecn_off = false;
    }

    /// Packets the next batch to `peer` may have at packet size `mtu` and a congestion window of `window_bytes`.
    pub(super) fn batch_packets(&self, peer: SocketAddr, mtu: u16, window_bytes: u64) -> usize {
        if self.without_batches.contains(peer) {
            return 1;
        }
        packets_for_path(mtu, window_bytes)
            .min(self.io.max_gso_segments())
            .max(1)
    }

    pub(super) fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Sends `transmit`, or queues it for `flush`. Must not be called while `is_blocked`.
    pub(super) fn send(&mut self, transmit: &quinn_proto::Transmit, buffer: &[u8]) {
        debug_assert!(!self.is_blocked);
        let contents = &buffer[..transmit.size];
        let address = Address {
            destination: transmit.destination,
            ecn: transmit
                .ecn
                .and_then(|it| quinn_udp::EcnCodepoint::from_bits(it as u8)),
            src_ip: transmit.src_ip,
        };
        let segment_bytes = transmit.segment_size.unwrap_or(transmit.size).max(1);
        let mut from = 0;
        // A batch is too large to be copied for the sake of one system call.
        if contents.len() > segment_bytes && self.flush() {
            let Some(unsent) = self.send_from(contents, 0, address, segment_bytes) else {
                return;
            };
            (from, self.is_blocked) = (unsent, true);
        }
        let start = self.queued_bytes.len();
        self.queued_bytes.extend_from_slice(&contents[from..]);
        self.queue.push_back(Queued {
            range: start..self.queued_bytes.len(),
            address,
            segment_bytes,
        });
        if self.queue.len() >= MAX_QUEUED {
            self.flush();
        }
    }

    /// Sends a stateless response, such as a Retry. While the socket is blocked it is dropped; the peer will
    /// retransmit.
    pub(super) fn send_or_drop(&mut self, transmit: &quinn_proto::Transmit, buffer: &[u8]) {
        if !self.is_blocked() {
            self.send(transmit, buffer);
            self.flush();
        }
    }

    /// Sends what is queued. Returns false if the socket is blocked.
    pub(super) fn flush(&mut self) -> bool {
        let mut bytes = std::mem::take(&mut self.queued_bytes);
        self.is_blocked = loop {
            self.send_queued_singles(&bytes);
            let Some(mut next) = self.queue.pop_front() else {
                bytes.clear();
                break false;
            };
            let Range { start, end } = next.range;
            if let Some(unsent) =
                self.send_from(&bytes[..end], start, next.address, next.segment_bytes)
            {
                next.range.start = unsent;
                self.queue.push_front(next);
                break true;
            }
        };
        self.queued_bytes = bytes;
        !self.is_blocked
    }

    /// Sends the single datagrams at the front of the queue with one call, as far as the kernel takes them.
    fn send_queued_singles(&mut self, bytes: &[u8]) {
        if self.queue.len() < 2 {
            return;
        }
        let singles = self
            .queue
            .iter()
            .take_while(|it| it.range.len() <= it.segment_bytes);
        let singles = singles.map(|it| self.transmit(&bytes[it.range.clone()], it.address, None));
        let singles = Vec::from_iter(singles);
        let sent = self.io.send_many(&singles);
        self.counters.calls += u64::from(sent > 0);
        for datagram in self.queue.drain(..sent) {
            self.counters.datagrams += 1;
            self.counters.bytes += datagram.range.len() as u64;
        }
    }

    fn transmit<'a>(
        &self,
        contents: &'a [u8],
        address: Address,
        segment_size: Option<usize>,
    ) -> quinn_udp::Transmit<'a> {
        quinn_udp::Transmit {
            destination: address.destination,
            ecn: address
                .ecn
                .filter(|_| !self.without_ecn.contains(address.destination)),
            contents,
            segment_size,
            src_ip: address.src_ip,
        }
    }

    /// Sends `contents[from..]`. If the socket would block, returns the offset of the first unsent byte.
    fn send_from(
        &mut self,
        contents: &[u8],
        from: usize,
        address: Address,
        segment_bytes: usize,
    ) -> Option<usize> {
        let rest = &contents[from..];
        let is_batch = rest.len() > segment_bytes;
        let mut batch_error = None;
        if is_batch && !self.without_batches.contains(address.destination) {
            match self.try_send(rest, address, Some(segment_bytes)) {
                Ok(()) => return None,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Some(from),
                Err(e) if is_offload_fault(&e) => batch_error = Some(e),
                // The error is not caused by batching, so single datagrams would fail the same way.
                Err(_) => return None,
            }
        }
        let mut offset = from;
        while offset < contents.len() {
            let end = (offset + segment_bytes).min(contents.len());
            let sent = self.send_single(&contents[offset..end], address);
            if sent == Single::Blocked {
                return Some(offset);
            }
            // Turn batching off only if the batch's first datagram succeeds alone. The last can be shorter, so it may
            // succeed even though the batch failed for exceeding the path MTU.
            if let (Some(error), Single::Sent) = (batch_error.take(), sent) {
                self.counters.batching_off = true;
                self.without_batches.insert(address.destination);
                self.warn_once(
                    &error,
                    address,
                    "sending to that host without segmentation offload",
                );
            }
            offset = end;
        }
        None
    }

    fn send_single(&mut self, datagram: &[u8], address: Address) -> Single {
        let error = match self.try_send(datagram, address, None) {
            Ok(()) => return Single::Sent,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Single::Blocked,
            Err(e) => e,
        };
        let was_marked = address.ecn.is_some() && !self.without_ecn.contains(address.destination);
        if !is_offload_fault(&error) || !was_marked {
            return Single::Lost;
        }
        let unmarked = Address {
            ecn: None,
            ..address
        };
        match self.try_send(datagram, unmarked, None) {
            Ok(()) => {
                self.counters.ecn_off = true;
                self.without_ecn.insert(address.destination);
                self.warn_once(&error, address, "sending to that host without ECN marks");
                Single::SentUnmarked
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => Single::Blocked,
            Err(_) => Single::Lost,
        }
    }

    fn try_send(
        &mut self,
        contents: &[u8],
        address: Address,
        segment_size: Option<usize>,
    ) -> io::Result<()> {
        let transmit = self.transmit(contents, address, segment_size);
        let result = self.io.send(&transmit);
        match &result {
            Ok(()) => {
                self.counters.calls += 1;
                self.counters.bytes += contents.len() as u64;
                self.counters.datagrams +=
                    segment_size.map_or(1, |s| contents.len().div_ceil(s)) as u64;
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => self.counters.would_block += 1,
            Err(e) => {
                tracing::debug!(destination = %address.destination, error = %e, bytes = contents.len(), "cannot send a datagram");
                self.counters.count_error(e);
            }
        }
        result
    }

    fn warn_once(&mut self, error: &io::Error, address: Address, remedy: &'static str) {
        let host = address.destination.ip();
        let local = self.io.local_addr().ok();
        if std::mem::replace(&mut self.warned, true) {
            tracing::debug!(%error, ?local, %host, "the kernel refused a datagram; {remedy}");
        } else {
            tracing::warn!(%error, ?local, %host, "the kernel refused a datagram; {remedy}");
        }
    }
}

fn packets_for_path(mtu: u16, window_bytes: u64) -> usize {
    let mtu = usize::from(mtu.max(1));
    let share_bytes = usize::try_from(window_bytes / BATCHES_PER_WINDOW).unwrap_or(usize::MAX);
    (share_bytes / mtu)
        .max(MIN_BATCH_PACKETS)
        .min(MAX_BATCH_BYTES / mtu)
}

#[derive(PartialEq, Eq)]
enum Single {
    Sent,
    SentUnmarked,
    Lost,
    Blocked,
}

/// Whether the error may mean that the kernel or the device refuses segmentation offload or the ECN mark.
fn is_offload_fault(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EIO | libc::EINVAL | libc::EOPNOTSUPP)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_with_the_congestion_window_until_they_fill_a_datagram() {
        let windows = [2_904, 116_160, 4 << 20, u64::MAX];
        assert_eq!(
            windows.map(|bytes| packets_for_path(1_452, bytes)),
            [10, 20, 45, 45]
        );
        assert_eq!(windows.map(|bytes| packets_for_path(8_952, bytes)), [7; 4]);
    }

    /// A socket that refuses batches to the first of two hosts, as a device without checksum offload does.
    struct TwoRoutes;

    const HOSTS: [[u8; 4]; 2] = [[127, 0, 0, 1], [127, 0, 0, 2]];

    impl DatagramIo for TwoRoutes {
        fn send(&mut self, transmit: &quinn_udp::Transmit<'_>) -> io::Result<()> {
            if transmit.segment_size.is_some()
                && transmit.destination.ip() == IpAddr::from(HOSTS[0])
            {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            Ok(())
        }

        fn recv(
            &mut self,
            _: &mut [io::IoSliceMut<'_>],
            _: &mut [quinn_udp::RecvMeta],
        ) -> io::Result<usize> {
            Err(io::ErrorKind::WouldBlock.into())
        }

        fn poll_readable(
            &mut self,
            _: &mut std::task::Context<'_>,
        ) -> std::task::Poll<io::Result<()>> {
            std::task::Poll::Pending
        }

        fn max_gso_segments(&self) -> usize {
            10
        }

        fn may_fragment(&self) -> bool {
            false
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Ok((HOSTS[0], 1).into())
        }
    }

    #[test]
    fn a_refused_batch_ends_offload_for_one_host_and_for_a_while() {
        let mut outbox = Outbox::new(Box::new(TwoRoutes));
        let peers = HOSTS.map(|host| SocketAddr::from((host, 1)));
        for destination in peers {
            let batch = quinn_proto::Transmit {
                destination,
                ecn: None,
                size: 3,
                segment_size: Some(1),
                src_ip: None,
            };
            outbox.send(&batch, &[0; 3]);
        }
        assert_eq!(outbox.counters.calls, 3 + 1);
        let start = Instant::now();
        for (now, packets) in [(start, [1, 10]), (start + REFUSALS_LAST, [10, 10])] {
            outbox.forget_old_refusals(now);
            assert_eq!(
                peers.map(|peer| outbox.batch_packets(peer, 1200, 0)),
                packets
            );
            assert_eq!(outbox.counters.batching_off, packets[0] == 1);
        }
    }

    #[test]
    fn single_datagrams_share_a_call_and_a_refused_one_costs_no_other() {
        let receiver = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver
            .set_read_timeout(Some(std::time::Duration::from_secs(60)))
            .unwrap();
        let no_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut outbox = Outbox::new(Box::new(crate::quic::UdpIo::bind(no_port).unwrap()));
        for number in 0..9 {
            let transmit = quinn_proto::Transmit {
                destination: if number == 4 {
                    no_port
                } else {
                    receiver.local_addr().unwrap()
                },
                ecn: None,
                size: 1,
                segment_size: None,
                src_ip: None,
            };
            outbox.send(&transmit, &[number]);
        }
        assert!(outbox.flush());
        let sent = outbox.counters;
        assert_eq!((sent.calls, sent.datagrams, sent.errors()), (2, 8, 1));
        for number in [0, 1, 2, 3, 5, 6, 7, 8] {
            let mut byte = [0];
            receiver.recv(&mut byte).unwrap();
            assert_eq!(byte, [number]);
        }
    }
}
