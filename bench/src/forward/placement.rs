//! Which program runs the brokers of `forward`, and on which CPUs they and the load run.

use std::path::PathBuf;
use std::time::SystemTime;

use clap::Args;
use felix_uring_server::config::AdminArgs;

use super::args::ForwardArgs;
use super::sustained::Scene;
use crate::client::{KeyArgs, Seat};
use crate::cpu::{CpuPlan, plan_cpus};

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Launch {
    /// Cores of the load generator, which divide the connections [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub load_cores: Option<u16>,
    /// Run the brokers from this felix-uring program, to measure another build
    #[arg(long, value_name = "FILE")]
    pub broker_program: Option<PathBuf>,
    /// Also start brokers from this felix-uring program, load the two clusters in turns of 50 ms, and report throughput,
    /// p99 and CPU time divided by those of that program; each of --rounds has new clusters
    #[arg(long, value_name = "FILE", conflicts_with = "addr")]
    pub baseline_program: Option<PathBuf>,
    /// With --baseline-program: alternate whole runs, so that neither build does background work in the other's turn
    #[arg(long, requires = "baseline_program")]
    pub whole_runs: bool,
    /// Replay shards from their start during every other round, and report the drop in publish rate; needs
    /// at least three --rounds
    #[arg(long, conflicts_with_all = ["addr", "baseline_program"])]
    pub replay: bool,
    /// Shards that --replay reads at once, each with one subscriber [default: 8]
    #[arg(long, value_name = "N", requires = "replay", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub readers: Option<u32>,
    /// Send the publishes of every shard to every address, whether or not it owns the shard
    #[arg(long, requires = "addr", conflicts_with = "direct")]
    pub mixed: bool,
    /// A file with a token on each line, one for each connection that publishes; --token serves the rest
    #[arg(long, value_name = "FILE", requires = "addr")]
    pub connection_tokens: Option<PathBuf>,
    /// Start at this time, in seconds since 1970 or as in RFC 3339, together with tools on other hosts; see `merge`
    #[arg(long, value_name = "TIME", requires = "addr", value_parser = crate::merge::parse_time)]
    pub start_at: Option<SystemTime>,
    /// `--connections` was not given, so there are as many as it takes to reach every core.
    #[arg(skip)]
    pub reaches_every_core: bool,
    /// The command's `--token-file`.
    #[arg(skip)]
    pub token_file: Option<PathBuf>,
    #[command(flatten)]
    pub keys: KeyArgs,
    #[command(flatten)]
    pub admin_access: AdminArgs,
    #[command(flatten)]
    pub scene: Scene,
    /// Confines each broker's helper threads to the CPUs of that broker's cores. Otherwise they may also run on unused
    /// CPUs.
    #[arg(skip)]
    pub is_confined: bool,
    /// Makes the load take turns with that of another run.
    #[arg(skip)]
    pub seat: Option<Seat>,
}

impl Launch {
    /// `args` with the connections for a load that goes to `brokers` brokers of `cores` cores each.
    pub(super) fn fitted(&self, args: &ForwardArgs, brokers: usize, cores: usize) -> ForwardArgs {
        let mut args = args.clone();
        if self.reaches_every_core {
            let even = usize::from(args.connections).next_multiple_of(brokers * cores);
            args.connections = even.min(4096) as u16;
        }
        if self.load_cores > Some(args.connections) {
            eprintln!("felix-bench: warning: --load-cores above --connections has no effect");
        }
        args
    }
}

pub(crate) struct Placement {
    pub plan: CpuPlan,
    /// The load generator's CPUs. The first is `plan.client`.
    pub load: Vec<usize>,
    /// The CPUs without a working broker, for the subscribers of a run with retention; empty if there is none.
    pub subscribers: Vec<usize>,
    /// CPUs that a broker's helper threads must avoid, unless one of that broker's cores is pinned there.
    pub reserved: Vec<usize>,
    pub program: Option<PathBuf>,
    /// Subscribers replay the stream during every other round.
    pub replays: bool,
    pub readers: u32,
    pub keys: KeyArgs,
    pub start_at: Option<SystemTime>,
    pub seat: Option<Seat>,
    pub scene: Scene,
}

