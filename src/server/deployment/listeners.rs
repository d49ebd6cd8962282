//! Whether the broker could listen on its addresses. A port that the broker itself holds is no fault, because `check`
//! also runs before a restart.

use std::collections::HashSet;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use procfs::process::{FDTarget, Process};
use socket2::{Domain, Socket, Type};

use crate::config::Config;
use crate::preflight::{Check, Remedy};

/// A port stays bound for a moment after a process that used io_uring has exited.
const RELEASE_PATIENCE: Duration = Duration::from_secs(1);
const RETRY_PERIOD: Duration = Duration::from_millis(50);

/// A check for each listener. Without `with_defaults`, only for those whose address was given.
pub(super) fn check_listeners(config: &Config, with_defaults: bool) -> Vec<Check> {
    let listeners = [
        ("client-listen", config.client_listen, Type::DGRAM),
        ("internal-listen", config.internal_listen, Type::DGRAM),
        ("admin-listen", config.admin_listen, Type::STREAM),
    ];
    listeners
        .into_iter()
        .filter(|(name, ..)| with_defaults || config.is_given(name))
        .map(|(name, addr, kind)| check_listener(config, name, addr, kind))
        .collect()
}

fn check_listener(config: &Config, name: &'static str, addr: SocketAddr, kind: Type) -> Check {
    let needed = "an address of this host, with a free port";
    let deadline = Instant::now() + RELEASE_PATIENCE;
    let error = loop {
        let Err(error) = bind(addr, kind) else {
            return Check::ok(name, addr.to_string(), needed);
        };
        if error.kind() != ErrorKind::AddrInUse || Instant::now() >= deadline {
            break error;
        }
        let dirs = config.data_dirs();
        if dirs.iter().any(|dir| is_held_by_broker(dir, addr, kind)) {
            return Check::ok(name, format!("{addr}, held by the running broker"), needed);
        }
        std::thread::sleep(RETRY_PERIOD);
    };
    let (cause, remedy) = explain(name, addr, &error);
    Check::ok(name, addr.to_string(), needed).fail(cause, remedy)
}

/// Binds as the broker does, but never listens, so that no client is accepted and no starting broker is refused.
fn bind(addr: SocketAddr, kind: Type) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(addr), kind, None)?;
    socket.set_reuse_address(kind == Type::STREAM)?;
    socket.bind(&addr.into())
}

fn explain(name: &str, addr: SocketAddr, error: &io::Error) -> (String, Remedy) {
    let port = addr.port();
    let in_shell = |remedy: String| Remedy::new(remedy, "", "");
    match error.kind() {
        ErrorKind::AddrInUse => (
            format!("port {port} is taken, and not by a broker that runs on this data-dir"),
            in_shell(format!(
                "see who has it with `ss -lntup sport = :{port}`, or change {name}"
            )),
        ),
        ErrorKind::AddrNotAvailable => (
            format!("this host has no address {}", addr.ip()),
            in_shell(format!(
                "set {name} to one that `ip address` lists; the address of a NAT belongs in {}",
                name.replace("listen", "advertise")
            )),
        ),
        ErrorKind::PermissionDenied => (
            format!("this user may not listen on port {port}"),
            Remedy::new(
                format!("give {name} a port from 1024 on"),
                "CAP_NET_BIND_SERVICE in AmbientCapabilities= and CapabilityBoundingSet=",
                "--cap-add NET_BIND_SERVICE",
            ),
        ),
        _ => (
            format!("nothing can listen there: {error}"),
            in_shell(format!("change {name}")),
        ),
    }
}

/// Whether a broker runs on `dir` and has that port. One whose sockets this process may not see is taken to have it.
fn is_held_by_broker(dir: &Path, addr: SocketAddr, kind: Type) -> bool {
    let lock = dir.join("lock");
    let is_locked = File::open(&lock)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)));
    is_locked
        && sockets_of_holder(&lock)
            .zip(sockets_at(addr, kind))
            .is_none_or(|(own, bound)| !own.is_disjoint(&bound))
}

/// The inodes of the sockets of the process whose id is in the lock file.
fn sockets_of_holder(lock: &Path) -> Option<HashSet<u64>> {
    let pid = std::fs::read_to_string(lock).ok()?.trim().parse().ok()?;
    let mut sockets = HashSet::new();
    // In another PID namespace, the id may be that of another process.
    let mut has_lock = false;
    for descriptor in Process::new(pid).ok()?.fd().ok()?.flatten() {
        match descriptor.target {
            FDTarget::Socket(inode) => _ = sockets.insert(inode),
            FDTarget::Path(path) => has_lock |= path.ends_with("lock"),
            _ => {}
        }
    }
    has_lock.then_some(sockets)
}

/// The inodes of the sockets that keep another from being bound to `addr`. A host without IPv6 has no table for it.
fn sockets_at(addr: SocketAddr, kind: Type) -> Option<HashSet<u64>> {
    use procfs::net::{tcp, tcp6, udp, udp6};
    let bound: Vec<(SocketAddr, u64)> = if kind == Type::STREAM {
        let all = tcp().ok()?.into_iter().chain(tcp6().unwrap_or_default());
        all.map(|entry| (entry.local_address, entry.inode))
            .collect()
    } else {
        let all = udp().ok()?.into_iter().chain(udp6().unwrap_or_default());
        all.map(|entry| (entry.local_address, entry.inode))
            .collect()
    };
    let overlaps = |other: &SocketAddr| {
        let is_wildcard = other.ip().is_unspecified() || addr.ip().is_unspecified();
        other.port() == addr.port() && (is_wildcard || other.ip() == addr.ip())
    };
    let in_the_way = bound.into_iter().filter(|(other, _)| overlaps(other));
    Some(in_the_way.map(|(_, inode)| inode).collect())
}
