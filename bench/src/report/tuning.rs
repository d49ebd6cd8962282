//! Says from a run's report whether to raise or lower `--cores` and `--queue-depth`, or what would help instead.

use std::fmt;

use serde::Serialize;

use super::RunReport;
use super::bottleneck::{Bottleneck, CoreLoad, Limit, SATURATED};

/// A queue held a core back if so many of its disk operations waited on average. A single reader reaches this if it
/// mostly waits; with fewer waits, a deeper queue gains too little to measure.
const NOTABLE_WAITING: f64 = 0.75;
/// If no core was busier than this, half as many cores would still have time to spare.
const MOSTLY_IDLE: f64 = 0.25;
const DEFAULT_DEPTH: u64 = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Change {
    Raise,
    Lower,
    Keep,
}

/// The advice on one flag.
#[derive(Debug, Clone, Serialize)]
struct Advice {
    change: Change,
    evidence: String,
    /// What would lift the limit that `evidence` shows, if the flag does not.
    #[serde(skip)]
    remedy: Option<&'static str>,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Tuning {
    cores: Advice,
    queue_depth: Advice,
    /// What would help, if neither flag does and the run reached a limit.
    instead: Option<&'static str>,
}

impl Tuning {
    /// `None` if the brokers did not say how busy they were.
    pub(super) fn of(run: &RunReport) -> Option<Self> {
        let found = run.bottleneck.as_ref()?;
        let busiest = found
            .cores
            .iter()
            .max_by(|a, b| a.busy.total_cmp(&b.busy))?;
        let cores = advise_cores(found, busiest, run.workload.shards);
        let queue_depth = advise_depth(found, run);
        let keeps_both = cores.change == Change::Keep && queue_depth.change == Change::Keep;
        let instead = queue_depth.remedy.or(cores.remedy).or(remedy(found));
        Some(Self {
            instead: instead.filter(|_| keeps_both),
            cores,
            queue_depth,
        })
    }
}

fn advise_cores(found: &Bottleneck, busiest: &CoreLoad, shards: u64) -> Advice {
    let of_broker = |core: &&CoreLoad| core.node_id == busiest.node_id;
    let siblings = Vec::from_iter(found.cores.iter().filter(of_broker));
    let is_full = busiest.busy >= SATURATED;
    let (change, circumstance, remedy) = if found.cpu_quota.is_some() {
        let remedy = Some("raise or remove the CPU quota");
        (Change::Keep, ", under a CPU quota", remedy)
    } else if found.is_load_generator() {
        (Change::Keep, ", and the load generator was busier", None)
    } else if busiest.is_starved() {
        // More cores would only compete for the same CPUs.
        let change = if siblings.len() > 1 {
            Change::Lower
        } else {
            Change::Keep
        };
        let remedy = Some("give each core a CPU that nothing else uses");
        (change, ", and had to share its CPU", remedy)
    } else if is_full && siblings.iter().any(|core| core.busy < busiest.busy / 2.0) {
        let remedy = Some("spread the load over the cores, with more shards and connections");
        (Change::Keep, ", and another core not half as long", remedy)
    } else if is_full && busiest.commit_bytes > 0 && shards <= siblings.len() as u64 {
        // Unlike a broker that only forwards, one that stores needs a shard for each core.
        let remedy = Some("use a stream with more shards, and then raise --cores");
        (
            Change::Keep,
            ", but another core would have no shard",
            remedy,
        )
    } else if is_full {
        (Change::Raise, "; each new core needs a free CPU", None)
    } else if found.is_served() && siblings.len() > 1 && busiest.busy < MOSTLY_IDLE {
        (Change::Lower, "; fewer cores would serve this rate", None)
    } else {
        (Change::Keep, "", None)
    };
    let (node, percent) = (&busiest.node_id, 100.0 * busiest.busy);
    Advice {
        change,
        evidence: format!(
            "the busiest core of {node} worked {percent:.0} % of the time{circumstance}"
        ),
        remedy,
    }
}

fn advise_depth(found: &Bottleneck, run: &RunReport) -> Advice {
    let advice = |change, evidence, remedy| Advice {
        change,
        evidence,
        remedy,
    };
    let Some(for_depth) = found.most_waiting(|core| core.depth_waiting) else {
        let evidence =
            "these brokers do not count waits for it, and it serves only lagging readers";
        return advice(Change::Keep, evidence.into(), None);
    };
    let for_device = found
        .most_waiting(|core| core.device_waiting)
        .unwrap_or(0.0);
    if for_device >= NOTABLE_WAITING {
        let evidence =
            format!("on average {for_device:.1} reads of a core waited for the disk's own queue");
        let remedy = "raise the disk's nr_requests and restart the broker, or add a disk";
        let mut depths = run.cluster.iter().map(|broker| broker.queue_depth);
        if depths.all(|depth| depth <= Some(DEFAULT_DEPTH)) {
            return advice(Change::Keep, evidence, Some(remedy));
        }
        // A greater depth only lets more reads wait for the device, each with a buffer.
        let evidence =
            format!("{evidence}, so the depth only costs memory; to read faster, {remedy}");
        return advice(Change::Lower, evidence, None);
    }
    if for_depth < NOTABLE_WAITING {
        let evidence = "disk operations seldom waited for it";
        return advice(Change::Keep, evidence.into(), None);
    }
    let evidence = format!("on average {for_depth:.1} disk operations of a core waited for it");
    // A finished read keeps its place until the core has time to deliver it.
    let would_gain = |core: &CoreLoad| {
        core.depth_waiting >= Some(NOTABLE_WAITING) && core.busy < SATURATED && !core.is_starved()
    };
    if found.cores.iter().any(would_gain) {
        advice(Change::Raise, evidence, None)
    } else {
        advice(
            Change::Keep,
            evidence + ", but that core lacked CPU time",
            None,
        )
    }
}