impl Placement {
    /// Assigns the CPUs. The load generator takes free ones first, then those of a broker that neither owns shards nor
    /// forwards, then the owners'.
    pub(crate) fn new(args: &ForwardArgs, launch: &Launch, cpus: &[usize]) -> Self {
        let cpus = if cpus.is_empty() { &[0] } else { cpus };
        let mut plan = plan_cpus(
            cpus,
            args.brokers.max(2).into(),
            args.cores_per_broker.into(),
        );
        if args.addr.is_some() {
            plan.brokers.clear();
        } else if args.brokers == 1 {
            plan.brokers.remove(0);
        }
        let first_busy = usize::from(args.direct && args.brokers > 1);
        let is_used = |cpu, from| {
            plan.brokers
                .iter()
                .skip(from)
                .flatten()
                .any(|used| *used == cpu)
        };
        let mut order = cpus.to_vec();
        order.retain(|cpu| Some(*cpu) != args.client_cpu);
        order.sort_by_key(|cpu| (is_used(*cpu, first_busy), is_used(*cpu, 0)));
        let count = launch.load_cores.unwrap_or(1).min(args.connections).max(1);
        let load: Vec<usize> = args
            .client_cpu
            .into_iter()
            .chain(order)
            .cycle()
            .take(count.into())
            .collect();
        let mut subscribers = cpus.to_vec();
        subscribers.retain(|cpu| !is_used(*cpu, first_busy));
        plan.distinct = cpus
            .iter()
            .filter(|cpu| is_used(**cpu, 0) || load.contains(cpu))
            .count();
        plan.client = load[0];
        Self {
            plan,
            reserved: if launch.is_confined { cpus } else { &load }.to_vec(),
            load,
            subscribers,
            program: launch.broker_program.clone(),
            replays: launch.replay,
            readers: launch.readers.unwrap_or(super::replay::READERS),
            keys: launch.keys,
            start_at: launch.start_at,
            seat: launch.seat.clone(),
            scene: launch.scene.clone(),
        }
    }

    /// The CPU plan for probes of the client-to-broker hop. With `--direct` it omits the unused ingress, so that its
    /// first broker is one that the load generator connects to.
    pub(crate) fn first_hop(&self, args: &ForwardArgs) -> CpuPlan {
        let mut plan = self.plan.clone();
        if args.direct && plan.brokers.len() > 1 {
            plan.brokers.remove(0);
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_load_avoids_the_brokers_that_work() {
        let place = |flags: &[&str], load_cores, cpus: &[usize]| {
            let launch = Launch {
                load_cores,
                ..Launch::default()
            };
            let placed = Placement::new(&ForwardArgs::of(flags).unwrap(), &launch, cpus);
            format!("{:?} {:?}", placed.plan.brokers, placed.load)
        };
        assert_eq!(place(&[], None, &[1, 0]), "[[0], [1]] [1]");
        assert_eq!(place(&["--direct"], None, &[1, 0]), "[[0], [1]] [0]");
        assert_eq!(
            place(&["--direct", "--brokers=1"], None, &[1, 0]),
            "[[1]] [0]"
        );
        assert_eq!(
            place(&[], Some(3), &[0, 1, 2, 3, 4]),
            "[[2], [0]] [1, 3, 4]"
        );
        assert_eq!(
            place(&["--client-cpu=3"], Some(2), &[0, 1, 2, 3]),
            "[[2], [0]] [3, 1]"
        );
    }

    #[test]
    fn subscribers_avoid_the_brokers_that_work() {
        let place = |flags: &[&str], cpus: &[usize]| {
            let args = ForwardArgs::of(flags).unwrap();
            Placement::new(&args, &Launch::default(), cpus).subscribers
        };
        assert_eq!(place(&["--direct"], &[1, 0]), [0]);
        assert_eq!(place(&[], &[0, 1, 2, 3]), [1, 3]);
        assert!(place(&[], &[1, 0]).is_empty());
    }

    #[test]
    fn by_default_every_core_gets_equally_many_connections() {
        let connections = |reaches_every_core, brokers, cores| {
            let launch = Launch {
                reaches_every_core,
                ..Launch::default()
            };
            launch
                .fitted(&ForwardArgs::of(&[]).unwrap(), brokers, cores)
                .connections
        };
        assert_eq!(
            [(1, 1), (3, 1), (3, 16)].map(|it| connections(true, it.0, it.1)),
            [4, 6, 48]
        );
        assert_eq!(connections(false, 3, 16), 4);
    }
}
