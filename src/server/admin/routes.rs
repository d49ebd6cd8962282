//! What each path of the admin port answers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use felix_uring_catalog::RouteTable;
use felix_uring_engine::shared::backlog::BacklogQuestion;
use felix_uring_machines::backup::CatalogDigests;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::NodeId;
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use serde_json::json;

use super::{CatchUpVerdict, Readiness, SharedState, health, metrics};

const CORES_ASKED: &str = "the cores have been asked; ask again in a second\n";
const VERDICT_POLL: Duration = Duration::from_millis(50);
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Health checks are cheap, and must never wait behind a report.
pub(super) fn is_health_check(path: &str) -> bool {
    matches!(path, "/live" | "/ready")
}

pub(super) fn answer(path: &str, state: &SharedState) -> Response<String> {
    if let Some(shard) = path.strip_prefix("/shards/").and_then(Name::parse_shard) {
        return match state.inquiries().ask(shard) {
            Some(log) => ok(&json!({ "node_id": state.info().node_id, "log": log })),
            None => pending("the shard's core has been asked; ask again within a second\n"),
        };
    }
    if let Some(question) = BacklogQuestion::of_path(path) {
        let shards = state
            .backlog()
            .ask(question, state.info().cores, Instant::now());
        return match shards {
            Some(shards) => ok(&json!({ "node_id": state.info().node_id, "shards": shards })),
            None => pending(CORES_ASKED),
        };
    }
    match path {
        "/live" => live(state),
        "/ready" => ready(state),
        "/status" => ok(&json!(health::status(state))),
        "/sizes" => sizes(state),
        "/digests" => digests(state),
        "/shards" => shards(state),
        "/usage" => usage(state),
        "/replication/halted" => ok(&json!(state.halted_replicas())),
        "/lag" => match state.lag().ask(state.info().cores, Instant::now()) {
            Some(parts) => ok(&super::lag::merge(&state.info().node_id, &parts)),
            None => pending(CORES_ASKED),
        },
        "/catalog" => match state.catalog_copy() {
            Some(copy) => ok(&copy),
            None => text(
                StatusCode::NOT_FOUND,
                "this broker has no catalog from etcd\n",
            ),
        },
        "/metrics" => response(StatusCode::OK, PROMETHEUS_TEXT, metrics::text(state)),
        _ => text(
            StatusCode::NOT_FOUND,
            "not found; there is /live, /ready, /caught-up, /status, /lag, /shards, /sizes, /usage, \
             /digests, /catalog, /replication/halted and /metrics\n",
        ),
    }
}

fn sizes(state: &SharedState) -> Response<String> {
    let Some(parts) = state.sizes().ask(state.info().cores, Instant::now()) else {
        return pending(CORES_ASKED);
    };
    let shards = parts.iter().flat_map(|part| part.iter());
    let shards: serde_json::Map<_, _> = shards
        .map(|(id, bytes)| (id.to_string(), json!(bytes)))
        .collect();
    let (node_id, headroom_bytes) = (&state.info().node_id, state.headroom_bytes());
    ok(&json!({
        "node_id": node_id, "headroom_bytes": headroom_bytes, "shards": shards,
        "cores": cores_of_led_shards(state).unwrap_or_default(),
    }))
}

/// `None` while the broker starts.
pub(super) fn route_table(state: &SharedState) -> Option<RouteTable> {
    let me = NodeId::new(&state.info().node_id).ok()?;
    let cores = state.info().cores as u16;
    Some(state.routing.routes(&state.routing.catalog()?, &me, cores))
}

/// Read from the route table, which also has the shards that have stored nothing yet.
fn cores_of_led_shards(state: &SharedState) -> Option<BTreeMap<String, u16>> {
    let table = route_table(state)?;
    let mut found = BTreeMap::new();
    for core in 0..state.info().cores as u16 {
        let led = table.shards_on(core).filter(|route| route.is_local);
        found.extend(led.map(|route| (route.shard_id.to_string(), core)));
    }
    Some(found)
}

fn digests(state: &SharedState) -> Response<String> {
    let Some(catalog) = state.routing.catalog() else {
        return pending("the broker is starting; ask again in a second\n");
    };
    ok(&json!({ "node_id": state.info().node_id, "digests": CatalogDigests::of(&catalog) }))
}

fn shards(state: &SharedState) -> Response<String> {
    let Some(parts) = state.logs().ask(state.info().cores, Instant::now()) else {
        return pending(CORES_ASKED);
    };
    let logs = serde_json::Map::from_iter(parts.iter().flat_map(|part| part.iter().cloned()));
    ok(&json!({ "node_id": state.info().node_id, "logs": logs }))
}

fn usage(state: &SharedState) -> Response<String> {
    let info = state.info();
    match state.usage.ask(&info.node_id, info.cores, Instant::now()) {
        Some(usage) => ok(&usage),
        None => pending("the cores are taking a sample; ask again in two seconds\n"),
    }
}

fn live(state: &SharedState) -> Response<String> {
    let silent = state.silent_cores(Instant::now());
    if silent.is_empty() {
        return text(StatusCode::OK, "live\n");
    }
    let lines: Vec<String> = silent
        .iter()
        .map(|(core, silence)| {
            format!("core {core} has not reported for {} s\n", silence.as_secs())
        })
        .collect();
    text(StatusCode::SERVICE_UNAVAILABLE, lines.concat())
}

fn ready(state: &SharedState) -> Response<String> {
    let not_ready = |reasons| {
        let body = json!({ "ready": false, "reasons": reasons });
        json(StatusCode::SERVICE_UNAVAILABLE, &body)
    };
    match state.readiness() {
        Readiness::Ready => {
            ok(&json!({ "ready": true, "reasons": [], "log_failures": state.log_failures() }))
        }
        Readiness::NotReady(reasons) => not_ready(json!(reasons)),
        Readiness::Draining => not_ready(json!(["draining"])),
    }
}

/// A probe takes 202 for a pass, so the first requests are held until the cores have compared their logs.
pub(super) async fn caught_up(state: &SharedState) -> Response<String> {
    let mut verdict = CatchUpVerdict::of(state, Instant::now());
    while verdict.is_early && !verdict.reasons.is_empty() {
        tokio::time::sleep(VERDICT_POLL).await;
        verdict = CatchUpVerdict::of(state, Instant::now());
    }
    let has_passed = verdict.reasons.is_empty();
    let status = if has_passed {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let body =
        json!({ "caught_up": has_passed, "reasons": verdict.reasons, "skipped": verdict.skipped });
    json(status, &body)
}

pub(super) fn method_not_allowed() -> Response<String> {
    let mut answer = text(
        StatusCode::METHOD_NOT_ALLOWED,
        "only GET and HEAD are served here\n",
    );
    let allowed = HeaderValue::from_static("GET, HEAD");
    answer.headers_mut().insert(ALLOW, allowed);
    answer
}

fn pending(why: &str) -> Response<String> {
    text(StatusCode::ACCEPTED, why)
}

fn text(status: StatusCode, body: impl Into<String>) -> Response<String> {
    response(status, "text/plain; charset=utf-8", body.into())
}

fn ok(value: &serde_json::Value) -> Response<String> {
    json(StatusCode::OK, value)
}

fn json(status: StatusCode, value: &serde_json::Value) -> Response<String> {
    response(status, "application/json", format!("{value}\n"))
}

fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
