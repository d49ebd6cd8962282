//! Runs each scenario with seed 0, and the other tests that the simulator lists.

use felix_uring_sim::{run_scenario, scenario_names, suite};
use libtest_mimic::{Arguments, Trial};

fn scenario(name: &'static str) -> Trial {
    Trial::test(format!("scenarios::{name}"), move || {
        let report = run_scenario(name, 0, false).expect("it is listed");
        report.failure.map_or(Ok(()), |failure| Err(failure.into()))
    })
}

fn listed(test: &'static suite::Test) -> Trial {
    Trial::test(test.name.trim_start_matches("felix_uring_sim::"), || {
        (test.run)();
        Ok(())
    })
}

fn main() -> std::process::ExitCode {
    let trials = scenario_names()
        .map(scenario)
        .chain(suite::all().map(listed));
    libtest_mimic::run(&Arguments::from_args(), trials.collect()).exit_code()
}
