//! `cluster up`: a local cluster in one command.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_protocol::units::time_flag;
use felix_uring_server::local_cluster::{
    BrokerProgram, CACHE, Cluster, ClusterError, ClusterSpec, EtcdSpec, NAMESPACE, NodeExit,
    PkiError, STREAM, ShardedSpec, TENANT, data_permissions,
};
use serde_json::Value;

use super::local_gateway::{LocalGateway, client_addrs};
use super::status::fill;
use crate::status::items;

/// How often signals and brokers are looked at.
const WATCH_STEP: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
pub(super) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Start a cluster on this machine; Ctrl-C stops it
    #[command(after_help = "Examples:\n  \
        # Three brokers; prints a first publish to copy\n  \
        felix-uring cluster up --nodes 3 --dir /tmp/felix\n\n  \
        # A replicated stream of 8 shards beside the standard one\n  \
        felix-uring cluster up --nodes 3 --dir /tmp/felix --shards 8 --replicas 3\n\n  \
        # Three brokers that fail over by themselves; needs etcd on the PATH\n  \
        felix-uring cluster up --nodes 3 --dir /tmp/felix --catalog etcd\n\n  \
        # For a script: the first line says where everything is\n  \
        felix-uring cluster up --nodes 2 --dir /tmp/felix --json\n\n\
        The directory keeps the CA, the signing key and every broker's data and log;\n\
        starting again in it goes on with the same data on new ports. A catalog file is written\n\
        again from the flags, without later edits. Not for production.")]
    Up(UpArgs),
    #[command(flatten)]
    Manage(Box<super::manage::Command>),
    /// Compare the records of all replicas, with either catalog; changes nothing
    #[command(after_help = super::verify::HELP)]
    Verify(Box<super::verify::VerifyArgs>),
    /// Give up the records of which no replica has a good copy, with either catalog
    #[command(after_help = super::accept_loss::HELP)]
    AcceptLoss(Box<super::accept_loss::AcceptLossArgs>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum CatalogKind {
    /// Fixed leaders
    File,
    /// Failover and quorum writes; streams are declared at the first start only
    Etcd,
}

#[derive(Debug, Args)]
struct UpArgs {
    /// How many brokers
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    nodes: u16,
    /// Directory for everything the cluster writes
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Data cores of each broker
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    cores_per_node: u16,
    /// Add a stream and a cache, both named "sharded", with this many shards
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    shards: Option<u32>,
    /// Where the catalog is kept
    #[arg(long, value_enum, default_value_t = CatalogKind::File)]
    catalog: CatalogKind,
    /// Brokers that hold each shard [default: 1; with etcd 3, if there are as many]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    replicas: Option<u16>,
    /// Submissions in flight a core's ring can hold
    #[arg(long, value_name = "N")]
    queue_depth: Option<u32>,
    /// How long the printed token is valid, in hours
    #[arg(long, default_value_t = 24, value_name = "HOURS", value_parser = time_flag(3_600_000, 8760))]
    token_hours: u64,
    /// Seconds a broker may take to become ready
    #[arg(long, default_value_t = 60, value_name = "S", value_parser = time_flag(1000, 3600))]
    ready_timeout_s: u64,
    /// Seconds a broker may take to stop before it is killed
    #[arg(long, default_value_t = 30, value_name = "S", value_parser = time_flag(1000, 3600))]
    stop_timeout_s: u64,
    /// Print one JSON object when every broker is ready, and nothing else on standard output
    #[arg(long)]
    json: bool,
    /// More flags for every broker, after "--"
    #[arg(last = true, value_name = "SERVE FLAGS")]
    serve_flags: Vec<String>,
}

/// Runs until a signal arrives or a broker dies.
pub(super) fn run(args: &ClusterArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let args = match &args.command {
        ClusterCommand::Up(args) => args,
        ClusterCommand::Verify(args) => return super::verify::run(args, out),
        ClusterCommand::AcceptLoss(args) => return super::accept_loss::run(args, out),
        ClusterCommand::Manage(command) => return super::manage::run(command, out),
    };
    let spec = spec_of(args)?;
    let stops = watch_signals()?;
    let mut cluster = Cluster::start(&spec).map_err(cluster_error)?;
    let restart = Arc::new(AtomicBool::new(false));
    if let Some(etcd) = cluster.etcd() {
        signal_hook::flag::register(libc::SIGUSR1, Arc::clone(&restart))
            .map_err(CommandError::failed)?;
        etcd.wait_in_sync(spec.ready_timeout)
            .map_err(cluster_error)?;
    }
    let mut perms = data_permissions(TENANT);
    perms.push("node.view:cluster:*".into());
    perms.push(format!("stream.trim:stream:{TENANT}/*/*"));
    let token = cluster
        .token_with(perms, Duration::from_secs(args.token_hours * 3600))
        .map_err(cluster_error)?;
    let gateway = LocalGateway::start(&cluster, spec.ready_timeout)?;
    let mut report = cluster.report(&token);
    report["gateway"] = gateway.url.clone().into();
    let env = write_env(&cluster, &token, &gateway.url)
        .map_err(|error| CommandError::failed(format!("{}/env: {error}", args.dir.display())))?;
    report["env"] = env.into();
    felix_uring_server::program::restrict_output_file();
    if args.json {
        writeln!(out, "{report}").map_err(output_error)?;
    } else {
        write!(out, "{}", page(&report)).map_err(output_error)?;
        write!(out, "{}", failover_page(&cluster).unwrap_or_default()).map_err(output_error)?;
    }
    out.flush().map_err(output_error)?;
    let died = match args.catalog {
        CatalogKind::File => wait_for_end(&mut cluster, &stops),
        CatalogKind::Etcd => supervise(&mut cluster, &stops, &restart).err(),
    };
    stop(&mut cluster, gateway, &stops)?;
    died.map_or(Ok(Exit::Done), |error| Err(cluster_error(error)))
}

fn spec_of(args: &UpArgs) -> Result<ClusterSpec, CommandError> {
    let is_on_etcd = args.catalog == CatalogKind::Etcd;
    let replicas = args
        .replicas
        .unwrap_or(if is_on_etcd { args.nodes.min(3) } else { 1 });
    if replicas > args.nodes {
        return Err(CommandError::usage(format!(
            "--replicas {replicas} needs as many brokers; --nodes is {}",
            args.nodes
        )));
    }
    let program = BrokerProgram::current().map_err(CommandError::failed)?;
    let mut spec = ClusterSpec::new(&args.dir, usize::from(args.nodes), program);
    spec.cores_per_node = usize::from(args.cores_per_node);
    spec.replicas = replicas;
    spec.queue_depth = args.queue_depth;
    spec.extra_args = args.serve_flags.clone();
    spec.ready_timeout = Duration::from_secs(args.ready_timeout_s);
    spec.stop_timeout = Duration::from_secs(args.stop_timeout_s);
    let sharded = |name, shards| ShardedSpec {
        replicas,
        consistency: is_on_etcd.then(|| "quorum".into()),
        ..ShardedSpec::new(name, shards)
    };
    if is_on_etcd {
        spec.etcd = Some(EtcdSpec::new(1));
        spec.streams.push(sharded(STREAM, 1));
        spec.caches.push(sharded(CACHE, 1));
    }
    let wide = args.shards.map(|shards| sharded("sharded", shards));
    spec.streams.extend(wide.clone());
    spec.caches.extend(wide);
    Ok(spec)
}

/// Counts SIGINT and SIGTERM from here on.
fn watch_signals() -> Result<Arc<AtomicUsize>, CommandError> {
    let stops = Arc::new(AtomicUsize::new(0));
    let mut signals = signal_hook::iterator::Signals::new([libc::SIGINT, libc::SIGTERM])
        .map_err(|e| CommandError::failed(format!("signals cannot be watched: {e}")))?;
    let seen = Arc::clone(&stops);
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            for _ in signals.forever() {
                seen.fetch_add(1, Ordering::AcqRel);
            }
        })
        .map_err(CommandError::failed)?;
    Ok(stops)
}

