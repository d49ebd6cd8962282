//! `--mtu`: a network namespace for this process and all it starts, with a loopback device of that MTU.
//!
//! The host's loopback device carries packets six times as large as Ethernet does, which doubles the measured
//! throughput of batched publishes. A namespace limits the packet size for brokers of any release, for the probes and
//! for other servers alike.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::process::Stdio;

use clap::{Arg, ArgMatches, Command, value_parser};

use crate::sys::os_result;

pub(crate) const ETHERNET_MTU: u16 = 1500;

/// The `felix-bench` subcommands that use no network, and so get no `--mtu`.
const OFFLINE: [&str; 4] = ["append", "compare", "generate", "plot"];

/// Gives `--mtu` to a command that starts servers.
pub(crate) fn add_flag(command: Command) -> Command {
    if command.is_hide_set() || OFFLINE.contains(&command.get_name()) {
        return command;
    }
    let mut flag = Arg::new("mtu")
        .long("mtu")
        .value_name("BYTES")
        .value_parser(value_parser!(u16).range(1280..))
        .help("Run in a network namespace with this MTU; Ethernet has 1500 [default: the host's loopback]");
    if command.get_arguments().any(|arg| arg.get_id() == "addr") {
        flag = flag.conflicts_with("addr");
    }
    command.arg(flag)
}

/// The `--mtu` of a command, if it has the flag and was given it.
pub(crate) fn mtu_of(matches: &ArgMatches) -> Option<u16> {
    matches.try_get_one("mtu").ok().flatten().copied()
}

/// Moves this process, which must have one thread, into a new network namespace.
///
/// # Errors
///
/// If the host allows no namespace. The process then stays where it was.
pub(crate) fn enter(mtu: u16) -> io::Result<()> {
    // Some hosts allow creating a namespace but not configuring it. Entering is irreversible, so try in a child process
    // first.
    let mut trial = std::process::Command::new(std::env::current_exe()?);
    // SAFETY: with one thread, no lock is held at the fork, so the child may allocate.
    unsafe { trial.pre_exec(move || unshare(mtu)) };
    trial.arg("--version").stdout(Stdio::null()).status()?;
    unshare(mtu)
}

fn unshare(mtu: u16) -> io::Result<()> {
    // SAFETY: none of these calls takes a pointer.
    let (user, group) = unsafe { (libc::geteuid(), libc::getegid()) };
    // SAFETY: as above.
    if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
        // SAFETY: as above.
        os_result(unsafe { libc::unshare(libc::CLONE_NEWUSER | libc::CLONE_NEWNET) })?;
        // Map the user and group ids to themselves in the new user namespace, so that files keep their owner.
        std::fs::write("/proc/self/setgroups", "deny")?;
        std::fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
        std::fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    }
    raise_loopback(mtu)
}

fn raise_loopback(mtu: u16) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    // SAFETY: an `ifreq` of zeros is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[..2].copy_from_slice(&b"lo".map(|byte| byte as libc::c_char));
    request.ifr_ifru.ifru_mtu = mtu.into();
    // SAFETY: the call reads one `ifreq`.
    os_result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFMTU as _, &request) })?;
    request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
    // SAFETY: as above.
    os_result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &request) })
}
