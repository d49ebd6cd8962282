//! Simulates retention by age and TTLs under wrong clocks. Checks, by the true time, that no record is trimmed too
//! young (I65), no follower trims beyond its leader (I66), and TTLs use the right time (I67).
//!
//! Any wall clock may step while its broker runs. In each run, one broker may also start with a wrong clock, and one
//! may have a shorter default retention age than the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use felix_uring_engine::shared::{SharedAgreement, WriterCount};

use super::core::stream_of;
use super::disk::{Change, Journal, LogKey, SimLog};
use super::env::{CoreAt, Env, Fault};
use super::random::Choices;

const SWEEP_PERIOD_US: u64 = 200_000;
const ODD_AGE_US: u64 = 100_000;
/// Tolerated clock error: a broker that takes its time from a peer can be off by half a round trip.
const SLACK_US: u64 = 600_000;

#[derive(Debug)]
pub(super) struct Ageing {
    choices: Choices,
    /// The brokers' default retention age; 0 means no limit.
    age_us: u64,
    /// Retention also runs while no faults are injected.
    never_rests: bool,
    /// If this is set, retention is late on all other brokers, beyond the end of the run.
    only_trimmer: Option<usize>,
    odd_broker: Option<usize>,
    bad_clock: Option<usize>,
    processes: BTreeMap<usize, Process>,
    /// True time of each stream record's first append; `None` if its leader's clock was still wrong then.
    appended_us: BTreeMap<(usize, Bytes), Option<u64>>,
    /// The highest log start offset that a leader of each stream has had.
    leaders_base: BTreeMap<usize, u64>,
    swept_us: BTreeMap<(usize, usize), u64>,
}

#[derive(Debug)]
struct Process {
    incarnation: u32,
    agreement: Arc<SharedAgreement>,
    writers: Arc<WriterCount>,
    epoch: Instant,
    started_wrong: bool,
    /// The process started with a wrong clock, and no peer had corrected it when this turn began.
    is_misled: bool,
}

impl Ageing {
    /// The default: no age limits, and every broker starts with the right time.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            choices: Choices::new(seed, 40),
            age_us: 0,
            never_rests: false,
            only_trimmer: None,
            odd_broker: None,
            bad_clock: None,
            processes: BTreeMap::new(),
            appended_us: BTreeMap::new(),
            leaders_base: BTreeMap::new(),
            swept_us: BTreeMap::new(),
        }
    }
}

impl Env {
    pub(super) fn draw_ageing(&mut self) {
        // Inject no wrong clocks and set no retention ages without replication, or with brokers of an older release: no
        // peer could correct a wrong one.
        if !self.catalog.is_replicated(0) || self.plan.legacy_nodes.contains(&true) {
            return;
        }
        let (ageing, nodes) = (&mut self.ageing, self.plan.nodes);
        let choices = &mut ageing.choices;
        ageing.age_us = *choices.pick(&[0, 0, 300_000, 1_500_000, 240_000_000, 240_000_000]);
        ageing.odd_broker = choices.chance(400).then(|| choices.index(nodes));
        ageing.bad_clock = choices.chance(400).then(|| choices.index(nodes));
        let is_odd = ageing.odd_broker.is_some();
        self.judge
            .count("brokers_with_other_defaults", is_odd.into());
    }

    /// Gives a scenario's streams an age limit, unless it is 0. Call it before a broker starts.
    pub(super) fn keep_for(&mut self, age_us: u64) {
        (self.ageing.age_us, self.ageing.never_rests) = (age_us, age_us > 0);
    }

    pub(super) fn trim_only_on(&mut self, node: usize) {
        self.ageing.only_trimmer = Some(node);
    }

    /// Makes retention delete a run's records, unless [`Self::draw_ageing`] has ruled out age limits.
    pub(super) fn shorten_age(&mut self, age_us: u64) {
        if self.catalog.is_replicated(0) {
            self.ageing.age_us = age_us;
        }
    }

    pub(super) fn default_age_us(&self, node: usize) -> u64 {
        match self.ageing.odd_broker == Some(node) {
            true => ODD_AGE_US,
            false => self.ageing.age_us,
        }
    }

    /// Returns what a broker has agreed with its peers about the time and retention limits (shared by its cores), and
    /// the `Instant` from which its monotonic clock counts. The first core to start sets the broker's wall clock,
    /// perhaps wrongly.
    pub(super) fn process_of(&mut self, at: CoreAt) -> (Arc<SharedAgreement>, Instant) {
        let ageing = &mut self.ageing;
        let known = ageing.processes.get(&at.node);
        if known.is_none_or(|it| it.incarnation != at.incarnation) {
            let started_wrong = ageing.bad_clock == Some(at.node) && ageing.choices.chance(600);
            let offset_us = ageing.choices.between(300_000_000, 3_600_000_000) as i64;
            let sign = *ageing.choices.pick(&[-1, 1]) * i64::from(started_wrong);
            self.wall_offset_us[at.node] = sign * offset_us;
            let process = Process {
                incarnation: at.incarnation,
                agreement: Arc::default(),
                writers: Arc::default(),
                epoch: Instant::now(),
                started_wrong,
                is_misled: started_wrong,
            };
            ageing.processes.insert(at.node, process);
            self.judge
                .count("starts_with_a_wrong_clock", started_wrong.into());
        }
        let process = &self.ageing.processes[&at.node];
        (Arc::clone(&process.agreement), process.epoch)
    }

