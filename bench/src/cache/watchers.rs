//! `cache --watchers`: the delay from a put to its watchers, and the leader's CPU cost of serving them.
//!
//! Puts follow a schedule and delays count from when a put was due. Every watcher must see every put of
//! its key, once and in order.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use felix_uring_protocol::wire::client::Answer;
use serde::Serialize;
use tokio::task::JoinSet;

use super::args::CacheArgs;
use super::start;
use crate::cache_client::{CachePlan, Reply, Session, WATCHES_OF_A_CONNECTION, connect};
use crate::cluster::stop_cleanly;
use crate::cpu::{CpuPlan, cpu_seconds, resident_bytes};
use crate::meter::{Latency, LatencySummary};
use crate::report::{Host, describe_host};
use crate::runtime::block_on_cpu;
use crate::units::micros;

const WRITERS: u64 = 16;
/// The pause between setting up the watches and the first put.
const LEAD: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Serialize)]
pub(super) struct WatchersReport {
    schema: &'static str,
    watchers: usize,
    keys: usize,
    changes_per_s: u32,
    delivered: u64,
    delay_us: LatencySummary,
    /// The leader's CPU seconds per second, including its work for the puts.
    owner_cpus: f64,
    owner_bytes_per_watcher: u64,
    host: Host,
}

/// When each put is due. Put number n writes key n modulo `keys`, and its value begins with n.
#[derive(Clone, Copy)]
struct PutSchedule {
    begins: Instant,
    gap: Duration,
    puts: u64,
    keys: u64,
}

impl PutSchedule {
    fn due(self, put: u64) -> Instant {
        self.begins + self.gap.mul_f64(put as f64)
    }

    async fn write(self, mut session: Session, writer: u64, bytes: usize) -> Result<Vec<Duration>> {
        for put in (0..self.puts).filter(|put| put % self.keys % WRITERS == writer) {
            tokio::time::sleep_until(self.due(put).into()).await;
            let mut value = put.to_be_bytes().to_vec();
            value.resize(bytes, 0);
            if let Reply::Refused(why) = session.put(put % self.keys, value.into()).await? {
                bail!("a put was refused: {why}");
            }
        }
        Ok(Vec::new())
    }

    async fn watch(self, mut session: Session, key: u64) -> Result<Vec<Duration>> {
        let mut delays = Vec::new();
        for put in (key..self.puts).step_by(self.keys as usize) {
            match session.answer().await? {
                Answer::CacheEvent(it)
                    if it
                        .value
                        .as_ref()
                        .is_some_and(|it| it.0.starts_with(&put.to_be_bytes())) =>
                {
                    delays.push(self.due(put).elapsed());
                }
                other => bail!("a watcher that expected put {put} got {other:?}"),
            }
        }
        Ok(delays)
    }
}

pub(super) fn run(
    args: &CacheArgs,
    watchers: usize,
    plan: &CpuPlan,
    dir: &Path,
) -> Result<WatchersReport> {
    let mut cluster = start(args, None, plan, dir)?;
    let owner = cluster.nodes().len() - 1;
    let (at, pid) = (CachePlan::of(&cluster, owner)?, cluster.node(owner).pid());
    let report = block_on_cpu(plan.client, async || {
        let (mut connection, mut watching) = (connect(&at).await?, Vec::new());
        let (writing, bytes_before) = (connect(&at).await?, resident_bytes(pid));
        for watcher in 1..=watchers {
            let (mut session, key) = (
                Session::open(&at, &connection).await?,
                (watcher % args.keys) as u64,
            );
            session.watch(&connection, key).await?;
            watching.push((session, key));
            if watcher % WATCHES_OF_A_CONNECTION == 0 {
                connection = connect(&at).await?;
            }
        }
        let bytes = resident_bytes(pid).saturating_sub(bytes_before);
        let schedule = PutSchedule {
            begins: Instant::now() + LEAD,
            gap: Duration::from_secs(1) / args.changes_per_s,
            puts: (args.duration.as_secs_f64() * f64::from(args.changes_per_s)) as u64,
            keys: args.keys as u64,
        };
        let mut tasks = JoinSet::new();
        for (session, key) in watching {
            tasks.spawn_local(schedule.watch(session, key));
        }
        for writer in 0..WRITERS {
            let session = Session::open(&at, &writing).await?;
            tasks.spawn_local(schedule.write(session, writer, args.value_bytes as usize));
        }
        tokio::time::sleep_until(schedule.begins.into()).await;
        let cpu_before_s = cpu_seconds(pid);
        let all = tokio::time::timeout(args.duration + PATIENCE, tasks.join_all());
        let (mut delay, all) = (
            Latency::new(),
            all.await.context("not every change was seen")?,
        );
        let owner_cpus =
            (cpu_seconds(pid) - cpu_before_s) / schedule.begins.elapsed().as_secs_f64();
        for delays in all {
            delays?
                .iter()
                .for_each(|it| delay.record(it.as_nanos() as u64));
        }
        Ok(WatchersReport {
            schema: "felix-bench-cache-watchers/1",
            watchers,
            keys: args.keys,
            changes_per_s: args.changes_per_s,
            delivered: delay.count(),
            delay_us: delay.summary(),
            owner_cpus,
            owner_bytes_per_watcher: bytes / watchers as u64,
            host: describe_host(dir, plan),
        })
    })?;
    stop_cleanly(&mut cluster)?;
    Ok(report)
}

impl WatchersReport {
    pub(super) fn render(&self) -> String {
        format!(
            "{} watchers of {} keys, {} puts a second: {} changes delivered, none missing\n\
             delay  p50 {}  p99 {}\n\
             owner  {:.2} CPUs, {} bytes a watcher\n",
            self.watchers,
            self.keys,
            self.changes_per_s,
            self.delivered,
            micros(self.delay_us.p50),
            micros(self.delay_us.p99),
            self.owner_cpus,
            self.owner_bytes_per_watcher,
        )
    }
}