/// Waits for a stop signal (`None`) or the first broker that ends by itself.
fn wait_for_end(cluster: &mut Cluster, stops: &AtomicUsize) -> Option<ClusterError> {
    while stops.load(Ordering::Acquire) == 0 {
        for node in cluster.nodes_mut() {
            if let Err(error) = node.check_alive() {
                return Some(error);
            }
        }
        std::thread::sleep(WATCH_STEP);
    }
    None
}

/// Until a stop signal: reports brokers that end, and starts them again on request.
fn supervise(
    cluster: &mut Cluster,
    stops: &AtomicUsize,
    restart: &AtomicBool,
) -> Result<(), ClusterError> {
    let say = |line: String| felix_uring_server::logging::write_line((line + "\n").as_bytes());
    while stops.load(Ordering::Acquire) == 0 {
        let is_requested = restart.swap(false, Ordering::AcqRel);
        for node in cluster.nodes_mut() {
            if let Err(ClusterError::Died { exit, .. }) = node.check_alive() {
                say(format!(
                    "{} ended with {exit}; its log is {}",
                    node.node_id(),
                    node.log_path().display()
                ));
            }
            if is_requested && node.pid().is_none() {
                node.start()?;
                say(format!(
                    "{} started, pid {}",
                    node.node_id(),
                    node.pid().unwrap_or_default()
                ));
            }
        }
        std::thread::sleep(WATCH_STEP);
    }
    Ok(())
}

