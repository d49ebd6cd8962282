//! Measures the memory and CPU of idle connections and subscriptions, then checks that they still deliver.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::args::SubscribeArgs;
use super::check::FanoutVerify;
use super::spec::FanSpec;
use super::{Broker, round};
use crate::cluster::stop_cleanly;
use crate::cpu::CpuPlan;
use crate::report::{Host, describe_host};

/// The name and version of the report's format.
const SCHEMA: &str = "felix-bench-idle/1";

/// The results of a run with `--idle-connections`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct IdleReport {
    pub schema: String,
    pub connections: u64,
    /// Authenticated QUIC streams of each connection.
    pub streams: u64,
    pub subscriptions: u64,
    /// Resident bytes of the broker before the first connection.
    pub rss_start_bytes: u64,
    /// Resident bytes once all connections and their streams are open.
    pub rss_connected_bytes: u64,
    /// Resident bytes once all subscriptions exist.
    pub rss_subscribed_bytes: u64,
    /// Resident bytes after the idle period.
    pub rss_quiet_bytes: u64,
    pub bytes_per_connection: f64,
    pub bytes_per_subscription: f64,
    pub connections_per_s: f64,
    pub subscriptions_per_s: f64,
    pub quiet_s: f64,
    /// Share of one core the broker took in the idle period; clients ping every 2 s.
    pub quiet_cpu_share: f64,
    /// Seconds from publishing one final batch until the last subscriber had it.
    pub last_delivery_s: f64,
    pub verify: FanoutVerify,
    pub host: Host,
}

/// Starts a broker, opens idle connections and subscriptions, and measures the broker's memory and CPU.
pub(super) fn measure(
    args: &SubscribeArgs,
    connections: u32,
    subscriptions: u32,
    plan: &CpuPlan,
    dir: &Path,
) -> Result<IdleReport> {
    // Allow one extra connection, for the publisher.
    let most_connections = format!("--max-connections={}", connections.saturating_add(1));
    let most_subscriptions = format!("--max-subscriptions={subscriptions}");
    let flags = [most_connections.as_str(), most_subscriptions.as_str()];
    let mut broker = Broker::start(args, plan, dir, &flags)?;
    let spec = FanSpec {
        connections: connections as usize,
        streams: args.idle_streams as usize,
        subscribers: subscriptions as usize,
        batch: 1,
        in_flight: 1,
        quiet: args.quiet,
        warmup: Duration::ZERO,
        duration: Duration::ZERO,
        ..broker.spec.clone()
    };
    let measured = round(&spec)?;
    stop_cleanly(&mut broker.cluster)?;
    let idle = measured.idle;
    let each = |from: u64, to: u64, count: u32| to.saturating_sub(from) as f64 / f64::from(count);
    Ok(IdleReport {
        schema: SCHEMA.into(),
        connections: u64::from(connections),
        streams: u64::from(args.idle_streams),
        subscriptions: u64::from(subscriptions),
        bytes_per_connection: each(idle.rss_start_bytes, idle.rss_connected_bytes, connections),
        bytes_per_subscription: each(
            idle.rss_connected_bytes,
            idle.rss_subscribed_bytes,
            subscriptions,
        ),
        quiet_s: args.quiet.as_secs_f64(),
        verify: measured.verify,
        host: describe_host(dir, plan),
        ..idle
    })
}

impl IdleReport {
    /// Formats the report as text.
    pub(crate) fn render(&self) -> String {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let mut out = format!(
            "idle     {} connections of {} streams: {:.1} KiB each ({:.0} MiB from {:.0}), {:.0} made a second\n",
            self.connections,
            self.streams,
            self.bytes_per_connection / 1024.0,
            mib(self.rss_connected_bytes),
            mib(self.rss_start_bytes),
            self.connections_per_s,
        );
        out += &format!(
            "         {} subscriptions: {:.2} KiB each ({:.0} MiB), {:.0} made a second\n",
            self.subscriptions,
            self.bytes_per_subscription / 1024.0,
            mib(self.rss_subscribed_bytes),
            self.subscriptions_per_s,
        );
        out += &format!(
            "quiet    {:.1} s: {:.1} % of a core, {:.0} MiB at its end\n",
            self.quiet_s,
            self.quiet_cpu_share * 100.0,
            mib(self.rss_quiet_bytes),
        );
        let v = &self.verify;
        out += &format!(
            "checked  one record to every subscription: {} deliveries in {:.2} s: {} missing, {} duplicated, {} corrupt, {} misplaced\n",
            v.checked, self.last_delivery_s, v.missing, v.duplicated, v.corrupt, v.misplaced
        );
        out
    }
}
