//! What needs attention at one broker. `status --check`, `cluster status --check` and `felix_problems` go by it.

use felix_uring_catalog::HostPort;
use felix_uring_catalog::auth::key_ring::KeyTrouble;
use felix_uring_engine::shared::status::{BrokerStatus, ClientCertificate, DataDir, StoredName};

/// Of the cluster's problems, `/status` lists this many.
const MAX_LISTED: usize = 20;

pub(super) fn key_troubles(state: &super::SharedState) -> Vec<KeyTrouble> {
    let now_s = crate::host::wall_s();
    state.agreement.keys.troubles(now_s)
}

/// The part of `/status` that [`own_problems`] reads.
pub(super) fn own_status(state: &super::SharedState) -> BrokerStatus {
    let expiry = state.certificate_expiry().into_iter();
    BrokerStatus {
        key_troubles: key_troubles(state),
        certificate_expiry_s: expiry
            .map(|(usage, left_s)| (usage.to_owned(), left_s))
            .collect(),
        ..state.status()
    }
}

/// The certificate that clients are shown, with the host at which the catalog tells them to find this broker.
fn client_certificate(state: &super::SharedState) -> Option<ClientCertificate> {
    let address = state.routing.catalog().and_then(|catalog| {
        let me = catalog.node_by_id(&state.info().node_id)?;
        HostPort::parse(&catalog.node(me).client_addr).ok()
    });
    Some(ClientCertificate {
        host: address.map(|address| address.host().to_owned()),
        ..state.client_certificate()?
    })
}

/// `/status`, with what needs attention in the cluster.
pub(super) fn status(state: &super::SharedState) -> BrokerStatus {
    let routes = super::routes::route_table(state);
    let mut status = BrokerStatus {
        client_certificate: client_certificate(state),
        restart_for_cores: routes.is_some_and(|table| table.has_outdated_cores()),
        time_ms: Some(crate::host::wall_us() / 1000),
        default_retention: state.agreement.default_retention.get().copied(),
        ..own_status(state)
    };
    let etcd = status
        .catalog
        .as_mut()
        .and_then(|catalog| catalog.etcd.as_mut());
    if let Some((etcd, mut all)) = etcd.zip(state.attention()) {
        etcd.attention_total = Some(all.len());
        all.truncate(MAX_LISTED);
        etcd.attention = Some(all);
    }
    status.problems = problems(&status);
    status
}

/// The broker's own problems, then those of its cluster.
pub fn problems(status: &BrokerStatus) -> Vec<String> {
    let mut problems = own_problems(status);
    let Some(etcd) = status.etcd() else {
        return problems;
    };
    let listed = etcd.attention.as_deref().unwrap_or_default();
    problems.extend(listed.iter().map(|problem| match &problem.shard {
        Some(shard) => format!("{shard}: {}; {}", problem.detail, problem.remedy),
        None => format!("{}; {}", problem.detail, problem.remedy),
    }));
    if let more @ 1.. = etcd
        .attention_total
        .unwrap_or(0)
        .saturating_sub(listed.len())
    {
        problems.push(format!("and {more} more: see `felix-uring cluster status`"));
    }
    problems
}

/// What is wrong with the broker itself, or with the shards that it leads. Shards are counted by the gauges, because the lists are cut.
pub fn own_problems(status: &BrokerStatus) -> Vec<String> {
    let gauge = |name| status.metric(name);
    let counts = [
        (status.failures.len() as u64, "failures"),
        (gauge("shards_without_quorum"), "shards without a quorum"),
        (gauge("shards_under_replicated"), "under-replicated shards"),
        (
            gauge("replicated_shards_led").saturating_sub(gauge("replicated_shards_open")),
            "shards not open",
        ),
        (
            gauge("cores_refusing_clients"),
            "cores that refuse clients at max-connections (raise it, or close connections)",
        ),
        (gauge("data_dir_lost"), "lost data directories"),
        (gauge("cores_unpinned"), "cores that have lost their CPU"),
        (
            gauge("upkeep_lagging_cores"),
            "cores that free disk space more slowly than it expires",
        ),
        (
            gauge("replicas_halted"),
            "halted replicas (see /replication/halted)",
        ),
    ];
    let counted = counts.iter().filter(|(count, _)| *count > 0);
    let mut problems: Vec<_> = counted
        .map(|(count, what)| format!("{what}: {count}"))
        .collect();
    let has_dir = |state: &str| status.data_dirs.iter().any(|dir| dir.state == state);
    let faults = [
        (
            !status.is_ready() || status.cores.iter().any(|core| core.phase != "serving"),
            "the broker is not ready",
        ),
        (
            status
                .catalog_in_use()
                .is_some_and(|catalog| catalog.error.is_some()),
            "the catalog is not in force",
        ),
        (status.etcd_trouble().is_some(), "etcd is not usable"),
        (
            has_dir("stalled"),
            "the disk of a data directory is stalled",
        ),
        (has_dir("full"), "a data directory is full"),
        (
            status.has_expired_client_certificate(),
            "the certificate for clients has expired (renew client-cert, or restart a broker without one)",
        ),
    ];
    problems.extend(
        faults
            .iter()
            .filter(|(holds, _)| *holds)
            .map(|(_, what)| what.to_string()),
    );
    problems.extend(status.data_dirs.iter().filter_map(shortage_problem));
    problems.extend(status.key_troubles.iter().map(key_problem));
    problems
}

fn shortage_problem(dir: &DataDir) -> Option<String> {
    let shortage = dir.shortage.as_ref()?;
    let cause = match shortage.cause.as_str() {
        "inodes" => "its file system has no free inode (see `df -i`); delete other files",
        "quota" => "the broker's user or group has reached its quota; raise the quota",
        _ => "less than reserve-bytes and one segment is free; free some space",
    };
    let path = &dir.path;
    let mut problem = format!("no new segment can be created in {path}: {cause}");
    let describe = |holder: &StoredName| {
        let mebibytes = holder.bytes as f64 / f64::from(1 << 20);
        format!("{} ({mebibytes:.1} MiB)", holder.name)
    };
    let largest = Vec::from_iter(shortage.largest.iter().map(describe));
    if !largest.is_empty() {
        problem += &format!(", or trim what its segments hold: {}", largest.join(", "));
    }
    Some(problem)
}

fn key_problem(trouble: &KeyTrouble) -> String {
    let url = &trouble.url;
    match trouble.serves_s.div_ceil(3600) {
        0 => {
            format!("there is no usable key of {url}, so its tokens are refused (the log says why)")
        }
        hours => format!(
            "the keys of {url} cannot be renewed, and expire within {hours} h (the log says why)"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_growing_debt_of_disk_space_is_a_problem() {
        let found = |cores: u64| {
            let status = BrokerStatus {
                state: "ready".into(),
                metrics: [("upkeep_lagging_cores".into(), cores)].into(),
                ..BrokerStatus::default()
            };
            own_problems(&status).len()
        };
        assert_eq!([found(0), found(2)], [0, 1]);
    }
}
