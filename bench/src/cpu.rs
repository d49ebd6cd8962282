//! Reads the CPU time and memory of threads and processes, and assigns CPUs to brokers and the load generator.

use std::collections::BTreeSet;

use procfs::process::Process;
use shard_executor::rt;

use crate::sys::os_result;

/// CPU seconds the calling thread has used.
pub(crate) fn thread_cpu_seconds() -> f64 {
    cpu_seconds_of(libc::RUSAGE_THREAD)
}

/// CPU seconds this process has used.
pub(crate) fn process_cpu_seconds() -> f64 {
    cpu_seconds_of(libc::RUSAGE_SELF)
}

/// User and system time together.
fn cpu_seconds_of(who: libc::c_int) -> f64 {
    // SAFETY: an all-zero `rusage` is a valid value, and the call only writes into it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(who, &mut usage);
        usage
    };
    let seconds = |t: libc::timeval| t.tv_sec as f64 + t.tv_usec as f64 / 1e6;
    seconds(usage.ru_utime) + seconds(usage.ru_stime)
}

/// A thread's scheduling policy, for when it has to share its CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum CpuShare {
    /// The default policy.
    #[default]
    Usual,
    /// Idle priority, so that the thread never delays the work that is being measured.
    GivesWay,
    /// Very short time slices, so that the thread runs as soon as it wakes instead of at the next scheduler tick. Its
    /// share of the CPU stays the same.
    ComesSoon,
}

impl CpuShare {
    /// Applies this policy to the calling thread.
    pub(crate) fn apply(self) -> std::io::Result<()> {
        match self {
            Self::Usual => Ok(()),
            Self::GivesWay => run_at_idle_priority(),
            Self::ComesSoon => run_in_short_slices(),
        }
    }
}

/// The shortest time slice that Linux accepts. Kernels before 6.12 ignore the setting.
const SHORTEST_SLICE_NS: u64 = 100_000;

fn run_in_short_slices() -> std::io::Result<()> {
    // SAFETY: an all-zero `sched_attr` is a valid value.
    let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
    attr.size = std::mem::size_of::<libc::sched_attr>() as u32;
    attr.sched_policy = libc::SCHED_OTHER as u32;
    attr.sched_runtime = SHORTEST_SLICE_NS;
    // SAFETY: the call reads `attr.size` bytes, which is the size of `attr`, and `attr` outlives the call.
    os_result(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &attr, 0) })
}

fn run_at_idle_priority() -> std::io::Result<()> {
    let param = libc::sched_param { sched_priority: 0 };
    // SAFETY: the call only reads `param`, which outlives the call.
    os_result(unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &param) })
}

/// The CPU seconds of another process, from the scheduler's statistics; `None` if it has exited.
pub(crate) fn process_cpu_seconds_of(pid: u32) -> Option<f64> {
    let tasks = process(pid)?.tasks().ok()?.flatten();
    let ns: u64 = tasks
        .filter_map(|task| Some(task.schedstat().ok()?.sum_exec_runtime))
        .sum();
    Some(ns as f64 / 1e9)
}

fn process(pid: u32) -> Option<Process> {
    Process::new(pid.try_into().ok()?).ok()
}

/// Resident bytes of a process; `None` when it has gone.
pub(crate) fn resident_bytes_of(pid: u32) -> Option<u64> {
    Some(process(pid)?.status().ok()?.vmrss? * 1024)
}

/// The CPU seconds of the process `pid`; 0 if `pid` is `None` or the process has exited.
pub(crate) fn cpu_seconds(pid: Option<u32>) -> f64 {
    pid.and_then(process_cpu_seconds_of).unwrap_or(0.0)
}

/// The resident bytes of the process `pid`; 0 if `pid` is `None` or the process has exited.
pub(crate) fn resident_bytes(pid: Option<u32>) -> u64 {
    pid.and_then(resident_bytes_of).unwrap_or(0)
}

/// Runs `work` on a new executor, pinned to `cpu` if one is given, and waits for its result.
pub(crate) fn on_executor<T: Send + 'static>(
    name: &str,
    cpu: Option<usize>,
    work: impl AsyncFnOnce() -> T + Send + 'static,
) -> anyhow::Result<T> {
    let mut core = rt::CoreSpec::new(0);
    core.cpu = cpu;
    core.name = name.into();
    Ok(rt::spawn_core(core, || async { work().await })?.join()?)
}

