//! A broker's answers as people read them.

use std::fmt::Write as _;
use std::net::SocketAddr;

use felix_uring_engine::shared::lag::FollowerState;
use felix_uring_engine::shared::status::OfCore;
use felix_uring_protocol::ids::Name;
use felix_uring_server::admin::BrokerStatus;
use felix_uring_server::logging::one_line;
use serde_json::Value;

use super::rates::rate_lines;

/// Followers named on the page; `--lag` has all.
const MAX_FOLLOWERS: usize = 10;

/// The items of a JSON array; none for any other value.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn joined(list: &Value) -> String {
    let lines = Vec::from_iter(items(list).iter().filter_map(Value::as_str));
    one_line(&lines.join("; ")).into_owned()
}

pub(super) fn caught_up_text(addr: SocketAddr, value: &Value) -> String {
    let skipped = joined(&value["skipped"]);
    if value["caught_up"] != true {
        format!("{addr}: not caught up: {}", joined(&value["reasons"]))
    } else if skipped.is_empty() {
        format!("{addr}: caught up")
    } else {
        format!("{addr}: caught up, but {skipped}")
    }
}

pub(super) fn ready_text(addr: SocketAddr, ready: bool, value: &Value) -> String {
    let list = |key: &str| joined(&value[key]);
    match (ready, list("log_failures")) {
        (false, _) => format!("{addr}: not ready: {}", list("reasons")),
        (true, failures) if failures.is_empty() => format!("{addr}: ready"),
        (true, failures) => format!("{addr}: ready, but {failures}"),
    }
}

fn text(value: &Value) -> String {
    match value {
        // Clients and peers choose some of these.
        Value::String(text) => one_line(text).into_owned(),
        Value::Null => "-".into(),
        other => other.to_string(),
    }
}

/// A shard as commands take it.
pub(crate) fn shard_name(reported: &str) -> String {
    Name::parse_shard(reported).map_or_else(|| one_line(reported).into_owned(), |id| id.to_string())
}

fn field(object: &Value, key: &str) -> String {
    let shard = object[key].as_str().filter(|_| key == "shard");
    shard.map_or_else(|| text(&object[key]), shard_name)
}

pub(super) fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

fn or_dash(number: Option<u64>) -> String {
    text(&number.into())
}

/// The template with each `<key>` replaced by that field of the object.
pub(crate) fn fill(object: &Value, template: &str) -> String {
    let part = |part: &str| match part.split_once('>') {
        Some((key, rest)) => field(object, key) + rest,
        None => part.to_owned(),
    };
    template.split('<').map(part).collect()
}

