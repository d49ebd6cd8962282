//! The `quic` command: measures throughput, round trips and handshakes on our QUIC driver and on tokio with quinn.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde::{Deserialize, Serialize};

use crate::cpu::usable_cpus;
use crate::meter::Spread;
use crate::place::WorkDir;
use crate::report::{Row, write_json};
use crate::run_args::BROKER_SPIN_US;
use crate::transport::{ProbeReport, ServerProcess, Shape, Side, measure};

/// Flags of `quic`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # Our driver and tokio+quinn, in turns, three rounds\n  \
    felix-bench quic\n\n  \
    # With the figures in a file\n  \
    felix-bench quic --rounds 5 --duration 3s --json quic.json\n\n\
    A ratio compares our driver with the other in the same round; the median over the rounds is\n\
    given with its smallest and largest. CPU is that of both ends.")]
pub(crate) struct QuicArgs {
    /// Length of each measurement
    #[arg(long, default_value = "2s", value_parser = crate::units::parse_duration)]
    pub duration: Duration,
    /// How often each measurement is made on each driver
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Microseconds that our driver polls for input before it sleeps
    #[arg(long, default_value_t = BROKER_SPIN_US)]
    pub spin_us: u64,
    /// Write the figures to a file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// One metric, measured on both drivers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Figure {
    /// The metric's name and unit.
    pub name: String,
    /// Whether more is better.
    pub more_is_better: bool,
    /// The value for our driver.
    pub felix: Spread,
    /// The value for tokio with quinn.
    pub tokio: Spread,
    /// `felix / tokio`, per round.
    pub ratio: Spread,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct QuicReport {
    /// The name and version of the report's format.
    pub schema: String,
    /// One entry for each metric.
    pub figures: Vec<Figure>,
    /// How many times each metric was measured on each driver.
    pub rounds: u32,
}

const fn echo(bytes: usize) -> Shape {
    Shape::Echo {
        bytes,
        outstanding: 1,
    }
}

const SHAPES: [(&str, Shape); 4] = [
    ("bulk", Shape::Bulk),
    ("echo 64 B x 1", echo(64)),
    ("echo 16 KiB x 1", echo(16 * 1024)),
    ("handshake", Shape::Handshakes),
];

/// Runs the measurements and prints them.
pub(crate) fn run_quic(args: &QuicArgs, out: &mut dyn Write) -> Result<()> {
    let dir = WorkDir::anywhere()?;
    let cpus = usable_cpus();
    let client_cpu = cpus.first().copied().unwrap_or(0);
    let server_cpu = cpus.last().copied().unwrap_or(0);
    let sides = [Side::Felix, Side::Tokio];
    let start = |side| ServerProcess::start(dir.path(), side, server_cpu, args.spin_us);
    let mut servers = [start(sides[0])?, start(sides[1])?];
    // For each driver and round, the same metrics in the same order.
    let mut rounds = sides.map(|_| vec![Vec::new(); args.rounds as usize]);
    for round in 0..args.rounds as usize {
        for (name, shape) in SHAPES {
            // Alternate which driver goes first.
            for which in [round % 2, 1 - round % 2] {
                let (side, server) = (sides[which], &mut servers[which]);
                server.discard_reports()?;
                let report = measure(side, server, client_cpu, args.spin_us, shape, args.duration)?;
                rounds[which][round].extend(samples(name, shape, &report, server)?);
            }
        }
    }
    let metrics = rounds[0].first().map_or(0, Vec::len);
    let report = QuicReport {
        schema: "felix-bench-quic/1".into(),
        figures: (0..metrics).map(|metric| figure(&rounds, metric)).collect(),
        rounds: args.rounds,
    };
    print(&report, out)?;
    if let Some(path) = &args.json {
        write_json(path, &report)?;
    }
    Ok(())
}

#[derive(Clone)]
struct MetricSample {
    name: String,
    more_is_better: bool,
    value: f64,
}

fn figure([felix, tokio]: &[Vec<Vec<MetricSample>>; 2], metric: usize) -> Figure {
    let value = |round: &Vec<MetricSample>| round[metric].value;
    let pairs = felix.iter().map(value).zip(tokio.iter().map(value));
    Figure {
        name: felix[0][metric].name.clone(),
        more_is_better: felix[0][metric].more_is_better,
        felix: Spread::of(felix.iter().map(value)),
        tokio: Spread::of(tokio.iter().map(value)),
        ratio: Spread::of(pairs.filter(|(_, t)| *t > 0.0).map(|(f, t)| f / t)),
    }
}

fn samples(
    name: &str,
    shape: Shape,
    report: &ProbeReport,
    server: &mut ServerProcess,
) -> Result<Vec<MetricSample>> {
    let sample = |what: &str, more_is_better, value| MetricSample {
        name: format!("{name}: {what}"),
        more_is_better,
        value,
    };
    let rate = |what, count| sample(what, true, count / report.seconds.max(1e-9));
    let latency = |what, quantile| sample(what, false, report.latency_ns(quantile) as f64 / 1e3);
    let operations = report.operations as f64;
    Ok(match shape {
        Shape::Bulk => {
            let (sender, served) = (report.cpu_s_per_gb(), server.last_connection()?);
            let receiver = served.cpu_s / (served.bytes.max(1) as f64 / 1e9);
            vec![
                rate("MB/s", report.bytes as f64 / 1e6),
                sample("CPU s/GB, both ends", false, sender + receiver),
                sample("CPU s/GB, sender", false, sender),
                sample("CPU s/GB, receiver", false, receiver),
            ]
        }
        Shape::Echo { .. } => vec![
            rate("round trips/s", operations),
            latency("p50 us", 0.5),
            latency("p99 us", 0.99),
        ],
        Shape::Handshakes => vec![rate("per s", operations), latency("p50 us", 0.5)],
    })
}

fn print(report: &QuicReport, out: &mut dyn Write) -> Result<()> {
    for (index, f) in report.figures.iter().enumerate() {
        let decimals = if f.felix.median < 20.0 { 2 } else { 0 };
        let row = Row::default()
            .name("median (smallest to largest)", 36, &f.name)
            .cell("felix", 22, f.felix.cell(decimals))
            .cell("tokio+quinn", 22, f.tokio.cell(decimals))
            .cell("ratio", 20, f.ratio.cell(2));
        let better = if f.more_is_better { "more" } else { "less" };
        writeln!(out, "{}  {better} is better", row.render(index == 0))?;
    }
    Ok(())
}
