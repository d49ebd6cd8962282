//! A scripted leader, built from the golden vectors, and the broker that follows it.
//!
//! The vectors name shard 3 of `acme/billing/orders` at generation 7, which is a stream or a cache depending on the
//! message kind; the catalog of these tests has both. `node-1` is a real broker; `node-2` and `node-3` are played by
//! the tests.

use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring::ids::{CorrelationId, Generation, Offset};
use felix_uring::wire::internal::{
    Bootstrap, ErrorCode, Message, Payloads, Rebuild, Records, ReplicaLog, ShardRef, Text,
    decode_frame,
};

use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};
use crate::support::dialler::{PeerClient, PeerStream};
use crate::support::follower::golden;

pub const GENERATION: u64 = 7;

/// The catalog file's TOML tables that declare and assign the stream and the cache that the vectors name.
pub fn vector_tables(generation: u64, leader: &str, replicas: &[&str]) -> String {
    let replicas: Vec<String> = replicas.iter().map(|node| format!("{node:?}")).collect();
    let replicas = replicas.join(", ");
    let names = "tenant = \"acme\"\nnamespace = \"billing\"\nname = \"orders\"\n";
    let mut text = String::new();
    for kind in ["stream", "cache"] {
        text += &format!("\n[[{kind}]]\n{names}shards = 4\nreplicas = 3\n");
        text += &format!(
            "\n[[assignment]]\nkind = {kind:?}\n{names}shard = 3\ngeneration = {generation}\n\
             leader = {leader:?}\nreplicas = [{replicas}]\n"
        );
    }
    text
}

/// One real follower, with the certificates of two scripted nodes.
pub struct Site {
    pub brokers: Brokers,
    pub plain_catalog: String,
}

impl Site {
    pub fn start() -> Self {
        Self::start_with_cores(1)
    }

    pub fn start_with_cores(cores: usize) -> Self {
        let brokers = Brokers::prepare_with(3, |spec| spec.cores_per_node = cores);
        let text = std::fs::read_to_string(brokers.cluster.catalog()).expect("the catalog");
        let tenant = "[[tenant]]\nid = \"acme\"\njwks_file = \"k1.jwks.json\"\n\n";
        let plain_catalog = text.replacen("[[tenant]]", &format!("{tenant}[[tenant]]"), 1);
        let mut site = Self {
            brokers,
            plain_catalog,
        };
        site.write_catalog(GENERATION, "node-2");
        site.brokers.start_node(0);
        site
    }

    /// Raises the catalog file's own version number (its top-level `generation`) for later calls of `write_catalog`.
    /// Without that, a broker refuses a file that removes a stream or cache.
    pub fn raise_file_generation(&mut self) {
        let line = |line: &&str| line.starts_with("generation = ");
        let old = self.plain_catalog.lines().find(line);
        let old = old.expect("a generation").to_owned();
        let number = old
            .rsplit(' ')
            .next()
            .and_then(|text| text.parse::<u64>().ok());
        let new = format!("generation = {}", number.expect("a number") + 1);
        self.plain_catalog = self.plain_catalog.replacen(&old, &new, 1);
    }

    pub fn write_catalog(&self, generation: u64, leader: &str) {
        self.write_catalog_with(generation, leader, &["node-1", "node-2", "node-3"]);
    }

    pub fn write_catalog_with(&self, generation: u64, leader: &str, replicas: &[&str]) {
        let tables = vector_tables(generation, leader, replicas);
        let path = self.brokers.cluster.catalog();
        let fresh = path.with_extension("new");
        std::fs::write(&fresh, format!("{}{tables}", self.plain_catalog)).expect("a file");
        std::fs::rename(&fresh, path).expect("a rename");
    }

    /// Assigns shard 3 of the stream and of the cache to `leader` at `generation`, and waits until the broker has
    /// reloaded the catalog file.
    pub fn assign(&self, generation: u64, leader: &str) {
        let reloads = "felix_catalog_reloads_total";
        let before = self.brokers.metric(0, reloads);
        self.write_catalog(generation, leader);
        self.brokers.wait_reloads(0, before + 1.0);
    }

    pub async fn leader(&self, index: usize) -> (PeerClient, PeerStream) {
        let peer = PeerClient::connect(&self.brokers, index, 0).await;
        let stream = peer.greeted(&format!("node-{}", index + 1)).await;
        (peer, stream)
    }

    pub async fn kill_and_restart(&mut self) {
        self.brokers.kill(0);
        self.brokers.start_node(0);
    }

