//! A cluster that this tool starts, with this program as its brokers.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use felix_uring_server::local_cluster::{BrokerProgram, Cluster, ClusterSpec, NAMESPACE, TENANT};

use crate::client::{FelixNames, ReadPlan, trust};
use crate::cpu::CpuPlan;
use crate::load::OWN_STREAM;

/// The token's lifetime, which must outlast any run.
pub(super) const TOKEN_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// Describes a cluster that runs this program as its brokers, on the plan's CPUs. Also returns the brokers that own
/// shards: all but the first, which forwards.
pub(crate) fn spec_of_own(
    dir: &Path,
    plan: &CpuPlan,
    brokers: usize,
) -> Result<(ClusterSpec, Vec<usize>)> {
    let owners = match brokers {
        1 => vec![0],
        n => (1..n).collect(),
    };
    let program = BrokerProgram {
        path: std::env::current_exe()?,
        args: vec!["broker".into()],
    };
    let mut spec = ClusterSpec::new(dir.join("cluster"), brokers, program);
    spec.cpus = plan.brokers.clone();
    if let Some(cpus) = plan.brokers.iter().find(|cpus| has_repeats(cpus)) {
        oversubscribe(&mut spec, cpus.len());
    }
    Ok((spec, owners))
}

/// Runs the brokers from `program`, if one is given.
pub(crate) fn choose_program(spec: &mut ClusterSpec, program: Option<&Path>) -> Result<()> {
    if let Some(program) = program {
        ensure!(
            program.is_file(),
            "the broker program {}: no such file",
            program.display()
        );
        spec.program = BrokerProgram::serve_of(std::path::absolute(program)?);
    }
    Ok(())
}

fn has_repeats(cpus: &[usize]) -> bool {
    (0..cpus.len()).any(|at| cpus[..at].contains(&cpus[at]))
}

/// Lets the brokers run more cores than there are CPUs. Uses environment variables, so that the user's `serve` flags
/// take precedence.
fn oversubscribe(spec: &mut ClusterSpec, cores: usize) {
    eprintln!(
        "felix-bench: warning: {cores} cores of a broker share fewer CPUs; the run is a test, not a measurement"
    );
    spec.cpus.fill(Vec::new());
    spec.cores_per_node = cores;
    // Use small segments and one spare: by default, every core writes 384 MiB of zeros at start.
    let settings = [
        ("FELIX_OVERSUBSCRIBE", "true"),
        ("FELIX_SEGMENT_BYTES", "12MiB"),
        ("FELIX_PREWRITTEN_SEGMENTS", "1"),
    ];
    spec.env
        .extend(settings.map(|(name, value)| (name.into(), value.into())));
}

impl ReadPlan {
    /// The address and credentials for one broker of a cluster that this tool started.
    pub(crate) fn of(cluster: &Cluster, node: usize) -> Result<Self> {
        Ok(Self {
            addr: cluster.node(node).client_addr(),
            tls: trust(cluster.ca())?,
            server_name: "localhost".into(),
            names: FelixNames {
                tenant: TENANT.into(),
                namespace: NAMESPACE.into(),
                stream: OWN_STREAM.into(),
                token: cluster.token(TOKEN_TTL)?,
            },
        })
    }
}

/// Stops the brokers gracefully. The error names those that did not exit cleanly.
pub(crate) fn stop_cleanly(cluster: &mut Cluster) -> Result<()> {
    let unclean = cluster.stop()?.into_iter().filter(|exit| !exit.is_clean());
    let unclean: Vec<String> = unclean.map(|exit| exit.to_string()).collect();
    ensure!(
        unclean.is_empty(),
        "not every broker stopped cleanly: {}",
        unclean.join("; ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brokers_with_more_cores_than_cpus_are_oversubscribed() {
        let spec = |cores| {
            let plan = crate::cpu::plan_cpus(&[0, 1], 2, cores);
            spec_of_own(Path::new("run"), &plan, 2).unwrap().0
        };
        let (pinned, shared) = (spec(2), spec(64));
        assert!(pinned.env.is_empty() && pinned.cpus.iter().all(|cpus| cpus.len() == 2));
        assert!(
            shared
                .env
                .contains(&("FELIX_OVERSUBSCRIBE".into(), "true".into()))
        );
        assert_eq!((shared.cores_per_node, shared.cpus), (64, vec![vec![]; 2]));
    }
}
