//! The deterministic simulator: `sim --start SEED --seeds N [--json]`.
//!
//! Runs the regression seeds of `seeds.txt` and then N seeds from START. The last line is one JSON object
//! `{"passed","failed","faults","acked_records"}`; the exit code is 1 when a seed failed. Each failure prints the
//! command that replays it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{ErrorKind, Write};
use std::process::ExitCode;
use std::sync::{Once, mpsc};
use std::time::Instant;

use clap::Parser;
use clap::builder::PossibleValuesParser;
use felix_uring_sim::seeds::kept_seeds;
use felix_uring_sim::{
    SeedReport, keep_panics_for_reports, profile_names, run_etcd_seed, run_profile, run_scenario,
    run_seed, run_seed_with_unsafe_promotion, scenario_names, search_successions,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates clusters on virtual time, one for each seed, and checks their invariants.
#[derive(Debug, Clone, Parser)]
#[command(name = "sim", version)]
struct Args {
    /// First seed.
    #[arg(long, default_value_t = 0)]
    start: u64,
    /// How many seeds, counted up from the first.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// Print one JSON object for each seed.
    #[arg(long)]
    json: bool,
    /// Skip the regression seeds (seeds that once failed), which otherwise run first.
    #[arg(long)]
    no_kept: bool,
    /// Print every event to standard error.
    #[arg(long)]
    trace: bool,
    /// Stop at the first seed that fails.
    #[arg(long)]
    fail_fast: bool,
    /// Stop once this many seeds have failed.
    #[arg(long, conflicts_with = "fail_fast")]
    failures: Option<u64>,
    /// Let the operator promote by the newest generation alone, which loses records: the checkers
    /// must notice.
    #[arg(long)]
    unsafe_promotion: bool,
    /// Run every seed twice and compare the traces.
    #[arg(long)]
    check_determinism: bool,
    /// Run this scripted scenario; the seed varies its timing.
    #[arg(long, conflicts_with = "unsafe_promotion", value_parser = PossibleValuesParser::new(scenario_names()))]
    scenario: Option<String>,
    /// Where the catalog is. With etcd, brokers fail over by themselves.
    #[arg(long, default_value = "file", value_parser = ["file", "etcd"], conflicts_with_all = ["scenario", "unsafe_promotion"])]
    catalog: String,
    /// Instead of seeds, try every succession of this many leaders over three replicas and two payloads.
    #[arg(long, value_name = "GENERATIONS", conflicts_with_all = ["scenario", "seeds", "start"])]
    exhaustive: Option<u64>,
    /// The most records in the log of an exhaustive search.
    #[arg(long, default_value_t = 2, requires = "exhaustive")]
    records: usize,
    /// Instead of seeds, run this scene without faults or checkers, in which a profiler can count instructions.
    #[arg(long, value_name = "SCENE", exclusive = true, value_parser = PossibleValuesParser::new(profile_names()))]
    profile: Option<String>,
}

impl Args {
    fn run(&self, seed: u64, is_shown: bool) -> SeedReport {
        if cfg!(panic = "unwind") {
            return self.run_here(seed, is_shown);
        }
        let args = self.clone();
        without_unwinding(move || args.run_here(seed, is_shown)).unwrap_or_else(|panic| {
            SeedReport {
                seed,
                failure: Some(panic),
                ..SeedReport::default()
            }
        })
    }

    fn run_here(&self, seed: u64, is_shown: bool) -> SeedReport {
        match &self.scenario {
            Some(name) => run_scenario(name, seed, is_shown).expect("the parser knows the names"),
            None if self.unsafe_promotion => run_seed_with_unsafe_promotion(seed, is_shown),
            None if self.catalog == "etcd" => run_etcd_seed(seed, is_shown),
            None => run_seed(seed, is_shown),
        }
    }

    /// The arguments that choose the kind of run.
    fn family(&self) -> String {
        match &self.scenario {
            Some(name) => format!(" --scenario {name}"),
            None if self.unsafe_promotion => " --unsafe-promotion".into(),
            None if self.catalog == "etcd" => " --catalog etcd".into(),
            None => String::new(),
        }
    }
}

/// Runs `work` on a thread, and returns the text and place of its panic if it has one. A release build would
/// abort after the panic hook, so the hook never returns: the thread and its memory stay until the process ends.
fn without_unwinding<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    const STACK_BYTES: usize = 8 << 20;
    type Report = Box<dyn FnOnce(String)>;
    static HOOK: Once = Once::new();
    thread_local! {
        static ON_PANIC: Cell<Option<Report>> = const { Cell::new(None) };
    }
    // Set the hook only once: while a thread is parked in it, `set_hook` would block.
    HOOK.call_once(|| {
        std::panic::set_hook(Box::new(|info| {
            let Some(report) = ON_PANIC.take() else {
                return eprintln!("{info}");
            };
            let text = info.payload_as_str().unwrap_or("without a message");
            let place = info.location().map(ToString::to_string).unwrap_or_default();
            report(format!("panic: {text} {place}"));
            loop {
                std::thread::park();
            }
        }));
    });
    let (done, outcome) = mpsc::channel();
    let panicked = done.clone();
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    let started = thread.spawn(move || {
        ON_PANIC.set(Some(Box::new(move |text| drop(panicked.send(Err(text))))));
        drop(done.send(Ok(work())));
    });
    started.map_err(|error| format!("no thread for the seed: {error}"))?;
    outcome.recv().map_err(|error| error.to_string())?
}