fn failover_page(cluster: &Cluster) -> Option<String> {
    let etcd = cluster.etcd()?;
    let state = etcd
        .keys()
        .ok()?
        .remove(&format!("shard/stream/{TENANT}/{NAMESPACE}/{STREAM}/00000"))?;
    let leader = cluster
        .nodes()
        .iter()
        .find(|node| state["leader"]["node"] == node.node_id())?;
    Some(format!(
        "\nA failover, in another terminal:\n\n\
         export FELIX_CATALOG={}\n\
         kill -9 {}  # {}, which leads \"{STREAM}\"\n\
         sleep 3; {} cluster status\n\
         kill -USR1 {}  # starts it again\n",
        etcd.url(),
        leader.pid()?,
        leader.node_id(),
        std::env::current_exe().ok()?.display(),
        std::process::id()
    ))
}

/// Stops in order; a second signal kills at once.
fn stop(
    cluster: &mut Cluster,
    gateway: LocalGateway,
    stops: &AtomicUsize,
) -> Result<(), CommandError> {
    let before = stops.load(Ordering::Acquire);
    felix_uring_server::logging::write_line(b"stopping; once more to kill at once\n");
    let is_hurried = || stops.load(Ordering::Acquire) > before;
    gateway.stop(&is_hurried);
    let exits = cluster.stop_unless(is_hurried).map_err(cluster_error)?;
    let unclean: Vec<String> = exits
        .iter()
        .filter(|exit| !exit.is_clean())
        .map(NodeExit::to_string)
        .collect();
    for exit in &exits {
        felix_uring_server::logging::write_line(format!("{exit}\n").as_bytes());
    }
    if unclean.is_empty() {
        Ok(())
    } else {
        Err(CommandError::failed(format!(
            "not every broker stopped in order: {}",
            unclean.join("; ")
        )))
    }
}

fn cluster_error(error: ClusterError) -> CommandError {
    match error {
        ClusterError::Pki(PkiError::Unusable { .. }) => CommandError::usage(error),
        // The error may quote a broker's last lines, and every line is printed with this prefix again.
        other => CommandError::failed(other.to_string().replace("\nfelix-uring: ", "\n")),
    }
}

