//! The server side of a QUIC benchmark without a broker. It runs in its own process.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use crate::net::{announce, bind};
use crate::transport::probe::{self, ProbeIdentity, ProbeReport};
use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use felix_uring_server::local_cluster::ChildProcess;
use felix_uring_server::quic::{TransportSettings, UdpIo};
use serde::{Deserialize, Serialize};

use crate::cpu::on_executor;
use crate::relay::start_server;
use crate::runtime::block_on_cpu;
use crate::transport::tokio_side;

const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The QUIC driver under measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Side {
    /// The broker's own QUIC driver.
    Felix,
    /// tokio with quinn.
    Tokio,
}

impl Side {
    /// The driver's name, as `--side` takes it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Felix => "felix",
            Self::Tokio => "tokio",
        }
    }
}

/// Flags of the hidden subcommand that runs the server.
#[derive(Debug, Clone, Args)]
pub(crate) struct ServerArgs {
    /// Which driver
    #[arg(long)]
    pub side: Side,
    /// CPU to run on
    #[arg(long)]
    pub cpu: usize,
    /// Microseconds that our driver polls for input before it sleeps
    #[arg(long, default_value_t = 0)]
    pub spin_us: u64,
    /// Directory to which the server writes its address and certificate
    #[arg(long)]
    pub dir: PathBuf,
}

/// The server's statistics of one connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ServedConnection {
    /// Payload bytes received.
    pub bytes: u64,
    /// CPU seconds that the server process used while the connection was open.
    pub cpu_s: f64,
    /// The connection's lifetime.
    pub seconds: f64,
    /// Packets declared lost.
    pub lost_packets: u64,
}

/// Serves until the process is killed. Prints a `ServedConnection` as a JSON line whenever a connection ends.
pub(crate) fn run_server(args: ServerArgs) -> Result<()> {
    static NEVER: AtomicBool = AtomicBool::new(false);
    let identity = ProbeIdentity::generate()?;
    let socket = bind((Ipv4Addr::LOCALHOST, 0).into())?;
    std::fs::write(args.dir.join("certificate"), identity.certificate())?;
    announce(&args.dir.join("ready"), socket.local_addr()?)?;
    let settings = TransportSettings::peer_link();
    match args.side {
        Side::Felix => on_executor("quic-server", Some(args.cpu), async move || {
            let (io, spin) = (UdpIo::new(socket)?, Duration::from_micros(args.spin_us));
            Ok(probe::serve(io, &identity, &settings, spin, &NEVER, print_report).await?)
        })?,
        Side::Tokio => block_on_cpu(args.cpu, async || {
            tokio_side::serve(socket, &identity, &settings, &NEVER, print_report).await
        }),
    }
}

fn print_report(report: ProbeReport) {
    let served = ServedConnection {
        bytes: report.bytes,
        cpu_s: report.cpu_s,
        seconds: report.seconds,
        lost_packets: report.stats.lost_packets,
    };
    if let Ok(line) = serde_json::to_string(&served) {
        // A failed write is ignored here; the parent then times out waiting for the line.
        let _ = writeln!(std::io::stdout(), "{line}");
    }
}

/// A running server process; ends when dropped.
pub(crate) struct ServerProcess {
    child: ChildProcess,
    /// Where it listens.
    pub addr: SocketAddr,
    /// Its certificate.
    pub certificate: Vec<u8>,
    log: PathBuf,
    lines_seen: usize,
}

impl ServerProcess {
    /// Starts a server, with its files under `dir`.
    pub(crate) fn start(dir: &Path, side: Side, cpu: usize, spin_us: u64) -> Result<Self> {
        let home = dir.join(format!("quic-{}", side.name()));
        std::fs::create_dir_all(&home)?;
        let args = vec![
            "quic-server".into(),
            format!("--side={}", side.name()).into(),
            format!("--cpu={cpu}").into(),
            format!("--spin-us={spin_us}").into(),
            "--dir".into(),
            home.clone().into(),
        ];
        let (child, addr) = start_server(args, &home)
            .with_context(|| format!("the {} server does not start", side.name()))?;
        Ok(Self {
            certificate: std::fs::read(home.join("certificate"))?,
            child,
            addr,
            log: home.join("log"),
            lines_seen: 0,
        })
    }

    /// Waits for the statistics of the connection that ended last.
    pub(crate) fn last_connection(&mut self) -> Result<ServedConnection> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            let text = std::fs::read_to_string(&self.log)?;
            let lines: Vec<&str> = text.lines().filter(|l| l.starts_with('{')).collect();
            if lines.len() > self.lines_seen && text.ends_with('\n') {
                self.lines_seen = lines.len();
                return Ok(serde_json::from_str(lines[lines.len() - 1])?);
            }
            if self.child.poll_exit()?.is_some() || Instant::now() > deadline {
                bail!(
                    "the server did not report on its connection: {}",
                    self.child.log_tail()
                );
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Discards the statistics of all connections so far.
    pub(crate) fn discard_reports(&mut self) -> Result<()> {
        let text = std::fs::read_to_string(&self.log)?;
        self.lines_seen = text.lines().filter(|l| l.starts_with('{')).count();
        Ok(())
    }
}
