//! Starting a broker.
//!
//! The main thread is the control thread: it starts the cores, hands them new catalogs and peer
//! addresses, and turns signals into an orderly stop. It never touches the data path.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use felix_uring_catalog::{Catalog, HostPort};
use felix_uring_engine::event_loop::Control;
use felix_uring_engine::metrics::{CoreMetrics, MetricsHub};
use felix_uring_protocol::ids::NodeId;
use shard_executor::rt::CoreHandle;
use shard_executor::topology::{
    Placement, Topology, place, place_oversubscribed, usable_cpus, use_control_cpus,
};
use shard_executor::{InboxSender, StallMonitor, inbox};

use super::cores::{CoreInputs, CoreResult, CoreSockets, start_cores};
use super::data_dir::DataDirWatch;
use super::disk_watch::DiskWatch;
use super::disks::Disks;
use super::identity::{CatalogKeeper, origin};
use super::member::Membership;
use super::recover::{assign_logs, recover};
use super::resolver::Resolver;
use super::signals::Signals;
use super::{data_dir, secret};
use crate::admin::{AdminServer, CatalogSnapshot, DiskLayout, Guard, NodeInfo, SharedState};
use crate::config::{Config, Loaded};
use crate::host::catalog_outbox::INBOX_CAPACITY;
use crate::preflight::{self, Demand, PreflightInput};
use crate::quic::{ServerTls, bind_reuseport};
use crate::tls::served::ServedCertificate;
use crate::tls::{CertWatch, ClientTls, ExpiryWatch, PeerTls};

/// Why a broker did not start or did not end in order.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The host lacks something; the text says what and how to mend it.
    #[error("{0}")]
    HostUnfit(String),
    /// The catalog or the node id contradicts what is on this broker's disk.
    #[error("{0}")]
    CatalogTooOld(String),
    /// A part could not be started.
    #[error("{0}")]
    Start(String),
    /// Data on disk is damaged in a way the broker must not work around.
    #[error("{0}")]
    Damaged(String),
    /// The stop did not finish what was accepted; the parts that were cut.
    #[error("stopped with unfinished work:\n  {}", .0.join("\n  "))]
    Unfinished(Vec<String>),
}

/// How an orderly run ended.
#[derive(Debug, Clone)]
pub struct ServeSummary {
    /// From the last core that came up to the first signal.
    pub served_for: Duration,
}

/// Runs a broker until a signal stops it. Blocks the calling thread, which becomes the control
/// thread.
///
/// # Errors
/// When the host is unfit, a part cannot start, or the stop had to cut unfinished work.
pub fn serve(mut loaded: Loaded) -> Result<ServeSummary, ServeError> {
    shard_executor::install_panic_exit();
    let signals = Signals::install()?;
    crate::logging::start_writer()
        .map_err(|error| start_error("cannot start the log writer", &error))?;
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    let config = &mut loaded.config;
    Disks::find(&config.data_dirs())?.check_whole()?;
    check_host(config)?;
    let disks = Disks::open(&config.data_dirs(), config.executor.cores.count())?;
    config.data_dir = disks.main().to_owned();
    match Broker::start(loaded, &disks, &signals)? {
        Some(broker) => broker.watch_until_stopped(&signals),
        None => Ok(ServeSummary {
            served_for: Duration::ZERO,
        }),
    }
}

pub(super) fn start_error(what: &str, error: &dyn std::fmt::Display) -> ServeError {
    ServeError::Start(format!("{what}: {error}"))
}

/// Whether the host has what a broker of this configuration needs.
pub fn preflight_report(config: &Config) -> preflight::PreflightReport {
    let mut data_dirs = config.data_dirs();
    // `check` may be given none.
    data_dirs.retain(|dir| !dir.as_os_str().is_empty());
    report_for(config, data_dirs)
}

/// Writes a probe to each of `data_dirs`.
fn report_for(config: &Config, data_dirs: Vec<PathBuf>) -> preflight::PreflightReport {
    let cores = config.executor.cores.count();
    let storage = &config.storage;
    let input = PreflightInput::new(
        data_dirs.first().cloned(),
        config.executor.cores.clone(),
        config.executor.queue_depth as usize,
    );
    let demand = Demand {
        cores: cores as u64,
        oversubscribe: config.oversubscribe,
        data_dirs,
        log_bytes_per_core: (storage.recent_bytes + storage.max_queued_bytes) as u64,
        client_bytes_per_core: (config.core.client_buffered_bytes + config.core.client_queued_bytes)
            as u64,
        segment_bytes: storage.segment_bytes,
        prewritten_segments: storage.prewritten_segments as u64,
        reserve_bytes: storage.reserve_bytes,
    };
    preflight::run_for(&input, &demand)
}

