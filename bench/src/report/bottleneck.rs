//! Names what limited a run, if it reached a limit.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::RunResult;

/// A part that was busy for this share of the time is a limit. A closed loop never keeps one busy all the time.
pub(crate) const SATURATED: f64 = 0.85;
/// Group commit keeps a write in flight under most loads, and takes a higher load in larger commits. So a busy disk is a
/// limit only if its commits are so large that their time depends on their size.
const LARGE_COMMIT_BYTES: u64 = 256 << 10;
/// A link that was congested for this share of the time is a limit. QUIC backs off after a loss, so even a full link
/// has spells without one.
const CONGESTED: f64 = 0.5;
/// If a core waited for its CPU for this share of the time, the report says so.
const NOTABLE_CPU_WAIT: f64 = 0.1;
/// An offered rate was served if this share of it was acknowledged in the measured time.
const SERVED: f64 = 0.95;
/// One in so many records may be unsent or have an error without that counting as a limit.
const TOLERATED_ONE_IN: u64 = 100;

/// The load generator during the measured time.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct GeneratorLoad {
    /// The share of the time in which its busiest thread did not wait.
    #[serde(rename = "load_busy")]
    pub busy: f64,
    /// The share of the time in which its connections to the brokers were congested.
    #[serde(rename = "load_congested", default)]
    pub congested: f64,
}

impl GeneratorLoad {
    /// The higher of each share, for loads that ran together.
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            busy: self.busy.max(other.busy),
            congested: self.congested.max(other.congested),
        }
    }
}

/// One core of a broker during the measured time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CoreLoad {
    pub node_id: String,
    pub core: usize,
    /// The share of the time in which the core neither slept nor polled in vain.
    pub busy: f64,
    /// The share of the time in which it had a commit in flight.
    pub disk_busy: f64,
    /// The share of the time in which it had work and waited for its CPU.
    #[serde(default)]
    pub cpu_wait: f64,
    /// The share of the time in which one of its links to other brokers was congested.
    #[serde(default)]
    pub congested: f64,
    /// The mean number of its disk operations that waited for the queue depth; null if the broker does not count them.
    pub depth_waiting: Option<f64>,
    /// The same for the device's own queue.
    pub device_waiting: Option<f64>,
    /// The mean size of its broker's commits.
    #[serde(default)]
    pub commit_bytes: u64,
    pub clients: u64,
}

impl CoreLoad {
    /// Whether other threads left the core so little of its CPU that it was hardly ever idle.
    pub(crate) fn is_starved(&self) -> bool {
        self.cpu_wait >= NOTABLE_CPU_WAIT && self.busy + self.cpu_wait >= SATURATED
    }

