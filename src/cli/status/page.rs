//! A broker's answers as people read them.

use std::fmt::Write as _;
use std::net::SocketAddr;

use felix_uring_protocol::ids::Name;
use felix_uring_server::admin::health::items;
use felix_uring_server::logging::one_line;
use serde_json::Value;

/// Followers named on the page; `--lag` has all.
const MAX_FOLLOWERS: usize = 10;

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

/// A field as text, with a shard spelt as commands take it.
fn field(object: &Value, key: &str) -> String {
    let shard = object[key].as_str().filter(|_| key == "shard");
    shard
        .and_then(Name::parse_shard)
        .map_or_else(|| text(&object[key]), |it| it.to_string())
}

fn mebibytes(value: &Value) -> String {
    format!(
        "{:.1} MiB",
        value.as_f64().unwrap_or(0.0) / f64::from(1 << 20)
    )
}

/// The template with each `<key>` replaced by that field of the object.
pub(crate) fn fill(object: &Value, template: &str) -> String {
    let part = |part: &str| match part.split_once('>') {
        Some((key, rest)) => field(object, key) + rest,
        None => part.to_owned(),
    };
    template.split('<').map(part).collect()
}

/// A page a person can read; scripts use `--json`.
pub(super) fn status_text(status: &Value) -> String {
    let mut page = String::new();
    // Writing to a String cannot fail.
    let mut line = |name: &str, value: String| {
        let _ = writeln!(page, "{name:<12}{}", one_line(&value));
    };
    let list = |key: &str| items(&status[key]).iter();
    let (process, storage, catalog) = (&status["process"], &status["storage"], &status["catalog"]);

    let uptime = status["uptime_s"].as_f64().unwrap_or(0.0);
    let problems = items(&status["problems"]);
    let state = match status["state"] == "ready" && !problems.is_empty() {
        true => "DEGRADED",
        false => "<state>",
    };
    let form = format!("<node_id>  {state}  pid <pid>  up {uptime:.0} s  version <version>");
    line("node", fill(status, &form));
    for problem in problems {
        line("  problem", text(problem));
    }
    for reason in list("reasons") {
        line("  reason", text(reason));
    }
    let form = "clients <client_addr>  brokers <internal_addr>";
    line("listening", fill(status, form));
    let cpu = process["cpu_s"].as_f64().unwrap_or(0.0);
    let rss = mebibytes(&process["max_rss_bytes"]);
    line("process", format!("{cpu:.1} s CPU  {rss} resident at most"));
    let form = format!(
        "<stream_records> offsets in streams  {} free  <storage_failed_logs> logs halted",
        mebibytes(&storage["free_bytes"])
    );
    line("storage", fill(&status["metrics"], &form));
    let form = format!(
        "{} in <fsyncs> commits since the start",
        mebibytes(&storage["appended_bytes"])
    );
    line("written", fill(storage, &form));
    for dir in list("data_dirs") {
        let lack = match dir["shortage"]["cause"].as_str() {
            Some("inodes") => ", but no inode",
            Some("quota") => ", but over its quota",
            _ => "",
        };
        line(
            "directory",
            fill(dir, "<path>  <state>  cores <cores>  ")
                + &mebibytes(&dir["free_bytes"])
                + " free"
                + lack,
        );
    }
    if !catalog.is_null() {
        let form = "version <version>  <nodes> nodes  <streams> streams  <caches> caches  \
                    <shards_led> shards led here";
        line("catalog", fill(catalog, form));
        if catalog["trouble"].is_string() {
            line("etcd", fill(catalog, "for <trouble_for_s> s: <trouble>"));
        }
        if let Some(error) = catalog["error"].as_str() {
            line("  not taken", error.to_string());
        }
    }
    for core in list("cores") {
        let form = "<phase>  CPU <cpu>  busy <busy_percent> %  shards <shard_count>  clients <client_connections>  \
                    brokers <peer_connections>  publishes in flight <publishes_in_flight>";
        line(&fill(core, "core <core>"), fill(core, form));
    }
    for peer in list("peers") {
        let mut value = fill(peer, "<node_id> (<address>) from core <core>: <state>");
        let mtu = peer["path"]["mtu_bytes"].as_u64();
        value.extend(mtu.map(|bytes| format!(", packets of {bytes} bytes")));
        value.extend(peer["last_error"].as_str().map(|e| format!(", {e}")));
        line("peer", value);
    }
    let troubled = list("followers").filter(|it| it["state"] != "caught_up");
    for (at, follower) in troubled.take(MAX_FOLLOWERS + 1).enumerate() {
        let form = match at {
            MAX_FOLLOWERS => "and more: see --lag",
            _ => "<node> of <shard>: <state>, offset <offset>, lag <lag_records>",
        };
        line("follower", fill(follower, form));
    }
    for failure in list("failures") {
        line("FAILED", fill(failure, "<shard>: <error>; <remedy>"));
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
