//! The `cluster` commands, against real brokers and a real etcd.

mod apply;
mod checks;
mod closed;
mod drills;
mod dump;
mod effects;
mod even;
mod growth;
mod migration;
mod moves;
mod nesting;
mod promises;
mod queues;
mod recovery;
mod repair;
mod reuse;
mod stalls;
mod tenants;
mod undo;
mod waits;

use serde_json::Value;

use crate::support::brokers::Brokers;
use crate::support::command::{Ran, felix, run};
use crate::support::{PATIENCE, eventually};

const S0: &str = "stream/t1/default/s0";

/// Runs commands against the catalog at this URL.
pub struct Operator(String);

impl Operator {
    pub fn of(brokers: &Brokers) -> Self {
        Self(brokers.etcd().url())
    }

    pub fn run(&self, line: &str) -> Ran {
        run(
            felix(&["cluster"])
                .args(line.split(' '))
                .env("FELIX_CATALOG", &self.0),
            2 * PATIENCE,
        )
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        let ran = self.run(&format!("{line} --json"));
        assert_eq!(
            ran.code(),
            0,
            "{line}: {}{}{}",
            ran.text(),
            self.run("status").text(),
            self.run("plan").text()
        );
        ran.stdout.parse().unwrap()
    }

    #[track_caller]
    pub fn change(&self, line: &str) {
        assert_eq!(
            self.json(&format!("{line} --yes --wait --timeout 120s"))["outcome"],
            "done"
        );
    }

    #[track_caller]
    fn is_refused(&self, line: &str, status: i32, says: &str) {
        let ran = self.run(line);
        assert!(
            ran.code() == status && ran.text().contains(says),
            "{line}: {ran:?}"
        );
    }

    #[track_caller]
    fn wait_healthy(&self) {
        self.json("status --wait --timeout 120s");
    }

    #[track_caller]
    fn wait_attention(&self, cause: &str) -> Value {
        let mut found = None;
        eventually(cause, || {
            found = self.json("status")["attention"]
                .as_array()
                .unwrap()
                .iter()
                .find(|it| it["cause"] == cause)
                .cloned();
            found.is_some()
        });
        found.unwrap()
    }

    /// The field `name` of each broker in the output of `cluster status`.
    fn column(&self, name: &str) -> Vec<u64> {
        self.json("status")["brokers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it[name].as_u64().unwrap())
            .collect()
    }
}

pub fn node(index: usize) -> String {
    format!("node-{}", index + 1)
}
