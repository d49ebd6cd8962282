//! Deterministic simulation of a cluster: the broker's own event loop on virtual time.
//!
//! A run uses one thread, and the same seed gives the same events, byte for byte. The seed chooses a cluster, a
//! workload and faults. Checkers look at every step, and at the disks in the end. `docs/internals/simulation.md` says how to use
//! it, what it injects, and what it checks. This package is internal to felix-uring, and may change in any release.
//!
//! * `world`, `env`, `queue`, `random`, `trace`: virtual time, randomness and the event trace.
//! * `features`: what a seed switches on.
//! * `network`, `links`, `disk`, `log`, `catalog`, `guards`: a broker's simulated surroundings.
//! * `core`: hosts the event loop of one core.
//! * `workload`, `consumers`, `subscribers`: the clients.
//! * `tenancy`, `cost`: runs with several tenants, in which work takes time.
//! * `faults`, `hangs`, `mistakes`: injected faults, disks that hang, and wrong catalog files.
//! * `operator`, `moves`, `figure_eight`: changes of leader with a catalog file.
//! * `check`: the cluster's invariants. `storage`: those of the on-disk format.
//! * `etcd`: runs with automatic failover. `scenarios`: scripted runs.
//! * `applications`: clients that use producers, locks, commits and a watch, and a check of the answers they get.
//! * `successions`: changes of leader over the replication machines alone, drawn or searched exhaustively.
//! * `profile`: fault-free runs on a host without checkers, for counting instructions.
//! * `suite`: the tests that run the event loop.
//! * `administration`: an operator's catalog edits, which the broker's real code accepts or refuses.

#![warn(unreachable_pub)]

mod administration;
mod ageing;
pub mod applications;
mod catalog;
mod check;
mod clones;
mod consumers;
mod core;
mod cost;
mod disk;
mod env;
mod etcd;
mod faults;
mod features;
mod figure_eight;
mod guards;
mod habits;
mod hangs;
mod incidents;
mod linearizability;
mod links;
mod log;
mod mistakes;
mod moves;
mod network;
mod operator;
mod profile;
mod queue;
mod random;
mod rot;
mod scenarios;
pub mod seeds;
mod short_way;
mod storage;
mod subscribers;
mod successions;
pub mod suite;
mod tenancy;
mod trace;
mod work_queues;
mod workload;
mod world;

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub use check::readings::ReadingCounts;
pub use env::Fault;
use features::Feature;
pub use profile::{profile_names, run_profile};
use storage_uring::sim::HistoryCounts;
pub use successions::search as search_successions;
use world::World;

/// The scripts that some random seeds run.
const PLANNED_ACT: &str = "a_drawn_act_meets_a_drawn_network";
const BURST_ON_ETCD: &str = "a_burst_follows_drawn_faults";
const BURST_WITH_A_FILE: &str = "a_burst_follows_drawn_faults_with_a_file";
const QUEUE_ON_ETCD: &str = "a_queue_is_operated_on_etcd";
const QUEUE_WITH_A_FILE: &str = "a_queue_is_operated_with_a_file";
const SHORT_LOG: &str = "the_newest_generation_is_on_a_short_log";

/// The result of one seed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeedReport {
    pub seed: u64,
    /// The first broken invariant, or the message of a panic.
    pub failure: Option<String>,
    /// A hash of the run's events, which is equal for two runs of one seed.
    pub trace_hash: u64,
    pub events: u64,
    pub virtual_ms: u64,
    pub faults: BTreeMap<Fault, u64>,
    pub requests: u64,
    pub acked_records: u64,
    pub acked_cache_writes: u64,
    pub refused: u64,
    pub indeterminate: u64,
    pub gone: u64,
    /// Acknowledged records of `Quorum` shards with followers.
    pub acked_quorum: u64,
    pub replication: ReplicationCounts,
    pub readings: ReadingCounts,
    pub storage: HistoryCounts,
    /// A hash of all deliveries to subscribers, in order.
    pub handed_hash: u64,
}

/// Counts of replication events in one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct ReplicationCounts {
    pub openings: u64,
    pub marks: u64,
    pub truncations: u64,
    pub conflicts: u64,
    pub bootstraps: u64,
    pub rebuilds: u64,
    /// Replication requests with a wrong generation, sender, recipient or checksum that reached a follower with no work
    /// pending. The checker verified that each left the follower unchanged.
    pub refused_requests: u64,
}