/// What lifts a limit that is neither the cores nor a queue of the disk.
fn remedy(found: &Bottleneck) -> Option<&'static str> {
    match found.limit {
        _ if found.advises_more_in_flight() => {
            Some("raise the load's --in-flight or --connections")
        }
        Limit::Disk => Some("use a faster disk, or add one with a data directory of its own"),
        Limit::Network => Some("use a faster network"),
        Limit::LoadGenerator => Some("raise --load-cores, or run the load on more hosts"),
        Limit::Errors => Some("remove the cause of the refusals or lost connections"),
        Limit::Core | Limit::InFlight | Limit::None | Limit::Unknown => None,
    }
}

/// Lines of a report.
impl fmt::Display for Tuning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (heading, flag, advice) in [
            ("tuning", "--cores", &self.cores),
            ("", "--queue-depth", &self.queue_depth),
        ] {
            let verb = match advice.change {
                Change::Raise => "raise",
                Change::Lower => "lower",
                Change::Keep => "keep",
            };
            writeln!(f, "{heading:<13} {verb} {flag}: {}", advice.evidence)?;
        }
        match self.instead {
            Some(remedy) => writeln!(f, "              neither flag would help; {remedy}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::Change::{Keep, Lower, Raise};
    use super::*;

    /// The advice for a recorded run, after `edit` has changed it.
    fn advice(name: &str, edit: impl Fn(&mut Value)) -> Tuning {
        let mut runs: Value = serde_json::from_str(include_str!("recorded_runs.json")).unwrap();
        let recorded = &mut runs[name];
        edit(recorded);
        let broker = json!({"node_id": "n1", "cores": 1, "queue_depth": recorded["queue_depth"], "version": "", "commit": "", "config": ""});
        let mut run = RunReport {
            cluster: vec![serde_json::from_value(broker).unwrap()],
            bottleneck: serde_json::from_value(recorded["bottleneck"].take()).unwrap(),
            ..RunReport::default()
        };
        run.workload.shards = recorded["shards"].as_u64().unwrap();
        run.with_advice().tuning.unwrap()
    }

    #[track_caller]
    fn check(tuning: &Tuning, changes: [Change; 2], words: &str) {
        let text = tuning.to_string();
        assert_eq!(
            [tuning.cores.change, tuning.queue_depth.change],
            changes,
            "{text}"
        );
        assert!(text.contains(words), "{text}");
    }

    fn set_core(run: &mut Value, core: usize, field: &str, value: impl Into<Value>) {
        run["bottleneck"]["cores"][core][field] = value.into();
    }

    #[test]
    fn each_recorded_limit_gets_its_advice() {
        for (name, changes, words) in [
            (
                "readers on a slow disk",
                [Keep, Raise],
                "raise --queue-depth: on average 8.1",
            ),
            ("readers that seldom wait", [Keep, Keep], "seldom waited"),
            (
                "readers on a short device queue",
                [Keep, Lower],
                "nr_requests",
            ),
            (
                "one publish in flight",
                [Keep, Keep],
                "neither flag would help; raise the load's --in-flight",
            ),
            (
                "a full core on a shared CPU",
                [Keep, Keep],
                "neither flag would help; give each core a CPU",
            ),
            (
                "two cores on shared CPUs",
                [Lower, Keep],
                "had to share its CPU",
            ),
        ] {
            check(&advice(name, |_| {}), changes, words);
        }
    }

    #[test]
    fn a_full_core_with_its_own_cpu_calls_for_more_cores_if_they_would_have_work() {
        let with_shards = |shards: u64| {
            advice("a full core on a shared CPU", |run| {
                set_core(run, 0, "cpu_wait", 0.0);
                run["shards"] = shards.into();
            })
        };
        check(&with_shards(8), [Raise, Keep], "raise --cores");
        assert_eq!(with_shards(8).instead, None);
        check(&with_shards(1), [Keep, Keep], "more shards");
        let uneven = advice("two cores on shared CPUs", |run| {
            set_core(run, 0, "busy", 0.2);
            set_core(run, 1, "busy", 0.95);
            set_core(run, 1, "cpu_wait", 0.0);
        });
        check(&uneven, [Keep, Keep], "spread the load");
    }

    #[test]
    fn idle_cores_are_too_many_only_if_the_rate_was_served() {
        let idle = |rate_served: Option<bool>| {
            advice("two cores on shared CPUs", |run| {
                (0..2).for_each(|core| set_core(run, core, "busy", 0.1));
                run["bottleneck"]["rate_served"] = rate_served.into();
            })
        };
        check(&idle(Some(true)), [Lower, Keep], "fewer cores");
        check(&idle(None), [Keep, Keep], "--in-flight");
    }

    #[test]
    fn a_deeper_queue_is_not_advised_if_something_else_holds_the_readers_back() {
        let readers = |field, value: Value| {
            advice("readers on a slow disk", |run| {
                set_core(run, 0, field, value.clone())
            })
        };
        check(
            &readers("busy", json!(0.95)),
            [Raise, Keep],
            "lacked CPU time",
        );
        check(
            &readers("device_waiting", json!(5.0)),
            [Keep, Keep],
            "help; raise the disk's nr_requests",
        );
        check(
            &readers("depth_waiting", Value::Null),
            [Keep, Keep],
            "do not count",
        );
    }
}
