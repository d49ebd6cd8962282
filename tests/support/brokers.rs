//! Test clusters of real broker processes, with two streams, `FIRST` and `SECOND`, that fixed nodes lead.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use felix_uring::auth::{MintRequest, mint};
use felix_uring_server::local_cluster::{
    BrokerProgram, Cluster, ClusterSpec, KEY_ID, NodeExit, ShardedSpec, TENANT,
    open_or_create_signing_key,
};
use serde_json::Value;
use tempfile::TempDir;

use super::PATIENCE;
use super::netns::Net;
use super::transport::Identity;

/// A stream of one shard led by node 0.
pub const FIRST: &str = "first";
/// A stream of one shard led by node 1, so that node 0 forwards to it.
pub const SECOND: &str = "second";

/// The program under test.
pub const BROKER: &str = env!("CARGO_BIN_EXE_felix-uring");

/// The program of the tests' clusters: `FELIX_TEST_BROKER` if set, with which long tests run a release build.
pub fn broker_program() -> std::ffi::OsString {
    std::env::var_os("FELIX_TEST_BROKER").unwrap_or(BROKER.into())
}

/// A temporary directory under Cargo's target directory. `/tmp` may be a tmpfs, which can lack direct I/O.
pub fn scratch() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

/// Flags that make a broker preallocate little disk space, so that it starts in a fraction of a second.
pub fn small() -> Vec<String> {
    ["--prewritten-segments=1", "--reserve-bytes=67108864"]
        .map(String::from)
        .to_vec()
}

/// Long timeouts, which a starved host does not trip, and several cores on one CPU. They are environment variables, so
/// the flag of a test that is about a timeout takes precedence.
pub fn patient() -> Vec<(String, String)> {
    [
        ("FELIX_OVERSUBSCRIBE", "true"),
        ("FELIX_AUTH_TIMEOUT_MS", "120000"),
        ("FELIX_DISK_STALL_MS", "120000"),
        ("FELIX_FORWARD_BUDGET_MS", "5000"),
        ("FELIX_GROUP_VISIBILITY_TIMEOUT_MS", "120000"),
        ("FELIX_PEER_BACKOFF_MAX_MS", "600"),
        ("FELIX_PEER_CONNECT_TIMEOUT_MS", "60000"),
        ("FELIX_PEER_REQUEST_TIMEOUT_MS", "60000"),
        ("FELIX_PUBLISH_ANSWER_TIMEOUT_MS", "120000"),
        ("FELIX_QUORUM_TIMEOUT_MS", "60000"),
        ("FELIX_SUSPECT_AFTER_MS", "10000"),
    ]
    .map(|(name, value)| (name.into(), value.into()))
    .to_vec()
}

/// Gives the brokers their default timeouts back, for a test of how a cluster recovers from faults by itself.
pub fn default_timeouts(spec: &mut ClusterSpec) {
    spec.env.retain(|(name, _)| !name.ends_with("_MS"));
}

/// The usable CPUs in turn, from a random one on. Left to themselves, the brokers of all tests would pin their core to the
/// same one.
fn cpus_in_turn() -> impl Iterator<Item = usize> {
    let cpus = shard_executor::topology::allowed_cpus().expect("the CPU set");
    let first = rand::random_range(0..cpus.len());
    cpus.into_iter().cycle().skip(first)
}

/// Brokers and the directory they live in.
pub struct Brokers {
    pub cluster: Cluster,
    dir: TempDir,
}

impl Brokers {
    /// The default cluster specification of the tests.
    pub fn spec(dir: &TempDir, nodes: usize) -> ClusterSpec {
        let mut spec =
            ClusterSpec::new(dir.path(), nodes, BrokerProgram::serve_of(broker_program()));
        spec.extra_args = small();
        spec.env = patient();
        spec.env
            .push(("FELIX_SEGMENT_BYTES".into(), "12582912".into()));
        (spec.ready_timeout, spec.stop_timeout) = (PATIENCE, PATIENCE);
        spec.streams = vec![
            ShardedSpec::new(FIRST, 1).led_by(&[0]),
            ShardedSpec::new(SECOND, 1).led_by(&[nodes.min(2) - 1]),
        ];
        spec
    }

    /// Starts `nodes` brokers.
    pub fn start(nodes: usize) -> Self {
        Self::start_with(nodes, |_| {})
    }

    /// Starts `nodes` brokers, after `adapt` has edited the default specification.
    pub fn start_with(nodes: usize, adapt: impl FnOnce(&mut ClusterSpec)) -> Self {
        let mut brokers = Self::prepare_with(nodes, adapt);
        for node in brokers.cluster.nodes_mut() {
            node.start().unwrap_or_else(|e| panic!("{e}"));
        }
        (0..nodes).for_each(|node| brokers.start_node(node));
        brokers
    }

    /// Starts the first of two brokers, with `flags`. The test plays the other.
    pub fn one_of_two(flags: &[&str]) -> Self {
        let mut brokers = Self::prepare_with(2, |spec| {
            spec.extra_args
                .extend(flags.iter().map(ToString::to_string));
        });
        brokers.start_node(0);
        brokers
    }

