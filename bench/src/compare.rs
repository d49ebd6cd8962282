//! The `compare` command: compares two benchmarks' JSON reports by throughput, p99 and CPU, then field by field.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use felix_uring_cli::CommandError;
use serde_json::Value;

use crate::report::{count, micros, read_json};

/// Flags of `compare`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # Everything that differs\n  \
    felix-bench compare before.json after.json\n\n  \
    # Everything, and the figures over time as well\n  \
    felix-bench compare --all before.json after.json\n\n\
    The ratio is the second by the first. Runs of different workloads are compared with a warning.\n\
    Noise is judged by a t-test over the rounds (95 %), which cannot see a host drift between the runs.")]
pub(crate) struct CompareArgs {
    /// The earlier report
    pub a: PathBuf,
    /// The later report
    pub b: PathBuf,
    /// Also show equal fields, lists and the host
    #[arg(long)]
    pub all: bool,
}

/// One field, with its value in each report.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Field {
    /// The field's path in the JSON, such as `brokers.0.cpu_s`.
    pub path: String,
    /// The value in the first report, if it has the field.
    pub a: Option<Value>,
    /// The value in the second report, if it has the field.
    pub b: Option<Value>,
}

impl Field {
    /// `b / a`, if both are numbers.
    pub(crate) fn ratio(&self) -> Option<f64> {
        let (a, b) = (self.a.as_ref()?.as_f64()?, self.b.as_ref()?.as_f64()?);
        (a != 0.0).then(|| b / a)
    }

    fn differs(&self) -> bool {
        match (
            self.a.as_ref().and_then(Value::as_f64),
            self.b.as_ref().and_then(Value::as_f64),
        ) {
            (Some(a), Some(b)) => a != b,
            _ => self.a != self.b,
        }
    }
}

/// Every leaf field of either report, in the order of the first.
pub(crate) fn fields(a: &Value, b: &Value) -> Vec<Field> {
    let (mut left, mut right) = (Vec::new(), Vec::new());
    leaves("", a, &mut left);
    leaves("", b, &mut right);
    let mut all = Vec::new();
    for (path, a) in left {
        let twin = right.iter().position(|(other, _)| *other == path);
        let (a, b) = (Some(a), twin.map(|at| right.remove(at).1));
        all.push(Field { path, a, b });
    }
    all.extend(right.into_iter().map(|(path, b)| Field {
        path,
        a: None,
        b: Some(b),
    }));
    all
}

fn leaves(path: &str, value: &Value, out: &mut Vec<(String, Value)>) {
    let join = |key: &str| match path {
        "" => key.to_string(),
        path => format!("{path}.{key}"),
    };
    match value {
        Value::Object(map) => {
            // The buckets of two histograms do not correspond.
            let fields = map.iter().filter(|(key, _)| *key != "mergeable");
            fields.for_each(|(k, v)| leaves(&join(k), v, out));
        }
        Value::Array(list) => (0..)
            .zip(list)
            .for_each(|(i, v): (usize, _)| leaves(&join(&i.to_string()), v, out)),
        leaf => out.push((path.to_string(), leaf.clone())),
    }
}

fn read(path: &Path) -> Result<Value, CommandError> {
    let value: Value = read_json(path, "is not a report")?;
    if !value["schema"].is_string() {
        return Err(CommandError::usage(format!(
            "{} is not a report of felix-bench: it names no schema",
            path.display()
        )));
    }
    Ok(value)
}

/// Whether a field is shown only with `--all`.
fn is_detail(path: &str) -> bool {
    [
        "series.",
        "latency_curve.",
        "host.",
        "cluster.",
        "bottleneck.cores.",
        "settings.json",
        "rounds.",
        "result.per_shard.",
    ]
    .iter()
    .any(|part| path.starts_with(part))
}

/// Whether the means of two sets of rounds differ, by Student's t-test at 95 %.
fn exceeds_noise(a: &[f64], b: &[f64]) -> Option<bool> {
    if a.len().min(b.len()) < 2 {
        return None;
    }
    let [(count_a, mean_a, squares_a), (count_b, mean_b, squares_b)] = [a, b].map(|rounds| {
        let count = rounds.len() as f64;
        let mean = rounds.iter().sum::<f64>() / count;
        (
            count,
            mean,
            rounds.iter().map(|x| (x - mean).powi(2)).sum::<f64>(),
        )
    });
    let freedom = count_a + count_b - 2.0;
    let error = ((squares_a + squares_b) / freedom * (1.0 / count_a + 1.0 / count_b)).sqrt();
    // Approximates the critical value of the t-distribution to within 3 %.
    let critical = 1.96 + 2.4 / freedom + 4.6 / freedom.powi(2);
    Some((mean_a - mean_b).abs() > critical * error)
}