thread_local! {
    static PANICKED_AT: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Installs a panic hook that prints nothing and saves the panic's location for the seed's report.
pub fn keep_panics_for_reports() {
    std::panic::set_hook(Box::new(|info| {
        let place = info
            .location()
            .map(|l| format!("{}:{}", l.file(), l.line()));
        PANICKED_AT.with(|at| *at.borrow_mut() = place.unwrap_or_default());
    }));
}

/// Runs one seed's cluster simulation and its separate storage simulation. With `is_shown` every event is printed to
/// standard error.
pub fn run_seed(seed: u64, is_shown: bool) -> SeedReport {
    let mut report = run_world(World::new(seed, is_shown), seed, World::run);
    report.faults.insert(Fault::ClonedLeader, 1);
    match storage::run(seed) {
        Ok(counts) => report.storage = counts,
        Err(broken) => {
            let place = PANICKED_AT.with(|at| at.take());
            report.failure = report.failure.or(Some(format!("{broken} {place}")));
        }
    }
    run_beside(
        report,
        &[
            clones::run,
            administration::run,
            |seed| successions::run(seed, false),
            |seed| run_script(seed, Feature::BurstAfterFaults, BURST_WITH_A_FILE),
            |seed| run_script(seed, Feature::OperatedQueue, QUEUE_WITH_A_FILE),
        ],
    )
}

/// A simulation that is separate from the cluster's. It takes a seed, and returns a broken invariant.
type Separate = fn(u64) -> Result<(), String>;

fn run_beside(mut report: SeedReport, runs: &[Separate]) -> SeedReport {
    let seed = report.seed;
    for run in runs {
        let result = catch_unwind(|| run(seed))
            .unwrap_or_else(|panic| Err(format!("panic: {}", panic_text(panic.as_ref()))));
        report.failure = report.failure.or(result.err());
    }
    report
}

/// Runs one seed with an operator who promotes the replica with the newest generation and ignores log lengths, which is
/// unsafe. That loses records only if an older peer is catching up, which random faults hardly ever bring about, so some
/// seeds follow a script.
pub fn run_seed_with_unsafe_promotion(seed: u64, is_shown: bool) -> SeedReport {
    let (mut world, run): (_, fn(&mut World)) = if Feature::ShortLog.is_on(seed) {
        let scenario = scenarios::all().find(|scenario| scenario.name == SHORT_LOG);
        let scenario = scenario.expect("it is listed");
        ((scenario.world)(seed, is_shown), scenario.script)
    } else {
        (World::new(seed, is_shown), World::run)
    };
    world.unsafe_promotion = true;
    run_world(world, seed, run)
}

/// Runs one seed with the catalog on a simulated etcd.
pub fn run_etcd_seed(seed: u64, is_shown: bool) -> SeedReport {
    let report = run_world(World::drawn(seed, is_shown, true), seed, World::run);
    run_beside(
        report,
        &[
            |seed| successions::run(seed, true),
            |seed| run_script(seed, Feature::PlannedAct, PLANNED_ACT),
            |seed| run_script(seed, Feature::BurstAfterFaults, BURST_ON_ETCD),
            |seed| run_script(seed, Feature::OperatedQueue, QUEUE_ON_ETCD),
        ],
    )
}

/// Runs a script in a cluster of its own, if the seed has the feature.
fn run_script(seed: u64, feature: Feature, script: &str) -> Result<(), String> {
    if !feature.is_on(seed) {
        return Ok(());
    }
    let report = run_scenario(script, seed, false).expect("it is listed");
    match report.failure {
        Some(failure) => Err(format!("{failure} (trace it with --scenario {script})")),
        None => Ok(()),
    }
}

/// The names of the scripted runs.
pub fn scenario_names() -> impl Iterator<Item = &'static str> {
    scenarios::all().map(|it| it.name)
}

/// Runs the scripted scenario `name`; `None` if there is none.
pub fn run_scenario(name: &str, seed: u64, is_shown: bool) -> Option<SeedReport> {
    let found = scenarios::all().find(|it| it.name == name)?;
    Some(run_world((found.world)(seed, is_shown), seed, found.script))
}

fn run_world(mut world: World, seed: u64, run: fn(&mut World)) -> SeedReport {
    let panicked = catch_unwind(AssertUnwindSafe(|| run(&mut world))).err();
    let env = &world.env;
    let failure = match (panicked, env.judge.violations.first()) {
        (Some(panic), None) => {
            let place = PANICKED_AT.with(|at| at.take());
            let text = panic_text(panic.as_ref());
            let text = text.trim_start_matches("assertion `left == right` failed: ");
            let names_invariant = text.starts_with('I') && text[1..].starts_with(char::is_numeric);
            let prefix = if names_invariant { "" } else { "panic: " };
            Some(format!("{prefix}{text} {place}"))
        }
        (_, Some(first)) => Some(format!("I{}: {}", first.invariant, first.seen)),
        (None, None) => None,
    };
    SeedReport {
        seed,
        failure,
        trace_hash: env.trace.hash(),
        events: env.trace.events(),
        virtual_ms: env.now_us / 1000,
        faults: env.faults.clone(),
        requests: env.judge.requests() as u64,
        acked_records: env.judge.acked_records,
        acked_cache_writes: env.judge.acked_cache_writes,
        refused: env.judge.refused,
        indeterminate: env.judge.indeterminate,
        gone: env.judge.gone,
        acked_quorum: env.judge.acked_quorum,
        replication: env.judge.replication.counts,
        readings: env.judge.readings.counts.clone(),
        storage: HistoryCounts::default(),
        handed_hash: env.judge.subscribers.hash,
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or("without a message")
}
