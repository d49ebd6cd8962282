//! `felix-uring backup` against real brokers. `tests/acceptance/backup.py` covers failovers and the loss of a site.

mod content;
mod faults;
mod format;

use std::path::PathBuf;
use std::process::Command;

use felix_uring::wire::client::Blob;
use serde_json::{json, Value};
use tempfile::TempDir;

use crate::support::brokers::{scratch, Brokers};
use crate::support::client::{json_request, Stream};
use crate::support::command::{felix, run};
use crate::support::PATIENCE;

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

    #[track_caller]
    fn is_refused(&self, line: &str, status: i32, says: &str) {
        let ran = run(&mut self.command(line), PATIENCE);
        assert!(
            ran.code() == status && ran.text().contains(says),
            "{line}: {ran:?}"
        );
    }

    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let (mut found, mut unread) = (Vec::new(), vec![self.dir.path().to_owned()]);
        while let Some(path) = unread.pop() {
            unread.extend(
                path.read_dir()
                    .into_iter()
                    .flatten()
                    .map(|it| it.unwrap().path()),
            );
            found.extend(Some(path).filter(|it| it.extension().is_some_and(|it| it == extension)));
        }
        found
    }
}

async fn call(stream: &mut Stream, name: &str, mut request: Value) -> Value {
    request["request_id"] = 1.into();
    stream.send(json_request(name, request)).await;
    stream.answers.json().await
}

fn blob(text: &str) -> Value {
    json!(Blob(text.to_owned().into()))
}

fn read(from: u64) -> Value {
    json!({"type": "stream_read", "shard": 0, "from": from})
}
