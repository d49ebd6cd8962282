//! `/metrics`: the figures that only the admin port knows, followed by those of the engine.

use felix_uring_catalog::etcd::health::CAUSES;
use felix_uring_engine::shared::write_group_metrics;
use felix_uring_protocol::prometheus::{Labels, MetricType, Scrape};

use super::{ProcessUsage, Readiness, SharedState, health};

pub(super) fn text(state: &SharedState) -> String {
    let mut scrape = Scrape::default();
    write_program(state, &mut scrape);
    write_problems(state, &mut scrape);
    write_key_sources(state, &mut scrape);
    write_expiry(state, &mut scrape);
    write_stalls(state, &mut scrape);
    ProcessUsage::read().write_metrics(&mut scrape);
    state.metrics().write_metrics(&mut scrape);
    state.usage.write_metrics(&mut scrape);
    write_group_metrics(state, &mut scrape);
    scrape.into_text()
}

fn write_program(state: &SharedState, scrape: &mut Scrape) {
    let info = state.info();
    let labels = Labels::of("node_id", &info.node_id).and("version", &info.version);
    let mut build = scrape.metric(
        "felix_build_info",
        MetricType::Gauge,
        "The running program.",
    );
    build.sample(&labels, 1);
    let ready = u8::from(state.readiness() == Readiness::Ready);
    scrape.gauge("felix_ready", "1 while the broker takes work.", ready);
}

fn write_problems(state: &SharedState, scrape: &mut Scrape) {
    let own = health::own_problems(&health::own_status(state)).len();
    let cluster = state.attention().unwrap_or_default();
    scrape.gauge(
        "felix_problems",
        "What `status --check` finds here; 0 when it passes.",
        own + cluster.len(),
    );
    let mut problems = scrape.metric(
        "felix_cluster_problems",
        MetricType::Gauge,
        "What needs attention by the catalog on etcd.",
    );
    for cause in CAUSES {
        let count = cluster.iter().filter(|it| it.cause == cause).count();
        problems.sample(&Labels::of("cause", cause), count);
    }
}

fn write_key_sources(state: &SharedState, scrape: &mut Scrape) {
    let troubles = health::key_troubles(state);
    let ageing = troubles.iter().filter(|source| source.serves_s > 0).count();
    scrape.gauge(
        "felix_key_sources_without_keys",
        "Issuers and key URLs of which this broker has no usable key.",
        troubles.len() - ageing,
    );
    scrape.gauge(
        "felix_key_sources_ageing",
        "Issuers and key URLs whose keys are over an hour old and cannot be renewed.",
        ageing,
    );
}

fn write_expiry(state: &SharedState, scrape: &mut Scrape) {
    let mut expiry = scrape.metric(
        "felix_tls_certificate_expiry_seconds",
        MetricType::Gauge,
        "Seconds until the certificate expires.",
    );
    for (used_for, left_s) in state.certificate_expiry() {
        expiry.sample(&Labels::of("use", used_for), left_s);
    }
}

fn write_stalls(state: &SharedState, scrape: &mut Scrape) {
    let stalled = state.paces().iter().filter(|it| it.is_stalled()).count();
    scrape.gauge(
        "felix_storage_stalled_cores",
        "Cores whose disk is stalled.",
        stalled,
    );
    let mut ages = scrape.metric(
        "felix_storage_oldest_write_seconds",
        MetricType::Gauge,
        "Age of the oldest unfinished write to the core's disk.",
    );
    for (core, pace) in state.paces().iter().enumerate() {
        ages.sample(&Labels::of("core", core), pace.oldest_write().as_secs_f64());
    }
}