    /// The count that the cores of a running broker share.
    pub(super) fn writers_of(&self, node: usize) -> Arc<WriterCount> {
        Arc::clone(&self.ageing.processes[&node].writers)
    }

    pub(super) fn before_turn(&mut self, node: usize) {
        if let Some(process) = self.ageing.processes.get_mut(&node) {
            process.is_misled = process.started_wrong && !process.agreement.is_confirmed();
        }
    }

    pub(super) fn note_append(&mut self, node: usize, key: LogKey, change: &Change) {
        let (SimLog::Stream, Change::Append { records, .. }) = (key.log, change) else {
            return;
        };
        let at_us = (!self.ageing.processes[&node].is_misled).then_some(self.now_us);
        for record in records {
            let entry = self.ageing.appended_us.entry((key.shard, record.clone()));
            entry.or_insert(at_us);
        }
    }

    /// Trims expired records, as the storage's timer does on a real broker. Returns true if it queued a trim.
    pub(super) fn sweep(&mut self, at: CoreAt, journal: &mut Journal, led: &[usize]) -> bool {
        for &shard in led {
            let base = self.ageing.leaders_base.entry(shard).or_default();
            *base = journal.seen(stream_of(shard)).base().max(*base);
        }
        let swept_us = self.ageing.swept_us.entry((at.node, at.core)).or_default();
        if !(self.may_inject || self.ageing.never_rests)
            || self.ageing.only_trimmer.is_some_and(|node| node != at.node)
            || self.now_us < *swept_us + SWEEP_PERIOD_US
        {
            return false;
        }
        *swept_us = self.now_us;
        let mut has_trimmed = false;
        for key in (0..self.catalog.shards.len()).map(stream_of) {
            let due = journal.expired_below(key);
            journal.note_due(key, due);
            let (from, base) = (
                journal.seen(key).base(),
                journal.retention_bound(key).min(due),
            );
            if !journal.trim(key, base) {
                continue;
            }
            has_trimmed = true;
            self.count_fault(Fault::RaisedBase);
            self.judge.count("trims_by_age", 1);
            for offset in from..base {
                self.check_age(at.node, key, offset, journal);
            }
            let told = self.ageing.leaders_base.get(&key.shard).copied();
            if !led.contains(&key.shard) && Some(base) > told {
                let seen = format!("n{} trims {key:?} to {base}; leaders: {told:?}", at.node);
                self.judge.fail(66, seen);
            }
        }
        has_trimmed
    }

    fn check_age(&mut self, node: usize, key: LogKey, offset: u64, journal: &Journal) {
        let record = journal.seen(key).record(offset).cloned();
        let appended = record.and_then(|it| *self.ageing.appended_us.get(&(key.shard, it))?);
        let limit_us = Some(self.ageing.age_us).filter(|it| *it > 0);
        let age_us = appended.map(|at_us| self.now_us - at_us);
        let is_young = |age_us: &u64| limit_us.is_none_or(|it| age_us + self.slack_us() < it);
        if let Some(age_us) = age_us.filter(is_young) {
            let seen =
                format!("n{node} deletes {offset} of {key:?} at {age_us} of {limit_us:?} us");
            self.judge.fail(65, seen);
        }
    }

    /// I67: compares the true time with the time that a cache uses to answer a request or delete expired entries.
    pub(super) fn check_ttl_clock(&mut self, node: usize, now_ms: u64, is_deleting: bool) {
        let true_us = self
            .wall_us(node)
            .saturating_add_signed(-self.wall_offset_us[node]);
        let error_us = match is_deleting {
            true => (now_ms * 1000).saturating_sub(true_us),
            false if self.ageing.processes[&node].is_misled => 0,
            false => (now_ms * 1000).abs_diff(true_us),
        };
        if error_us > self.slack_us() {
            let seen = format!("the TTLs of n{node} go by a time that is {error_us} us off");
            self.judge.fail(67, seen);
        }
    }

    /// `SLACK_US`, plus how far the fastest broker's monotonic clock (up to 25 % fast) is ahead of the true time.
    fn slack_us(&self) -> u64 {
        let fastest = (0..self.plan.nodes).map(|node| self.clock_us(node)).max();
        SLACK_US + fastest.unwrap_or(0).saturating_sub(self.now_us)
    }
}
