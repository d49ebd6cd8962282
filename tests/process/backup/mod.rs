//! `felix-uring backup` against real brokers. `tests/acceptance/test_backup.py` covers failovers and the loss of a site.

mod access;
mod complete;
mod contained;
mod content;
mod faults;
mod format;
mod harmless;
mod model;
mod offsets;
mod pace;
mod queues;
mod races;
mod retries;
mod trim;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_uring::wire::client::Blob;
use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, scratch};
use crate::support::client::{blob, call};
use crate::support::command::{felix, run};
use crate::support::replica_set::client;

const RECEIVED: &str = "felix_peer_received_bytes_total";

/// A backup directory, and the environment variables with which the command connects to a cluster.
struct Backups {
    dir: TempDir,
    settings: Vec<(&'static str, PathBuf)>,
    catalog_file: PathBuf,
}

/// The environment variables with which a command reaches the brokers' internal ports.
pub fn peer_settings(brokers: &Brokers) -> Vec<(&'static str, PathBuf)> {
    let file = brokers.cluster.catalog().to_owned();
    let catalog = brokers.cluster.etcd().map_or(file, |it| it.url().into());
    vec![
        ("FELIX_NODE_ID", "node-1".into()),
        ("FELIX_CATALOG", catalog),
        ("FELIX_INTERNAL_TLS_CERT", brokers.file(0, "peer-cert.pem")),
        ("FELIX_INTERNAL_TLS_KEY", brokers.file(0, "peer-key.pem")),
        ("FELIX_INTERNAL_TLS_CA", brokers.cluster.ca().to_owned()),
    ]
}

impl Backups {
    fn of(brokers: &Brokers) -> Self {
        Self {
            dir: scratch(),
            settings: peer_settings(brokers),
            catalog_file: brokers.cluster.catalog().to_owned(),
        }
    }

    /// Keeps the directory, and works on another cluster from now on.
    fn turn_to(&mut self, brokers: &Brokers) {
        self.settings = peer_settings(brokers);
        self.catalog_file = brokers.cluster.catalog().to_owned();
    }

    /// Makes a backup, and returns its id.
    #[track_caller]
    fn create(&self, more: &str) -> String {
        self.run(&format!("create{more}"))["id"]
            .as_str()
            .unwrap()
            .into()
    }

    /// Newest first.
    fn states(&self) -> Vec<Value> {
        let list = self.run("list");
        list["backups"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["state"].clone())
            .collect()
    }

    /// Builds `felix-uring backup <line>`, with `@` for `stream/t1/default/`. A restore overwrites `catalog_file`.
    fn command(&self, line: &str) -> Command {
        let line = line.replace('@', "stream/t1/default/");
        let words: Vec<_> = line.split(' ').collect();
        let mut command = felix(&["backup", words[0], "--json"]);
        command
            .arg(self.dir.path())
            .args(&words[1..])
            .envs(self.settings.clone());
        if words[0] == "restore" {
            command
                .args(["--yes", "--wait", "--next-catalog"])
                .arg(&self.catalog_file);
        }
        command
    }

    #[track_caller]
    fn run(&self, line: &str) -> Value {
        let ran = run(&mut self.command(line), PATIENCE);
        assert_eq!(ran.code(), 0, "{line}: {}", ran.text());
        ran.stdout.parse().unwrap()
    }

    /// Restores one name, and returns what was added to its offsets.
    #[track_caller]
    fn restore(&self, arguments: &str) -> u64 {
        let report = self.run(&format!("restore {arguments}"));
        report["names"][0]["offset_shift"].as_u64().unwrap()
    }

    #[track_caller]
    fn is_refused(&self, line: &str, status: i32, says: &str) {
        let ran = run(&mut self.command(line), PATIENCE);
        assert!(
            ran.code() == status && ran.text().contains(says),
            "{line}: {ran:?}"
        );
    }

    fn files(&self, extension: &str) -> Vec<PathBuf> {
        files_below(self.dir.path(), extension)
    }
}

fn read(from: u64) -> Value {
    json!({"type": "stream_read", "shard": 0, "from": from})
}

fn commit(key: &str, value: &str) -> Value {
    let changes = [json!({"op": "put", "key": key, "value": blob(value)})];
    json!({"type": "commit", "entity_key": "", "event": blob("event"), "changes": changes})
}

fn state_get(key: &str) -> Value {
    json!({"type": "state_get", "entity_key": "", "key": key})
}

fn poll() -> Value {
    json!({"type": "group_poll", "shard": 0, "group": "g", "max_records": 10})
}

/// Sleeps past the next whole second, and returns that second as Unix time.
async fn next_second() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    now.as_secs() + 1
}

/// Sorted.
fn files_below(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let (mut found, mut unread) = (Vec::new(), vec![dir.to_owned()]);
    while let Some(path) = unread.pop() {
        unread.extend(
            path.read_dir()
                .into_iter()
                .flatten()
                .map(|it| it.unwrap().path()),
        );
        found.extend(Some(path).filter(|it| it.extension().is_some_and(|it| it == extension)));
    }
    found.sort();
    found
}

/// Changes the file's last byte.
fn flip(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes
        .last_mut()
        .into_iter()
        .for_each(|it| *it = it.wrapping_add(1));
    std::fs::write(path, bytes).unwrap();
}

/// One broker on etcd, with the stream `s0`.
fn on_etcd() -> Brokers {
    crate::etcd::harness::start(1, |_| {})
}

/// One broker with a catalog file.
fn with_streams(names: &[&str]) -> Brokers {
    Brokers::start_with(1, |it| {
        it.streams = names.iter().map(|it| ShardedSpec::new(it, 1)).collect()
    })
}

#[track_caller]
fn warns(report: &Value, texts: &[&str]) {
    let warnings = Vec::from_iter(
        report["warnings"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str),
    );
    for text in texts {
        assert!(warnings.concat().contains(text), "no {text:?} in {report}");
    }
}

/// The offsets of a stream's first shard.
async fn bounds(brokers: &Brokers, name: &str) -> Range<u64> {
    let (_client, mut s) = client(brokers, 0).await;
    let mut offsets = Vec::new();
    for start in ["earliest", "latest"] {
        let seek = json!({"type": "group_seek", "shard": 0, "group": "bounds", "start": start});
        let answer = call(&mut s, name, seek).await;
        offsets.push(
            answer["offset"]
                .as_u64()
                .unwrap_or_else(|| panic!("{answer}")),
        );
    }
    offsets[0]..offsets[1]
}

/// The records of a stream's first shard, which must fit one answer.
async fn payloads(brokers: &Brokers, name: &str) -> Vec<String> {
    let from = bounds(brokers, name).await.start;
    let answer = call(&mut client(brokers, 0).await.1, name, read(from)).await;
    let text = |record: &Value| {
        let Blob(bytes) = serde_json::from_str(&record["payload"].to_string()).unwrap();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    answer["records"]
        .as_array()
        .unwrap_or_else(|| panic!("{answer}"))
        .iter()
        .map(text)
        .collect()
}