#[derive(Debug, Default)]
struct Totals {
    passed: u64,
    failed: u64,
    /// The counts of all seeds, added up.
    sum: SeedReport,
}

impl Totals {
    fn add(&mut self, report: &SeedReport) {
        match report.failure {
            Some(_) => self.failed += 1,
            None => self.passed += 1,
        }
        for (fault, count) in &report.faults {
            *self.sum.faults.entry(*fault).or_default() += count;
        }
        self.sum.requests += report.requests;
        self.sum.acked_records += report.acked_records;
        self.sum.acked_cache_writes += report.acked_cache_writes;
        self.sum.refused += report.refused;
        self.sum.indeterminate += report.indeterminate;
        self.sum.gone += report.gone;
        self.sum.events += report.events;
        self.sum.virtual_ms += report.virtual_ms;
        self.sum.acked_quorum += report.acked_quorum;
        let (all, one) = (&mut self.sum.replication, report.replication);
        all.openings += one.openings;
        all.marks += one.marks;
        all.truncations += one.truncations;
        all.conflicts += one.conflicts;
        all.bootstraps += one.bootstraps;
        all.rebuilds += one.rebuilds;
        all.refused_requests += one.refused_requests;
        self.sum.storage += report.storage;
        for (what, count) in &report.readings {
            *self.sum.readings.entry(what).or_default() += count;
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(scene) = &args.profile {
        let records = run_profile(scene).expect("the parser knows the names");
        print_line(serde_json::json!({"records": records}));
        return ExitCode::SUCCESS;
    }
    if let Some(generations) = args.exhaustive {
        let result = search_successions(args.catalog == "etcd", generations, args.records);
        match &result {
            Ok(runs) => print_line(serde_json::json!({"passed": runs, "failed": 0})),
            Err(failure) => print_line(format_args!("FAILED {failure}")),
        }
        return ExitCode::from(u8::from(result.is_err()));
    }
    // A panic counts as a failed seed, and is reported in one line.
    keep_panics_for_reports();
    let kept = match kept_seeds() {
        Ok(kept) => kept,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::from(2);
        }
    };
    let kept = kept
        .into_iter()
        .filter(|_| !args.no_kept && args.family().is_empty());
    let last = args.start.saturating_add(args.seeds);
    let seeds = kept.map(|kept| kept.seed).chain(args.start..last);
    let stop_after = args.failures.or(args.fail_fast.then_some(1));
    let started = Instant::now();
    let mut totals = Totals::default();
    for seed in seeds {
        let mut report = args.run(seed, args.trace);
        if args.check_determinism {
            let again = args.run(seed, false);
            if again != report && report.failure.is_none() {
                report.failure = Some("two runs of this seed differ".to_string());
            }
        }
        print_seed(&args, &report);
        totals.add(&report);
        if stop_after.is_some_and(|most| totals.failed >= most) {
            break;
        }
    }
    summarise(&totals, started);
    match totals.failed {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::from(1),
    }
}

/// Ends the program with status 2 if the line cannot be written, because the run then has no verdict.
fn print_line(line: impl Display) {
    if let Err(error) = writeln!(std::io::stdout(), "{line}") {
        if error.kind() != ErrorKind::BrokenPipe {
            eprintln!("cannot write to standard output: {error}");
        }
        std::process::exit(2);
    }
}

fn print_seed(args: &Args, report: &SeedReport) {
    if let Some(failure) = &report.failure {
        let (seed, family) = (report.seed, args.family());
        print_line(format_args!(
            "FAILED {failure}; replay: sim --no-kept --start {seed} --seeds 1 --trace{family}"
        ));
    }
    if args.json {
        let object = serde_json::json!({
            "seed": report.seed,
            "failure": report.failure,
            "trace": format!("{:016x}", report.trace_hash),
            "events": report.events,
            "virtual_ms": report.virtual_ms,
            "requests": report.requests,
            "acked_records": report.acked_records,
        });
        print_line(object);
    }
}

fn summarise(totals: &Totals, started: Instant) {
    let (seeds, sum) = (totals.passed + totals.failed, &totals.sum);
    let wall_ms = started.elapsed().as_secs_f64() * 1000.0;
    let by_name: BTreeMap<&str, u64> = sum
        .faults
        .iter()
        .map(|(fault, count)| (fault.name(), *count))
        .collect();
    let object = serde_json::json!({
        "passed": totals.passed,
        "failed": totals.failed,
        "faults": sum.faults.values().sum::<u64>(),
        "acked_records": sum.acked_records,
        "faults_by_kind": by_name,
        "acked_cache_writes": sum.acked_cache_writes,
        "acked_quorum_records": sum.acked_quorum,
        "replication": sum.replication,
        "readings": sum.readings,
        "storage": sum.storage,
        "requests": sum.requests,
        "refused": sum.refused,
        "indeterminate": sum.indeterminate,
        "client_gone": sum.gone,
        "events": sum.events,
        "virtual_s": sum.virtual_ms / 1000,
        "ms_per_seed": (wall_ms / seeds.max(1) as f64 * 1000.0).round() / 1000.0,
    });
    print_line(object);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_reported_and_later_work_still_runs() {
        // In a process of its own: the test harness cannot end while a thread waits in the panic hook.
        const CHILD: &str = "SIM_TEST_CHILD";
        const PASSED: i32 = 42;
        if std::env::var_os(CHILD).is_none() {
            let mut child = std::process::Command::new(std::env::current_exe().unwrap());
            let ran = child.arg("--nocapture").env(CHILD, "1").output().unwrap();
            return assert_eq!(ran.status.code(), Some(PASSED), "{ran:?}");
        }
        let checked = std::thread::spawn(check_panics).join();
        std::process::exit(if checked.is_ok() { PASSED } else { 1 });
    }

    fn check_panics() {
        for seed in 0..3 {
            let failure =
                without_unwinding(move || assert!(seed > 9, "I7: seed {seed}")).unwrap_err();
            assert!(
                failure.starts_with(&format!("panic: I7: seed {seed} src/sim/main.rs:")),
                "{failure}"
            );
            assert_eq!(without_unwinding(move || seed), Ok(seed));
        }
    }
}