    /// Waits until `/status`, which is refreshed about once a second, lists `count` follower logs with a matched
    /// offset, and returns them.
    pub async fn listed_replicas(&self, count: usize) -> Vec<serde_json::Value> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let status = self.brokers.status(0);
            let shards = status["cores"][0]["shards"].as_array();
            let copies = shards.into_iter().flatten();
            let copies = copies
                .filter(|shard| shard["role"] == "follower" && shard["matched_offset"].is_u64());
            let copies: Vec<serde_json::Value> = copies.cloned().collect();
            if copies.len() == count {
                return copies;
            }
            assert!(Instant::now() < deadline, "not {count} copies: {status}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Stops the broker, and asserts that `felix-uring log verify` finds no damage in its data directory.
    pub async fn verify_offline(&mut self) {
        let exit = self.brokers.stop(0);
        assert!(exit.is_clean(), "{exit:?}");
        let dir = self.brokers.cluster.node(0).data_dir().to_path_buf();
        let mut verify = felix(&["log", "verify", dir.to_str().expect("a path")]);
        let done = run(&mut verify, PATIENCE);
        assert_eq!(done.code(), 0, "{}", done.text());
    }
}

/// The frame of a golden vector.
pub fn vector(name: &str) -> Bytes {
    Bytes::from(golden(name))
}

/// The names of the golden vectors for one kind of log.
pub struct LogVectors {
    pub log: ReplicaLog,
    pub records: &'static str,
    pub wrong_checksum: &'static str,
    pub bootstrap: &'static str,
    pub rebuild: &'static str,
}

pub const LOGS: [LogVectors; 5] = [
    LogVectors {
        log: ReplicaLog::Stream,
        records: "k07-typical",
        wrong_checksum: "k07-wrong-checksum",
        bootstrap: "k10-typical",
        rebuild: "k24-log-1",
    },
    LogVectors {
        log: ReplicaLog::Cache,
        records: "k14-typical",
        wrong_checksum: "k14-wrong-checksum",
        bootstrap: "k15-typical",
        rebuild: "k24-log-2",
    },
    LogVectors {
        log: ReplicaLog::GroupCursors,
        records: "k16-typical",
        wrong_checksum: "k16-checksum-high-bits",
        bootstrap: "k17-random",
        rebuild: "k24-log-3",
    },
    LogVectors {
        log: ReplicaLog::GroupDeadLetters,
        records: "k18-typical",
        wrong_checksum: "k18-checksum-max",
        bootstrap: "k19-typical",
        rebuild: "k24-log-4",
    },
    LogVectors {
        log: ReplicaLog::Counters,
        records: "k20-typical",
        wrong_checksum: "k20-wrong-checksum",
        bootstrap: "k21-typical",
        rebuild: "k24-log-5",
    },
];

pub fn orders(generation: u64) -> ShardRef {
    ShardRef {
        tenant: Text::shortened("acme"),
        namespace: Text::shortened("billing"),
        stream: Text::shortened("orders"),
        shard: 3,
        generation: Generation(generation),
    }
}

pub fn records(log: ReplicaLog, generation: u64, first: u64, batch: &[&str]) -> Message {
    let payloads = Payloads::from_slices(batch).expect("payloads");
    Message::Records(Records {
        correlation: CorrelationId(first.wrapping_add(1000)),
        log,
        shard: orders(generation),
        first_offset: Offset(first),
        checksum: payloads.batch_checksum(),
        payloads,
    })
}

pub fn bootstrap(log: ReplicaLog, generation: u64, base: u64) -> Message {
    Message::Bootstrap(Bootstrap {
        correlation: CorrelationId(base + 2000),
        log,
        shard: orders(generation),
        base_offset: Offset(base),
    })
}

pub fn rebuild(log: ReplicaLog, generation: u64, base: u64) -> Message {
    Message::Rebuild(Rebuild {
        correlation: CorrelationId(base + 3000),
        shard: orders(generation),
        log,
        base_offset: Offset(base),
    })
}

/// Sends `request`, and returns the follower's durable offset, or its error code and the offset that it expects.
pub async fn ask(stream: &mut PeerStream, request: &Message) -> Result<u64, (ErrorCode, u64)> {
    outcome(&stream.ask(request).await)
}

pub fn outcome(answer: &Message) -> Result<u64, (ErrorCode, u64)> {
    match answer {
        Message::ReplicateOk { durable_offset, .. } => Ok(durable_offset.0),
        Message::ReplicateError(refusal) => Err((refusal.code, refusal.expected_offset.0)),
        other => panic!("{other:?}"),
    }
}

pub async fn send_vector(stream: &mut PeerStream, name: &str) -> Message {
    let frame = vector(name);
    let sent = decode_frame(frame.clone()).expect("a vector");
    stream.send(&frame).await;
    let answer = stream.message().await;
    assert_eq!(answer.correlation(), sent.correlation(), "{name}");
    answer
}