/// The CPUs to which a benchmark pins its brokers and its load generator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CpuPlan {
    /// For each broker, the CPUs of its cores. Broker 0 is the ingress, which forwards the publishes.
    pub brokers: Vec<Vec<usize>>,
    /// The load generator's CPU.
    pub client: usize,
    /// The number of distinct CPUs in the plan.
    pub distinct: usize,
}

impl CpuPlan {
    /// Picks a CPU for the load generator only, for a benchmark against brokers that are already running.
    pub(crate) fn without_brokers() -> Self {
        Self {
            brokers: Vec::new(),
            client: usable_cpus().first().copied().unwrap_or(0),
            distinct: 1,
        }
    }
}

/// Places brokers and the load generator on `cpus`, which is in order of preference. When there are too few, the
/// forwarding broker keeps a CPU of its own and the load generator shares one with an owner: those two together use
/// about as much CPU as the forwarding broker.
pub(crate) fn plan_cpus(cpus: &[usize], brokers: usize, cores_per_broker: usize) -> CpuPlan {
    let cpus = if cpus.is_empty() { &[0][..] } else { cpus };
    let count = cpus.len();
    let mut next = 0;
    let mut take = || {
        next += 1;
        cpus[(next - 1) % count]
    };
    let owners: Vec<Vec<usize>> = (1..brokers.max(1))
        .map(|_| (0..cores_per_broker).map(|_| take()).collect())
        .collect();
    let needed = brokers * cores_per_broker + 1;
    let (client, first): (usize, Vec<usize>) = if needed <= count {
        (take(), (0..cores_per_broker).map(|_| take()).collect())
    } else {
        // Take the forwarding broker's CPUs from the end of the list, to overlap the owners' as little as possible.
        let first = (0..cores_per_broker)
            .map(|i| cpus[count - 1 - i % count])
            .collect();
        (cpus[0], first)
    };
    let mut all: Vec<Vec<usize>> = vec![first];
    all.extend(owners);
    let distinct: BTreeSet<usize> = all.iter().flatten().copied().chain([client]).collect();
    CpuPlan {
        brokers: all,
        client,
        distinct: distinct.len(),
    }
}

/// The CPUs this process may use, in the order in which a broker would pin its cores to them.
pub(crate) fn usable_cpus() -> Vec<usize> {
    use shard_executor::topology::{CoreRequest, Topology, allowed_cpus, place};
    let allowed = allowed_cpus().unwrap_or_default();
    let ordered = Topology::read_host().ok().and_then(|topology| {
        place(&CoreRequest::Count(allowed.len()), &topology, &allowed)
            .ok()
            .map(|placement| placement.data)
    });
    ordered.unwrap_or(allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_cpus_give_the_forwarder_its_own() {
        let plan = plan_cpus(&[1, 0], 2, 1);
        assert_eq!(plan.brokers, [[0], [1]]);
        assert_eq!((plan.client, plan.distinct), (1, 2));
    }

    #[test]
    fn enough_cpus_are_all_different() {
        let plan = plan_cpus(&[4, 5, 6, 7, 8, 9], 2, 2);
        assert_eq!(plan.distinct, 5);
        assert_eq!(plan_cpus(&[3], 3, 2).distinct, 1);
        assert_eq!(plan_cpus(&[], 1, 1).client, 0);
    }

    #[test]
    fn a_thread_is_scheduled_as_it_asked_for_and_others_are_not() {
        // SAFETY: the call takes no pointers.
        let policy = || unsafe { libc::sched_getscheduler(0) };
        for (share, expected) in [
            (CpuShare::Usual, libc::SCHED_OTHER),
            (CpuShare::GivesWay, libc::SCHED_IDLE),
            (CpuShare::ComesSoon, libc::SCHED_OTHER),
        ] {
            let of_thread = std::thread::spawn(move || share.apply().map(|()| policy()));
            assert_eq!(of_thread.join().unwrap().unwrap(), expected, "{share:?}");
            assert_eq!(policy(), libc::SCHED_OTHER);
        }
    }

    #[test]
    fn cpu_time_grows() {
        let before = thread_cpu_seconds();
        let mut n = 0u64;
        while thread_cpu_seconds() - before < 0.02 {
            n = std::hint::black_box(n + 1);
        }
        let own = process_cpu_seconds_of(std::process::id()).unwrap();
        assert!(own > 0.01, "{own}");
        assert_eq!(process_cpu_seconds_of(u32::MAX), None);
        assert!(resident_bytes_of(std::process::id()).unwrap() > 1 << 20);
        assert_eq!(resident_bytes_of(u32::MAX), None);
    }
}
