//! Standard output for a worker, which must know whether the next program has read a record.
//!
//! A pipe gets one record at a time. Most programs read all that a pipe holds into a buffer, which dies with them.
//! Members that share a pipe take turns, by a lock on it.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

/// Between two looks at an output whose kernel does not signal that it is empty. It doubles each time.
const FIRST_PAUSE: Duration = Duration::from_micros(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(10);

/// The least capacity of a pipe.
const PAGE_BYTES: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Pipe,
    /// Some shells and runtimes connect programs with a pair of sockets.
    Socket,
    /// It has a record as soon as that is written, but may be paused for any time.
    Terminal,
    /// Also a device such as `/dev/null`.
    File,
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
            Kind::Pipe
        } else if file_type.is_socket() {
            Kind::Socket
        } else if file.is_terminal() {
            Kind::Terminal
        } else {
            Kind::File
        };
        let output = Self { file, kind };
        output.resize_pipe(PAGE_BYTES);
        Ok(output)
    }

    /// Whether the output may take many records at once, since none of them can be lost unread.
    pub(super) fn is_file(&self) -> bool {
        self.kind == Kind::File
    }

    /// Returns when all of `line` has been read. Fails with `BrokenPipe` if the reader goes away before that.
    pub(super) fn deliver(&self, line: &[u8]) -> io::Result<()> {
        if matches!(self.kind, Kind::Terminal | Kind::File) {
            return self.write(line);
        }
        self.lock(libc::F_WRLCK)?;
        let is_long = line.len() > PAGE_BYTES;
        if is_long {
            // A member that ends in the middle of a write would leave half a line in front of another's record.
            self.resize_pipe(line.len());
        }
        let delivered = self.write(line).and_then(|()| self.wait_until_read());
        if is_long {
            self.resize_pipe(PAGE_BYTES);
        }
        self.lock(libc::F_UNLCK).and(delivered)
    }

    /// A pipe of one page is writable only when it is empty, so `poll` can wait for that. With a larger one, or if the
    /// kernel refuses the size, `wait_until_read` pauses instead.
    fn resize_pipe(&self, bytes: usize) {
        if self.kind == Kind::Pipe {
            // SAFETY: the descriptor is open, and the argument is a number.
            unsafe {
                libc::fcntl(
                    self.file.as_raw_fd(),
                    libc::F_SETPIPE_SZ,
                    bytes as libc::c_int,
                )
            };
        }
    }

    /// Takes or releases a POSIX record lock, which belongs to a process. `flock` would belong to the open file, which all
    /// members have inherited.
    fn lock(&self, kind: libc::c_int) -> io::Result<()> {
        // SAFETY: `flock` holds only numbers, and zeros stand for the whole file.
        let mut lock: libc::flock = unsafe { std::mem::zeroed() };
        lock.l_type = kind as libc::c_short;
        // SAFETY: the descriptor is open, and `lock` is valid.
        while unsafe { libc::fcntl(self.file.as_raw_fd(), libc::F_SETLKW, &raw const lock) } != 0 {
            let error = io::Error::last_os_error();
            match error.raw_os_error() {
                Some(libc::EINTR) => {}
                // A sandbox may have no locks on pipes. A member that has its pipe to itself needs none.
                Some(libc::EINVAL | libc::EBADF | libc::ENOLCK | libc::EOPNOTSUPP) => break,
                _ => return Err(error),
            }
        }
        Ok(())
    }

    fn wait_until_read(&self) -> io::Result<()> {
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

    fn poll(&self, events: libc::c_short, timeout_ms: libc::c_int) -> libc::c_short {
        poll(self.file.as_fd(), events, timeout_ms)
    }
}

/// Whether standard output is a pipe, a socket or a terminal that nobody will read again.
pub(super) fn has_lost_reader() -> bool {
    is_closed(io::stdout().as_fd())
}

pub(super) fn is_closed(file: BorrowedFd<'_>) -> bool {
    poll(file, 0, 0) & (libc::POLLERR | libc::POLLHUP) != 0
}

/// The events that have occurred, errors and hang-ups included; none if a signal interrupts the wait.
fn poll(file: BorrowedFd<'_>, events: libc::c_short, timeout_ms: libc::c_int) -> libc::c_short {
    let mut entry = libc::pollfd {
        fd: file.as_raw_fd(),
        events,
        revents: 0,
    };
    // SAFETY: `entry` is one valid `pollfd`.
    unsafe { libc::poll(&raw mut entry, 1, timeout_ms) };
    entry.revents
}