/// For `--check-config`, which may run on another host than the broker's: warnings of what this one lacks.
///
/// # Errors
/// Why no host would run these settings.
pub(crate) fn check_demands(config: &Config) -> Result<Vec<String>, String> {
    if config.executor.cores.count() > preflight::MAX_CORES {
        let cores = &config.executor.cores;
        return Err(format!(
            "cores = {cores}: a broker has at most {} cores",
            preflight::MAX_CORES
        ));
    }
    preflight::raise_soft_limits();
    let report = report_for(config, Vec::new());
    let failed = report.with_status(preflight::Status::Fail);
    let line =
        |check: &preflight::Check| format!("`serve` would not start on this host: {}", check.cause);
    Ok(failed.map(line).collect())
}

fn check_host(config: &Config) -> Result<(), ServeError> {
    preflight::raise_soft_limits();
    for dir in config.data_dirs() {
        data_dir::create(&dir).map_err(|error| {
            start_error(
                &format!("cannot create the data directory {}", dir.display()),
                &error,
            )
        })?;
        if let Err(error) = data_dir::close_logs(&dir) {
            let dir = dir.display();
            tracing::warn!(%error, "other users may be able to read the records in {dir}; give its files to the broker's user");
        }
    }
    let report = preflight_report(config);
    for check in report.with_status(preflight::Status::Warn) {
        tracing::warn!(check = check.name, "{}", check.cause);
    }
    match report.failure_message() {
        Some(message) => Err(ServeError::HostUnfit(message)),
        None => Ok(()),
    }
}

pub(super) enum CatalogSource {
    File(Box<CatalogKeeper>),
    Etcd(Membership),
}

pub(super) struct WatchedDir {
    pub watch: DataDirWatch,
    pub cores: Vec<usize>,
    /// Why those cores take no more writes, once it is gone.
    pub lost: Option<String>,
}

/// A broker whose cores run.
pub(super) struct Broker {
    pub(super) node_id: NodeId,
    pub(super) shutdown_deadline: Duration,
    pub(super) state: Arc<SharedState>,
    pub(super) admin: AdminServer,
    pub(super) cores: Vec<CoreHandle<CoreResult>>,
    pub(super) senders: Vec<InboxSender<Control>>,
    pub(super) ended: mpsc::Receiver<usize>,
    pub(super) cut: mpsc::Receiver<String>,
    pub(super) stalls: StallMonitor,
    pub(super) catalog: CatalogSource,
    pub(super) certificates: Vec<CertWatch>,
    pub(super) data_dirs: Vec<WatchedDir>,
    _disk_watch: DiskWatch,
    pub(super) resolver: Resolver,
    pub(super) expiry: ExpiryWatch,
    pub(super) ready_since: Instant,
}

