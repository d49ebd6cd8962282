//! The gateway that `cluster up` starts beside its brokers.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use felix_uring_protocol::exit::CommandError;
use felix_uring_server::local_cluster::{ChildProcess, ChildSpec, Cluster, free_ports};

const START_STEP: Duration = Duration::from_millis(5);
/// For the requests in flight. After it the gateway is killed, which loses nothing that was acknowledged.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct LocalGateway {
    pub url: String,
    process: ChildProcess,
}

/// The value of `--addr` for this cluster.
pub(super) fn client_addrs(cluster: &Cluster) -> String {
    let addrs = cluster
        .nodes()
        .iter()
        .map(|node| node.client_addr().to_string());
    Vec::from_iter(addrs).join(",")
}

impl LocalGateway {
    /// Returns once the gateway listens.
    pub(super) fn start(cluster: &Cluster, timeout: Duration) -> Result<Self, CommandError> {
        let failed =
            |error| CommandError::failed(format!("the gateway cannot be started: {error}"));
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, free_ports(1).map_err(failed)?[0]));
        let spec = ChildSpec {
            program: std::env::current_exe().map_err(failed)?,
            args: vec![
                "gateway".into(),
                format!("--listen={addr}").into(),
                format!("--addr={}", client_addrs(cluster)).into(),
                "--server-name=localhost".into(),
                "--ca".into(),
                cluster.ca().into(),
            ],
            env: Vec::new(),
            log: cluster.dir().join("gateway.log"),
        };
        let mut process = ChildProcess::start(&spec).map_err(failed)?;
        let deadline = Instant::now() + timeout;
        while TcpStream::connect(addr).is_err() {
            if process.poll_exit().map_err(failed)?.is_some() || Instant::now() >= deadline {
                let log = process.log_tail();
                return Err(CommandError::failed(format!(
                    "the gateway has not started:\n{log}"
                )));
            }
            std::thread::sleep(START_STEP);
        }
        let url = format!("http://{addr}");
        Ok(Self { url, process })
    }

    /// Dropping the process kills what is left of it.
    pub(super) fn stop(mut self, is_hurried: &dyn Fn() -> bool) {
        if self.process.signal(libc::SIGTERM).is_ok() {
            let _ = self
                .process
                .wait_until(Instant::now() + STOP_TIMEOUT, is_hurried);
        }
    }
}
