//! The gateway's metrics in the text format of Prometheus. They name no tenant, since `/metrics` needs no token.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;

use crate::Gateway;

#[derive(Default)]
pub(crate) struct Metrics {
    /// By the name of the route and the status.
    requests: RefCell<BTreeMap<(&'static str, u16), Totals>>,
}

#[derive(Default)]
struct Totals {
    count: u64,
    time: Duration,
}

impl Metrics {
    pub(crate) fn count(&self, route: &'static str, status: StatusCode, took: Duration) {
        let mut requests = self.requests.borrow_mut();
        let totals = requests.entry((route, status.as_u16())).or_default();
        totals.count += 1;
        totals.time += took;
    }
}

fn heading(name: &str, kind: &str, help: &str) -> String {
    format!("# HELP felix_gateway_{name} {help}\n# TYPE felix_gateway_{name} {kind}\n")
}

pub(crate) fn render(gateway: &Gateway) -> String {
    let mut counts = heading("requests_total", "counter", "Requests that were answered.");
    let mut times = heading(
        "request_seconds_total",
        "counter",
        "The time until they were answered.",
    );
    for ((route, status), totals) in gateway.metrics.requests.borrow().iter() {
        let labels = format!(r#"{{operation="{route}",status="{status}"}}"#);
        counts += &format!("felix_gateway_requests_total{labels} {}\n", totals.count);
        times += &format!(
            "felix_gateway_request_seconds_total{labels} {}\n",
            totals.time.as_secs_f64()
        );
    }
    let Gateway {
        usage, sessions, ..
    } = gateway;
    let mut text = counts + &times;
    for (name, value, help) in [
        (
            "connections",
            usage.connections.used(),
            "Open connections of callers.",
        ),
        (
            "polls",
            usage.polls.used(),
            "Polls that are not answered yet.",
        ),
        (
            "watched_shards",
            usage.watched_shards.used(),
            "Shards in which polls wait for work.",
        ),
        (
            "event_streams",
            usage.event_streams.used(),
            "Open event streams.",
        ),
        (
            "buffered_bytes",
            usage.buffered_bytes.used(),
            "Bytes of request and answer bodies in memory.",
        ),
        (
            "sessions",
            sessions.len(),
            "Pairs of a token and a stream, group or cache.",
        ),
        (
            "broker_connections",
            sessions.links(),
            "QUIC connections that the sessions share.",
        ),
    ] {
        text += &heading(name, "gauge", help);
        text += &format!("felix_gateway_{name} {value}\n");
    }
    text
}
