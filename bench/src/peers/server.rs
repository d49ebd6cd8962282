//! A Redis or NATS server on loopback and one CPU, set to sync before it answers.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use felix_uring_server::local_cluster::{ChildProcess, ChildSpec, free_ports};

use super::System;
use super::load::stored;
use super::protocol::Peer;
use super::tls::{CA_FILE, CERT_FILE, KEY_FILE, issue_certificate};
use crate::cpu::process_cpu_seconds_of;

const START_TIMEOUT: Duration = Duration::from_secs(30);

impl Peer {
    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Redis => "redis-server",
            Self::Nats => "nats-server",
        }
    }

    /// The version of the server on the PATH; an error if it is missing or unsuitable.
    pub(super) fn version(self) -> Result<String> {
        let program = self.program();
        let output = Command::new(program)
            .arg("--version")
            .output()
            .with_context(|| format!("{program} must be on the PATH, or left out of --systems"))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text
            .split_whitespace()
            .find_map(|word| word.strip_prefix('v'))
            .with_context(|| format!("{program} --version prints no version"))?
            .trim_start_matches('=');
        let numbers = version
            .split('.')
            .map_while(|part| part.parse::<u32>().ok());
        ensure!(
            self != Self::Nats || numbers.ge([2, 10]),
            "{program} {version} cannot sync before it answers; 2.10 or newer can"
        );
        Ok(version.into())
    }
}

/// The configuration of Redis, which listens either with TLS or without.
fn redis_config(dir: &Path, port: u16, has_tls: bool) -> String {
    let listener = if has_tls {
        let [ca, cert, key] = [CA_FILE, CERT_FILE, KEY_FILE].map(|file| dir.join(file));
        format!(
            "port 0\ntls-port {port}\ntls-ca-cert-file {ca:?}\ntls-cert-file {cert:?}\ntls-key-file {key:?}\n\
             tls-auth-clients no"
        )
    } else {
        format!("port {port}")
    };
    // Turn off snapshots and rewrites of the append-only file, which would only slow Redis down.
    format!(
        "bind 127.0.0.1\n{listener}\ndir {dir:?}\nappendonly yes\nappendfsync always\n\
         save \"\"\nauto-aof-rewrite-percentage 0\n"
    )
}

fn nats_config(dir: &Path, port: u16) -> String {
    format!("listen: 127.0.0.1:{port}\njetstream {{ store_dir: {dir:?}, sync_interval: always }}\n")
}

/// A running server process; killed when dropped.
pub(super) struct Server {
    pub peer: Peer,
    pub addr: SocketAddr,
    /// The clients' configuration, if the server speaks TLS.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    child: ChildProcess,
}

impl Server {
    pub(super) fn start(system: System, dir: &Path, cpu: usize) -> Result<Self> {
        let peer = system.peer().context("this broker is no peer")?;
        let addr = SocketAddr::from(([127, 0, 0, 1], free_ports(1)?[0]));
        let has_tls = system == System::RedisTls;
        let tls = has_tls.then(|| issue_certificate(dir)).transpose()?;
        let text = match peer {
            Peer::Redis => redis_config(dir, addr.port(), has_tls),
            Peer::Nats => nats_config(dir, addr.port()),
        };
        let config = dir.join("server.conf");
        std::fs::write(&config, text)?;
        let mut args = vec!["-c".into(), cpu.to_string().into(), peer.program().into()];
        args.extend((peer == Peer::Nats).then(|| "-c".into()));
        args.push(config.into());
        let spec = ChildSpec {
            program: "taskset".into(),
            args,
            env: Vec::new(),
            log: dir.join("server.log"),
        };
        let child = ChildProcess::start(&spec).context("taskset cannot be started")?;
        let mut server = Self {
            peer,
            addr,
            tls,
            child,
        };
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = stored(&server, 1, START_TIMEOUT / 10) {
            if server.child.poll_exit()?.is_some() || Instant::now() > deadline {
                bail!("it did not start: {error}\n{}", server.child.log_tail());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(server)
    }

    pub(super) fn cpu_seconds(&self) -> f64 {
        process_cpu_seconds_of(self.child.pid()).unwrap_or(0.0)
    }
}
