//! Formats the report (the results) of a publish benchmark as text.

use std::fmt::{Display, Write};

use super::Row;
use super::model::RunReport;
use crate::meter::{LatencySummary, Spread};
use crate::units::{count, micros};

/// With more shards than this, the text gives only the lowest and highest per-shard record count.
const LISTED_SHARDS: usize = 16;

impl RunReport {
    /// Formats the report as text.
    pub(crate) fn render(&self) -> String {
        let mut out = String::new();
        // Writing to a string does not fail.
        let _ = write_report(&mut out, self);
        out + &self
            .caveats
            .render(&self.optional_measurements(), &self.cluster)
    }

    fn optional_measurements(&self) -> String {
        let mut out = String::new();
        if let Some(sustained) = &self.sustained {
            out += &format!("{sustained}\n");
        }
        out.extend(self.forwarded_share.map(forwarded));
        if let Some(bottleneck) = &self.bottleneck {
            out += &format!("{bottleneck}\n");
        }
        out.extend(self.tuning.as_ref().map(ToString::to_string));
        if let Some(advice) = self.advice {
            out += &format!("advice        {advice}\n");
        }
        if let Some(replay) = self.replay {
            out += &format!("replay        {replay}\n");
        }
        if let Some(tail) = self.tail {
            out += &format!("p99           {tail}\n");
        }
        if let Some(bytes) = self.packet_bytes {
            out += &format!("client        packets of {bytes} bytes to the brokers\n");
        }
        out
    }
}

/// A load in a few words, such as "single records of 100 B, 8 clients with 64 in flight".
pub(crate) fn load_shape(
    payload_bytes: impl Display,
    batch: impl Into<u64>,
    connections: impl Into<u64>,
    in_flight: impl Display,
) -> String {
    let records = match batch.into() {
        1 => format!("single records of {payload_bytes} B"),
        batch => format!("batches of {batch} x {payload_bytes} B"),
    };
    let clients = several(connections, "client");
    format!("{records}, {clients} with {in_flight} in flight")
}

