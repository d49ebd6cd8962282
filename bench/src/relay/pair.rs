//! Starts the relay probe's processes, which stand in for the ingress, the owner and any followers.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use felix_uring_protocol::ids::NodeId;
use felix_uring_server::local_cluster::{Authority, ChildProcess, ChildSpec};

use crate::cpu::process_cpu_seconds_of;
use crate::net::{INGRESS_ID, OWNER_ID};

/// The start-up timeout. An owner spends most of its start filling its data file with zeros.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The CPUs of the relay's processes, and their settings for acknowledging and polling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RelayPlan {
    /// The ingress's CPU. With `None` there is no ingress, and clients connect to the owner.
    pub ingress: Option<usize>,
    /// The owner's CPU.
    pub owner: usize,
    /// The CPU of each follower.
    pub replicas: Vec<usize>,
    /// Whether the owner waits for one follower's acknowledgement before it answers a publish.
    pub await_replica: bool,
    /// How long the processes poll for work before they sleep.
    pub spin_us: u64,
}

/// The running relay; its processes end when it is dropped.
pub(crate) struct RelayPair {
    ingress: Option<ChildProcess>,
    owner: ChildProcess,
    replicas: Vec<ChildProcess>,
    addr: SocketAddr,
    dir: PathBuf,
}

impl RelayPair {
    /// Starts the relay in `dir`, which must allow direct I/O.
    pub(crate) fn start(dir: &Path, plan: RelayPlan) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let authority = Authority::open_or_create(dir, 30)?;
        let starter = |home, id, cpu, takes_clients| Starter {
            authority: &authority,
            home,
            id,
            cpu,
            spin_us: plan.spin_us,
            takes_clients,
        };
        let mut replicas = Vec::new();
        let mut owner_flags = vec!["--dir".into(), OsString::from(dir)];
        for (nth, cpu) in plan.replicas.iter().enumerate() {
            let home = dir.join(format!("replica-{nth}"));
            std::fs::create_dir_all(&home)?;
            let replica = starter(home.clone(), OWNER_ID, *cpu, false);
            let flags = ["--dir".into(), home.into()];
            let (child, addr) = replica.start("relay-owner", &flags)?;
            replicas.push(child);
            owner_flags.push(format!("--replica={addr}").into());
        }
        if plan.await_replica && !replicas.is_empty() {
            owner_flags.push("--await-replica".into());
        }
        let is_direct = plan.ingress.is_none();
        let owner = starter(dir.join(OWNER_ID), OWNER_ID, plan.owner, is_direct);
        let (owner, owner_addr) = owner.start("relay-owner", &owner_flags)?;
        let (ingress, addr) = match plan.ingress {
            None => (None, owner_addr),
            Some(cpu) => {
                let to_owner = [format!("--owner={owner_addr}").into()];
                let ingress = starter(dir.join(INGRESS_ID), INGRESS_ID, cpu, true);
                let (child, addr) = ingress.start("relay-ingress", &to_owner)?;
                (Some(child), addr)
            }
        };
        Ok(Self {
            ingress,
            owner,
            replicas,
            addr,
            dir: dir.to_path_buf(),
        })
    }

    /// Where clients connect.
    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The CA file that clients must trust.
    pub(crate) fn ca(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// The CPU seconds used so far, as `[ingress, owner]`.
    pub(crate) fn cpu_seconds(&self) -> [f64; 2] {
        let of = |child: &ChildProcess| process_cpu_seconds_of(child.pid()).unwrap_or(0.0);
        [self.ingress.as_ref().map_or(0.0, of), of(&self.owner)]
    }

    /// Fails if one of the processes has exited. The error quotes the end of that process's output.
    pub(crate) fn check_alive(&mut self) -> Result<()> {
        let ingress = self.ingress.as_mut().map(|child| ("ingress", child));
        let replicas = self.replicas.iter_mut().map(|child| ("replica", child));
        let all = ingress
            .into_iter()
            .chain([("owner", &mut self.owner)])
            .chain(replicas);
        for (name, child) in all {
            if let Some(status) = child.poll_exit()? {
                bail!("the relay's {name} ended ({status}): {}", child.log_tail());
            }
        }
        Ok(())
    }
}

/// The settings with which one relay process is started.
pub(crate) struct Starter<'a> {
    pub authority: &'a Authority,
    /// The process's directory, for its certificates, log and address file.
    pub home: PathBuf,
    /// The node id in its certificates.
    pub id: &'static str,
    pub cpu: usize,
    pub spin_us: u64,
    /// Whether the process gets a certificate for client connections.
    pub takes_clients: bool,
}

impl Starter<'_> {
    pub(crate) fn start(
        &self,
        command: &str,
        more: &[OsString],
    ) -> Result<(ChildProcess, SocketAddr)> {
        let node = NodeId::new(self.id).map_err(|error| anyhow::anyhow!("{error}"))?;
        let files = self.authority.issue_node(&self.home, &node, &[])?;
        let mut flags: Vec<(&str, OsString)> = vec![
            ("--listen", "127.0.0.1:0".into()),
            ("--cpu", self.cpu.to_string().into()),
            ("--spin-us", self.spin_us.to_string().into()),
            ("--ready", self.home.join("ready").into()),
            ("--ca", self.authority.ca_path().into()),
            ("--peer-cert", files.peer_cert.into()),
            ("--peer-key", files.peer_key.into()),
        ];
        if self.takes_clients {
            flags.push(("--client-cert", files.client_cert.into()));
            flags.push(("--client-key", files.client_key.into()));
        }
        let mut args: Vec<OsString> = vec![command.into()];
        for (flag, value) in flags {
            args.extend([flag.into(), value]);
        }
        args.extend_from_slice(more);
        start_server(args, &self.home).with_context(|| command.to_string())
    }
}

/// Runs this program with `args`, logging to `home/log`, and waits until it writes its address to `home/ready`.
pub(crate) fn start_server(args: Vec<OsString>, home: &Path) -> Result<(ChildProcess, SocketAddr)> {
    let ready = home.join("ready");
    // Remove the address file of an earlier server, which would be mistaken for this server's.
    if ready.exists() {
        std::fs::remove_file(&ready)?;
    }
    let mut child = ChildProcess::start(&ChildSpec {
        program: std::env::current_exe()?,
        args,
        env: Vec::new(),
        log: home.join("log"),
    })?;
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        if let Ok(text) = std::fs::read_to_string(&ready) {
            return Ok((child, text.trim().parse()?));
        }
        if let Some(status) = child.poll_exit()? {
            bail!("ended with {status}: {}", child.log_tail());
        }
        if Instant::now() > deadline {
            bail!("not ready after {START_TIMEOUT:?}: {}", child.log_tail());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}
