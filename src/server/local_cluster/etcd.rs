//! The etcd of a local cluster, from the program `etcd` on the path.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::CatalogFile;
use felix_uring_catalog::etcd::import;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::shard::min_in_sync;
use felix_uring_catalog::etcd::store::{Body, MAX_STEPS, Request, Step};
use felix_uring_catalog::etcd::values::{Cluster, ClusterState, Id};
use felix_uring_catalog::etcd::view::View;
use serde_json::Value;

use super::{ChildProcess, ChildSpec, ClusterError, NodeSite, describe_exit, free_ports};
use crate::etcd::{BlockingClient, Settings, Url};

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const WAIT_STEP: Duration = Duration::from_millis(50);

/// An etcd to be started.
#[derive(Debug, Clone)]
pub struct EtcdSpec {
    pub members: usize,
    /// Where each member runs; those without an entry run here, on loopback.
    pub sites: Vec<NodeSite>,
    /// More flags for every member.
    pub extra_args: Vec<String>,
}

impl EtcdSpec {
    pub fn new(members: usize) -> Self {
        Self {
            members,
            sites: Vec::new(),
            extra_args: Vec::new(),
        }
    }
}

/// One process of etcd.
#[derive(Debug)]
pub struct EtcdMember {
    pub client_addr: SocketAddr,
    pub data_dir: PathBuf,
    /// What [`start`](Self::start) runs.
    pub command: ChildSpec,
    child: Option<ChildProcess>,
}

impl EtcdMember {
    /// Starts it unless it runs; it may not be ready yet.
    pub fn start(&mut self) -> Result<(), ClusterError> {
        if self.child.is_none() {
            self.child = Some(ChildProcess::start(&self.command).map_err(|error| {
                let why = format!(
                    "{error}; it must be on the PATH (Debian and Ubuntu: apt install etcd-server)"
                );
                ClusterError::Spawn {
                    node: "etcd".into(),
                    source: std::io::Error::new(error.kind(), why),
                }
            })?);
        }
        Ok(())
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        self.child = None;
    }

    /// The process, unless it was killed.
    pub fn process(&mut self) -> Option<&mut ChildProcess> {
        self.child.as_mut()
    }
}

/// A running etcd; killed when dropped.
#[derive(Debug)]
pub struct LocalEtcd {
    pub members: Vec<EtcdMember>,
}

impl LocalEtcd {
    /// Goes on with the data and the ports that an earlier run left in `dir`.
    pub fn start(dir: &Path, spec: &EtcdSpec) -> Result<Self, ClusterError> {
        let ports =
            ports(dir, 2 * spec.members).map_err(|source| ClusterError::file(dir, source))?;
        let address = |index: usize, side: usize| {
            let ip = spec
                .sites
                .get(index)
                .map_or(Ipv4Addr::LOCALHOST.into(), |site| site.ip);
            SocketAddr::new(ip, ports[2 * index + side])
        };
        let name = |index| format!("etcd-{}", index + 1);
        let peers: Vec<_> = (0..spec.members)
            .map(|index| format!("{}=http://{}", name(index), address(index, 1)))
            .collect();
        let members = (0..spec.members).map(|index| {
            let (client_addr, peer) = (address(index, 0), address(index, 1));
            let data_dir = dir.join(name(index));
            let mut args = spec
                .sites
                .get(index)
                .map(|site| site.launcher.clone())
                .unwrap_or_default();
            args.extend(["etcd".into(), "--data-dir".into(), data_dir.clone().into()]);
            let flags = [
                format!("--name={}", name(index)),
                format!("--listen-client-urls=http://{client_addr}"),
                format!("--advertise-client-urls=http://{client_addr}"),
                format!("--listen-peer-urls=http://{peer}"),
                format!("--initial-advertise-peer-urls=http://{peer}"),
                format!("--initial-cluster={}", peers.join(",")),
                "--auto-compaction-retention=1h".into(),
            ];
            args.extend(flags.iter().chain(&spec.extra_args).map(OsString::from));
            let command = ChildSpec {
                program: args.remove(0).into(),
                args,
                env: Vec::new(),
                log: data_dir.with_extension("log"),
            };
            EtcdMember {
                client_addr,
                data_dir,
                command,
                child: None,
            }
        });
        let mut etcd = Self {
            members: members.collect(),
        };
        etcd.start_all()?;
        Ok(etcd)
    }

    /// Starts the members that do not run, and waits until all are healthy.
    pub fn start_all(&mut self) -> Result<(), ClusterError> {
        self.members.iter_mut().try_for_each(EtcdMember::start)?;
        let deadline = Instant::now() + READY_TIMEOUT;
        for EtcdMember {
            client_addr, child, ..
        } in &mut self.members
        {
            let child = child.as_mut().expect("just started");
            while !crate::admin::get(*client_addr, "/health", Duration::from_secs(2))
                .is_ok_and(|answer| answer.status == 200)
            {
                let (node, log) = ("etcd".to_owned(), child.log_tail());
                if let Ok(Some(status)) = child.poll_exit() {
                    return Err(ClusterError::Died {
                        node,
                        exit: describe_exit(status),
                        log,
                    });
                }
                if Instant::now() >= deadline {
                    let reasons = format!("{client_addr} is not healthy");
                    return Err(ClusterError::NotReady {
                        node,
                        waited_s: READY_TIMEOUT.as_secs(),
                        reasons,
                        log,
                    });
                }
                std::thread::sleep(WAIT_STEP);
            }
        }
        Ok(())
    }

