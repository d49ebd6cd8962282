//! `/caught-up`: what the cores have found of their logs, once somebody has asked.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use felix_uring_protocol::ids::NodeId;
use parking_lot::Mutex;

use super::{Readiness, SharedState};

/// The cores begin with their next report, and under load they need the one after it too.
const FIRST_VERDICT: Duration = Duration::from_millis(2500);

/// Why a log is not known to have caught up with another broker's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    Lacking,
    Unconfirmed,
    /// The leader answers this broker's requests, but has sent none of its own.
    Uncontacted,
    // Nobody waits for the rest.
    Unreachable,
    LeaderClosed,
    TooOld,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PeerBacklog {
    pub logs: u64,
    pub records: u64,
}

type Backlogs = BTreeMap<(NodeId, Obstacle), PeerBacklog>;

#[derive(Debug, Default)]
pub(crate) struct SharedCatchUp {
    first_asked_at: OnceLock<Instant>,
    by_core: Mutex<BTreeMap<u16, Backlogs>>,
}

impl SharedCatchUp {
    pub(crate) fn is_wanted(&self) -> bool {
        self.first_asked_at.get().is_some()
    }

    pub(crate) fn publish(&self, core: u16, backlogs: Backlogs) {
        self.by_core.lock().insert(core, backlogs);
    }
}

/// The answer of `/caught-up`. It names no shard, because the path needs no token.
#[derive(Debug, Default)]
pub struct CatchUpVerdict {
    /// Why the broker has not caught up; empty if it has.
    pub reasons: Vec<String>,
    /// The logs that are not waited for.
    pub skipped: Vec<String>,
    /// The cores have only just been asked, so a better answer may follow in a moment.
    pub is_early: bool,
}

impl CatchUpVerdict {
    /// The first call at a ready broker makes its cores compare their logs.
    pub fn of(state: &SharedState, now: Instant) -> Self {
        let reasons = match state.readiness() {
            Readiness::Ready => return Self::of_cores(state, now),
            Readiness::NotReady(reasons) => reasons,
            Readiness::Draining => vec!["draining".to_owned()],
        };
        Self {
            reasons,
            ..Self::default()
        }
    }

    fn of_cores(state: &SharedState, now: Instant) -> Self {
        let asked_at = *state.catch_up.first_asked_at.get_or_init(|| now);
        let mut verdict = Self {
            is_early: now < asked_at + FIRST_VERDICT,
            ..Self::default()
        };
        let by_core = state.catch_up.by_core.lock();
        if by_core.len() < state.info.cores {
            let why = "the cores have yet to compare their logs";
            verdict.reasons.push(why.to_owned());
        }
        let mut totals = Backlogs::new();
        for (cause, backlog) in by_core.values().flatten() {
            let total = totals.entry(cause.clone()).or_default();
            total.logs += backlog.logs;
            total.records += backlog.records;
        }
        for ((node, obstacle), backlog) in totals {
            verdict.add(&node, obstacle, backlog);
        }
        verdict
    }

    fn add(&mut self, node: &NodeId, obstacle: Obstacle, backlog: PeerBacklog) {
        let records = backlog.records;
        let (list, why) = match obstacle {
            Obstacle::Lacking => (
                &mut self.reasons,
                format!("{node} has {records} more records"),
            ),
            Obstacle::Unconfirmed => (
                &mut self.reasons,
                format!("the comparison with {node} is not finished"),
            ),
            Obstacle::Uncontacted => {
                let more = (records > 0).then(|| format!(", and has {records} more records"));
                let why = format!(
                    "{node} has not connected to this broker{}; \
                     if that lasts, check that it can resolve and reach this broker's internal-advertise",
                    more.unwrap_or_default()
                );
                (&mut self.reasons, why)
            }
            Obstacle::Unreachable => (&mut self.skipped, format!("{node} cannot be reached")),
            Obstacle::LeaderClosed => (
                &mut self.skipped,
                format!("{node} has not opened its shards"),
            ),
            Obstacle::TooOld => (
                &mut self.skipped,
                format!("{node} runs a release that does not name its offsets"),
            ),
        };
        list.push(format!("{why} (logs: {})", backlog.logs));
    }
}
