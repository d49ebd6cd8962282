//! A private test network of Linux network namespaces, in which traffic between two hosts can be cut in one direction.
//!
//! Every host is a namespace with one interface, all of them on the bridge of one more namespace, the hub. The hub
//! reaches every host whatever is cut between hosts, so that a test there can still query every broker's status. The
//! namespaces have no names: they live as long as the descriptors held here and the processes inside, so nothing is
//! left behind by a test that is killed.
//!
//! A cut puts a wrong MAC address for the other host into the sender's neighbour table: packets leave and arrive
//! nowhere, and the sender is told nothing, as when a cable or a switch fails. It needs neither packet filters nor
//! queueing modules of the kernel. Loss and delay are the business of `udp_relay`.
//!
//! Making namespaces takes privileges, so a test that uses them declares `#[test_host::needs(netns)]`.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};

use felix_uring_server::local_cluster::{ChildProcess, ChildSpec, NodeSite};

const HUB: u8 = 254;

/// A network namespace, which lives as long as this value.
struct Space(File);

impl Space {
    fn make() -> Result<Self, String> {
        // Create the namespace on a temporary thread, because `unshare` moves the calling thread into it.
        let made = std::thread::spawn(|| {
            // SAFETY: no memory is touched; the call changes the namespace of this thread alone.
            if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
                return Err(std::io::Error::last_os_error());
            }
            File::open("/proc/thread-self/ns/net")
        });
        match made.join() {
            Ok(Ok(file)) => Ok(Self(file)),
            Ok(Err(error)) => Err(format!("no network namespace could be made: {error}")),
            Err(_) => Err("the thread that makes a namespace panicked".into()),
        }
    }

    /// A path by which other processes can open the namespace.
    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    fn prefix(&self) -> Vec<OsString> {
        vec!["nsenter".into(), format!("--net={}", self.path()).into()]
    }

    /// Moves the calling thread into this namespace.
    fn enter(&self) -> std::io::Result<()> {
        // SAFETY: the descriptor is open as long as `self`; the call changes this thread alone.
        match unsafe { libc::setns(self.0.as_raw_fd(), libc::CLONE_NEWNET) } {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        }
    }

    /// Runs `ip -batch` with these lines in this namespace.
    fn ip(&self, lines: &str) -> Result<(), String> {
        let mut command = command_of(&self.prefix(), "ip");
        let child = command
            .args(["-batch", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = child.map_err(|e| format!("nsenter and ip are needed: {e}"))?;
        let mut stdin = child.stdin.take().expect("a pipe was asked for");
        let written = stdin.write_all(lines.as_bytes());
        drop(stdin);
        let ended = child.wait_with_output().map_err(|e| e.to_string())?;
        let said = String::from_utf8_lossy(&ended.stderr);
        match (written, ended.status.success()) {
            (Ok(()), true) => Ok(()),
            (_, _) => Err(format!("{said}of\n{lines}")),
        }
    }
}

fn command_of(prefix: &[OsString], program: &str) -> Command {
    let mut command = Command::new(&prefix[0]);
    command.args(&prefix[1..]).arg(program);
    command
}

/// Hosts, numbered from 0, and the hub.
pub struct Net {
    hub: Space,
    hosts: Vec<Space>,
}

/// All children are started by one thread, which inherits the namespace of the first caller. If that were a hub, the
/// brokers of all later tests would listen in it.
fn start_spawner_outside() {
    let nothing = ChildSpec {
        program: "true".into(),
        args: Vec::new(),
        env: Vec::new(),
        log: "/dev/null".into(),
    };
    ChildProcess::start(&nothing).expect("a child");
}

impl Net {
    /// Creates the namespaces and connects each host to the hub.
    pub fn of(hosts: usize) -> Self {
        Self::connect(hosts).unwrap_or_else(|why| panic!("{why}"))
    }

    fn connect(hosts: usize) -> Result<Self, String> {
        assert!(hosts < usize::from(HUB), "one octet numbers the hosts");
        start_spawner_outside();
        let net = Self {
            hub: Space::make()?,
            hosts: (0..hosts)
                .map(|_| Space::make())
                .collect::<Result<_, _>>()?,
        };
        let mut lines = format!(
            "link set lo up\nlink add switch address {} type bridge\nlink set switch up\naddr add {}/24 dev switch\n",
            hardware(HUB),
            address(HUB)
        );
        for (index, host) in net.hosts.iter().enumerate() {
            let _ = write!(
                lines,
                "link add port{index} type veth peer name eth0 netns {}\nlink set port{index} master switch up\n\
                 neigh replace {} lladdr {} dev switch nud permanent\n",
                host.path(),
                address(number(index)),
                hardware(number(index)),
            );
        }
        net.hub.ip(&lines)?;
        for index in 0..hosts {
            let (own, octet) = (&net.hosts[index], number(index));
            own.ip(&format!(
                "link set lo up\nlink set eth0 address {} up\naddr add {}/24 dev eth0\n",
                hardware(octet),
                address(octet)
            ))?;
            net.know_all(index)?;
        }
        Ok(net)
    }

    /// The address of a host, the same seen from everywhere.
    pub fn ip(&self, host: usize) -> IpAddr {
        assert!(host < self.hosts.len(), "no host {host}");
        address(number(host)).into()
    }

    /// For each host, its address and the command prefix that starts a broker in its namespace. Node n runs on host n.
    pub fn sites(&self) -> Vec<NodeSite> {
        let sites = self.hosts.iter().enumerate();
        sites
            .map(|(index, host)| NodeSite {
                ip: self.ip(index),
                launcher: host.prefix(),
            })
            .collect()
    }

    /// Runs `work` on a thread in the hub's namespace. Threads and sockets that it creates are in that namespace too.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let ended = std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                self.hub.enter().expect("a namespace made here");
                work()
            });
            inside.join()
        });
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a test's future to completion in the hub's namespace.
    pub fn block_on<T: Send>(&self, work: impl std::future::Future<Output = T> + Send) -> T {
        self.run(|| {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build();
            runtime.expect("a runtime").block_on(work)
        })
    }

    /// From now on nothing that `from` sends arrives at `to`; the other direction is left as it is.
    pub fn cut(&self, from: usize, to: usize) {
        // No interface has this MAC address, so packets sent to it are lost.
        self.know(from, number(to), "02:00:00:00:00:ff");
    }

    /// Cuts both directions between two hosts.
    pub fn cut_both(&self, a: usize, b: usize) {
        self.cut(a, b);
        self.cut(b, a);
    }

    /// Heals every cut.
    pub fn heal_all(&self) {
        for host in 0..self.hosts.len() {
            self.know_all(host)
                .unwrap_or_else(|e| panic!("host {host}: {e}"));
        }
    }

    /// Takes the interface of a host down: what it sends fails at once, and not even the hub reaches it.
    pub fn unplug(&self, host: usize) {
        let done = self.hosts[host].ip("link set eth0 down\n");
        done.unwrap_or_else(|e| panic!("host {host}: {e}"));
    }

    /// Brings a host's interface up again, and heals the cuts from that host to the others.
    pub fn plug(&self, host: usize) {
        let done = self.hosts[host].ip("link set eth0 up\n");
        // Refill the neighbour table, which the kernel flushed when the interface went down.
        let done = done.and_then(|()| self.know_all(host));
        done.unwrap_or_else(|e| panic!("host {host}: {e}"));
    }

    fn know(&self, from: usize, to: u8, hardware: &str) {
        let line = neighbour(to, hardware);
        let done = self.hosts[from].ip(&line);
        done.unwrap_or_else(|e| panic!("host {from}: {e}"));
    }

    /// Fills a host's neighbour table with all other hosts, so that it needs no ARP.
    fn know_all(&self, host: usize) -> Result<(), String> {
        let others = (0..self.hosts.len()).filter(|other| *other != host);
        let lines: String = others
            .map(number)
            .chain([HUB])
            .map(|to| neighbour(to, &hardware(to)))
            .collect();
        self.hosts[host].ip(&lines)
    }
}

fn neighbour(to: u8, hardware: &str) -> String {
    format!(
        "neigh replace {} lladdr {hardware} dev eth0 nud permanent\n",
        address(to)
    )
}

/// The last octet of a host's address.
fn number(host: usize) -> u8 {
    u8::try_from(host + 1).expect("few hosts")
}

fn address(octet: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 111, 0, octet)
}

fn hardware(octet: u8) -> String {
    format!("02:00:00:00:00:{octet:02x}")
}