impl Broker {
    /// `None` if a stop signal came while it waited for etcd.
    fn start(loaded: Loaded, disks: &Disks, signals: &Signals) -> Result<Option<Self>, ServeError> {
        let Loaded {
            config,
            catalog,
            peer_tls,
            client_tls,
            ..
        } = loaded;
        let core_count = config.executor.cores.count();
        let now = Instant::now();
        let metrics: Vec<Arc<CoreMetrics>> = (0..core_count).map(|_| Arc::default()).collect();
        let state = shared_state(&config, &catalog.catalog, &metrics);
        // First, so that operators can watch a long recovery.
        let (admin, admin_tls) = start_admin(&config, &peer_tls, &state)?;

        // A wrong CPU or a taken port is reported before the logs are read.
        let placement = placement(&config)?;
        state.cpus.get_or_init(|| placement.data.clone());
        let sockets = bind(&config)?;
        let keys = secret::load_or_create(&config.data_dir).map_err(|error| {
            start_error(
                "cannot read or write the QUIC secret in the data directory",
                &error,
            )
        })?;

        let recovered = recover(&config, core_count, &state)?;
        disks.copy_meta()?;
        let origin = origin::admit(&config, &catalog.catalog)?;
        let data_dirs = watch_dirs(&config, disks, &state)?;
        // Not earlier: recovery may use every CPU.
        if let Err(error) = use_control_cpus(&placement.control) {
            tracing::warn!(%error, "control threads stay unpinned");
        }

        // The catalog comes after recovery, because it is judged by the generations that the logs have accepted.
        let (senders, inboxes): (Vec<_>, Vec<_>) =
            (0..core_count).map(|_| inbox(INBOX_CAPACITY)).unzip();
        let (catalog, in_force) = if let Some(etcd) = &config.etcd {
            match Membership::join(&config, etcd, &recovered, &state, &senders, signals)? {
                Some((membership, first)) => (CatalogSource::Etcd(membership), first),
                None => return Ok(None),
            }
        } else {
            let keeper = CatalogKeeper::open(&config, catalog, &recovered, &peer_tls, &state)?;
            let first = keeper.in_force();
            (CatalogSource::File(Box::new(keeper)), first)
        };
        assign_logs(&config, &recovered, &in_force, &state);
        origin.store(&config.data_dir);
        super::key_fetcher::start(&state, &in_force, &config.data_dir)
            .map_err(|error| start_error("cannot start the key fetcher", &error))?;

        export_certificate(&config, &client_tls)?;
        warn_of_advertised_name(&config.node_id, &in_force, &client_tls, &peer_tls);
        let peer_tls = Arc::new(peer_tls);
        let inputs = CoreInputs {
            placement,
            sockets,
            keys,
            recovered,
            catalog: in_force,
            inboxes,
            client_tls: server_tls(&config, &client_tls),
            peer_tls: Arc::clone(&peer_tls),
            metrics,
        };
        let cores = start_cores(&config, &state, inputs)?;
        // The cores have entered their directories in it.
        disks.copy_meta()?;
        if let CatalogSource::Etcd(membership) = &catalog {
            membership.serve();
        }

        let admin_watch = admin_tls.as_ref().and_then(|tls| tls.watch(now));
        let certificates = [peer_tls.watch(now), client_tls.watch(now), admin_watch];
        let resolver = Resolver::start(config.node_id.clone())
            .map_err(|error| start_error("cannot start the resolver", &error))?;
        let disk_watch = DiskWatch::start(&state, &senders, config.disk_stall)
            .map_err(|error| start_error("cannot start to watch the disks", &error))?;
        let expiry = ExpiryWatch::new(client_tls, peer_tls).with_admin(admin_tls);
        state.publish_client_certificate(expiry.client_certificate());
        state.release_start();
        tracing::info!(node = %config.node_id, cores = core_count, client = %config.client_listen, internal = %config.internal_listen, admin = %config.admin_listen, "ready");
        Ok(Some(Self {
            node_id: config.node_id.clone(),
            shutdown_deadline: config.core.drain_patience,
            state,
            admin,
            cores: cores.threads,
            senders,
            ended: cores.ended,
            cut: cores.cut,
            stalls: cores.stalls,
            catalog,
            certificates: certificates.into_iter().flatten().collect(),
            data_dirs,
            _disk_watch: disk_watch,
            resolver,
            expiry,
            ready_since: Instant::now(),
        }))
    }
}

/// What the cores and the admin port share.
fn shared_state(
    config: &Config,
    catalog: &Catalog,
    metrics: &[Arc<CoreMetrics>],
) -> Arc<SharedState> {
    let state = SharedState::new(
        node_info(config, metrics.len()),
        MetricsHub::new(metrics.to_vec()),
    );
    state.publish_catalog(catalog_snapshot(catalog, &config.node_id, 1));
    let shown_retention = &state.agreement.default_retention;
    shown_retention.get_or_init(|| super::identity::default_retention(config));
    state
}

/// Also returns the admin port's certificate, if it has one.
fn start_admin(
    config: &Config,
    peer_tls: &PeerTls,
    state: &Arc<SharedState>,
) -> Result<(AdminServer, Option<ClientTls>), ServeError> {
    let tls = (config.admin)
        .load_tls(Some(peer_tls), crate::host::wall_s())
        .map_err(|faults| ServeError::Start(format!("admin-cert: {}", faults[0])))?;
    let guard = Guard::new(
        tls.as_ref().map(|tls| Arc::clone(tls.without_alpn())),
        config.admin.token_file.clone(),
    );
    let address = config.admin_listen;
    let admin = AdminServer::start_guarded(address, Arc::clone(state), guard).map_err(|error| {
        start_error(&format!("cannot listen on admin-listen {address}"), &error)
    })?;
    Ok((admin, tls))
}

fn server_tls(config: &Config, tls: &ClientTls) -> ServerTls {
    let with_alpn = Arc::clone(tls.with_alpn());
    if config.require_alpn {
        return ServerTls::Strict(with_alpn);
    }
    ServerTls::AlpnOptional {
        with_alpn,
        without_alpn: Arc::clone(tls.without_alpn()),
    }
}

