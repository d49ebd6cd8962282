//! Runs the load generator on several threads (cores), which split the connections and the rate and start together.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use super::load::{TICK, run_core};
use super::spec::{LoadError, LoadReport, LoadSpec, Progress};
use crate::schedule::Pace;

/// The barrier with which the cores agree on a start time.
pub(super) struct Cores {
    pub count: u32,
    connected: AtomicU32,
    pub start: OnceLock<Instant>,
}

impl Cores {
    pub(super) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self {
            count: count as u32,
            connected: AtomicU32::new(0),
            start: OnceLock::new(),
        })
    }

    /// Counts a core as connected. The last core sets `start` two `TICK`s ahead, so that all cores, which poll `start`
    /// once per `TICK`, see it in time.
    pub(super) fn on_connected(&self, now: Instant) {
        if self.connected.fetch_add(1, Ordering::Relaxed) + 1 == self.count {
            self.start.get_or_init(|| now + 2 * TICK);
        }
    }
}

/// Runs a load on the CPU of `spec` and on `more_cpus`, using no more CPUs than it has connections.
pub(crate) fn run_load_on(
    spec: &LoadSpec,
    more_cpus: &[usize],
    progress: &Arc<Progress>,
    stop: &Arc<AtomicBool>,
) -> Result<LoadReport, LoadError> {
    let count = (1 + more_cpus.len()).min(spec.connections.max(1));
    let cores = Cores::new(count);
    let run = |index: usize, cpu| {
        let part = LoadSpec {
            cpu,
            ..part_of(spec, index, count)
        };
        let first = first_connection(spec, index, count);
        run_core(part, first, cores.clone(), progress.clone(), stop.clone())
            .inspect_err(|_| stop.store(true, Ordering::Relaxed))
    };
    std::thread::scope(|scope| {
        let others: Vec<_> = (1..count)
            .zip(more_cpus)
            .map(|(index, cpu)| scope.spawn(move || run(index, Some(*cpu))))
            .collect();
        others.into_iter().fold(run(0, spec.cpu), |all, other| {
            let other = other
                .join()
                .map_err(|_| LoadError::setup("the load generator panicked"))?;
            match (all, other) {
                (Ok(all), Ok(other)) => Ok(merge(all, other)),
                (Ok(_) | Err(LoadError::Stopped), Err(cause)) | (Err(cause), _) => Err(cause),
            }
        })
    })
}

/// The number of the first connection of core `index` among `count` cores.
fn first_connection(spec: &LoadSpec, index: usize, count: usize) -> usize {
    index * spec.connections / count
}

fn part_of(spec: &LoadSpec, index: usize, count: usize) -> LoadSpec {
    let [first, end] = [index, index + 1].map(|core| first_connection(spec, core, count));
    let mut part = spec.clone();
    part.connections = end - first;
    part.targets.rotate_left(first % spec.targets.len());
    part.first_writer += index as u32;
    if let Pace::Open { batches_per_s } = &mut part.pace {
        *batches_per_s *= part.connections as f64 / spec.connections as f64;
    }
    part
}

fn merge(mut all: LoadReport, part: LoadReport) -> LoadReport {
    all.meter.absorb(&part.meter);
    all.ledger.absorb(part.ledger);
    all.tally.absorb(&part.tally);
    all.schedule.offered += part.schedule.offered;
    all.schedule.unsent += part.schedule.unsent;
    all.schedule.self_late += part.schedule.self_late;
    all.schedule.self_late_max_ns = all
        .schedule
        .self_late_max_ns
        .max(part.schedule.self_late_max_ns);
    for (sum, more) in all.per_shard.iter_mut().zip(part.per_shard) {
        *sum += more;
    }
    all.cpu_s += part.cpu_s;
    all.next_writer = all.next_writer.max(part.next_writer);
    all
}
