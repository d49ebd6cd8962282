//! Watches a run with retention: verifies the records before they are trimmed, plays the scene, and keeps a timeline.
//!
//! Its memory does not grow with the length of the run. Time here is measured time: the sum of the rounds so far,
//! without their warm-ups.

mod events;
mod gauges;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::client::{Consumer, Interval, ShardRead, Source, Subscription, Tap};
use crate::cluster::Destination;
use crate::cpu::resident_bytes;
use crate::load::{Edge, LoadArgs, Placement, Verify};
use crate::report::{PhaseSums, Point, Sustained, TURNOVERS};
use crate::verify::{Ledger, LiveCheck, VerifyCounts};
use events::{AwayFollower, CacheLoad, LateSubscriber};
use gauges::{DeviceWrites, Gauges};

/// The timeline has a point a second, but a short run has at least the first number and a long one at most the second.
const POINTS: [u32; 2] = [20, 3600];

/// What is needed to start a subscriber of the run's records.
struct Records {
    run: u64,
    batch: u32,
    tap: Arc<Tap>,
    subscriber_cpus: Vec<usize>,
}

impl Records {
    /// What a subscriber needs to read the given shards, each from an offset.
    fn subscriptions(
        &self,
        destination: &Destination,
        starts: impl Iterator<Item = (usize, u64)>,
    ) -> Result<(Source, Vec<Subscription>)> {
        let own = destination.own.as_ref().context("no cluster of our own")?;
        let subscriptions = starts.map(|(shard, from)| Subscription {
            seeds: vec![own.node(destination.owner_of[shard]).client_addr()],
            check: LiveCheck::new(self.run, self.batch, shard as u32, from),
        });
        let source = Source {
            plan: destination.read_plan(),
            token_file: None,
            tap: Arc::clone(&self.tap),
            cpus: self.subscriber_cpus.clone(),
        };
        Ok((source, subscriptions.collect()))
    }
}

pub(super) struct Monitor<'a> {
    args: &'a LoadArgs,
    placed: &'a Placement,
    records: Records,
    /// The byte limit of each shard.
    limits: Option<Vec<u64>>,
    verifier: Option<Consumer>,
    late: Option<LateSubscriber>,
    away: Option<AwayFollower>,
    cache: Option<CacheLoad>,
    interval: Duration,
    /// When the current interval began; `None` outside the measured time.
    since: Option<Instant>,
    device: DeviceWrites,
    put_bytes: u64,
    has_trimmed: bool,
    empty_disk: PhaseSums,
    turned_over: PhaseSums,
    whole_run: PhaseSums,
    timeline: Vec<Point>,
}

impl<'a> Monitor<'a> {
    pub(super) fn new(args: &'a LoadArgs, placed: &'a Placement, run: u64) -> Self {
        let total = args.duration * args.rounds;
        let away = args.absentee().zip(args.follower_away);
        let behind = args.subscriber_behind;
        Self {
            args,
            placed,
            records: Records {
                run,
                batch: args.batch,
                tap: Arc::new(Tap::with_intervals(args.stream_shards())),
                subscriber_cpus: placed.subscribers.clone(),
            },
            limits: args.retention_limits(),
            verifier: None,
            late: behind.map(|behind| LateSubscriber::new(behind, total)),
            away: away.map(|(node, away)| AwayFollower::new(node, away, total)),
            cache: None,
            interval: Duration::from_secs(1).clamp(total / POINTS[1], total / POINTS[0]),
            since: None,
            device: DeviceWrites::default(),
            put_bytes: 0,
            has_trimmed: false,
            empty_disk: PhaseSums::default(),
            turned_over: PhaseSums::default(),
            whole_run: PhaseSums::default(),
            timeline: Vec::new(),
        }
    }

    /// Call this before each round. The round's load must report to the returned tap.
    pub(super) fn start_round(&mut self, destination: &Destination) -> Result<Arc<Tap>> {
        if self.verifier.is_none() && self.args.verify_mode() != Verify::None {
            let all = (0..self.records.tap.shards.len()).map(|shard| (shard, 0));
            let (source, all) = self.records.subscriptions(destination, all)?;
            self.verifier = Some(Consumer::start_verifier(source, all)?);
        }
        if let Some(rate) = self.args.cache_rate {
            let cache = CacheLoad::start(rate, self.args, destination, &self.placed.plan)?;
            self.cache = Some(cache);
        }
        Ok(Arc::clone(&self.records.tap))
    }

    pub(super) fn on_edge(&mut self, edge: Edge, destination: &mut Destination) -> Result<()> {
        match edge {
            Edge::Start => {
                self.since = Some(Instant::now());
                self.take_interval(destination).map(drop)
            }
            Edge::End => {
                self.since = None;
                let cluster = destination.cluster()?;
                self.away.iter().try_for_each(|it| it.bring_back(cluster))
            }
        }
    }

    /// Call this several times a second during a round. Fails if a broker or a subscriber has ended by itself.
    pub(super) fn on_tick(&mut self, destination: &mut Destination) -> Result<()> {
        let nodes = destination.cluster()?.nodes_mut().iter_mut();
        for node in nodes.filter(|node| node.pid().is_some()) {
            node.check_alive()?;
        }
        self.verifier
            .iter_mut()
            .try_for_each(Consumer::check_alive)?;
        // Going by the number of points keeps late ticks from stretching every interval.
        let due = self.interval * (self.timeline.len() as u32 + 1);
        match self.since {
            Some(since) if self.whole_run.time + since.elapsed() >= due => self.sample(destination),
            _ => Ok(()),
        }
    }

