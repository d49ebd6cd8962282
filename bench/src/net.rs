//! Network set-up that the probes' processes and the load generator share: certificates, sockets and the QUIC driver.

use std::future::poll_fn;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use felix_uring_protocol::ids::NodeId;
use felix_uring_server::quic::{
    ConnId, EndpointId, EndpointSpec, Pump, PumpConfig, PumpEvent, ReadEnd, ServerSetup, ServerTls,
    SharedKeys, TransportSettings, UdpIo, bind_reuseport, client_config,
};
use felix_uring_server::tls::{ClientCertSource, ClientTls, PeerTls, PeerTlsPaths};
use shard_executor::rt;

/// The node id of the relay's owner, which its certificate carries.
pub(crate) const OWNER_ID: &str = "relay-owner";
pub(crate) const INGRESS_ID: &str = "relay-ingress";

/// The other processes of the relay must be reachable within this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The certificate files of one relay process, for the same mutual TLS that brokers use with each other.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct TlsFiles {
    /// Authority of all certificates
    #[arg(long)]
    pub ca: PathBuf,
    /// Certificate presented to the other relay processes
    #[arg(long)]
    pub peer_cert: PathBuf,
    /// Private key of --peer-cert
    #[arg(long)]
    pub peer_key: PathBuf,
}

/// Flags of a process that takes clients, as a broker does.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ListenerArgs {
    /// Where to listen
    #[arg(long)]
    pub listen: SocketAddr,
    /// CPU of the core
    #[arg(long)]
    pub cpu: Option<usize>,
    /// File to which the process writes its address once it is listening
    #[arg(long)]
    pub ready: PathBuf,
    /// Certificate presented to clients
    #[arg(long)]
    pub client_cert: PathBuf,
    /// Private key of --client-cert
    #[arg(long)]
    pub client_key: PathBuf,
    /// Microseconds to poll for work before sleeping, as in the brokers
    #[arg(long, default_value_t = 0)]
    pub spin_us: u64,
    #[command(flatten)]
    pub tls: TlsFiles,
}

impl ListenerArgs {
    /// The configuration of the client listener.
    pub(crate) fn listener(&self) -> Result<ServerSetup> {
        client_listener(&self.client_cert, &self.client_key)
    }

    /// The thread name and CPU of the process's one core.
    pub(crate) fn core(&self, name: &str) -> rt::CoreSpec {
        let mut core = rt::CoreSpec::new(0);
        core.cpu = self.cpu;
        core.name = name.into();
        core
    }
}

impl TlsFiles {
    /// Mutual TLS between the relay's processes.
    pub(crate) fn peer(&self, node: &str) -> Result<PeerTls> {
        let paths = PeerTlsPaths {
            cert: self.peer_cert.clone(),
            key: self.peer_key.clone(),
            ca: self.ca.clone(),
        };
        let node = NodeId::new(node).map_err(|error| anyhow!("{error}"))?;
        PeerTls::load(&paths, &node, now_s()).map_err(|faults| anyhow!("certificates: {faults:?}"))
    }
}

/// The TLS and transport settings for accepting clients, the same as a broker's.
pub(crate) fn client_listener(cert: &Path, key: &Path) -> Result<ServerSetup> {
    let source = ClientCertSource::Files {
        cert: cert.to_path_buf(),
        key: key.to_path_buf(),
    };
    let tls =
        ClientTls::load(&source, now_s()).map_err(|faults| anyhow!("certificates: {faults:?}"))?;
    Ok(ServerSetup {
        tls: ServerTls::AlpnOptional {
            with_alpn: tls.with_alpn().clone(),
            without_alpn: tls.without_alpn().clone(),
        },
        transport: TransportSettings::client_facing().build()?,
    })
}

/// Seconds since 1970.
pub(crate) fn now_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// A QUIC driver for the one core of a relay process.
pub(crate) fn pump() -> Result<Pump> {
    Ok(Pump::new(PumpConfig::new(0, 1, SharedKeys::generate()))?)
}

