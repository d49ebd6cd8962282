//! Measures the unavoidable CPU cost of a network hop, without QUIC or broker code: kernel UDP, and encryption.

use std::io;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::cpu::thread_cpu_seconds;
use crate::sys::os_result;

/// The largest UDP payload that fits a 1500-byte Ethernet MTU over IPv4.
pub(super) const PACKET_BYTES: usize = 1472;
/// The size of a batch: as many packets as one system call can send with UDP segmentation offload.
const BATCH_BYTES: usize = 44 * PACKET_BYTES;

/// Repeats `step`, which handles `BATCH_BYTES`, and returns this thread's CPU seconds per 10^9 bytes.
fn cpu_s_per_gb(duration: Duration, mut step: impl FnMut() -> Result<()>) -> Result<f64> {
    let (end, cpu_before, mut bytes) = (Instant::now() + duration, thread_cpu_seconds(), 0);
    while bytes == 0 || Instant::now() < end {
        step()?;
        bytes += BATCH_BYTES;
    }
    Ok((thread_cpu_seconds() - cpu_before) / (bytes as f64 / 1e9))
}

fn set_udp_option(socket: &UdpSocket, option: libc::c_int, value: libc::c_int) -> io::Result<()> {
    let (fd, len) = (socket.as_raw_fd(), size_of_val(&value) as libc::socklen_t);
    let value = (&raw const value).cast();
    // SAFETY: `value` points to an int of `len` bytes that outlives the call.
    os_result(unsafe { libc::setsockopt(fd, libc::SOL_UDP, option, value, len) })
}

/// CPU seconds per GB to send and receive over loopback, with segmentation and receive offload.
pub(super) fn udp(duration: Duration) -> Result<f64> {
    let (sender, receiver) = (
        UdpSocket::bind("127.0.0.1:0")?,
        UdpSocket::bind("127.0.0.1:0")?,
    );
    sender.connect(receiver.local_addr()?)?;
    receiver.connect(sender.local_addr()?)?;
    receiver.set_read_timeout(Some(Duration::from_secs(5)))?;
    set_udp_option(&sender, libc::UDP_SEGMENT, PACKET_BYTES as libc::c_int)?;
    set_udp_option(&receiver, libc::UDP_GRO, 1)?;
    let (batch, mut input) = (vec![0x5a; BATCH_BYTES], vec![0; BATCH_BYTES]);
    cpu_s_per_gb(duration, || {
        let mut left = sender.send(&batch)?;
        while left > 0 {
            left = left.saturating_sub(receiver.recv(&mut input)?);
        }
        Ok(())
    })
}

/// CPU seconds per GB to encrypt and decrypt each packet with AES-128-GCM.
pub(super) fn cipher(duration: Duration) -> Result<f64> {
    let failed = |_| anyhow!("the cipher refused its own packet");
    let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &[7; 16]).map_err(failed)?);
    // Reusing one nonce is harmless here, because no ciphertext leaves this function.
    let nonce = || Nonce::assume_unique_for_key([0; 12]);
    let mut batch = vec![0x5a; BATCH_BYTES];
    cpu_s_per_gb(duration, || {
        for packet in batch.as_chunks_mut::<PACKET_BYTES>().0 {
            let (body, end) = packet.split_at_mut(PACKET_BYTES - AES_128_GCM.tag_len());
            let tag = key.seal_in_place_separate_tag(nonce(), Aad::empty(), body);
            end.copy_from_slice(tag.map_err(failed)?.as_ref());
            key.open_in_place(nonce(), Aad::empty(), packet)
                .map_err(failed)?;
        }
        Ok(())
    })
}
