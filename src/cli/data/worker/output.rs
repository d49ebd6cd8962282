//! Standard output for a worker, which must know whether the next program has read a record.
//!
//! A pipe gets one record at a time. Most programs read all that a pipe holds into a buffer, which dies with them.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

/// Between two looks at an output whose kernel does not signal that it is empty. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_micros(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Pipe,
    /// Some shells and runtimes connect programs with a pair of sockets.
    Socket,
    /// A file or a terminal, which has a record as soon as it is written.
    Other,
}

pub(super) struct Output {
    file: File,
    kind: Kind,
}

impl Output {
    pub(super) fn open() -> io::Result<Self> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let file_type = file.metadata()?.file_type();
        let kind = if file_type.is_fifo() {
            // A pipe of one page is writable only when it is empty, so `poll` can wait for that. If the kernel
            // refuses the size, `deliver` pauses instead.
            // SAFETY: the descriptor is open, and the argument is a number.
            unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETPIPE_SZ, 1) };
            Kind::Pipe
        } else if file_type.is_socket() {
            Kind::Socket
        } else {
            Kind::Other
        };
        Ok(Self { file, kind })
    }

    /// Returns when all of `line` has been read. Fails with `BrokenPipe` if the reader goes away before that.
    pub(super) fn deliver(&self, line: &[u8]) -> io::Result<()> {
        self.write(line)?;
        if self.kind == Kind::Other {
            return Ok(());
        }
        let mut pause = FIRST_PAUSE;
        loop {
            let is_closed = self.poll(libc::POLLOUT, -1) & !libc::POLLOUT != 0;
            if self.is_all_read()? {
                return Ok(());
            }
            if is_closed {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            std::thread::sleep(pause);
            pause = LONGEST_PAUSE.min(2 * pause);
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.kind != Kind::Other && self.poll(0, 0) != 0
    }

    /// `write_all`, also for an output that the parent process has left non-blocking.
    fn write(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match (&self.file).write(bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => bytes = &bytes[written..],
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted => {
                        self.poll(libc::POLLOUT, -1);
                    }
                    _ => return Err(error),
                },
            }
        }
        Ok(())
    }

    fn is_all_read(&self) -> io::Result<bool> {
        let is_pipe = self.kind == Kind::Pipe;
        let request = if is_pipe {
            libc::FIONREAD
        } else {
            libc::TIOCOUTQ
        };
        let mut unread: libc::c_int = 0;
        // SAFETY: the descriptor is open, and both requests write one `c_int`.
        if unsafe { libc::ioctl(self.file.as_raw_fd(), request, &raw mut unread) } != 0 {
            return Err(io::Error::last_os_error());
        }
        // Closing a socket discards its unread bytes, and leaves an error at this end.
        Ok(unread == 0 && (is_pipe || self.poll(0, 0) & libc::POLLERR == 0))
    }

    /// The events that have occurred, errors and hang-ups included; none if a signal interrupts the wait.
    fn poll(&self, events: libc::c_short, timeout_ms: libc::c_int) -> libc::c_short {
        let mut entry = libc::pollfd {
            fd: self.file.as_raw_fd(),
            events,
            revents: 0,
        };
        // SAFETY: `entry` is one valid `pollfd`.
        unsafe { libc::poll(&raw mut entry, 1, timeout_ms) };
        entry.revents
    }
}