fn watch_dirs(
    config: &Config,
    disks: &Disks,
    state: &SharedState,
) -> Result<Vec<WatchedDir>, ServeError> {
    let layout = state.disks.get_or_init(|| DiskLayout {
        dirs: disks.layout(config.executor.cores.count()),
        min_free_bytes: config.storage.reserve_bytes + config.storage.segment_bytes,
    });
    let mut watched: Vec<WatchedDir> = Vec::new();
    for (dir, cores) in &layout.dirs {
        let watch = DataDirWatch::new(dir, Instant::now())
            .map_err(|error| start_error("cannot look at the data directory", &error))?;
        if cores.is_empty() {
            tracing::warn!("no core writes to {}; raise cores", dir.display());
        }
        if watched
            .iter()
            .any(|other| other.watch.device() == watch.device())
        {
            tracing::warn!(
                "{} is on the same file system as another data directory; is its disk mounted?",
                dir.display()
            );
        }
        watched.push(WatchedDir {
            watch,
            cores: cores.clone(),
            lost: None,
        });
    }
    Ok(watched)
}

fn warn_of_advertised_name(me: &NodeId, catalog: &Catalog, client: &ClientTls, peers: &PeerTls) {
    let node = catalog.node_by_id(me.as_str());
    let address = node.and_then(|node| HostPort::parse(&catalog.node(node).client_addr).ok());
    let host = address.as_ref().map(HostPort::host);
    let served = ServedCertificate::configured(me.as_str(), host, client, peers);
    if let Some(why) = served.lacks_advertised_name() {
        tracing::warn!("clients that are sent to this broker refuse its certificate: {why}");
    }
}

/// Hands clients the certificate that was made at this start.
fn export_certificate(config: &Config, tls: &ClientTls) -> Result<(), ServeError> {
    match (tls.self_signed_pem(), &config.tls_cert_export) {
        (Some(pem), Some(path)) => write_in_place(path, pem.as_bytes()).map_err(|error| {
            let what = format!("cannot write tls-cert-export {}", path.display());
            start_error(&what, &error)
        })?,
        (Some(_), None) => tracing::warn!(
            "clients cannot verify this broker: set client-cert and client-key, or tls-cert-export"
        ),
        (None, Some(_)) => tracing::warn!("tls-cert-export is ignored because client-cert is set"),
        (None, None) => {}
    }
    Ok(())
}

/// Keeps the blocks that the file has, because a full disk might not give them back. A new file is readable by all,
/// whatever the umask, because clients may run as other users.
fn write_in_place(path: &std::path::Path, content: &[u8]) -> std::io::Result<()> {
    let is_new = !path.exists();
    let mut options = std::fs::File::options();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    if is_new {
        file.set_permissions(std::fs::Permissions::from_mode(0o644))?;
    }
    std::io::Write::write_all(&mut file, content)?;
    if file.metadata()?.is_file() {
        file.set_len(content.len() as u64)?;
    }
    Ok(())
}

fn placement(config: &Config) -> Result<Placement, ServeError> {
    let topology = Topology::read_host()
        .map_err(|error| start_error("cannot read the CPU topology", &error))?;
    let allowed =
        usable_cpus(&topology).map_err(|error| start_error("cannot read the CPU set", &error))?;
    let place = if config.oversubscribe {
        place_oversubscribed
    } else {
        place
    };
    place(&config.executor.cores, &topology, &allowed)
        .map_err(|error| ServeError::HostUnfit(error.to_string()))
}

fn bind(config: &Config) -> Result<Vec<CoreSockets>, ServeError> {
    let cores = config.executor.cores.count() as u16;
    let bind = |what: &str, addr: SocketAddr| {
        bind_reuseport(addr, cores)
            .map_err(|error| start_error(&format!("cannot listen on {what} {addr}"), &error))
    };
    let clients = bind("client-listen", config.client_listen)?;
    let internal = bind("internal-listen", config.internal_listen)?;
    Ok(clients.into_iter().zip(internal).collect())
}

fn node_info(config: &Config, cores: usize) -> NodeInfo {
    NodeInfo {
        node_id: config.node_id.to_string(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cores,
        client_addr: config.client_listen.to_string(),
        internal_addr: config.internal_listen.to_string(),
        data_dir: config.data_dir.display().to_string(),
        config: serde_json::Value::String(config.print()),
    }
}

pub fn catalog_snapshot(catalog: &Catalog, me: &NodeId, version: u64) -> CatalogSnapshot {
    let me = catalog.node_by_id(me.as_str());
    let assignments = || {
        catalog
            .sharded()
            .iter()
            .flat_map(|spec| spec.assignments.iter())
    };
    CatalogSnapshot {
        path: catalog.source().display().to_string(),
        version,
        max_generation: assignments().map(|a| a.generation.0).max().unwrap_or(0),
        nodes: catalog.nodes().len() as u64,
        streams: catalog.streams().count() as u64,
        caches: catalog.caches().count() as u64,
        shards_led: assignments().filter(|a| Some(a.leader()) == me).count() as u64,
        error: None,
    }
}
