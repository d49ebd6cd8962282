//! Tests that a broker stays up and reachable, and reports problems, under various settings and host conditions, such
//! as disks, clocks, CPUs and networks.

mod access;
mod admin_access;
mod authorities;
mod capacity;
mod clock;
mod cores;
mod disks;
mod files;
mod health;
mod isolated_cpus;
mod lag;
mod links;
mod logging;
mod many_cores;
mod owners;
mod partition;
mod ports;
mod rings;
mod settings;

use std::process::{Child, Command};

use crate::support::brokers::{Brokers, patient, small};
use crate::support::command::felix;
use crate::support::{PATIENCE, eventually};

/// GETs `path` from the first broker's admin port. Returns the HTTP status (0 without an answer) and the body.
fn fetch(brokers: &Brokers, path: &str) -> (u16, String) {
    let answer =
        felix_uring_server::admin::get(brokers.cluster.node(0).admin_addr(), path, PATIENCE);
    answer
        .map(|answer| (answer.status, answer.body))
        .unwrap_or_default()
}

/// The command that starts the first broker of `brokers`, whose catalog and certificates must already exist. Its
/// settings are environment variables, so that a test can change them.
fn serve(brokers: &Brokers) -> Command {
    let node = brokers.cluster.node(0);
    let mut command = felix(&["serve", "--segment-bytes=12582912"]);
    command
        .args(small())
        .envs(patient())
        .env("FELIX_NODE_ID", node.node_id())
        .env("FELIX_DATA_DIR", node.data_dir())
        .env("FELIX_CATALOG", brokers.cluster.catalog())
        .env("FELIX_CLIENT_LISTEN", node.client_addr().to_string())
        .env("FELIX_INTERNAL_LISTEN", node.internal_addr().to_string())
        .env("FELIX_ADMIN_LISTEN", node.admin_addr().to_string())
        .env("FELIX_CLIENT_CERT", brokers.file(0, "client-cert.pem"))
        .env("FELIX_CLIENT_KEY", brokers.file(0, "client-key.pem"))
        .env("FELIX_INTERNAL_TLS_CERT", brokers.file(0, "peer-cert.pem"))
        .env("FELIX_INTERNAL_TLS_KEY", brokers.file(0, "peer-key.pem"))
        .env("FELIX_INTERNAL_TLS_CA", brokers.cluster.ca())
        .stderr(std::fs::File::create(node.log_path()).unwrap());
    command
}

/// A process made by [`serve`]; killed when dropped.
struct Running(Child);

impl Running {
    fn ready(brokers: &Brokers, command: &mut Command) -> Self {
        let mut running = Self(command.spawn().unwrap());
        eventually("ready", || {
            assert_eq!(running.0.try_wait().unwrap(), None, "the broker ended");
            fetch(brokers, "/ready").0 == 200
        });
        running
    }

    fn stop_in_order(mut self) {
        // SAFETY: a signal to a child of ours that has not been reaped.
        unsafe { libc::kill(self.0.id() as i32, libc::SIGTERM) };
        eventually("the exit", || self.0.try_wait().unwrap().is_some());
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
