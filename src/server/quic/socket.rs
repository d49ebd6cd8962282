//! The UDP socket trait, its implementation over quinn-udp, and the binding of one port by many cores.
//!
//! What happens to a datagram that could not be sent is decided in `outbox`, not here.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use quinn_udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use shard_executor::rt::ReadReady;
use socket2::{Domain, Protocol, Socket, Type};

/// Requested size of the kernel's socket buffers; the kernel may grant less.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// How long to retry a bind: a port stays bound for a moment after a process that used io_uring has exited.
const ADDRESS_IN_USE_PATIENCE: Duration = Duration::from_secs(5);

/// The operations that the QUIC driver needs from a UDP socket.
pub trait DatagramIo {
    /// Sends one datagram, or several of `segment_size`. Every error is reported, `WouldBlock` included.
    fn send(&mut self, transmit: &Transmit<'_>) -> io::Result<()>;

    /// Sends single datagrams with one call, and returns how many went out. The caller passes the next one to `send`,
    /// which reports its error.
    fn send_many(&mut self, _datagrams: &[Transmit<'_>]) -> usize {
        0
    }

    /// False if `recv` would surely find nothing, which saves preparing its buffers.
    fn may_receive(&mut self) -> bool {
        true
    }

    /// Receives without waiting into `buffers`; each may get several datagrams of `stride` bytes.
    fn recv(&mut self, buffers: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> io::Result<usize>;

    /// Ready when `recv` may return a datagram.
    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Datagrams one send may carry.
    fn max_gso_segments(&self) -> usize;

    /// Whether the network layer may split our datagrams, which forbids probing for larger ones.
    fn may_fragment(&self) -> bool;

    /// How many datagrams were dropped since the last call, because the receive buffer was full.
    fn take_overflows(&mut self) -> u64 {
        0
    }

    /// The bound address.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// A kernel socket with segmentation offload both ways and ECN.
pub struct UdpIo {
    socket: UdpSocket,
    state: UdpSocketState,
    /// The kernel's count of dropped datagrams at the last `take_overflows`.
    drops: u32,
    /// The GSO segment limit when the socket was set up. quinn-udp lowers its own copy after any EINVAL, whatever
    /// caused it.
    max_gso_segments: usize,
    // Created at the first poll, because a `ReadReady` is tied to the executor of the core that polls it.
    ready: Option<ReadReady>,
    /// The last receive emptied the socket, and `ready` has reported nothing since.
    is_drained: bool,
}

impl UdpIo {
    /// Takes a bound socket; may be called on any thread before the first poll.
    pub fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = configure(&socket)?;
        Ok(Self {
            socket,
            max_gso_segments: state.max_gso_segments(),
            state,
            ready: None,
            drops: 0,
            is_drained: false,
        })
    }

    /// Binds an unshared socket, for outgoing connections.
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        Self::new(bind_udp(addr)?)
    }
}

/// Sets quinn-udp's socket options, except for receive timestamps. Those cost a clock read for each packet, and displace
/// the ECN mark of coalesced datagrams from quinn-udp's control buffer.
fn configure(socket: &UdpSocket) -> io::Result<UdpSocketState> {
    let state = UdpSocketState::new(UdpSockRef::from(socket))?;
    set_option(socket, libc::SO_TIMESTAMPNS, &libc::c_int::from(false))?;
    Ok(state)
}

/// Sets an option of the socket layer that socket2 does not offer.
fn set_option<T>(socket: &UdpSocket, option: libc::c_int, value: &T) -> io::Result<()> {
    let (value, len) = (std::ptr::from_ref(value).cast(), size_of::<T>() as _);
    // SAFETY: the kernel only reads `value` and what that points to, and keeps no pointer.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, option, value, len) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

impl DatagramIo for UdpIo {
    fn send(&mut self, transmit: &Transmit<'_>) -> io::Result<()> {
        // A peer can forge source port 0. A reply would fail with EINVAL, which forces the costly reset of `state`
        // below.
        if transmit.destination.port() == 0 {
            return Err(io::Error::from_raw_os_error(libc::EADDRNOTAVAIL));
        }
        let sent = self
            .state
            .try_send(UdpSockRef::from(&self.socket), transmit);
        if matches!(&sent, Err(error) if error.raw_os_error() == Some(libc::EINVAL)) {
            // After any EINVAL, quinn-udp stops setting ECN marks for good, even if they were not the cause. Undo that.
            if let Ok(state) = configure(&self.socket) {
                self.state = state;
            }
        }
        sent
    }

    fn send_many(&mut self, datagrams: &[Transmit<'_>]) -> usize {
        super::mmsg::send(&self.socket, datagrams)
    }

    fn may_receive(&mut self) -> bool {
        self.is_drained &= !self.ready.as_mut().is_none_or(ReadReady::take_ready);
        !self.is_drained
    }

    fn recv(&mut self, buffers: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> io::Result<usize> {
        if !self.may_receive() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let received = self
            .state
            .recv(UdpSockRef::from(&self.socket), buffers, meta);
        self.is_drained = match &received {
            Ok(count) => *count < buffers.len().min(quinn_udp::BATCH_SIZE),
            Err(error) => error.kind() == io::ErrorKind::WouldBlock,
        };
        received
    }

    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let ready = match &mut self.ready {
            Some(ready) => ready,
            none => none.insert(ReadReady::new(&self.socket)?),
        };
        // Only arrivals are reported, not what an earlier receive has left.
        if self.is_drained {
            std::task::ready!(ready.poll_ready(cx));
            self.is_drained = false;
        }
        Poll::Ready(Ok(()))
    }

    fn max_gso_segments(&self) -> usize {
        self.max_gso_segments
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn take_overflows(&mut self) -> u64 {
        const SO_MEMINFO: libc::c_int = 55;
        const SK_MEMINFO_DROPS: usize = 8;
        let mut info = [0_u32; SK_MEMINFO_DROPS + 1];
        let mut len = size_of_val(&info) as libc::socklen_t;
        let (socket, out) = (self.socket.as_raw_fd(), info.as_mut_ptr().cast());
        // SAFETY: the kernel writes at most `len` bytes, which `info` has.
        if unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, SO_MEMINFO, out, &mut len) } != 0 {
            return 0;
        }
        let drops = info[SK_MEMINFO_DROPS];
        drops
            .wrapping_sub(std::mem::replace(&mut self.drops, drops))
            .into()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }
}

/// Binds one socket with large kernel buffers.
pub fn bind_udp(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    size_buffers(&socket);
    socket.bind(&addr.into())?;
    Ok(socket.into())
}

/// Binds `cores` sockets to one address, in core order, and steers datagrams to the core their connection id
/// names. With port 0 the kernel chooses one port for all.
///
/// The address must not be in use: a socket of a dying or second process in the same `SO_REUSEPORT` group
/// would silently take a share of the datagrams. An address in use is retried for a few seconds.
pub fn bind_reuseport(addr: SocketAddr, cores: u16) -> io::Result<Vec<UdpSocket>> {
    if addr.port() != 0 {
        drop(bind_patiently(addr, false, ADDRESS_IN_USE_PATIENCE)?);
    }
    let mut addr = addr;
    let mut sockets = Vec::with_capacity(usize::from(cores));
    for _ in 0..cores.max(1) {
        let socket = bind_patiently(addr, true, ADDRESS_IN_USE_PATIENCE)?;
        size_buffers(&socket);
        let socket = UdpSocket::from(socket);
        addr = socket.local_addr()?;
        sockets.push(socket);
    }
    if cores > 1
        && let Err(error) = attach_steering(&sockets[0], cores)
    {
        tracing::warn!(%error, "cannot steer datagrams to their core; they are handed over in user space");
    }
    Ok(sockets)
}

fn bind_patiently(addr: SocketAddr, share: bool, patience: Duration) -> io::Result<Socket> {
    let deadline = Instant::now() + patience;
    loop {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        if share {
            socket.set_reuse_port(true)?;
        }
        match socket.bind(&addr.into()) {
            Ok(()) => return Ok(socket),
            Err(e) if e.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(e) => {
                return Err(io::Error::new(
                    e.kind(),
                    format!("cannot bind UDP {addr}: {e}"),
                ));
            }
        }
    }
}

fn size_buffers(socket: &Socket) {
    // Smaller buffers only cost throughput, so go on. `felix-uring check` reports the kernel's maximum sizes.
    if let Err(error) = socket
        .set_recv_buffer_size(SOCKET_BUFFER_BYTES)
        .and_then(|()| socket.set_send_buffer_size(SOCKET_BUFFER_BYTES))
    {
        tracing::debug!(%error, "cannot size the UDP buffers");
    }
}

/// Attaches a BPF filter to the `SO_REUSEPORT` group that picks the socket by the connection id's first byte, a core
/// index.
///
/// That is byte 1 of a short-header packet, and byte 6 modulo `cores` of a long-header packet whose id has 8 or 9 bytes.
/// For other ids, which a client chose, the filter returns an invalid index, which makes the kernel fall back to its
/// hash of the addresses.
fn attach_steering(socket: &UdpSocket, cores: u16) -> io::Result<()> {
    const LOAD_BYTE: u16 = 0x30; // BPF_LD | BPF_B | BPF_ABS
    const AND: u16 = 0x54; // BPF_ALU | BPF_AND | BPF_K
    const MODULO: u16 = 0x94; // BPF_ALU | BPF_MOD | BPF_K
    const JUMP_IF_ANY: u16 = 0x45; // BPF_JMP | BPF_JSET | BPF_K
    const JUMP_IF_EQUAL: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
    const RETURN_A: u16 = 0x16;
    const RETURN_K: u16 = 0x06;
    let op = |code, jt, jf, k| libc::sock_filter { code, jt, jf, k };
    let mut program = [
        op(LOAD_BYTE, 0, 0, 0),
        op(JUMP_IF_ANY, 2, 0, 0x80),
        op(LOAD_BYTE, 0, 0, 1),
        op(RETURN_A, 0, 0, 0),
        op(LOAD_BYTE, 0, 0, 5),
        op(AND, 0, 0, 0xfe),
        op(JUMP_IF_EQUAL, 0, 3, 8),
        op(LOAD_BYTE, 0, 0, 6),
        op(MODULO, 0, 0, cores.into()),
        op(RETURN_A, 0, 0, 0),
        op(RETURN_K, 0, 0, u32::MAX),
    ];
    let filter = libc::sock_fprog {
        len: program.len() as u16,
        filter: program.as_mut_ptr(),
    };
    set_option(socket, libc::SO_ATTACH_REUSEPORT_CBPF, &filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

    #[test]
    fn all_cores_share_one_port_and_nobody_else_gets_it() {
        let sockets = bind_reuseport(LOOPBACK, 3).expect("bind");
        let addr = sockets[0].local_addr().expect("addr");
        assert_eq!(sockets.len(), 3);
        assert!(
            sockets
                .iter()
                .all(|s| s.local_addr().expect("addr") == addr)
        );
        let second = bind_patiently(addr, false, Duration::ZERO);
        assert_eq!(
            second.map(|_| ()).map_err(|e| e.kind()),
            Err(io::ErrorKind::AddrInUse)
        );
        drop(sockets);
        bind_patiently(addr, false, ADDRESS_IN_USE_PATIENCE).expect("free again");
    }

    #[test]
    fn coalesced_datagrams_keep_their_ecn_mark() {
        let [mut sender, receiver] = [(); 2].map(|()| UdpIo::bind(LOOPBACK).expect("bind"));
        let transmit = Transmit {
            destination: receiver.local_addr().expect("addr"),
            ecn: Some(quinn_udp::EcnCodepoint::Ce),
            contents: &[0; 2400],
            segment_size: Some(1200),
            src_ip: None,
        };
        sender.send(&transmit).expect("send");

        receiver.socket.set_nonblocking(false).expect("blocking");
        let (mut buffer, mut meta) = ([0; 2400], [RecvMeta::default()]);
        let buffers = &mut [IoSliceMut::new(&mut buffer)];
        let socket = UdpSockRef::from(&receiver.socket);
        receiver
            .state
            .recv(socket, buffers, &mut meta)
            .expect("recv");
        assert_eq!((meta[0].stride, meta[0].ecn), (1200, transmit.ecn));
    }

    #[test]
    fn datagrams_that_find_the_buffer_full_are_counted_once() {
        const SENT: u64 = 100;
        let socket = bind_udp(LOOPBACK).expect("bind");
        let addr = socket.local_addr().expect("addr");
        // The kernel raises this to its minimum, which holds a datagram or two.
        socket2::SockRef::from(&socket)
            .set_recv_buffer_size(0)
            .expect("a buffer");
        let mut io = UdpIo::new(socket).expect("options");
        let sender = UdpSocket::bind(LOOPBACK).expect("bind");
        for _ in 0..SENT {
            sender.send_to(&[0; 1200], addr).expect("send");
        }
        let counted = io.take_overflows() + io.take_overflows();
        assert!((1..SENT).contains(&counted), "{counted}");
    }

    #[test]
    fn datagrams_reach_the_core_they_name_whoever_sends_them() {
        let sockets = bind_reuseport(LOOPBACK, 4).expect("bind");
        attach_steering(&sockets[0], 4).expect("a filter");
        let addr = sockets[0].local_addr().expect("addr");
        for socket in &sockets {
            socket
                .set_read_timeout(Some(Duration::from_secs(5)))
                .expect("timeout");
        }
        for core in 0..4u8 {
            for _ in 0..16 {
                let sender = UdpSocket::bind(LOOPBACK).expect("sender");
                let short = [0x40, core, 1, 2, 3, 4, 5, 6, 7];
                let handshake = [0xe0, 0, 0, 0, 1, 8, core, 2, 3, 4, 5, 6, 7, 8];
                let initial = [0xc0, 0, 0, 0, 1, 9, core + 8, 2, 3, 4, 5, 6, 7, 8, 9];
                let mut buffer = [0; 64];
                for sent in [&short[..], &handshake, &initial] {
                    sender.send_to(sent, addr).expect("send");
                    let n = sockets[usize::from(core)].recv(&mut buffer).expect("recv");
                    assert_eq!(&buffer[..n], sent);
                }
            }
        }
    }
}
