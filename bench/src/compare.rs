//! The `compare` command: says what changed between two runs and whether that helped, then compares their figures.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use felix_uring_protocol::exit::{CommandError, output_error};
use serde_json::Value;

use crate::report::{BrokerFacts, describe_brokers, read_json};
use crate::units::{count, micros};

/// A smaller change counts as noise however steady the rounds were, as they are at a fixed rate.
const LEAST_CHANGE: f64 = 0.01;

/// Flags of `compare`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # What was changed, and whether that helped\n  \
    felix-bench compare before.json after.json\n\n  \
    # Every field as well\n  \
    felix-bench compare --all before.json after.json\n\n\
    The ratio is the second by the first. Runs of different loads are compared with a warning.\n\
    Noise is judged by a t-test over the rounds (95 %), which cannot see a host drift between the runs.")]
pub(crate) struct CompareArgs {
    /// The earlier report
    pub a: PathBuf,
    /// The later report
    pub b: PathBuf,
    /// Show every field of the reports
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

/// Whether a difference in this field must be known beside the headlines.
fn is_essential(path: &str) -> bool {
    let essential = "result.latency_us.p50 result.failed result.unknown result.unsent result.refused bottleneck.limit \
        verify.missing verify.duplicated verify.reordered verify.corrupt";
    essential.split(' ').any(|field| field == path)
}

fn text(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => "-".to_string(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Number(n)) if n.is_f64() => format!("{:.3}", n.as_f64().unwrap_or(0.0)),
        Some(other) => other.to_string(),
    }
}

/// Names and values.
type Settings = Vec<(String, String)>;

/// What the load of a report was. That includes the stream, but not for how long it was measured.
fn load_settings(report: &Value) -> Settings {
    let no_load = "brokers cores_per_broker broker_flags duration_s warmup_s rounds duration warmup json plot data_dir \
        serve_flags broker_program queue_depth addr admin ca token_file";
    let flags = "replay readers skew idempotent retention mtu";
    // A report without a `result`, such as a sweep's, tells its load only by its flags.
    let parts: &[_] = if report["result"].is_object() {
        &[("workload", no_load, false), ("settings", flags, true)]
    } else {
        &[("settings", no_load, false)]
    };
    let mut settings = Settings::new();
    for &(part, names, is_listed) in parts {
        for (name, value) in report[part].as_object().into_iter().flatten() {
            let path = format!("workload.{name}");
            let mut unknown = report["unknown"].as_array().into_iter().flatten();
            if names.split(' ').any(|it| it == name) == is_listed && unknown.all(|it| *it != path) {
                let value = text(Some(value));
                let value = value.strip_suffix(".000").unwrap_or(&value);
                settings.push((name.replace('_', "-"), value.into()));
            }
        }
    }
    settings
}

/// The brokers' settings. One that differs between the brokers has each of its values, as in `2/4`.
fn broker_settings(brokers: &[BrokerFacts]) -> Settings {
    let mut settings = Settings::new();
    let mut add = |name: &str, value: &str| match settings.iter_mut().find(|it| it.0 == name) {
        Some((_, known)) if known.split('/').any(|it| it == value) => {}
        Some((_, known)) => *known += &format!("/{value}"),
        None => settings.push((name.into(), value.into())),
    };
    for broker in brokers {
        add("brokers", &brokers.len().to_string());
        add("cores", &broker.cores.to_string());
        add("queue depth", &broker.depth());
        add("version", &broker.version());
        for (name, value) in broker.settings() {
            match name {
                "node-id" | "queue-depth" => {}
                "cores" if value.contains(['-', ',']) => add("CPUs", value.trim_matches('"')),
                "cores" => add("CPUs", "any"),
                // Paths and addresses differ between any two clusters that the tool starts.
                _ if value.contains(['/', ':']) => {}
                _ => add(name, value.trim_matches('"')),
            }
        }
    }
    settings
}