pub(crate) fn several(count: impl Into<u64>, noun: &str) -> String {
    match count.into() {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

fn write_report(out: &mut String, report: &RunReport) -> std::fmt::Result {
    let (w, r) = (&report.workload, &report.result);
    let loop_kind = match w.rate {
        Some(rate) => format!("{} records/s are offered (open loop)", count(rate)),
        None => "each answer frees the next publish (closed loop)".into(),
    };
    writeln!(
        out,
        "{}: {}, {}\n{loop_kind}; {} of {} s",
        w.mode,
        load_shape(w.payload_bytes, w.batch, w.connections, w.in_flight),
        several(w.shards, "shard"),
        several(w.rounds, "round"),
        (w.duration_s * 1e3).round() / 1e3
    )?;
    if w.replicas > 0 {
        writeln!(out, "replicas {}, ack {}", w.replicas, w.ack)?;
    }
    writeln!(out)?;
    writeln!(
        out,
        "throughput    {} records/s   {:.1} MB/s   (rounds {} to {} records/s)",
        count(r.records_per_s),
        r.mb_per_s,
        count(r.records_per_s_spread.min),
        count(r.records_per_s_spread.max),
    )?;
    if let Some(offered) = r.offered_per_s {
        writeln!(out, "offered       {} records/s", count(offered))?;
        if r.unsent > 0 {
            writeln!(
                out,
                "not sent      {} records fell due and were still waiting at the end",
                count(r.unsent as f64)
            )?;
        }
        if !r.schedule_kept {
            writeln!(
                out,
                "SCHEDULE      this tool sent {} of its batches over 1 ms late by itself (at most {}); \
                 latencies include that",
                r.self_late,
                micros(r.self_late_max_us)
            )?;
        }
    }
    writeln!(out, "latency       {}", percentiles(&r.latency_us))?;
    writeln!(
        out,
        "outcomes      {} records acknowledged, {} failed, {} unknown, {} sent again after a refusal",
        count(r.records as f64),
        r.failed,
        r.unknown,
        r.retried
    )?;
    for (reason, times) in &r.reasons {
        writeln!(out, "              {times} x {reason}")?;
    }
    if r.per_shard.len() > LISTED_SHARDS {
        let Spread { min, max, .. } = Spread::of(r.per_shard.iter().map(|&n| n as f64));
        writeln!(out, "per shard     {} to {}", count(min), count(max))?;
    } else if r.per_shard.len() > 1 {
        let list: Vec<String> = r.per_shard.iter().map(u64::to_string).collect();
        writeln!(out, "per shard     {}", list.join(" "))?;
    }
    write_brokers(out, report)?;
    write_limits(out, report)?;
    write_verify(out, report)
}

fn write_brokers(out: &mut String, report: &RunReport) -> std::fmt::Result {
    if report.brokers.is_empty() {
        return Ok(());
    }
    writeln!(out)?;
    for (index, b) in report.brokers.iter().enumerate() {
        let row = Row::default()
            .name("broker", 10, &b.node_id)
            .name("role", 8, &b.role)
            .number("CPU s", 8, 2, b.cpu_s)
            .number("us/record", 11, 3, b.cpu_s_per_million_records)
            .number("s/GB", 9, 3, b.cpu_s_per_gb)
            .number("RSS MiB", 9, 1, b.max_rss_bytes as f64 / f64::from(1 << 20))
            .cell("commits", 10, b.fsyncs)
            .number("MB to log", 10, 1, b.appended_bytes as f64 / 1e6)
            .number("records/commit", 14, 1, b.commit_group_records_mean);
        writeln!(out, "{}", row.render(index == 0))?;
    }
    writeln!(
        out,
        "{:<10} {:<8} {:>8.2}",
        "client", "load", report.result.client_cpu_s
    )
}

fn write_limits(out: &mut String, report: &RunReport) -> std::fmt::Result {
    let l = &report.limits;
    if l.bound_mb_per_s.is_none() && l.relay_mb_per_s.is_none() {
        return Ok(());
    }
    writeln!(out)?;
    if let Some(relay) = &l.relay_mb_per_s {
        writeln!(
            out,
            "relay probe   {:.1} MB/s ({:.1} to {:.1}) for the same load through a bare QUIC relay that writes to the same disk",
            relay.median, relay.min, relay.max
        )?;
    }
    if let Some(latency) = &l.relay_latency_us {
        writeln!(out, "              {}", percentiles(latency))?;
    }
    // At a fixed rate both serve what is offered, and only their latencies differ.
    let is_closed_loop = report.workload.rate.is_none();
    if let (Some(ratio), Some(spread), true) = (l.ratio, &l.ratio_spread, is_closed_loop) {
        writeln!(
            out,
            "ratio         {ratio:.2} of the relay probe ({:.2} to {:.2})",
            spread.min, spread.max
        )?;
    }
    if let (Some(disk), Some(bytes)) = (l.disk_append_mb_per_s, l.disk_write_bytes) {
        writeln!(
            out,
            "disk          {disk:.0} MB/s in durable writes of {} KiB",
            bytes / 1024
        )?;
    }
    if let Some(cpu) = l.quic_cpu_s_per_gb {
        writeln!(
            out,
            "QUIC          {cpu:.2} CPU s/GB for both ends of one bare hop"
        )?;
    }
    if let (Some(bound), Some(ratio), true) = (l.bound_mb_per_s, l.bound_ratio, is_closed_loop) {
        writeln!(
            out,
            "bound         {bound:.0} MB/s, the most that this disk and the CPU time of QUIC allow; the run reached {ratio:.2} of it"
        )?;
    }
    if let Some(one) = &l.one_outstanding {
        writeln!(
            out,
            "one alone     p50 {}, {} of {} parked echoes of {} and one durable write of {}",
            micros(one.p50_us.median),
            one.ratio.text(2),
            one.hops,
            micros(one.echo_p50_us.median),
            micros(one.write_p50_us.median),
        )?;
    }
    Ok(())
}

fn write_verify(out: &mut String, report: &RunReport) -> std::fmt::Result {
    let v = &report.verify;
    writeln!(out)?;
    writeln!(out, "verification  {}", v.summary())?;
    if v.checked > report.result.records {
        writeln!(
            out,
            "              these include records outside the measured time, such as the warm-up's"
        )?;
    }
    if let Some(copies) = &report.copies {
        writeln!(
            out,
            "              {} copies compared with their leader's log, {} records: {} unequal",
            copies.copies, copies.records, copies.unequal
        )?;
        for finding in &copies.findings {
            writeln!(out, "              {finding}")?;
        }
    }
    if v.refused_present + v.misplaced > 0 {
        writeln!(
            out,
            "              {} refused and present, {} shards with a wrong offset answered",
            v.refused_present, v.misplaced
        )?;
    }
    if v.foreign > 0 {
        writeln!(
            out,
            "              {} of other clients were passed over",
            v.foreign
        )?;
    }
    if v.unknown_present > 0 {
        writeln!(
            out,
            "              {} of unknown outcome are there",
            v.unknown_present
        )?;
    }
    for finding in &v.findings {
        writeln!(out, "              {finding}")?;
    }
    Ok(())
}

/// Formats the percentiles on one line, as `p50 1.20 ms p90 ...`.
pub(crate) fn percentiles(l: &LatencySummary) -> String {
    format!(
        "p50 {}  p90 {}  p99 {}  p99.9 {}  p99.99 {}  max {}",
        micros(l.p50),
        micros(l.p90),
        micros(l.p99),
        micros(l.p999),
        micros(l.p9999),
        micros(l.max)
    )
}

fn forwarded(share: f64) -> String {
    format!("forwarded     {:.1} % of the publishes\n", 100.0 * share)
}

pub(crate) fn checked(records: u64, is_clean: bool) -> String {
    let verdict = if is_clean { "all" } else { "NOT" };
    format!("{records} records checked, {verdict} as acknowledged")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_appear_in_the_text() {
        let mut report = RunReport::default();
        report.workload.rate = Some(1000.0);
        report.result.offered_per_s = Some(1000.0);
        report.result.unsent = 5;
        report.result.self_late = 3;
        report.verify.missing = 2;
        let text = report.render();
        for part in ["5 records fell due", "SCHEDULE", "2 missing"] {
            assert!(text.contains(part), "{part:?} not in {text}");
        }
    }
}
