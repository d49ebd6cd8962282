//! Sends datagrams to several peers with one `sendmmsg`, which quinn-udp does not offer.

use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsRawFd;

use quinn_udp::Transmit;
use socket2::SockAddr;

/// What a message's header points to.
struct Parts {
    name: SockAddr,
    data: libc::iovec,
    /// Aligned room for two control messages: the ECN mark and the source address.
    control: [u64; 8],
    control_bytes: usize,
}

impl Parts {
    fn of(datagram: &Transmit<'_>) -> Self {
        debug_assert!(datagram.segment_size.is_none());
        let mut parts = Self {
            name: datagram.destination.into(),
            data: libc::iovec {
                iov_base: datagram.contents.as_ptr().cast_mut().cast(),
                iov_len: datagram.contents.len(),
            },
            control: [0; 8],
            control_bytes: 0,
        };
        if let Some(ecn) = datagram.ecn.map(|it| it as libc::c_int) {
            match datagram.destination.ip().to_canonical() {
                IpAddr::V4(_) => parts.push(libc::IPPROTO_IP, libc::IP_TOS, ecn),
                IpAddr::V6(_) => parts.push(libc::IPPROTO_IPV6, libc::IPV6_TCLASS, ecn),
            }
        }
        match datagram.src_ip {
            Some(IpAddr::V4(ip)) => {
                let info = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr {
                        s_addr: u32::from_ne_bytes(ip.octets()),
                    },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                };
                parts.push(libc::IPPROTO_IP, libc::IP_PKTINFO, info);
            }
            Some(IpAddr::V6(ip)) => {
                let info = libc::in6_pktinfo {
                    ipi6_ifindex: 0,
                    ipi6_addr: libc::in6_addr {
                        s6_addr: ip.octets(),
                    },
                };
                parts.push(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, info);
            }
            None => {}
        }
        parts
    }

    fn push<T: Copy>(&mut self, level: libc::c_int, kind: libc::c_int, value: T) {
        let (at, bytes) = (self.control_bytes, size_of::<T>() as u32);
        // SAFETY: the message lies within `control`, as asserted, and `CMSG_SPACE` keeps its header aligned.
        unsafe {
            self.control_bytes += libc::CMSG_SPACE(bytes) as usize;
            assert!(self.control_bytes <= size_of_val(&self.control));
            let header = self
                .control
                .as_mut_ptr()
                .byte_add(at)
                .cast::<libc::cmsghdr>();
            (*header).cmsg_level = level;
            (*header).cmsg_type = kind;
            (*header).cmsg_len = libc::CMSG_LEN(bytes) as _;
            libc::CMSG_DATA(header).cast::<T>().write_unaligned(value);
        }
    }

    fn header(&mut self) -> libc::mmsghdr {
        // SAFETY: all zeros are a valid, empty header.
        let mut message: libc::mmsghdr = unsafe { std::mem::zeroed() };
        let header = &mut message.msg_hdr;
        header.msg_name = self.name.as_ptr().cast_mut().cast();
        header.msg_namelen = self.name.len();
        header.msg_iov = &raw mut self.data;
        header.msg_iovlen = 1;
        header.msg_control = self.control.as_mut_ptr().cast();
        header.msg_controllen = self.control_bytes as _;
        message
    }
}

/// Sends `datagrams` up to the first that the kernel refuses, and returns how many it took.
pub(super) fn send(socket: &UdpSocket, datagrams: &[Transmit<'_>]) -> usize {
    let mut parts = Vec::from_iter(datagrams.iter().map(Parts::of));
    let mut headers = Vec::from_iter(parts.iter_mut().map(Parts::header));
    // SAFETY: the headers point into `parts` and `datagrams`, which outlive the call.
    let sent = unsafe {
        libc::sendmmsg(
            socket.as_raw_fd(),
            headers.as_mut_ptr(),
            headers.len() as _,
            0,
        )
    };
    sent.max(0) as usize
}

#[cfg(test)]
mod tests {
    use std::io::IoSliceMut;
    use std::time::Duration;

    use quinn_udp::{EcnCodepoint, RecvMeta, UdpSocketState};

    use super::*;

    #[test_host::needs(ipv6)]
    #[test]
    fn each_datagram_keeps_its_mark_and_source_address() {
        let mapped = ("::ffff:127.0.0.1", "::ffff:127.0.0.2");
        for (host, source) in [("127.0.0.1", "127.0.0.2"), ("::1", "::1"), mapped] {
            let socket = UdpSocket::bind((host, 0)).expect(host);
            let state = UdpSocketState::new((&socket).into()).unwrap();
            socket.set_nonblocking(false).unwrap();
            socket
                .set_read_timeout(Some(Duration::from_secs(60)))
                .unwrap();
            let destination = socket.local_addr().unwrap();
            let kinds = [
                (Some(EcnCodepoint::Ect0), source.parse().ok()),
                (None, None),
            ];
            let datagrams = kinds.map(|(ecn, src_ip)| Transmit {
                destination,
                ecn,
                contents: b"abc",
                segment_size: None,
                src_ip,
            });
            assert_eq!(send(&socket, &datagrams), 2);
            for (ecn, source) in kinds {
                let (mut bytes, mut meta) = ([0; 8], [RecvMeta::default()]);
                state
                    .recv(
                        (&socket).into(),
                        &mut [IoSliceMut::new(&mut bytes)],
                        &mut meta,
                    )
                    .unwrap();
                assert_eq!(&bytes[..meta[0].len], b"abc");
                assert_eq!(
                    (meta[0].ecn, meta[0].addr.ip()),
                    (ecn, source.unwrap_or(destination.ip()))
                );
            }
        }
    }
}
