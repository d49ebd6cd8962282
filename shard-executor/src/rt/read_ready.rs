//! Waiting until a UDP socket or an eventfd is readable.

use std::fs::File;
use std::future::poll_fn;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::task::{Context, Poll};

use super::reactor::Registered;

/// A descriptor that the reactor of this core knows.
struct Watch {
    /// Declared first, so that it is dropped while the file is open.
    registered: Registered,
    file: File,
}

impl Watch {
    fn new(fd: OwnedFd) -> Self {
        Self {
            registered: Registered::new(Some(fd.as_raw_fd())),
            file: fd.into(),
        }
    }

    fn poll_events(&self, cx: &mut Context<'_>) -> Poll<libc::c_short> {
        self.registered.source().poll_events(cx)
    }
}

/// Lets a task wait for an eventfd that a ring or another thread signals. Must be made and used on one core.
pub struct EventFd(Watch);

impl EventFd {
    /// Takes over `eventfd`, which nobody else may read, and makes it non-blocking.
    ///
    /// # Errors
    /// When the descriptor's flags cannot be set.
    pub fn new(eventfd: OwnedFd) -> io::Result<Self> {
        // SAFETY: a system call without pointers, on an open descriptor.
        if unsafe { libc::fcntl(eventfd.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK) } < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self(Watch::new(eventfd)))
    }

    /// Waits until the eventfd was signalled, and resets it.
    ///
    /// # Errors
    /// When it cannot be read.
    pub async fn wait(&mut self) -> io::Result<()> {
        loop {
            poll_fn(|cx| self.0.poll_events(cx)).await;
            match self.0.file.read(&mut [0; 8]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result.map(drop),
            }
        }
    }
}

/// Watches one UDP socket that other code reads. Must be made and used on the core that uses the socket.
pub struct ReadReady {
    watch: Watch,
}

impl ReadReady {
    /// Watches the socket behind `fd` through a duplicate of the descriptor.
    ///
    /// # Errors
    /// When the descriptor cannot be duplicated, or is not a datagram socket: a stream socket whose peer
    /// has closed is readable forever.
    pub fn new(fd: impl AsFd) -> io::Result<Self> {
        let owned = fd.as_fd().try_clone_to_owned()?;
        require_datagram_socket(&owned)?;
        Ok(Self {
            watch: Watch::new(owned),
        })
    }

    /// Ready when a datagram, or an error of the socket, was found waiting since the last time. Read until
    /// the socket would block before polling again. An error (an unreachable peer, say) is reported by that read.
    pub fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.watch.poll_events(cx).map(drop)
    }

    /// Whether a datagram may have arrived since the last call, or since [`Self::poll_ready`] was last ready. Makes no
    /// system call if nothing has happened on this core. Always true before Linux 6.0.
    pub fn take_ready(&mut self) -> bool {
        let registered = &self.watch.registered;
        registered.reactor.reap();
        let events = std::mem::take(&mut registered.source().events);
        events != 0 || !registered.reactor.poller().ring_polls()
    }
}

fn require_datagram_socket(fd: &impl AsFd) -> io::Result<()> {
    let mut kind: libc::c_int = 0;
    let mut len = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: `kind` and `len` are live locals of the sizes the option wants.
    let result = unsafe {
        libc::getsockopt(
            fd.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_TYPE,
            (&raw mut kind).cast(),
            &raw mut len,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    if kind != libc::SOCK_DGRAM {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "not a datagram socket",
        ));
    }
    Ok(())
}