/// The settings that both have, with different values.
fn changes(before: &Settings, after: &Settings) -> String {
    let mut changes = Vec::new();
    for (name, old) in before {
        let new = after.iter().find(|it| it.0 == *name && it.1 != *old);
        changes.extend(new.map(|(_, new)| format!("{name} {old} -> {new}")));
    }
    changes.join(", ")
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

/// One of the main figures, in both runs.
struct Headline {
    name: &'static str,
    unit: &'static str,
    show: fn(f64) -> String,
    before: f64,
    after: f64,
    /// `None` if there are too few rounds to tell.
    exceeds_noise: Option<bool>,
}

impl Headline {
    /// The figures that both reports have, the most important first.
    fn all([a, b]: [&Value; 2]) -> Vec<Self> {
        let megabytes: fn(f64) -> String = |rate| format!("{rate:.1}");
        let mut all = Vec::new();
        for (name, unit, path, show) in [
            ("replay", ", MB/s", "/replay_mb_per_s", megabytes),
            ("throughput", ", records/s", "/records_per_s", count),
            ("throughput", ", deliveries/s", "/deliveries_per_s", count),
            ("throughput", ", operations/s", "/operations_per_s", count),
            ("p99", "", "/latency_us/p99", micros),
            ("p99 of gets", "", "/get_us/p99", micros),
            ("p99 of puts", "", "/put_us/p99", micros),
        ] {
            let figure = |of: &Value| of.pointer(path)?.as_f64();
            let overall = |report: &Value| {
                let replayed = || report["replay"].pointer(path)?["median"].as_f64();
                figure(&report["result"]).or_else(replayed)
            };
            let rounds = |report: &Value| {
                let rounds = report["rounds"].as_array().into_iter().flatten();
                Vec::from_iter(rounds.filter_map(figure))
            };
            let (Some(before), Some(after)) = (overall(a), overall(b)) else {
                continue;
            };
            let exceeds_noise = if (after - before).abs() <= LEAST_CHANGE * before {
                Some(false)
            } else {
                exceeds_noise(&rounds(a), &rounds(b))
            };
            all.push(Self {
                name,
                unit,
                show,
                before,
                after,
                exceeds_noise,
            });
        }
        all
    }

    /// Only rates have a unit, and they are better when higher.
    fn has_improved(&self) -> bool {
        (self.after > self.before) != self.unit.is_empty()
    }

    fn change(&self) -> String {
        if self.before > 0.0 {
            format!("{:+.1} %", (self.after / self.before - 1.0) * 100.0)
        } else {
            "-".into()
        }
    }
}

/// What was changed, and what came of it. The first headline that has changed beyond the noise decides.
fn sentence(brokers: &str, load: &str, are_brokers_known: bool, headlines: &[Headline]) -> String {
    let changed = match (brokers, load) {
        ("", "") if are_brokers_known => "Neither the brokers nor the load changed".into(),
        ("", "") => "The load did not change, the brokers' settings are unknown".into(),
        (brokers, "") => format!("The brokers changed ({brokers})"),
        ("", load) => format!("The load changed ({load})"),
        (brokers, load) => format!("Both the brokers ({brokers}) and the load ({load}) changed"),
    };
    let clear = Vec::from_iter(headlines.iter().filter(|it| it.exceeds_noise == Some(true)));
    let Some(first) = clear.first() else {
        let outcome = if headlines.is_empty() {
            "any difference in the results is listed below"
        } else if headlines.iter().any(|it| it.exceeds_noise.is_none()) {
            "there are too few rounds to tell the difference from noise"
        } else {
            "the difference is within the noise"
        };
        return format!("{changed}, and {outcome}.");
    };
    let outcome = match (brokers.is_empty() && load.is_empty(), first.has_improved()) {
        (true, true) => "yet the second run was better",
        (true, false) => "yet the second run was worse",
        (false, true) => "and that helped",
        (false, false) => "and that hurt",
    };
    let figure = |it: &&Headline| {
        let is_contrary = it.has_improved() != first.has_improved();
        format!(
            "{}{} {}",
            if is_contrary { "but " } else { "" },
            it.name,
            it.change()
        )
    };
    let figures = Vec::from_iter(clear.iter().map(figure)).join(", ");
    format!("{changed}, {outcome}: {figures}.")
}

fn write_headlines(
    reports: [&Value; 2],
    headlines: &[Headline],
    out: &mut dyn Write,
) -> std::io::Result<()> {
    for headline in headlines {
        let verdict = match headline.exceeds_noise {
            Some(true) => "exceeds the noise",
            Some(false) => "within the noise",
            None => "noise unknown: it takes two rounds of each",
        };
        writeln!(
            out,
            "{:<24} {:>10} -> {:>10} {:>9}  {verdict}",
            format!("{}{}", headline.name, headline.unit),
            (headline.show)(headline.before),
            (headline.show)(headline.after),
            headline.change()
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
    compare([&a, &b], args.all, out).map_err(output_error)
}

fn compare([a, b]: [&Value; 2], shows_all: bool, out: &mut dyn Write) -> std::io::Result<()> {
    let [first, second] = [a, b].map(BrokerFacts::of_report);
    // A run against a running cluster knows only the brokers that `--admin` has named.
    let is_partial = |report: &Value, known: &[BrokerFacts]| {
        !known.is_empty() && report["workload"]["brokers"].as_u64() > Some(known.len() as u64)
    };
    let is_partial = is_partial(a, &first) || is_partial(b, &second);
    let comparable = |own: &[BrokerFacts], other: &[BrokerFacts]| {
        let is_in_both = |broker: &BrokerFacts| other.iter().any(|it| it.node_id == broker.node_id);
        let mut own = own.to_vec();
        own.retain(|broker| !is_partial || is_in_both(broker));
        broker_settings(&own)
    };
    let mut before = comparable(&first, &second);
    let after = comparable(&second, &first);
    // Another number of cores implies other CPUs.
    if before
        .iter()
        .any(|it| it.0 == "cores" && !after.contains(it))
    {
        before.retain(|it| it.0 != "CPUs");
    }
    let brokers = changes(&before, &after);
    let load = changes(&load_settings(a), &load_settings(b));
    let headlines = Headline::all([a, b]);
    let are_known = !first.is_empty() && !second.is_empty();
    writeln!(
        out,
        "{}\n",
        sentence(&brokers, &load, are_known, &headlines)
    )?;
    if a["schema"] != b["schema"] {
        eprintln!("felix-bench: the two runs have different forms; ratios may mean little");
    }
    if is_partial {
        eprintln!(
            "felix-bench: a run lacks the admin ports of some brokers, and so their settings and CPU time"
        );
    }
    if !load.is_empty() {
        eprintln!(
            "felix-bench: the two runs have different workloads, so they do not compare the brokers alone"
        );
    }
    if a["host"]["name"] != b["host"]["name"] {
        eprintln!("felix-bench: the two runs were on different hosts");
    }
    write_headlines([a, b], &headlines, out)?;
    writeln!(out, "first run     {}", describe_brokers(&first))?;
    writeln!(out, "second run    {}\n", describe_brokers(&second))?;
    let mut fields = fields(a, b);
    if !shows_all {
        let is_shown =
            |path: &str| is_essential(path) || (headlines.is_empty() && !is_detail(path));
        fields.retain(|field| field.differs() && is_shown(&field.path));
    }
    let mut line = |path: &str, a: &str, b: &str, ratio: &str| {
        writeln!(out, "{path:<42} {a:>18} {b:>18} {ratio:>8}")
    };
    for (index, field) in fields.iter().enumerate() {
        if index == 0 {
            line("field", "first", "second", "ratio")?;
        }
        let ratio = field.ratio().map_or(String::new(), |r| format!("{r:.3}"));
        line(
            &field.path,
            &text(field.a.as_ref()),
            &text(field.b.as_ref()),
            &ratio,
        )?;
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

    /// A run of three rounds at about `rate`.
    fn run(cores: u64, queue_depth: u64, in_flight: u64, rate: u64) -> Value {
        let rounds = [rate, rate - 2, rate + 2].map(|rate| json!({"records_per_s": rate}));
        let config = format!(
            "data-dir = \"/{rate}\" # default\ncores = \"1-{cores}\" # default\nspin-us = 50 # default"
        );
        json!({
            "workload": {"cores_per_broker": cores, "in_flight": in_flight, "duration_s": rate},
            "cluster": [{"node_id": "n", "cores": cores, "queue_depth": queue_depth, "version": "1", "commit": "", "config": config}],
            "result": rounds[0],
            "rounds": rounds,
        })
    }

    fn first_line(a: &Value, b: &Value) -> String {
        let mut out = Vec::new();
        compare([a, b], false, &mut out).unwrap();
        String::from_utf8(out)
            .unwrap()
            .lines()
            .next()
            .unwrap()
            .into()
    }

    #[test]
    fn the_first_sentence_says_what_changed_and_whether_that_helped() {
        let before = run(1, 128, 16, 100);
        let mut spinning = before.clone();
        spinning["cluster"][0]["config"] = json!("spin-us = 0 # from the command line");
        let mut once = run(1, 32, 16, 150);
        once["rounds"] = json!([]);
        for (after, sentence) in [
            (
                before.clone(),
                "Neither the brokers nor the load changed, and the difference is within the noise.",
            ),
            (
                run(2, 256, 16, 150),
                "The brokers changed (cores 1 -> 2, queue depth 128 -> 256), and that helped: throughput +50.0 %.",
            ),
            (
                run(1, 128, 1, 50),
                "The load changed (in-flight 16 -> 1), and that hurt: throughput -50.0 %.",
            ),
            (
                run(2, 128, 1, 102),
                "Both the brokers (cores 1 -> 2) and the load (in-flight 16 -> 1) changed, and the difference is within the noise.",
            ),
            (
                spinning,
                "The brokers changed (spin-us 50 -> 0), and the difference is within the noise.",
            ),
            (
                once,
                "The brokers changed (queue depth 128 -> 32), and there are too few rounds to tell the difference from noise.",
            ),
        ] {
            assert_eq!(first_line(&before, &after), sentence);
        }
    }

    #[test]
    fn a_broker_whose_admin_port_was_left_out_is_no_change() {
        let mut some = run(1, 128, 16, 100);
        some["workload"]["brokers"] = json!(2);
        let mut all = some.clone();
        let mut other = run(4, 32, 16, 100)["cluster"][0].take();
        other["node_id"] = json!("other");
        all["cluster"].as_array_mut().unwrap().push(other);
        assert!(first_line(&all, &some).starts_with("Neither the brokers"));
    }

    #[test]
    fn the_load_of_a_report_without_headlines_is_known_by_its_flags() {
        let [a, b] = [1, 2].map(|batch| json!({"settings": {"batch": batch, "json": batch}}));
        assert!(first_line(&a, &b).starts_with("The load changed (batch 1 -> 2), "));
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
        assert!(words.contains(expected), "{words}");
        assert_eq!(exceeds_noise(&[1.0], &[9.0, 9.0]), None);
    }
}