    /// Ends the current interval and begins the next.
    fn take_interval(&mut self, destination: &mut Destination) -> Result<PhaseSums> {
        let now = Instant::now();
        let Interval { records, latency } = self.records.tap.take_interval();
        let put_bytes = self.cache.as_ref().map_or(0, CacheLoad::put_bytes);
        let put = put_bytes - std::mem::replace(&mut self.put_bytes, put_bytes);
        Ok(PhaseSums {
            time: now - self.since.replace(now).unwrap_or(now),
            records,
            latency,
            device_bytes: self.device.take(destination.cluster()?),
            stored_bytes: (records * self.args.payload_bytes + put) * u64::from(self.args.replicas),
        })
    }

    fn sample(&mut self, destination: &mut Destination) -> Result<()> {
        let interval = self.take_interval(destination)?;
        let gauges = Gauges::read(destination.cluster()?)?;
        self.whole_run.absorb(&interval);
        self.has_trimmed |= gauges.has_trimmed;
        if !self.has_trimmed {
            self.empty_disk.absorb(&interval);
        }
        if self.turnovers() >= TURNOVERS {
            self.turned_over.absorb(&interval);
        }
        let (t_s, tails) = (self.whole_run.time.as_secs_f64(), self.records.tap.tails());
        if let Some(late) = &mut self.late {
            let (records, limits) = (&self.records, self.limits.as_deref());
            let keeps_most =
                |shard: usize| limits.is_none_or(|it| it.iter().max() == Some(&it[shard]));
            late.on_sample(t_s, &tails, |from| {
                let starts = from.iter().copied().enumerate();
                let starts = starts.filter(|it| keeps_most(it.0));
                let (source, late) = records.subscriptions(destination, starts)?;
                Consumer::start(source, late)
            })?;
        }
        let point = self.point(t_s, &interval, &gauges, &tails);
        self.timeline.push(point);
        match &mut self.away {
            Some(away) => away.on_sample(t_s, &gauges, destination.cluster()?),
            None => Ok(()),
        }
    }

    fn turnovers(&self) -> f64 {
        self.timeline.last().map_or(0.0, |it| it.turnovers)
    }

    fn point(&self, t_s: f64, interval: &PhaseSums, gauges: &Gauges, tails: &[u64]) -> Point {
        let replicas = u64::from(self.args.replicas);
        let published = tails.iter().map(|tail| tail * self.args.payload_bytes);
        let (kept_bytes, fills) = match &self.limits {
            Some(limits) => {
                let shards = published.zip(limits.iter().copied());
                let kept: u64 = shards.clone().map(|(bytes, limit)| bytes.min(limit)).sum();
                let cached = self.cache.as_ref().map_or(0, CacheLoad::live_bytes);
                let fills = shards.map(|(bytes, limit)| bytes as f64 / limit as f64);
                ((kept + cached) * replicas, fills.fold(f64::MAX, f64::min))
            }
            None if self.has_trimmed => {
                let (stored, kept) = (published.sum::<u64>() * replicas, gauges.untrimmed_bytes);
                (kept, stored as f64 / kept.max(1) as f64)
            }
            None => (gauges.untrimmed_bytes, 0.0),
        };
        let late = self.late.as_ref().and_then(|it| it.consumer.as_ref());
        Point {
            t_s,
            records_per_s: interval.records as f64 / interval.time.as_secs_f64(),
            p99_us: interval.latency.at(0.99),
            file_bytes: gauges.file_bytes,
            prewritten_bytes: gauges.prewritten_bytes,
            kept_bytes,
            untrimmed_bytes: gauges.untrimmed_bytes,
            owed_bytes: gauges.owed_bytes,
            memory_bytes: gauges.memory_bytes.clone(),
            load_memory_bytes: resident_bytes(Some(std::process::id())),
            consumer_lag_records: self.verifier.as_ref().map(|it| it.lag(tails)),
            late_lag_records: late.map(|it| it.lag(tails)),
            follower_lag_records: gauges.follower_lag,
            turnovers: (fills - 1.0).max(self.turnovers()),
        }
    }

    /// Ends the subscribers and the puts. The brokers must still be running.
    pub(super) fn finish(mut self, ledger: &Ledger) -> Result<(VerifyCounts, Sustained)> {
        let mut counts = VerifyCounts::default();
        let mut report = Sustained {
            empty_disk: self.empty_disk.phase(),
            turned_over: self.turned_over.phase(),
            whole_run: self.whole_run.phase(),
            follower: self.away.map(|it| it.outcome),
            cache: self.cache.map(CacheLoad::finish).transpose()?,
            timeline: self.timeline,
            ..Sustained::default()
        };
        if let Some(mut late) = self.late {
            let checks = late.consumer.as_mut().map(Consumer::finish).transpose()?;
            for ShardRead { check, .. } in checks.into_iter().flatten() {
                report.late_skipped_records += check.skipped();
                counts.absorb(check.into_faults());
            }
            report.late_subscriber = Some(late.outcome);
        }
        if let Some(verifier) = &mut self.verifier {
            verifier.drain(&self.records.tap.tails());
            verifier.check_alive()?;
            for ShardRead { check, .. } in verifier.finish()? {
                report.unverified_records += check.skipped();
                counts.absorb(check.finish(ledger, None).0);
            }
        }
        report.conclude();
        Ok((counts, report))
    }
}
