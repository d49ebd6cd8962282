//! What happens beside the publishers: a subscriber starts behind, a follower is away, and a cache is overwritten.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use felix_uring_server::local_cluster::Cluster;

use super::gauges::Gauges;
use crate::cache_client::{CachePlan, Reply, Session, connect, read_back_puts};
use crate::client::{
    Consumer, KEYS_OF_A_WRITER, LoadError, LoadReport, LoadSpec, Progress, Protocol, run_load,
};
use crate::cluster::Destination;
use crate::cpu::CpuPlan;
use crate::load::LoadArgs;
use crate::place::random_u64;
use crate::report::{CacheOutcome, CatchUp};
use crate::runtime::block_on;
use crate::schedule::Pace;

/// A leader's gauges can be a second old.
const GAUGE_AGE_S: f64 = 1.5;
const CACHE_WRITERS: u64 = 16;
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

impl CatchUp {
    fn new(behind: Duration) -> Self {
        Self {
            behind_s: behind.as_secs_f64(),
            started_s: None,
            caught_up_after_s: None,
        }
    }

    fn on_caught_up(&mut self, t_s: f64) {
        let after = self.started_s.map(|started| t_s - started);
        self.caught_up_after_s = self.caught_up_after_s.or(after);
    }
}

/// A subscriber that starts at the offsets which were the tails after a sixth of the run.
pub(super) struct LateSubscriber {
    pub outcome: CatchUp,
    pub consumer: Option<Consumer>,
    mark_at_s: f64,
    marked: Option<(f64, Vec<u64>)>,
    previous_tails: Vec<u64>,
}

impl LateSubscriber {
    pub(super) fn new(behind: Duration, run: Duration) -> Self {
        Self {
            outcome: CatchUp::new(behind),
            consumer: None,
            mark_at_s: run.as_secs_f64() / 6.0,
            marked: None,
            previous_tails: Vec::new(),
        }
    }

    /// The subscriber has caught up once it has all that was acknowledged at the previous sample.
    pub(super) fn on_sample(
        &mut self,
        t_s: f64,
        tails: &[u64],
        start: impl FnOnce(&[u64]) -> Result<Consumer>,
    ) -> Result<()> {
        match (&mut self.consumer, &self.marked) {
            (Some(consumer), _) => {
                consumer.check_alive()?;
                if consumer.lag(&self.previous_tails) == 0 {
                    self.outcome.on_caught_up(t_s);
                }
            }
            (None, Some((at_s, from))) if t_s >= at_s + self.outcome.behind_s => {
                self.consumer = Some(start(from)?);
                self.outcome.started_s = Some(t_s);
            }
            (None, None) if t_s >= self.mark_at_s => self.marked = Some((t_s, tails.to_vec())),
            (None, _) => {}
        }
        self.previous_tails = tails.to_vec();
        Ok(())
    }
}

/// A follower that is stopped after a third of the run, and started again.
pub(super) struct AwayFollower {
    pub outcome: CatchUp,
    node: usize,
    leave_at_s: f64,
    left_s: Option<f64>,
}

impl AwayFollower {
    pub(super) fn new(node: usize, away: Duration, run: Duration) -> Self {
        Self {
            outcome: CatchUp::new(away),
            node,
            leave_at_s: run.as_secs_f64() / 3.0,
            left_s: None,
        }
    }

    /// The follower has caught up once no leader counts a shard as under-replicated.
    pub(super) fn on_sample(
        &mut self,
        t_s: f64,
        now: &Gauges,
        cluster: &mut Cluster,
    ) -> Result<()> {
        match (self.left_s, self.outcome.started_s) {
            (None, _) if t_s >= self.leave_at_s => {
                self.left_s = Some(t_s);
                let exit = cluster.node_mut(self.node).stop()?;
                anyhow::ensure!(exit.is_clean(), "{exit}");
            }
            (Some(left_s), None) if t_s >= left_s + self.outcome.behind_s => {
                self.outcome.started_s = Some(t_s);
                self.bring_back(cluster)?;
            }
            (_, Some(back_s)) if t_s >= back_s + GAUGE_AGE_S && now.under_replicated == 0 => {
                self.outcome.on_caught_up(t_s);
            }
            _ => {}
        }
        Ok(())
    }

