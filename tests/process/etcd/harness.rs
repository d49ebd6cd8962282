//! Starts and inspects test clusters whose catalog is in etcd. A test that uses them declares `#[test_host::needs(etcd)]`.

use std::process::Command;
use std::time::Duration;

use felix_uring_server::local_cluster::{
    ChildSpec, ClusterSpec, EtcdSpec, LocalEtcd, NAMESPACE, TENANT,
};
use serde_json::Value;

use crate::manage::Operator;
use crate::support::brokers::Brokers;
use crate::support::command::{Ran, felix, run};
use crate::support::replica_set::replicated;
use crate::support::{PATIENCE, eventually};

/// `quorum` streams of one shard. Node n leads stream n at first.
pub const STREAMS: [&str; 5] = ["s0", "s1", "s2", "s3", "s4"];

/// Declares one stream per node, with up to three replicas.
pub fn declare(spec: &mut ClusterSpec) {
    let replicas = spec.nodes.min(3) as u16;
    let stream = |node| replicated(STREAMS[node], replicas, "quorum").led_by(&[node]);
    spec.streams = (0..spec.nodes).map(stream).collect();
    spec.replicas = replicas;
}

/// Starts etcd, with one server unless `adapt` says otherwise, but no broker.
///
/// The planner moves no leader that could stay, so that a test knows who leads.
pub fn prepare(nodes: usize, adapt: impl FnOnce(&mut ClusterSpec)) -> Brokers {
    let brokers = prepare_with_default_limits(nodes, adapt);
    let ran = Operator::of(&brokers).run("set cluster --return-after 0s --yes");
    assert_eq!(ran.code(), 0, "{}", ran.text());
    brokers
}

/// Like [`prepare`], but leaders spread and return.
pub fn prepare_with_default_limits(nodes: usize, adapt: impl FnOnce(&mut ClusterSpec)) -> Brokers {
    Brokers::prepare_with(nodes, |spec| {
        declare(spec);
        spec.etcd = Some(EtcdSpec::new(1));
        adapt(spec);
        // The default cost of a password's hash is seconds on a starved host.
        let flags = spec.etcd.as_mut().map(|it| &mut it.extra_args);
        flags
            .expect("a cluster on etcd")
            .push("--bcrypt-cost=4".into());
    })
}

/// Lets the brokers notice a dead leader as soon as they do by default. On a starved host a live one may then lose its
/// shards too, so the test must allow for that.
pub fn fails_over(spec: &mut ClusterSpec) {
    spec.extra_args.push("--suspect-after-ms=1000".into());
}

pub fn start(nodes: usize, adapt: impl FnOnce(&mut ClusterSpec)) -> Brokers {
    let mut brokers = prepare(nodes, adapt);
    brokers.start_all();
    brokers
}

pub fn sleep_s(seconds: u64) {
    std::thread::sleep(Duration::from_secs(seconds));
}

/// Runs a broker that must refuse to start with a usage or configuration error (exit status 2). Returns its output.
pub fn refused_start(spec: &ChildSpec) -> String {
    let ran = run(felix(&spec.args).envs(spec.env.clone()), PATIENCE);
    assert_eq!(ran.code(), 2, "{}", ran.text());
    ran.text()
}

/// A shard state, with brokers by their index.
#[derive(Debug, PartialEq, Eq)]
pub struct Shard {
    pub generation: u64,
    pub is_open: bool,
    pub leader: usize,
    pub replicas: Vec<usize>,
    pub in_sync: Vec<usize>,
}

impl Brokers {
    /// Starts the brokers that are not running, and waits until every shard has its in-sync replicas.
    pub fn start_all(&mut self) {
        for node in self.cluster.nodes_mut() {
            node.start().unwrap();
        }
        for node in 0..self.cluster.nodes().len() {
            self.start_node(node);
        }
        self.wait_in_sync();
    }

    pub fn wait_in_sync(&self) {
        self.etcd()
            .wait_in_sync(PATIENCE)
            .unwrap_or_else(|e| panic!("{e}"));
    }

    /// Waits until the leader of shard 0 could be replaced, and returns the shard's state. A leader that has just taken
    /// over may have no in-sync replica yet, and killing it then stops the shard.
    pub fn wait_replaceable(&self, kind: &str, name: &str) -> Shard {
        let mut found: Option<Shard> = None;
        eventually("a leader with an in-sync replica", || {
            let shard = found.insert(self.shard_of(kind, name));
            shard.is_open && !shard.in_sync.is_empty()
        });
        found.unwrap()
    }

