//! What needs attention at one broker. `status --check`, `cluster status --check` and `felix_problems` go by it.

use felix_uring_catalog::HostPort;
use felix_uring_catalog::auth::key_ring::KeyTrouble;
use serde_json::Value;

use crate::tls::served::has_expired_certificate;

/// Of the cluster's problems, `/status` lists this many.
const MAX_LISTED: usize = 20;

pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn key_troubles(state: &super::SharedState) -> Vec<KeyTrouble> {
    let now_s = crate::host::wall_s();
    state.agreement.keys.troubles(now_s)
}

/// The part of `/status` that [`own_problems`] reads.
pub(super) fn own_status(state: &super::SharedState) -> Value {
    let mut status = state.status();
    status["key_troubles"] = serde_json::json!(key_troubles(state));
    status["certificate_expiry_s"] = Value::from_iter(state.certificate_expiry());
    status
}

/// The certificate that clients are shown, with the host at which the catalog tells them to find this broker.
fn client_certificate(state: &super::SharedState) -> Value {
    let mut certificate = state.client_certificate();
    let address = state.routing.catalog().and_then(|catalog| {
        let me = catalog.node_by_id(&state.info().node_id)?;
        HostPort::parse(&catalog.node(me).client_addr).ok()
    });
    if let Some(address) = address.filter(|_| certificate.is_object()) {
        certificate["host"] = address.host().into();
    }
    certificate
}

/// `/status`, with what needs attention in the cluster.
pub(super) fn status(state: &super::SharedState) -> Value {
    let mut status = own_status(state);
    if let Some(all) = state.attention() {
        status["catalog"]["attention"] = serde_json::json!(all[..all.len().min(MAX_LISTED)]);
        status["catalog"]["attention_total"] = all.len().into();
    }
    status["client_certificate"] = client_certificate(state);
    let routes = super::routes::route_table(state);
    status["restart_for_cores"] = routes
        .is_some_and(|table| table.has_outdated_cores())
        .into();
    status["time_ms"] = (crate::host::wall_us() / 1000).into();
    status["default_retention"] = serde_json::json!(state.agreement.default_retention.get());
    status["problems"] = problems(&status).into();
    status
}

/// The broker's own problems, then those of its cluster.
pub fn problems(status: &Value) -> Vec<String> {
    let mut problems = own_problems(status);
    let listed = items(&status["catalog"]["attention"]);
    problems.extend(listed.iter().map(|it| {
        let text = |key: &str| it[key].as_str().unwrap_or_default();
        let colon = if text("shard").is_empty() { "" } else { ": " };
        format!(
            "{}{colon}{}; {}",
            text("shard"),
            text("detail"),
            text("remedy")
        )
    }));
    let total = status["catalog"]["attention_total"].as_u64().unwrap_or(0);
    if let more @ 1.. = total.saturating_sub(listed.len() as u64) {
        problems.push(format!("and {more} more: see `felix-uring cluster status`"));
    }
    problems
}

/// What is wrong with the broker itself, or with the shards that it leads. Shards are counted by the gauges, because the lists are cut.
pub fn own_problems(status: &Value) -> Vec<String> {
    let metrics = &status["metrics"];
    let gauge = |key: &str| metrics[key].as_u64().unwrap_or(0);
    let counts = [
        (items(&status["failures"]).len() as u64, "failures"),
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
    let has_dir = |state: &str| {
        items(&status["data_dirs"])
            .iter()
            .any(|dir| dir["state"] == state)
    };
    let faults = [
        (
            status["state"] != "ready"
                || items(&status["cores"])
                    .iter()
                    .any(|core| core["phase"] != "serving"),
            "the broker is not ready",
        ),
        (
            status["catalog"]["error"].is_string(),
            "the catalog is not in force",
        ),
        (
            status["catalog"]["trouble"].is_string(),
            "etcd is not usable",
        ),
        (
            has_dir("stalled"),
            "the disk of a data directory is stalled",
        ),
        (has_dir("full"), "a data directory is full"),
        (
            has_expired_certificate(status),
            "the certificate for clients has expired (renew client-cert, or restart a broker without one)",
        ),
        (
            metrics["shards_without_quorum"].is_null(),
            "this release does not report on its followers",
        ),
    ];
    problems.extend(
        faults
            .iter()
            .filter(|(holds, _)| *holds)
            .map(|(_, what)| what.to_string()),
    );
    problems.extend(
        items(&status["data_dirs"])
            .iter()
            .filter_map(shortage_problem),
    );
    problems.extend(items(&status["key_troubles"]).iter().map(key_problem));
    problems
}

fn shortage_problem(dir: &Value) -> Option<String> {
    let cause = match dir["shortage"]["cause"].as_str()? {
        "inodes" => "its file system has no free inode (see `df -i`); delete other files",
        "quota" => "the broker's user or group has reached its quota; raise the quota",
        _ => "less than reserve-bytes and one segment is free; free some space",
    };
    let path = dir["path"].as_str().unwrap_or_default();
    let mut problem = format!("no new segment can be created in {path}: {cause}");
    let describe = |holder: &Value| {
        let mebibytes = holder["bytes"].as_f64().unwrap_or(0.0) / f64::from(1 << 20);
        let name = holder["name"].as_str().unwrap_or_default();
        format!("{name} ({mebibytes:.1} MiB)")
    };
    let largest = Vec::from_iter(items(&dir["shortage"]["largest"]).iter().map(describe));
    if !largest.is_empty() {
        problem += &format!(", or trim what its segments hold: {}", largest.join(", "));
    }
    Some(problem)
}

fn key_problem(trouble: &Value) -> String {
    let url = trouble["url"].as_str().unwrap_or_default();
    match trouble["serves_s"].as_u64().unwrap_or(0).div_ceil(3600) {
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
            let metrics =
                serde_json::json!({"shards_without_quorum": 0, "upkeep_lagging_cores": cores});
            own_problems(&serde_json::json!({"state": "ready", "metrics": metrics})).len()
        };
        assert_eq!([found(0), found(2)], [0, 1]);
    }
}
