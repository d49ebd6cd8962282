//! Who uses what: the metrics by tenant, and `/usage` by tenant and by stream.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use felix_uring_catalog::Quotas;
use felix_uring_machines::MonoTime;
use felix_uring_machines::quota::{Direction, Ledger, Totals, Use};
use felix_uring_protocol::ids::{ShardId, TenantId};
use felix_uring_protocol::prometheus::{Labels, MetricType, Scrape};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use super::lag::Inquiry;

/// Streams and caches in one answer; the busiest come first.
const MAX_ROWS: usize = 20_000;

/// Each core takes these locks about once a second.
#[derive(Debug, Default)]
pub struct Usage {
    ledger: Mutex<Ledger>,
    samples: Mutex<Inquiry<Sample>>,
}

/// One core's traffic by stream or cache between two rounds of housekeeping.
#[derive(Debug, Default)]
pub struct Sample {
    began: MonoTime,
    seconds: f64,
    /// By the id of the first shard.
    rows: BTreeMap<ShardId, Row>,
}

#[derive(Debug, Default)]
struct Row {
    bytes: [u64; 2],
    stored_bytes: u64,
    connections: BTreeSet<u64>,
}

impl Sample {
    pub(crate) fn begin(now: MonoTime) -> Self {
        Self {
            began: now,
            ..Self::default()
        }
    }

    #[cold]
    pub(crate) fn add(
        &mut self,
        shard: &ShardId,
        connection: u64,
        direction: Direction,
        bytes: u64,
    ) {
        let row = self.row(shard);
        row.bytes[direction as usize] += bytes;
        row.connections.insert(connection);
    }

    pub(crate) fn add_stored(&mut self, shard: &ShardId, bytes: u64) {
        if bytes > 0 {
            self.row(shard).stored_bytes += bytes;
        }
    }

    pub(crate) fn end(&mut self, now: MonoTime) {
        self.seconds = now.since(self.began).as_secs_f64();
    }

    fn row(&mut self, shard: &ShardId) -> &mut Row {
        let first = ShardId {
            shard: 0,
            ..shard.clone()
        };
        self.rows.entry(first).or_default()
    }
}

type Reading = fn(&Use, &Totals, &Quotas) -> Option<u64>;

/// A name and its value.
type Label = (&'static str, &'static str);

/// Name after `felix_tenant_`, help, and each series with its second label.
type Family = (
    &'static str,
    &'static str,
    &'static [(Option<Label>, Reading)],
);

const FAMILIES: [Family; 7] = [
    (
        "received_bytes_total",
        "Bytes of frames read from a tenant's clients.",
        &[(None, |_, it, _| Some(it.bytes[0]))],
    ),
    (
        "sent_bytes_total",
        "Bytes of frames written to a tenant's clients.",
        &[(None, |_, it, _| Some(it.bytes[1]))],
    ),
    (
        "connections",
        "Client connections of a tenant.",
        &[(None, |it, _, _| Some(it.connections))],
    ),
    (
        "stored_bytes",
        "Bytes in the shards of a tenant that this broker leads.",
        &[(None, |it, _, _| Some(it.stored_bytes))],
    ),
    (
        "throttled_total",
        "Times that a request or a subscription waited for a tenant's rate.",
        &[
            (Some(("direction", "in")), |_, it, _| Some(it.throttled[0])),
            (Some(("direction", "out")), |_, it, _| Some(it.throttled[1])),
        ],
    ),
    (
        "refused_total",
        "Writes and streams refused for a tenant's quota.",
        &[
            (Some(("quota", "stored_bytes")), |_, it, _| {
                Some(it.writes_refused)
            }),
            (Some(("quota", "connections")), |_, it, _| {
                Some(it.connections_refused)
            }),
        ],
    ),
    (
        "quota",
        "A tenant's quotas for the whole cluster.",
        &[
            (Some(("quota", "in_bytes_per_s")), |_, _, it| {
                it.in_bytes_per_s
            }),
            (Some(("quota", "out_bytes_per_s")), |_, _, it| {
                it.out_bytes_per_s
            }),
            (Some(("quota", "stored_bytes")), |_, _, it| it.stored_bytes),
            (Some(("quota", "connections")), |_, _, it| it.connections),
        ],
    ),
];

impl Usage {
    pub(crate) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock()
    }

    pub(crate) fn samples(&self) -> MutexGuard<'_, Inquiry<Sample>> {
        self.samples.lock()
    }

    pub fn write_metrics(&self, scrape: &mut Scrape) {
        let rows = self.ledger().labelled();
        for (name, help, series) in FAMILIES {
            let kind = if name.ends_with("_total") {
                MetricType::Counter
            } else {
                MetricType::Gauge
            };
            let name = format!("felix_tenant_{name}");
            let mut metric = scrape.metric(&name, kind, help);
            for (tenant, used, totals, quotas) in &rows {
                let tenant = label(tenant.as_ref());
                for (second_label, reading) in series {
                    let Some(value) = reading(used, totals, quotas) else {
                        continue;
                    };
                    let mut labels = Labels::of("tenant", &tenant);
                    if let Some((name, value)) = second_label {
                        labels = labels.and(name, value);
                    }
                    metric.sample(&labels, value);
                }
            }
        }
    }

    /// The object `/usage` answers with. `None` until each of the `cores` has taken its sample.
    pub fn ask(&self, node_id: &str, cores: usize, now: Instant) -> Option<Value> {
        let samples = self.samples().ask(cores, now)?;
        let mut sums = BTreeMap::<_, ([f64; 2], u64, usize)>::new();
        for sample in &samples {
            for (first, row) in &sample.rows {
                let (rates, stored_bytes, connections) = sums.entry(first).or_default();
                for (rate, bytes) in rates.iter_mut().zip(row.bytes) {
                    *rate += bytes as f64 / sample.seconds;
                }
                *stored_bytes += row.stored_bytes;
                *connections += row.connections.len();
            }
        }
        let mut streams = Vec::from_iter(sums);
        streams.sort_by_key(|(_, (rates, stored, _))| {
            Reverse(((rates[0] + rates[1]) as u64, *stored))
        });
        let total = streams.len();
        let streams = streams.into_iter().take(MAX_ROWS);
        let streams = streams.map(|(first, (rates, stored_bytes, connections))| {
            let shard = first.to_string();
            json!({
                "name": shard.strip_suffix("/0"), "in_bytes_per_s": rates[0] as u64, "out_bytes_per_s": rates[1] as u64,
                "stored_bytes": stored_bytes, "connections": connections,
            })
        });
        let tenants = self.ledger().tenants();
        let tenants = tenants.into_iter().map(|(tenant, used, totals)| {
            json!({
                "tenant": tenant.as_str(), "received_bytes": totals.bytes[0], "sent_bytes": totals.bytes[1],
                "stored_bytes": used.stored_bytes, "connections": used.connections,
            })
        });
        Some(json!({
            "node_id": node_id,
            "tenants": tenants.collect::<Value>(),
            "streams": streams.collect::<Value>(),
            "totals": { "streams": total },
        }))
    }
}

/// The tenant's name, percent-encoded as in commands, so that it cannot collide with `(others)`.
fn label(tenant: Option<&TenantId>) -> String {
    let escaped = |it: &TenantId| {
        percent_encoding::utf8_percent_encode(it.as_str(), felix_uring_protocol::ids::ESCAPED)
            .to_string()
    };
    tenant.map_or_else(|| "(others)".to_owned(), escaped)
}