fn write_headlines(reports: [&Value; 2], out: &mut dyn Write) -> std::io::Result<()> {
    for (name, path, show) in [
        (
            "throughput, records/s",
            "/records_per_s",
            count as fn(f64) -> String,
        ),
        ("throughput, deliveries/s", "/deliveries_per_s", count),
        ("throughput, operations/s", "/operations_per_s", count),
        ("p99", "/latency_us/p99", micros),
        ("p99 of gets", "/get_us/p99", micros),
        ("p99 of puts", "/put_us/p99", micros),
    ] {
        let figure = |of: &Value| of.pointer(path)?.as_f64();
        let [Some(a), Some(b)] = reports.map(|report| figure(&report["result"])) else {
            continue;
        };
        let [first, second]: [Vec<f64>; 2] = reports.map(|report| {
            report["rounds"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(figure)
                .collect()
        });
        let verdict = match exceeds_noise(&first, &second) {
            Some(true) => "exceeds the noise",
            Some(false) => "within the noise",
            None => "noise unknown: it takes two rounds of each",
        };
        let change = if a > 0.0 {
            format!("{:+.1} %", (b / a - 1.0) * 100.0)
        } else {
            "-".into()
        };
        writeln!(
            out,
            "{name:<24} {:>10} -> {:>10} {change:>9}  {verdict}",
            show(a),
            show(b)
        )?;
    }
    let cpu = reports.map(|report| {
        let brokers = report["brokers"].as_array()?.iter();
        brokers
            .map(|b| b["cpu_s_per_million_records"].as_f64())
            .sum::<Option<f64>>()
            .filter(|us| *us > 0.0)
    });
    if let [Some(a), Some(b)] = cpu {
        writeln!(
            out,
            "brokers' CPU, us/record  {a:>10.3} -> {b:>10.3} {:>+7.1} %",
            (b / a - 1.0) * 100.0
        )?;
    }
    writeln!(out)
}

pub(crate) fn run_compare(args: &CompareArgs, out: &mut dyn Write) -> Result<(), CommandError> {
    let (a, b) = (read(&args.a)?, read(&args.b)?);
    for (what, key) in [("forms", "schema"), ("workloads", "workload")] {
        if a[key] != b[key] {
            eprintln!("felix-bench: the two runs have different {what}; ratios may mean little");
        }
    }
    if a["host"]["name"] != b["host"]["name"] {
        eprintln!("felix-bench: the two runs were on different hosts");
    }
    write_headlines([&a, &b], out).map_err(CommandError::failed)?;
    let text = |value: &Option<Value>| match value {
        None => "-".to_string(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Number(n)) if n.is_f64() => format!("{:.3}", n.as_f64().unwrap_or(0.0)),
        Some(other) => other.to_string(),
    };
    let mut line = |path: &str, a: &str, b: &str, ratio: &str| {
        writeln!(out, "{path:<42} {a:>18} {b:>18} {ratio:>8}").map_err(CommandError::failed)
    };
    line("field", "first", "second", "ratio")?;
    for field in fields(&a, &b) {
        if !args.all && (is_detail(&field.path) || !field.differs()) {
            continue;
        }
        let ratio = field.ratio().map_or(String::new(), |r| format!("{r:.3}"));
        line(&field.path, &text(&field.a), &text(&field.b), &ratio)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn fields_are_matched_by_path() {
        let a = json!({"result": {"rate": 100.0, "p": {"p50": 2}}, "brokers": [{"cpu": 1.0}], "old": 1});
        let b = json!({"result": {"rate": 150.0, "p": {"p50": 2}}, "brokers": [{"cpu": 0.5}], "new": "x"});
        let all = fields(&a, &b);
        let of = |path: &str| all.iter().find(|f| f.path == path).unwrap();
        assert_eq!(of("result.rate").ratio(), Some(1.5));
        assert_eq!(of("brokers.0.cpu").ratio(), Some(0.5));
        assert!(!of("result.p.p50").differs());
        assert!(of("old").b.is_none() && of("new").a.is_none());
        assert_eq!(of("new").ratio(), None);
        assert_eq!(all.len(), 5);
    }

    #[test]
    fn what_is_no_report_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.json");
        std::fs::write(&path, "{}").unwrap();
        assert!(read(&path).unwrap_err().message.contains("no schema"));
        assert!(read(&dir.path().join("none")).is_err());
    }

    #[test]
    fn throughput_and_p99_come_first_and_are_judged_against_the_noise() {
        let dir = tempfile::tempdir().unwrap();
        let [a, b] = [("a", 100), ("b", 120)].map(|(name, base)| {
            let rounds = [0, -2, 2].map(
                |off| json!({"records_per_s": base + off, "latency_us": {"p99": base + 20 * off}}),
            );
            let report = json!({"schema": "s", "result": rounds[0], "rounds": rounds});
            std::fs::write(dir.path().join(name), report.to_string()).unwrap();
            dir.path().join(name)
        });
        let mut out = Vec::new();
        run_compare(&CompareArgs { a, b, all: false }, &mut out).unwrap();
        let words = String::from_utf8(out)
            .unwrap()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        let expected = "throughput, records/s 100 -> 120 +20.0 % exceeds the noise \
            p99 100 us -> 120 us +20.0 % within the noise";
        assert!(words.starts_with(expected), "{words}");
        assert_eq!(exceeds_noise(&[1.0], &[9.0, 9.0]), None);
    }
}