/// A page a person can read; scripts use `--json`. It has rates if there is a `later` answer of the broker.
pub(super) fn status_text(status: &BrokerStatus, later: Option<&BrokerStatus>) -> String {
    let mut page = String::new();
    // Writing to a String cannot fail.
    let mut line = |name: &str, value: String| {
        let _ = writeln!(page, "{name:<12}{}", one_line(&value));
    };
    let BrokerStatus {
        node_id,
        pid,
        uptime_s,
        version,
        client_addr,
        internal_addr,
        process,
        storage,
        ..
    } = status;
    let is_degraded = status.is_ready() && !status.problems.is_empty();
    let state = if is_degraded {
        "DEGRADED"
    } else {
        &status.state
    };
    line(
        "node",
        format!("{node_id}  {state}  pid {pid}  up {uptime_s:.0} s  version {version}"),
    );
    for problem in &status.problems {
        line("  problem", problem.clone());
    }
    for reason in &status.reasons {
        line("  reason", reason.clone());
    }
    line(
        "listening",
        format!("clients {client_addr}  brokers {internal_addr}"),
    );
    let rss = mebibytes(process.max_rss_bytes);
    line(
        "process",
        format!("{:.1} s CPU  {rss} resident at most", process.cpu_s),
    );
    let stored = format!(
        "{} offsets in streams  {} free  {} logs halted",
        status.metric("stream_records"),
        mebibytes(storage.free_bytes),
        storage.failed_logs
    );
    line("storage", stored);
    let written = mebibytes(storage.appended_bytes);
    line(
        "written",
        format!("{written} in {} commits since the start", storage.fsyncs),
    );
    for (name, rates) in later.map_or_else(Vec::new, |later| rate_lines(status, later)) {
        line(name, rates);
    }
    for dir in &status.data_dirs {
        let lack = match dir
            .shortage
            .as_ref()
            .map(|shortage| shortage.cause.as_str())
        {
            Some("inodes") => ", but no inode",
            Some("quota") => ", but over its quota",
            _ => "",
        };
        let cores = Value::from(dir.cores.clone());
        let free = mebibytes(dir.free_bytes.unwrap_or(0));
        line(
            "directory",
            format!(
                "{}  {}  cores {cores}  {free} free{lack}",
                dir.path, dir.state
            ),
        );
    }
    if let Some(catalog) = status.catalog_in_use() {
        // Its `version` counts the reloads of one process, so brokers with the same catalog would seem to differ.
        let counts = format!(
            "{} nodes  {} streams  {} caches  {} shards led here",
            catalog.nodes, catalog.streams, catalog.caches, catalog.shards_led
        );
        line("catalog", counts);
    }
    if let Some((etcd, trouble)) = status.etcd().zip(status.etcd_trouble()) {
        let seconds = or_dash(etcd.member.trouble_for_s);
        line("etcd", format!("for {seconds} s: {trouble}"));
    }
    if let Some(error) = status
        .catalog_in_use()
        .and_then(|catalog| catalog.error.clone())
    {
        line("  not taken", error);
    }
    for core in &status.cores {
        let report = core.report.as_ref();
        let snapshot = report.map(|report| &report.snapshot);
        let load = format!(
            "{}  CPU {}  busy {} %  shards {}  clients {}  brokers {}  publishes in flight {}",
            core.phase,
            or_dash(snapshot.and_then(|core| core.cpu).map(u64::from)),
            or_dash(report.map(|core| core.busy_percent)),
            or_dash(report.map(|core| core.shard_count)),
            or_dash(snapshot.map(|core| core.client_connections)),
            or_dash(snapshot.map(|core| core.peer_connections)),
            or_dash(snapshot.map(|core| core.publishes_in_flight)),
        );
        line(&format!("core {}", core.core), load);
    }
    for OfCore { core, item: peer } in &status.peers {
        let mut value = format!(
            "{} ({}) from core {core}: {}",
            peer.node_id, peer.address, peer.state
        );
        let mtu = peer.path.as_ref().map(|path| path.mtu_bytes);
        value.extend(mtu.map(|bytes| format!(", packets of {bytes} bytes")));
        value.extend(peer.last_error.as_ref().map(|error| format!(", {error}")));
        line("peer", value);
    }
    let mut troubled = status
        .followers
        .iter()
        .filter(|follower| follower.state != FollowerState::CaughtUp);
    for follower in troubled.by_ref().take(MAX_FOLLOWERS) {
        let value = format!(
            "{} of {}: {}, offset {}, lag {}",
            follower.node,
            shard_name(&follower.shard),
            text(&serde_json::json!(follower.state)),
            or_dash(follower.offset),
            follower.lag_records
        );
        line("follower", value);
    }
    if troubled.next().is_some() {
        line("follower", "and more: see --lag".to_owned());
    }
    for OfCore { item: failure, .. } in &status.failures {
        let shard = shard_name(&failure.shard);
        line(
            "FAILED",
            format!("{shard}: {}; {}", failure.error, failure.remedy),
        );
    }
    page.trim_end().to_string()
}

/// A column for each of these fields.
pub(crate) fn table(fields: &[&str], rows: &[Value]) -> String {
    let mut lines = vec![String::new(); rows.len() + 1];
    for field in fields {
        let cell = |row: &Value| one_line(&self::field(row, field)).into_owned();
        let cells: Vec<_> = [field.to_uppercase()]
            .into_iter()
            .chain(rows.iter().map(cell))
            .collect();
        let width = cells
            .iter()
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0)
            + 2;
        for (line, cell) in lines.iter_mut().zip(cells) {
            *line += &format!("{cell:width$}");
        }
    }
    lines
        .iter()
        .map(|line| line.trim_end())
        .collect::<Vec<_>>()
        .join("\n")
}

pub(super) fn lag_text(lag: &Value) -> String {
    let tables: [(&str, &[&str]); 3] = [
        (
            "followers",
            &["shard", "node", "state", "offset", "lag_records"],
        ),
        (
            "groups",
            &[
                "shard",
                "group",
                "offset",
                "lag_records",
                "dead_letters",
                "backlog_bytes",
                "max_backlog_bytes",
            ],
        ),
        (
            "subscribers",
            &[
                "shard",
                "subject",
                "address",
                "offset",
                "lag_records",
                "queued_bytes",
            ],
        ),
    ];
    let mut parts = tables
        .map(|(key, fields)| match items(&lag[key]) {
            [] => format!("{}: no {key}\n", text(&lag["node_id"])),
            rows => format!(
                "{}: {} of {} {key}\n{}\n",
                text(&lag["node_id"]),
                rows.len(),
                lag["totals"][key],
                table(fields, rows)
            ),
        })
        .to_vec();
    parts.extend((lag["shards_loading"] != 0).then(|| {
        fill(
            lag,
            "the groups of <shards_loading> shards are still being read; ask again",
        )
    }));
    parts.join("\n")
}