/// Binds a UDP socket with `SO_REUSEPORT`, as a broker's core does.
pub(crate) fn bind(addr: SocketAddr) -> Result<UdpSocket> {
    bind_reuseport(addr, 1)
        .with_context(|| format!("cannot bind {addr}"))?
        .pop()
        .context("no socket was bound")
}

/// Returns a QUIC driver that listens at `addr`, and the bound address with its actual port.
pub(crate) fn listen(addr: SocketAddr, server: ServerSetup) -> Result<(Pump, SocketAddr)> {
    let (mut pump, socket) = (pump()?, bind(addr)?);
    let addr = socket.local_addr()?;
    add_endpoint(&mut pump, UdpIo::new(socket)?, Some(server))?;
    Ok((pump, addr))
}

/// Connects to the processes at `owners`, which stand in for a shard's leader or followers. It discards other
/// connections' events, so call it before [`announce`] lets clients in.
pub(crate) async fn dial(
    pump: &mut Pump,
    tls: &PeerTls,
    owners: &[SocketAddr],
) -> Result<Vec<ConnId>> {
    let transport = TransportSettings::peer_link().build()?;
    let config = client_config(tls.client_config().clone(), transport)?;
    let endpoint = add_endpoint(pump, UdpIo::bind(([127, 0, 0, 1], 0).into())?, None)?;
    let connect = |&addr| pump.connect(endpoint, addr, OWNER_ID, config.clone(), Instant::now());
    let conns = owners.iter().map(connect).collect::<Result<_, _>>()?;
    let (mut alarm, mut pending) = (rt::Alarm::new(), owners.len());
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    while pending > 0 {
        ensure!(Instant::now() < deadline, "no answer from {owners:?}");
        pump.flush(Instant::now());
        wait(pump, &mut alarm, deadline, |_| Poll::Pending).await;
        pump.poll_io(Instant::now());
        while let Some(event) = pump.next_event() {
            match event {
                PumpEvent::Connected { .. } => pending -= 1,
                PumpEvent::HandshakeFailed { reason, .. } | PumpEvent::Closed { reason, .. } => {
                    bail!("cannot connect to {owners:?}: {reason}")
                }
                _ => {}
            }
        }
    }
    Ok(conns)
}

/// Adds a socket to the QUIC driver as an endpoint. Without `server`, the endpoint accepts no connections.
pub(crate) fn add_endpoint(
    pump: &mut Pump,
    io: UdpIo,
    server: Option<ServerSetup>,
) -> Result<EndpointId> {
    Ok(pump.add_endpoint(EndpointSpec {
        role: 0,
        io: Box::new(io),
        server,
        shared_port: false,
        max_connections: 65_536,
        max_handshakes: 1024,
    })?)
}

/// Waits until there is network input, `more` is ready, or the deadline passes.
pub(crate) async fn wait(
    pump: &mut Pump,
    alarm: &mut rt::Alarm,
    until: Instant,
    mut more: impl FnMut(&mut Context<'_>) -> Poll<()>,
) {
    alarm.set(Some(until));
    poll_fn(|cx| {
        let ready = pump.poll_wait(cx, Instant::now()).is_ready();
        let more = more(cx).is_ready();
        match ready || more || alarm.poll_expired(cx).is_ready() {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
    rt::yield_if_needed().await;
}

/// The longest time that the event loop of a probe's server process sleeps when it has no I/O.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// Tells the parent process that this one is ready, by atomically writing `addr` to the file `path`.
pub(crate) fn announce(path: &Path, addr: SocketAddr) -> Result<()> {
    storage_uring::atomic_file::replace(path, addr.to_string().as_bytes())
        .with_context(|| format!("{}", path.display()))
}

/// One end of a QUIC stream.
pub(crate) type End = (ConnId, quinn_proto::StreamId);

/// Reads all that has arrived on a stream. Returns whether the stream is still open.
pub(crate) fn read(pump: &mut Pump, end: End, each: impl FnMut(bytes::Bytes)) -> bool {
    let read = pump.read_each(end.0, end.1, usize::MAX, each);
    matches!(read, ReadEnd::Blocked | ReadEnd::Limit)
}