    pub fn etcd(&self) -> &LocalEtcd {
        self.cluster.etcd().expect("a cluster on etcd")
    }

    pub fn etcd_mut(&mut self) -> &mut LocalEtcd {
        self.cluster.etcd_mut().expect("a cluster on etcd")
    }

    pub fn try_etcdctl(&self, args: &[&str]) -> Ran {
        let endpoints = self.etcd().endpoints();
        run(
            Command::new("etcdctl")
                .args(["--endpoints", &endpoints, "-w", "json"])
                .args(["--dial-timeout=1m", "--command-timeout=1m"])
                .args(args),
            PATIENCE,
        )
    }

    /// Runs `etcdctl` with the space-separated arguments in `line`.
    pub fn etcdctl(&self, line: &str) -> Value {
        let ran = self.try_etcdctl(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(ran.code(), 0, "{line}: {}", ran.text());
        ran.stdout.parse().unwrap_or_default()
    }

    pub fn revision(&self) -> u64 {
        self.etcdctl("get none")["header"]["revision"]
            .as_u64()
            .unwrap()
    }

    pub fn compact(&self) {
        // etcd refuses to compact a revision twice, so create a new one.
        self.etcdctl("put compacted now");
        self.etcdctl(&format!("compact --physical {}", self.revision()));
    }

    /// The index of the etcd server that is the Raft leader. All etcd servers must be running.
    pub fn etcd_leader(&self) -> usize {
        let leads = |it: &Value| it["Status"]["leader"] == it["Status"]["header"]["member_id"];
        let mut leader = None;
        eventually("a leader of etcd", || {
            leader = self
                .etcdctl("endpoint status")
                .as_array()
                .unwrap()
                .iter()
                .position(leads);
            leader.is_some()
        });
        leader.unwrap()
    }

    /// Reads the shard state of a stream's shard 0 from etcd.
    pub fn shard(&self, stream: &str) -> Shard {
        self.shard_of("stream", stream)
    }

    pub fn shard_of(&self, kind: &str, name: &str) -> Shard {
        let state = &self.etcd().keys().unwrap()
            [&format!("shard/{kind}/{TENANT}/{NAMESPACE}/{name}/00000")];
        let index = |it: &Value| {
            let id = it.get("node").unwrap_or(it);
            self.cluster
                .nodes()
                .iter()
                .position(|node| id == node.node_id())
                .unwrap()
        };
        let list = |name| state[name].as_array().unwrap().iter().map(index).collect();
        Shard {
            generation: state["generation"].as_u64().unwrap(),
            is_open: state["phase"] == "open",
            leader: index(&state["leader"]),
            replicas: list("replicas"),
            in_sync: list("in_sync"),
        }
    }

    /// Leader and generation of each of [`STREAMS`].
    pub fn leaderships(&self) -> Vec<(usize, u64)> {
        let shards = STREAMS[..self.cluster.nodes().len()]
            .iter()
            .map(|name| self.shard(name));
        shards
            .map(|shard| (shard.leader, shard.generation))
            .collect()
    }

    /// The durable log end offset of shard 0 of `stream` on the broker `node`.
    pub fn durable_offset(&self, node: usize, stream: &str) -> u64 {
        let (admin, path) = (
            self.cluster.node(node).admin_addr(),
            format!("/shards/stream/{TENANT}/{NAMESPACE}/{stream}/0"),
        );
        let mut answer = None;
        eventually(&path, || {
            answer = felix_uring_server::admin::get(admin, &path, PATIENCE)
                .unwrap()
                .body
                .parse::<Value>()
                .ok();
            answer.is_some()
        });
        // A broker forgets the log of a removed stream.
        let offset = answer.unwrap()["log"]["durable_offset"].as_u64();
        offset.unwrap_or(0)
    }

    /// `catalog` of a broker's `/status`.
    pub fn catalog_status(&self, node: usize) -> Value {
        self.cluster.node(node).status().unwrap_or_default()["catalog"].clone()
    }

    #[track_caller]
    pub fn wait_trouble(&self, node: usize, text: &str) {
        eventually(text, || {
            self.catalog_status(node)["trouble"]
                .to_string()
                .contains(text)
        });
    }

    /// Waits until a broker's `/status` no longer reports a problem with etcd in `catalog.trouble`.
    #[track_caller]
    pub fn wait_following(&self, node: usize) {
        eventually("the end of the trouble", || {
            self.catalog_status(node).get("trouble") == Some(&Value::Null)
        });
    }
}