    /// Starts a broker on each of the first `nodes` hosts (network namespaces) of `net`. This call and all later ones
    /// must run inside `Net::run` or `Net::block_on`, from where those hosts are reachable.
    pub fn start_in(net: &Net, nodes: usize, adapt: impl FnOnce(&mut ClusterSpec)) -> Self {
        Self::start_with(nodes, |spec| {
            spec.sites = net.sites();
            adapt(spec);
        })
    }

    /// Like `start_with`, but only writes the cluster's files and starts no broker.
    pub fn prepare_with(nodes: usize, adapt: impl FnOnce(&mut ClusterSpec)) -> Self {
        let dir = scratch();
        let mut spec = Self::spec(&dir, nodes);
        adapt(&mut spec);
        let mut cluster = Cluster::prepare(&spec).unwrap_or_else(|e| panic!("{e}"));
        if spec.cores_per_node == 1 && spec.cpus.is_empty() {
            for (node, cpu) in cluster.nodes_mut().iter_mut().zip(cpus_in_turn()) {
                node.set_flag("--cores", format!("{cpu}-{cpu}"));
            }
        }
        Self { cluster, dir }
    }

    /// Starts one node and waits until it is ready.
    pub fn start_node(&mut self, index: usize) {
        let node = self.cluster.node_mut(index);
        node.start().unwrap_or_else(|e| panic!("{e}"));
        node.wait_ready().unwrap_or_else(|e| panic!("{e}"));
    }

    /// Stops a broker with SIGTERM, and waits for its exit.
    pub fn stop(&mut self, index: usize) -> NodeExit {
        let exit = self.cluster.node_mut(index).stop();
        exit.unwrap_or_else(|e| panic!("{e}"))
    }

    /// Kills a broker with SIGKILL, so that it flushes nothing more.
    pub fn kill(&mut self, index: usize) {
        let killed = self.cluster.node_mut(index).kill();
        killed.unwrap_or_else(|e| panic!("{e}"));
    }

    pub fn kill_and_restart(&mut self, index: usize) {
        self.kill(index);
        self.start_node(index);
    }

    /// A broker's `/status`, which can be a second old.
    pub fn status(&self, index: usize) -> Value {
        let status = self.cluster.node(index).status();
        status.unwrap_or_else(|e| panic!("{e}"))
    }

    /// Asserts that a broker's process is running.
    pub fn assert_alive(&mut self, index: usize) {
        let alive = self.cluster.node_mut(index).check_alive();
        alive.unwrap_or_else(|e| panic!("{e}"));
    }

    /// A size from a broker's `/proc/PID/status`, such as `VmRSS`.
    pub fn memory_mib(&self, index: usize, field: &str) -> u64 {
        let pid = self.cluster.node(index).pid().expect("it runs");
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("readable");
        let line = status.lines().find(|line| line.starts_with(field));
        let kib = line.and_then(|line| line.split_whitespace().nth(1));
        kib.expect("the field").parse::<u64>().expect("a number") >> 10
    }

    /// A file of one node's directory.
    pub fn file(&self, index: usize, name: &str) -> PathBuf {
        let node = format!("node-{}", index + 1);
        self.dir.path().join(node).join(name)
    }

    /// The certificate a node shows to its peers.
    pub fn peer_identity(&self, index: usize) -> Identity {
        Identity::read(
            &self.file(index, "peer-cert.pem"),
            &self.file(index, "peer-key.pem"),
        )
    }

    /// Rewrites the catalog; every broker that runs reloads it.
    pub fn edit_catalog(&self, edit: impl FnOnce(&mut toml::Table)) {
        let path = self.cluster.catalog();
        let text = std::fs::read_to_string(path).expect("the catalog");
        let mut catalog: toml::Table = text.parse().expect("TOML");
        edit(&mut catalog);
        let fresh = path.with_extension("new");
        std::fs::write(&fresh, catalog.to_string()).expect("a file");
        std::fs::rename(&fresh, path).expect("a rename");
    }

    /// Changes the internal address of `node` in the catalog, so that its peers dial `addr`. Its listener is unchanged.
    pub fn set_internal_addr(&self, node: &str, addr: std::net::SocketAddr) {
        self.edit_catalog(|catalog| {
            let nodes = catalog
                .get_mut("node")
                .and_then(toml::Value::as_array_mut)
                .expect("nodes");
            let found = nodes
                .iter_mut()
                .filter_map(toml::Value::as_table_mut)
                .find(|table| table.get("id").and_then(toml::Value::as_str) == Some(node))
                .expect("the node");
            found.insert("internal".into(), addr.to_string().into());
        });
    }

    /// A token that allows everything.
    pub fn token(&self) -> String {
        let token = self.cluster.token(Duration::from_secs(3600));
        token.unwrap_or_else(|e| panic!("{e}"))
    }