    /// Starts the follower if it is stopped.
    pub(super) fn bring_back(&self, cluster: &mut Cluster) -> Result<()> {
        let node = cluster.node_mut(self.node);
        if node.pid().is_none() {
            node.restart()?;
        }
        Ok(())
    }
}

/// Puts at a fixed rate, to the same keys again and again. Dropping it ends the puts.
pub(super) struct CacheLoad {
    run: u64,
    plan: CachePlan,
    value_bytes: u64,
    progress: Arc<Progress>,
    thread: Option<JoinHandle<Result<LoadReport, LoadError>>>,
}

impl CacheLoad {
    pub(super) fn start(
        rate: f64,
        args: &LoadArgs,
        destination: &Destination,
        cpus: &CpuPlan,
    ) -> Result<Self> {
        let plan = CachePlan {
            broker: destination.read_plan(),
            key_prefix: String::new(),
        };
        block_on(wait_open(&plan))?;
        let (run, progress) = (random_u64(), Arc::new(Progress::default()));
        let mut target = destination.targets[0].clone();
        target.shards = vec![0];
        let spec = LoadSpec {
            protocol: Protocol::Puts(destination.names.clone()),
            targets: vec![target],
            shard_count: 1,
            streams: CACHE_WRITERS as usize,
            in_flight: KEYS_OF_A_WRITER as usize,
            payload_bytes: args.payload_bytes as usize,
            pace: Pace::of_records(rate, 1),
            duration: args.warmup + args.duration,
            request_timeout: args.request_timeout,
            cpu: None,
            ..destination.load_spec(run, cpus)
        };
        let theirs = Arc::clone(&progress);
        let thread = std::thread::Builder::new()
            .name("cache-control".into())
            .spawn(move || run_load(spec, theirs, Arc::default()))?;
        Ok(Self {
            run,
            plan,
            value_bytes: args.payload_bytes,
            progress,
            thread: Some(thread),
        })
    }

    pub(super) fn put_bytes(&self) -> u64 {
        self.progress.records() * self.value_bytes
    }

    pub(super) fn live_bytes(&self) -> u64 {
        let keys = CACHE_WRITERS * KEYS_OF_A_WRITER;
        self.put_bytes().min(keys * self.value_bytes)
    }

    /// Ends the puts, and checks that each key holds its last one.
    pub(super) fn finish(mut self) -> Result<CacheOutcome> {
        self.progress.end_soon();
        let thread = self.thread.take().context("the puts have ended")?;
        let load = thread.join().map_err(|_| anyhow!("the puts panicked"))??;
        let (puts, errors) = (load.tally.acked, load.tally.refusals + load.tally.unknown);
        let read_back = read_back_puts(self.plan.clone(), self.run, load.next_writer, puts);
        Ok(CacheOutcome {
            puts,
            errors,
            p99_us: load.meter.latency().at(0.99),
            keys_read_back: match errors {
                0 => block_on(read_back).context("the cache")?,
                _ => 0,
            },
        })
    }
}

/// Waits until the cache answers a get. A put that is refused while its shard opens would count as an error.
async fn wait_open(plan: &CachePlan) -> Result<()> {
    let connection = connect(plan).await?;
    let deadline = Instant::now() + OPEN_TIMEOUT;
    while let Reply::Refused(why) = Session::open(plan, &connection).await?.get(0).await? {
        anyhow::ensure!(Instant::now() < deadline, "the cache does not open: {why}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    connection.close().await;
    Ok(())
}

impl Drop for CacheLoad {
    fn drop(&mut self) {
        self.progress.end_soon();
    }
}
