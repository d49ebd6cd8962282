//! On which CPUs the brokers and the load generator run.

use super::args::LoadArgs;
use crate::cpu::{CpuPlan, plan_cpus};

pub(crate) struct Placement {
    pub plan: CpuPlan,
    /// The load generator's CPUs. The first is `plan.client`.
    pub load: Vec<usize>,
    /// The CPUs without a working broker, for the subscribers of a run with retention; empty if there is none.
    pub subscribers: Vec<usize>,
    /// CPUs that a broker's helper threads must avoid, unless one of that broker's cores is pinned there.
    pub reserved: Vec<usize>,
}

impl Placement {
    /// Assigns the CPUs. The load generator takes free ones first, then those of a broker that neither owns shards nor
    /// forwards, then the owners'.
    pub(crate) fn new(args: &LoadArgs, cpus: &[usize]) -> Self {
        let cpus = if cpus.is_empty() { &[0] } else { cpus };
        let mut plan = plan_cpus(
            cpus,
            args.brokers.max(2).into(),
            args.cores_per_broker.into(),
        );
        if !args.starts_brokers() {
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
        let count = args.load_cores.unwrap_or(1).min(args.connections).max(1);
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
            reserved: if args.is_confined { cpus } else { &load }.to_vec(),
            load,
            subscribers,
        }
    }

    /// The CPU plan for probes of the client-to-broker hop. With `--direct` it omits the unused ingress, so that its
    /// first broker is one that the load generator connects to.
    pub(crate) fn first_hop(&self, args: &LoadArgs) -> CpuPlan {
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
            let args = LoadArgs {
                load_cores,
                ..LoadArgs::of(flags).unwrap()
            };
            let placed = Placement::new(&args, cpus);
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
            let args = LoadArgs::of(flags).unwrap();
            Placement::new(&args, cpus).subscribers
        };
        assert_eq!(place(&["--direct"], &[1, 0]), [0]);
        assert_eq!(place(&[], &[0, 1, 2, 3]), [1, 3]);
        assert!(place(&[], &[1, 0]).is_empty());
    }

    #[test]
    fn by_default_every_core_gets_equally_many_connections() {
        let connections = |reaches_every_core, brokers, cores| {
            let args = LoadArgs {
                reaches_every_core,
                ..LoadArgs::of(&[]).unwrap()
            };
            args.fitted(brokers, cores).connections
        };
        assert_eq!(
            [(1, 1), (3, 1), (3, 16)].map(|it| connections(true, it.0, it.1)),
            [4, 6, 48]
        );
        assert_eq!(connections(false, 3, 16), 4);
    }
}