    /// A token signed with the tenant's key. It allows only publishing, unless `adapt` changes its claims.
    pub fn token_of(&self, adapt: impl FnOnce(&mut MintRequest)) -> String {
        let now_s = super::now_s();
        let mut request = MintRequest {
            tenant: TENANT.to_string(),
            sub: "process-tests".to_string(),
            iat: now_s,
            exp: now_s + 3600,
            nbf: None,
            kid: Some(KEY_ID.to_string()),
            perms: vec![format!("stream.publish:stream:{TENANT}/*")],
        };
        adapt(&mut request);
        let key = open_or_create_signing_key(self.cluster.signing_key()).expect("the key");
        mint(&request, &key).expect("a token")
    }

    /// The sum of a metric over the cores of broker `index`. `name` is as Prometheus prints it, labels included.
    pub fn metric(&self, index: usize, name: &str) -> f64 {
        let node = self.cluster.node(index);
        let text = node.metrics().unwrap_or_else(|e| panic!("{e}"));
        sum_of(&text, name)
    }

    /// Waits until a metric is at least `least`.
    pub fn wait_metric(&self, index: usize, name: &str, least: f64) {
        let started = Instant::now();
        loop {
            let value = self.metric(index, name);
            if value >= least {
                return;
            }
            assert!(
                started.elapsed() < PATIENCE,
                "{name} is {value}, not {least}, on node {index}"
            );
            std::thread::sleep(super::poll_pause(started));
        }
    }

    /// Waits until a broker's `/status` satisfies `holds`, and returns it.
    pub async fn wait_status(
        &self,
        index: usize,
        what: &str,
        holds: impl Fn(&Value) -> bool,
    ) -> Value {
        let started = Instant::now();
        loop {
            let status = self.status(index);
            if holds(&status) {
                return status;
            }
            assert!(
                started.elapsed() < PATIENCE,
                "timed out: {what} on node {index}: {status}"
            );
            tokio::time::sleep(super::poll_pause(started)).await;
        }
    }

    /// Waits until every core of a node has refreshed its part of `/status`, which can otherwise be a second old.
    pub async fn wait_fresh_status(&self, index: usize) {
        let called = Instant::now();
        while !self.has_reported_since(index, called) {
            tokio::time::sleep(super::poll_pause(called)).await;
        }
    }

    /// Waits until a node has reloaded its catalog file `count` times. The reload counter rises before the cores get
    /// the new catalog, so this also waits until each core has refreshed its part of `/status`.
    pub fn wait_reloads(&self, index: usize, count: f64) {
        self.wait_metric(index, "felix_catalog_reloads_total", count);
        let counted = Instant::now();
        while !self.has_reported_since(index, counted) {
            std::thread::sleep(super::poll_pause(counted));
        }
    }

    fn has_reported_since(&self, index: usize, since: Instant) -> bool {
        let waited = since.elapsed();
        let status = self.cluster.node(index).status().unwrap_or_default();
        assert!(waited < PATIENCE, "no report: {status}");
        let is_fresh = |core: &Value| {
            (core["age_ms"].as_u64()).is_some_and(|ms| Duration::from_millis(ms + 1) < waited)
        };
        (status["cores"].as_array()).is_some_and(|cores| cores.iter().all(is_fresh))
    }

    /// Waits until a node has logged `text`, and returns its log.
    #[track_caller]
    pub fn wait_log(&self, index: usize, text: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let log = self.log(index);
            if log.contains(text) {
                return log;
            }
            assert!(Instant::now() < deadline, "{text:?} is not in {log}");
        }
    }

    /// What a node has logged.
    pub fn log(&self, index: usize) -> String {
        // A background thread writes the log, so lines appear with a short delay.
        std::thread::sleep(Duration::from_millis(100));
        std::fs::read_to_string(self.cluster.node(index).log_path()).unwrap_or_default()
    }
}

impl Drop for Brokers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in self.cluster.nodes() {
                eprintln!("--- log of {}:\n{}", node.node_id(), node.log_tail());
            }
        }
        // An orderly stop would take seconds, and nothing checks it here.
        self.cluster.kill();
    }
}

/// Sums the samples of the metric `name` in Prometheus text. If `name` has labels, only matching samples count.
pub fn sum_of(text: &str, name: &str) -> f64 {
    let (family, labels) = match name.split_once('{') {
        None => (name, Vec::new()),
        Some((family, rest)) => (family, rest.trim_end_matches('}').split(',').collect()),
    };
    let mut found = false;
    let sum = text
        .lines()
        .filter(|line| {
            let rest = line.strip_prefix(family);
            rest.is_some_and(|rest| rest.starts_with(' ') || rest.starts_with('{'))
                && labels.iter().all(|label| line.contains(label))
        })
        .filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok())
        .inspect(|_| found = true)
        .sum();
    assert!(found, "no metric {name}");
    sum
}

/// Runs the brokers under strace, which writes to `trace`.
pub fn under_strace<'a>(
    spec: &mut ClusterSpec,
    flags: impl Iterator<Item = &'a str>,
    trace: &std::path::Path,
) {
    let broker = std::mem::replace(&mut spec.program.path, "strace".into());
    // With -D the broker stays this process's child.
    let args = flags.chain(["-D", "-f", "-o"]).map(Into::into);
    spec.program
        .args
        .splice(0..0, args.chain([trace.into(), broker.into()]));
}