    /// `host:port,host:port`.
    pub fn endpoints(&self) -> String {
        let addrs = self
            .members
            .iter()
            .map(|member| member.client_addr.to_string());
        addrs.collect::<Vec<_>>().join(",")
    }

    /// The value of `--catalog`.
    pub fn url(&self) -> String {
        format!("etcd://{}", self.endpoints())
    }

    /// On a thread of its own, because the caller's may be in an async runtime.
    fn with_client<T: Send>(
        &self,
        work: impl FnOnce(&BlockingClient) -> Result<T, ClusterError> + Send,
    ) -> Result<T, ClusterError> {
        let url = Url::parse(&self.url())
            .expect("the scheme is etcd")
            .map_err(failed)?;
        let settings = Settings {
            url,
            ca: None,
            cert_and_key: None,
            user_and_password_file: None,
        };
        let run = || work(&BlockingClient::new(settings).map_err(failed)?);
        std::thread::scope(|scope| scope.spawn(run).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// The catalog as it is now.
    pub fn view(&self) -> Result<View, ClusterError> {
        self.with_client(|client| client.load().map_err(failed))
    }

    /// Writes a step that was made from `view`. Returns false if one of its keys has changed since.
    pub fn write(&self, view: &View, step: Step) -> Result<bool, ClusterError> {
        let request = Request::Write {
            cluster: view
                .cluster
                .as_ref()
                .map(|cluster| Arc::clone(&cluster.text)),
            steps: vec![step],
        };
        let response = self.with_client(|client| client.call(request).map_err(failed))?;
        Ok(matches!(response.body, Body::Written(results) if results.iter().all(Result::is_ok)))
    }

    /// The cluster's keys that have no lease, such as `shard/stream/t1/default/events/00000`.
    pub fn keys(&self) -> Result<BTreeMap<String, Value>, ClusterError> {
        let entries = self.view()?.snapshot().entries.into_iter();
        Ok(entries
            .filter_map(|entry| Some((entry.key, entry.value?.parse().ok()?)))
            .collect())
    }

    /// Waits until every shard is open, and could fail over if it has replicas.
    pub fn wait_in_sync(&self, timeout: Duration) -> Result<(), ClusterError> {
        let deadline = Instant::now() + timeout;
        loop {
            let view = self.view()?;
            let waiting = view.served_shards().find(|(_, state)| {
                let in_sync = state
                    .in_sync
                    .iter()
                    .filter(|replica| view.is_present(replica));
                !state.is_open()
                    || (state.replicas.len() > 1 && view.is_absent(&state.leader.node))
                    || in_sync.count() < min_in_sync(state.replicas.len())
            });
            match waiting {
                None => return Ok(()),
                Some((id, state)) if Instant::now() >= deadline => {
                    return Err(ClusterError::NotReady {
                        node: id.to_string(),
                        waited_s: timeout.as_secs(),
                        reasons: "it lacks a leader or an in-sync replica".into(),
                        log: state.text.to_string(),
                    });
                }
                Some(_) => std::thread::sleep(WAIT_STEP),
            }
        }
    }

    /// Creates the cluster of a catalog file, unless there is one.
    pub(super) fn create_cluster(&self, file: &Path) -> Result<(), ClusterError> {
        let mut steps = import::steps(&CatalogFile::load(file).map_err(failed)?.catalog);
        let cluster = Cluster::new(Id(rand::random()), None, ClusterState::Running);
        steps.push(Step::put(&Key::Cluster, 0, &cluster));
        self.with_client(|client| {
            steps.chunks(MAX_STEPS).try_for_each(|steps| {
                let write = || {
                    client.call(Request::Write {
                        cluster: None,
                        steps: steps.to_vec(),
                    })
                };
                // Each step only creates, so it may be repeated.
                write().or_else(|_| write()).map(drop).map_err(failed)
            })
        })
    }
}

fn failed(error: impl ToString) -> ClusterError {
    ClusterError::Catalog(error.to_string())
}

/// The members' ports. They are kept in a file, because etcd stores its peers' addresses across restarts.
fn ports(dir: &Path, count: usize) -> std::io::Result<Vec<u16>> {
    let file = dir.join("etcd-ports.json");
    let mut ports: Vec<u16> = match file.exists() {
        true => serde_json::from_slice(&std::fs::read(&file)?)?,
        false => Vec::new(),
    };
    ports.extend(free_ports(count.saturating_sub(ports.len()))?);
    std::fs::write(file, serde_json::to_vec(&ports)?)?;
    Ok(ports)
}
