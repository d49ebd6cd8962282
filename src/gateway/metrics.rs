//! The gateway's metrics in the text format of Prometheus. They name no tenant, since `/metrics` needs no token.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_protocol::prometheus::{Labels, MetricType, Scrape};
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

    fn write(&self, scrape: &mut Scrape) {
        let requests = self.requests.borrow();
        let labels =
            |(route, status): &(&str, u16)| Labels::of("operation", route).and("status", status);
        let mut counts = scrape.metric(
            "felix_gateway_requests_total",
            MetricType::Counter,
            "Requests that were answered.",
        );
        for (key, totals) in requests.iter() {
            counts.sample(&labels(key), totals.count);
        }
        let mut times = scrape.metric(
            "felix_gateway_request_seconds_total",
            MetricType::Counter,
            "The time until they were answered.",
        );
        for (key, totals) in requests.iter() {
            times.sample(&labels(key), totals.time.as_secs_f64());
        }
    }
}

pub(crate) fn render(gateway: &Gateway) -> String {
    let Gateway {
        usage, sessions, ..
    } = gateway;
    let mut scrape = Scrape::default();
    gateway.metrics.write(&mut scrape);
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
        scrape.gauge(&format!("felix_gateway_{name}"), help, value);
    }
    scrape.into_text()
}