/// What a person needs next.
fn page(report: &Value) -> String {
    let mut page = String::new();
    for node in items(&report["nodes"]) {
        let form = "clients <client>  brokers <internal>  admin http://<admin>  pid <pid>";
        page += &format!("{:<10} {}\n", fill(node, "<node_id>"), fill(node, form));
    }
    let program = std::env::current_exe().unwrap_or_else(|_| "felix-uring".into());
    let (program, env) = (
        quoted(&program.to_string_lossy()),
        quoted(&fill(report, "<env>")),
    );
    let stream = format!("stream/{TENANT}/{NAMESPACE}/{STREAM}");
    page += &fill(
        report,
        "\ngateway      <gateway>\nCA           <ca>\nsigning key  <signing_key>\ntenant       <tenant>\ntoken        <token>\n",
    );
    page + &format!(
        "\nA first publish, from a second shell:\n\n\
         . {env}\n\
         echo hello | {program} publish {stream}\n\
         curl -H \"Authorization: Bearer $FELIX_AUTH_TOKEN\" -d world \"$FELIX_GATEWAY/v1/{stream}/records\"\n\
         {program} consume {stream}\n\n\
         Ctrl-C stops the cluster.\n"
    )
}

/// One word for a shell.
fn quoted(text: &str) -> String {
    match text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "/.,:_-".contains(c))
    {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Writes the peer certificate that `backup` and `cluster verify` need into a file of settings. As variables, these
/// would override the file of any broker that is started from the same shell.
fn write_peer_config(cluster: &Cluster) -> std::io::Result<PathBuf> {
    let node = cluster.node(0).node_id();
    let home = cluster.dir().join(node);
    let mut settings = toml::Table::from_iter([("node-id".to_owned(), node.into())]);
    for (key, file) in [
        ("internal-tls-cert", home.join("peer-cert.pem")),
        ("internal-tls-key", home.join("peer-key.pem")),
        ("internal-tls-ca", cluster.ca().to_owned()),
    ] {
        let file = std::path::absolute(file)?.display().to_string();
        settings.insert(key.to_owned(), file.into());
    }
    let path = cluster.dir().join("peer.toml");
    std::fs::write(&path, settings.to_string()).map(|()| path)
}

/// Credentials that a shell may hold for another cluster. The commands would use them against the local one.
const FOREIGN_VARIABLES: [&str; 12] = [
    "FELIX_ADMIN_CA",
    "FELIX_ADMIN_TOKEN_FILE",
    "FELIX_CATALOG_CA",
    "FELIX_CATALOG_CERT",
    "FELIX_CATALOG_KEY",
    "FELIX_CATALOG_PASSWORD_FILE",
    "FELIX_CATALOG_USER",
    "FELIX_INTERNAL_TLS_CA",
    "FELIX_INTERNAL_TLS_CERT",
    "FELIX_INTERNAL_TLS_KEY",
    "FELIX_NODE_ID",
    "FELIX_TOKEN",
];

/// Writes the variables of the commands and of felixctl, for a shell to source. Returns the file's path.
fn write_env(cluster: &Cluster, token: &str, gateway: &str) -> std::io::Result<String> {
    let full = |path: &Path| std::path::absolute(path).map(|it| it.display().to_string());
    let variables = [
        ("BROKERS", client_addrs(cluster)),
        ("CA_FILE", full(cluster.ca())?),
        ("SERVER_NAME", "localhost".into()),
        ("AUTH_TENANT", TENANT.into()),
        ("AUTH_TOKEN", token.into()),
        ("GATEWAY", gateway.into()),
        ("CONFIG", full(&write_peer_config(cluster)?)?),
        (
            "CATALOG",
            cluster
                .etcd()
                .map_or(full(cluster.catalog())?, |it| it.url()),
        ),
    ];
    let path = cluster.dir().join("env");
    let mut file = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&path)?;
    writeln!(file, "unset {}", FOREIGN_VARIABLES.join(" "))?;
    for (name, value) in variables {
        writeln!(file, "export FELIX_{name}={}", quoted(&value))?;
    }
    full(&path)
}