    /// `disk_busy`, or 0 if the disk could take more in larger commits.
    fn disk_load(&self) -> f64 {
        if self.commit_bytes >= LARGE_COMMIT_BYTES {
            self.disk_busy
        } else {
            0.0
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Limit {
    Core,
    Disk,
    Network,
    LoadGenerator,
    /// Refusals and unknown outcomes.
    Errors,
    /// The batches in flight held the load back.
    InFlight,
    None,
    Unknown,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Bottleneck {
    pub limit: Limit,
    /// Whether an open loop's rate was served; null for a closed loop.
    #[serde(default)]
    rate_served: Option<bool>,
    #[serde(flatten)]
    pub generator: GeneratorLoad,
    pub cores: Vec<CoreLoad>,
    /// The CPUs' time that a cgroup grants this tool and the brokers that it starts, if that is less than they could use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_quota: Option<f64>,
}

/// The highest share among `cores`; 0 without any.
fn highest(cores: &[CoreLoad], share: fn(&CoreLoad) -> f64) -> f64 {
    cores.iter().map(share).fold(0.0, f64::max)
}

/// Whether a link between brokers, or from the load to them, was congested.
fn is_congested(generator: GeneratorLoad, cores: &[CoreLoad]) -> bool {
    highest(cores, |core| core.congested).max(generator.congested) >= CONGESTED
}

impl Bottleneck {
    pub(crate) fn new(result: &RunResult, generator: GeneratorLoad, cores: Vec<CoreLoad>) -> Self {
        let core = highest(&cores, |core| core.busy);
        let is_congested = is_congested(generator, &cores);
        // A full or starved core delays and drops packets too, so the brokers must have said that they had none.
        let may_blame_network = !cores.is_empty() && !cores.iter().any(CoreLoad::is_starved);
        let is_many = |records: u64| records * TOLERATED_ONE_IN > result.records;
        let has_errors = is_many(result.failed + result.unknown + result.retried);
        let rate_served = result.offered_per_s.map(|offered| {
            let is_behind = is_many(result.unacknowledged());
            !is_behind && result.records > 0 && result.records_per_s >= SERVED * offered
        });
        let limit = if rate_served == Some(true) {
            Limit::None
        } else if has_errors && result.connections_lost > 0 {
            // An overloaded broker refuses publishes too, but keeps its connections.
            Limit::Errors
        } else if generator.busy >= core.max(SATURATED) {
            Limit::LoadGenerator
        } else if core >= SATURATED {
            Limit::Core
        } else if highest(&cores, CoreLoad::disk_load) >= SATURATED {
            Limit::Disk
        } else if is_congested && may_blame_network {
            Limit::Network
        } else if has_errors || result.connections_lost > 0 {
            Limit::Errors
        } else if cores.is_empty() || is_congested {
            Limit::Unknown
        } else if result.unsent > 0 {
            Limit::InFlight
        } else if rate_served.is_some() {
            Limit::Unknown
        } else if highest(&cores, |core| core.cpu_wait) >= NOTABLE_CPU_WAIT {
            // Parts that share a CPU can fill it while none of them is saturated.
            Limit::None
        } else {
            Limit::InFlight
        };
        Self {
            limit,
            rate_served,
            generator,
            cores,
            cpu_quota: None,
        }
    }

    pub(crate) fn is_load_generator(&self) -> bool {
        self.limit == Limit::LoadGenerator
    }

    /// Whether a core's CPU held the run back, be it the core's own or one that it shares.
    pub(crate) fn is_bound_by_cores(&self) -> bool {
        let is_starved = !self.is_served() && self.cores.iter().any(CoreLoad::is_starved);
        self.limit == Limit::Core || (self.limit == Limit::None && is_starved)
    }

    /// Whether more batches in flight may raise the rate. That includes a busy core, which does more in larger batches.
    pub(crate) fn may_yield_to_more_in_flight(&self) -> bool {
        match self.limit {
            Limit::Core | Limit::InFlight | Limit::None | Limit::Unknown => true,
            Limit::Disk | Limit::Network | Limit::LoadGenerator | Limit::Errors => false,
        }
    }

    /// Whether the verdict tells the user to raise `--in-flight`.
    pub(crate) fn advises_more_in_flight(&self) -> bool {
        self.limit == Limit::InFlight || (self.limit == Limit::None && self.rate_served.is_none())
    }

    /// Whether an open loop kept up with its rate.
    pub(crate) fn is_served(&self) -> bool {
        self.rate_served == Some(true)
    }

    /// Whether an open loop fell short of its rate.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.rate_served == Some(false)
    }

    /// The highest number of waiting operations among the cores that count them.
    pub(crate) fn most_waiting(&self, of: fn(&CoreLoad) -> Option<f64>) -> Option<f64> {
        self.cores.iter().filter_map(of).reduce(f64::max)
    }

    fn busiest(&self, of: fn(&CoreLoad) -> f64) -> String {
        let most = self.cores.iter().max_by(|a, b| of(a).total_cmp(&of(b)));
        most.map_or(String::new(), |it| {
            format!(
                "core {} of {} ({:.0} % of the time)",
                it.core,
                it.node_id,
                100.0 * of(it)
            )
        })
    }

    /// The limit in a few words.
    pub(crate) fn verdict(&self) -> String {
        let words = match self.limit {
            Limit::Core => return self.busiest(|core| core.busy),
            Limit::Disk => return format!("the disk of {}", self.busiest(CoreLoad::disk_load)),
            Limit::Network
                if self.generator.congested > highest(&self.cores, |core| core.congested) =>
            {
                "the network between this host and the brokers; run the load nearer to them, or add a host"
            }
            Limit::Network => {
                let core = self.busiest(|core| core.congested);
                return format!("the network between the brokers: a link of {core} was congested");
            }
            Limit::LoadGenerator => "the load generator; raise --load-cores, or add a host",
            Limit::Errors => "refused publishes or lost connections",
            Limit::InFlight if highest(&self.cores, |core| core.disk_busy) >= SATURATED => {
                "the batches in flight, which waited for small commits; raise --in-flight or --connections"
            }
            Limit::InFlight => "the batches in flight; raise --in-flight or --connections",
            Limit::None if self.rate_served.is_some() => "none reached: the rate was served",
            Limit::None => {
                "the shared CPUs, or the batches in flight; raise --in-flight to tell which"
            }
            Limit::Unknown
                if !self.cores.is_empty() && is_congested(self.generator, &self.cores) =>
            {
                "probably the shared CPUs, which delay packets as a full network does; give each core a CPU of its own"
            }
            Limit::Unknown if self.generator.congested >= CONGESTED => {
                "the network to the brokers, or a core that is too busy to take its packets; --admin tells which"
            }
            Limit::Unknown if self.cores.is_empty() => {
                "unknown, but not the load generator; with --admin the brokers say how busy they are"
            }
            Limit::Unknown => "unknown: all was sent, but answered too late; run longer",
        };
        words.into()
    }
}

impl fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "limit         {}", self.verdict())?;
        write!(
            f,
            "busiest       load generator ({:.0} % of the time)",
            100.0 * self.generator.busy
        )?;
        if !self.cores.is_empty() {
            write!(f, ", {}", self.busiest(|core| core.busy))?;
        }
        if let Some(cpus) = self.cpu_quota {
            write!(
                f,
                "\nCPU quota     this tool's cgroup is paused whenever it has used {cpus} CPUs, which may be the real \
                 limit; raise or remove the quota"
            )?;
        } else if highest(&self.cores, |core| core.cpu_wait) >= NOTABLE_CPU_WAIT {
            write!(
                f,
                "\nshared CPUs   {} waited for its CPU, so the latency is partly this host's; give each core a CPU of \
                 its own",
                self.busiest(|core| core.cpu_wait)
            )?;
        }
        for cores in self.cores.chunk_by(|a, b| a.node_id == b.node_id) {
            let (reached, all) = (
                cores.iter().filter(|it| it.clients > 0).count(),
                cores.len(),
            );
            if (1..all).contains(&reached) {
                let node = &cores[0].node_id;
                write!(
                    f,
                    "\n              connections reached {reached} of the {all} cores of {node}"
                )?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A second in which 1,000 records were acknowledged.
    fn result(offered: Option<u64>) -> RunResult {
        RunResult {
            records: 1000,
            records_per_s: 1000.0,
            offered_per_s: offered.map(|records| records as f64),
            unsent: offered.map_or(0, |records| records - 1000),
            ..RunResult::default()
        }
    }

    fn generator(busy: f64) -> GeneratorLoad {
        GeneratorLoad {
            busy,
            congested: 0.0,
        }
    }

    #[test]
    fn a_cpu_quota_is_named_in_place_of_the_advice_to_add_cpus() {
        let mut cores = cores(0.05, 4);
        cores[1].cpu_wait = 0.9;
        let mut bottleneck = Bottleneck::new(&result(None), generator(0.1), cores);
        assert!(bottleneck.to_string().contains("its own"));
        bottleneck.cpu_quota = Some(0.1);
        let text = bottleneck.to_string();
        assert!(
            text.contains("0.1 CPUs") && !text.contains("its own"),
            "{text}"
        );
    }

    /// Core 0 has the busy disk, and core 1 the busy CPU.
    fn cores(busy: f64, commit_kib: u64) -> Vec<CoreLoad> {
        let core = |core, busy, disk_busy| CoreLoad {
            node_id: "n".into(),
            core,
            busy,
            disk_busy,
            cpu_wait: 0.0,
            congested: 0.0,
            depth_waiting: None,
            device_waiting: None,
            commit_bytes: commit_kib << 10,
            clients: core as u64,
        };
        vec![core(0, 0.1, 0.97), core(1, busy, 0.1)]
    }

    #[test]
    fn the_busiest_cpu_is_the_limit_and_otherwise_a_disk_with_large_commits() {
        for (load, busy, commit_kib, verdict) in [
            (0.9, 0.95, 512, "core 1 of n (95 % of the time)"),
            (0.99, 0.95, 512, "the load generator"),
            (0.3, 0.5, 512, "the disk of core 0 of n (97 % of the time)"),
            (0.3, 0.5, 8, "the batches in flight"),
        ] {
            let found = Bottleneck::new(&result(None), generator(load), cores(busy, commit_kib));
            assert!(found.verdict().starts_with(verdict), "{found}");
            assert!(found.to_string().contains("reached 1 of the 2 cores"));
        }
        let blind = Bottleneck::new(&result(None), generator(0.5), Vec::new());
        assert_eq!(blind.limit, Limit::Unknown);
    }

    #[test]
    fn a_busy_core_may_do_more_with_more_in_flight_but_not_a_busy_disk_or_load() {
        let may_yield = |load, busy, commit_kib| {
            Bottleneck::new(&result(None), generator(load), cores(busy, commit_kib))
                .may_yield_to_more_in_flight()
        };
        assert!(may_yield(0.3, 0.86, 8));
        assert!(!may_yield(0.3, 0.5, 512));
        assert!(!may_yield(0.9, 0.5, 8));
    }

    #[test]
    fn advice_to_raise_the_batches_in_flight_is_known_as_such() {
        for (offered, busy, cpu_wait, advises) in [
            (None, 0.5, 0.0, true),
            (None, 0.5, 0.4, true),
            (None, 0.95, 0.0, false),
            (Some(1000), 0.5, 0.4, false),
        ] {
            let mut cores = cores(busy, 8);
            cores[1].cpu_wait = cpu_wait;
            let found = Bottleneck::new(&result(offered), generator(0.3), cores);
            assert_eq!(found.advises_more_in_flight(), advises, "{found}");
            assert_eq!(found.verdict().contains("raise --in-flight"), advises);
        }
    }

    #[test]
    fn a_congested_link_is_the_limit_unless_a_core_is_full() {
        let found = |busy| {
            let mut cores = cores(busy, 8);
            cores[0].congested = 0.8;
            Bottleneck::new(&result(None), generator(0.3), cores)
        };
        assert!(found(0.5).verdict().starts_with("the network"));
        assert_eq!(found(0.95).limit, Limit::Core);
    }

    #[test]
    fn no_link_is_blamed_for_packets_that_waited_for_a_starved_core() {
        for (between_brokers, from_load) in [(0.8, 0.0), (0.0, 0.8)] {
            let found = |busy, cpu_wait| {
                let mut cores = cores(busy, 8);
                cores[0].congested = between_brokers;
                cores[1].cpu_wait = cpu_wait;
                let generator = GeneratorLoad {
                    busy: 0.3,
                    congested: from_load,
                };
                Bottleneck::new(&result(None), generator, cores)
            };
            let starved = found(0.74, 0.67);
            assert_eq!(starved.limit, Limit::Unknown);
            assert!(starved.verdict().contains("shared CPUs"), "{starved}");
            assert!(starved.may_yield_to_more_in_flight());
            assert_eq!(found(0.2, 0.2).limit, Limit::Network);
            assert_eq!(found(0.82, 0.05).limit, Limit::Network);
        }
    }

    #[test]
    fn the_link_from_the_load_is_the_limit_only_if_no_core_can_be_the_cause() {
        let congested = GeneratorLoad {
            busy: 0.1,
            congested: 0.9,
        };
        let found = |cores| Bottleneck::new(&result(None), congested, cores);
        assert!(
            found(cores(0.5, 8))
                .verdict()
                .starts_with("the network between this host")
        );
        assert_eq!(found(cores(0.95, 8)).limit, Limit::Core);
        let without_admin = found(Vec::new());
        assert_eq!(without_admin.limit, Limit::Unknown);
        assert!(without_admin.verdict().contains("network"));
    }

    #[test]
    fn waiting_for_a_cpu_is_mentioned_even_if_the_rate_was_served() {
        let text = |cpu_wait| {
            let mut cores = cores(0.5, 8);
            cores[1].cpu_wait = cpu_wait;
            Bottleneck::new(&result(Some(1000)), generator(0.3), cores).to_string()
        };
        assert!(text(0.4).contains("core 1 of n (40 % of the time) waited for its CPU"));
        assert!(!text(0.02).contains("waited"));
    }

    #[test]
    fn a_rate_that_was_served_reached_no_limit_and_one_that_was_not_has_one() {
        let served = Bottleneck::new(&result(Some(1002)), generator(0.9), cores(0.95, 512));
        assert_eq!(served.limit, Limit::None);
        assert!(!served.to_string().contains("disk"), "{served}");
        let mut behind = result(Some(2000));
        let limit =
            |result: &RunResult| Bottleneck::new(result, generator(0.3), cores(0.5, 8)).limit;
        assert_eq!(limit(&behind), Limit::InFlight);
        behind.retried = 500;
        assert_eq!(limit(&behind), Limit::Errors);
        let when_busy =
            |result: &RunResult| Bottleneck::new(result, generator(0.3), cores(0.9, 8)).limit;
        assert_eq!(when_busy(&behind), Limit::Core);
        behind.connections_lost = 1;
        assert_eq!(when_busy(&behind), Limit::Errors);
    }
}
