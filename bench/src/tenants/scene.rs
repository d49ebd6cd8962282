//! Starts three brokers on etcd with a *noisy* (overloading) and a *quiet* (measured) tenant, and caps and measures the
//! brokers' memory.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use felix_uring_catalog::Consistency;
use felix_uring_catalog::auth::{MintRequest, mint};
use felix_uring_catalog::etcd::values::Spec;
use felix_uring_protocol::ids::Name;
use felix_uring_server::local_cluster::{
    Cluster, EtcdSpec, KEY_ID, NAMESPACE, ShardedSpec, open_or_create_signing_key,
};

use super::kinds::{FLOODED, STORED};
use super::noise::CONNECTIONS;
use crate::client::FelixNames;
use crate::cluster::{Destination, create_stream, create_tenant, spec_of_own};
use crate::cpu::CpuPlan;

pub(super) const BROKERS: usize = 3;
/// The broker that leads the noisy tenant's shards.
pub(super) const LEADER: usize = 0;
const QUIET_TENANT: &str = "quiet";
const QUIET_STREAM: &str = "steady";
const PATIENCE: Duration = Duration::from_secs(60);

/// The value of the broker limits `client-queued-bytes` and `client-buffered-bytes`, low enough for the noisy tenant to
/// reach.
const CLIENT_MIB: u64 = 64;
/// The part of `memory_bound_bytes` that is for the noisy tenant's cache keys, producers and consumer groups.
const DATA_MIB: u64 = 256;

/// The memory bound that `docs/internals/memory.md` gives for one broker of this cluster, with default settings.
pub(super) fn memory_bound_bytes() -> u64 {
    let full_buffers = 43 + 40 + 64 + 64 + CLIENT_MIB + CLIENT_MIB;
    let requests = CLIENT_MIB + CLIENT_MIB.max(128) + 32 * 11 + 64;
    let (peers, connections) = (BROKERS as u64 - 1, CONNECTIONS as u64 + 1);
    (full_buffers + requests + peers * (64 + 136) + connections * (32 + 32 + 11) + DATA_MIB) << 20
}

/// Starts the cluster. Returns the target of the quiet tenant's publishes: a stream with a shard on every broker.
pub(super) fn start(dir: &Path, plan: &CpuPlan, serve_flags: &[String]) -> Result<Destination> {
    let (mut spec, _) = spec_of_own(dir, plan, BROKERS)?;
    let noisy = |name, retention_bytes| ShardedSpec {
        replicas: BROKERS as u16,
        consistency: Some("quorum".into()),
        retention_bytes,
        ..ShardedSpec::new(name, 1).led_by(&[LEADER])
    };
    spec.streams = vec![noisy(STORED, None), noisy(FLOODED, Some(64 << 20))];
    spec.caches = vec![noisy(STORED, None), noisy(FLOODED, None)];
    spec.etcd = Some(EtcdSpec::new(1));
    spec.extra_args = serve_flags.to_vec();
    let limits = ["FELIX_CLIENT_QUEUED_BYTES", "FELIX_CLIENT_BUFFERED_BYTES"];
    spec.env
        .extend(limits.map(|name| (name.into(), format!("{CLIENT_MIB}MiB"))));
    let cluster = crate::report::start_cluster(&spec)?;
    let names = add_quiet_tenant(&cluster)?;
    cluster.etcd().context("no etcd")?.wait_in_sync(PATIENCE)?;
    Ok(Destination {
        names,
        ..Destination::of_own(cluster, LEADER, BROKERS as u32)?
    })
}

fn add_quiet_tenant(cluster: &Cluster) -> Result<FelixNames> {
    let stream = format!("{QUIET_TENANT}/{NAMESPACE}/{QUIET_STREAM}");
    let name = Name::parse(&format!("stream/{stream}")).context("not the name of a stream")?;
    let spec = Spec {
        consistency: Consistency::Quorum,
        ..Spec::new(BROKERS as u32, BROKERS as u16)
    };
    create_tenant(cluster, &name.tenant)?;
    create_stream(cluster, &name, &spec)?;
    let iat = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let request = MintRequest {
        tenant: QUIET_TENANT.into(),
        sub: "felix-bench".into(),
        iat,
        exp: iat + 24 * 3600,
        nbf: None,
        kid: Some(KEY_ID.into()),
        perms: vec![format!("stream.publish:stream:{stream}")],
    };
    Ok(FelixNames {
        tenant: QUIET_TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: QUIET_STREAM.into(),
        token: mint(
            &request,
            &open_or_create_signing_key(cluster.signing_key())?,
        )?,
    })
}

/// The leader of each shard, by the shard's key in etcd.
pub(super) fn leaders(cluster: &Cluster) -> Result<BTreeMap<String, String>> {
    let keys = cluster.etcd().context("no etcd")?.keys()?.into_iter();
    let shards = keys.filter(|(key, _)| key.starts_with("shard/"));
    Ok(shards
        .map(|(key, state)| (key, state["leader"]["node"].to_string()))
        .collect())
}

fn pids(cluster: &Cluster) -> impl Iterator<Item = i32> + '_ {
    cluster
        .nodes()
        .iter()
        .filter_map(|node| node.pid()?.try_into().ok())
}

/// Limits each broker's memory (`RLIMIT_DATA`) to `bytes`, so that a broker that exceeds it fails the run.
pub(super) fn cap_memory(cluster: &Cluster, bytes: u64) -> Result<()> {
    let limit = libc::rlimit {
        rlim_cur: bytes,
        rlim_max: bytes,
    };
    for pid in pids(cluster) {
        // SAFETY: the call reads one `rlimit`, and is asked to write none.
        let status = unsafe { libc::prlimit(pid, libc::RLIMIT_DATA, &limit, std::ptr::null_mut()) };
        crate::sys::os_result(status).context("cannot limit a broker's memory")?;
    }
    Ok(())
}

/// The highest peak resident memory of any broker, in bytes.
pub(super) fn peak_bytes(cluster: &Cluster) -> u64 {
    let peak = |pid| {
        procfs::process::Process::new(pid)
            .ok()?
            .status()
            .ok()?
            .vmhwm
    };
    pids(cluster).filter_map(peak).max().unwrap_or(0) << 10
}
