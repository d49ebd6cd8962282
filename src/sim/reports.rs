//! A simulated catalog that stores leaders' reports of in-sync replicas. Unused; it remains because its items are
//! public.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use felix_uring_machines::replication::leader::{Report, ReportGate, ReportId, Submitted};

use super::catalog::Acknowledge;
use super::core::CoreInput;
use super::env::{CoreAt, Env, Event, Fault};
use super::world::World;

/// The probability, in thousandths, that `plan_reports` enables the simulated catalog for a run.
const RUNS_PER_MILLE: u64 = 300;
/// The smallest replica set that keeps a majority without one follower. A follower is rebuilt only after a report has
/// dropped it from the in-sync replicas, and a smaller set has no follower to spare.
const LEAST_MEMBERS: usize = 3;

/// A report as its leader sends it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft {
    pub id: ReportId,
    pub generation: u64,
    pub mark: u64,
    /// The in-sync replicas, which may be promoted.
    pub named: Vec<usize>,
}

/// One leader's reports: those not sent yet, and those that the catalog may currently hold.
#[derive(Debug, Default)]
pub struct Desk {
    last_id: u64,
    unsent: Vec<Draft>,
    /// The in-sync replicas of each report that the catalog may currently hold.
    perhaps_stored: BTreeMap<ReportId, Vec<usize>>,
}

/// Decides when a leader's report counts as stored in the catalog. Clones share one `Desk`.
#[derive(Debug, Clone)]
pub enum SimGate {
    /// The catalog is a file: no report is sent, and each counts as stored at once.
    MajorityAlone,
    Engine {
        followers: Rc<[usize]>,
        desk: Rc<RefCell<Desk>>,
    },
}

impl SimGate {
    /// Creates the gate for a new leader. A report already stored at this generation goes into `perhaps_stored`.
    #[deprecated(since = "0.2.0", note = "simulated leaders send no reports")]
    pub fn new(env: &Env, (shard, generation): (usize, u64), followers: &[usize]) -> Self {
        let reports = &env.reports;
        if !reports.is_on {
            return Self::MajorityAlone;
        }
        let mut desk = Desk::default();
        if let Some(stored) = reports.of(shard, generation) {
            desk.perhaps_stored
                .insert(ReportId(0), stored.named.clone());
        }
        Self::Engine {
            followers: followers.into(),
            desk: Rc::new(RefCell::new(desk)),
        }
    }

    /// Reports to be sent now.
    #[deprecated(since = "0.2.0", note = "simulated leaders send no reports")]
    pub fn take_unsent(&self) -> Vec<Draft> {
        match self {
            Self::MajorityAlone => Vec::new(),
            Self::Engine { desk, .. } => std::mem::take(&mut desk.borrow_mut().unsent),
        }
    }

    /// Handles the outcome of a report. A report that is not confirmed may still have been stored.
    #[deprecated(since = "0.2.0", note = "simulated leaders send no reports")]
    pub fn on_answer(&self, id: ReportId, is_stored: bool) {
        if let Self::Engine { desk, .. } = self
            && is_stored
        {
            let desk = &mut *desk.borrow_mut();
            desk.perhaps_stored = desk.perhaps_stored.split_off(&id);
        }
    }
}

impl ReportGate for SimGate {
    const COMPARES_LOGS: bool = true;

    fn submit(&mut self, report: &Report<'_>) -> Submitted {
        let Self::Engine { followers, desk } = self else {
            return Submitted::Stored;
        };
        let desk = &mut *desk.borrow_mut();
        desk.last_id += 1;
        let id = ReportId(desk.last_id);
        let named: Vec<usize> = report.caught_up().map(|place| followers[place]).collect();
        desk.perhaps_stored.insert(id, named.clone());
        desk.unsent.push(Draft {
            id,
            generation: report.generation.0,
            mark: report.mark.unwrap_or(0),
            named,
        });
        Submitted::Pending(id)
    }

    fn is_unnamed(&self, follower: usize) -> bool {
        match self {
            Self::MajorityAlone => true,
            Self::Engine { followers, desk } => {
                let desk = desk.borrow();
                let mut named = desk.perhaps_stored.values().flatten();
                !named.any(|node| *node == followers[follower])
            }
        }
    }
}

/// The simulated catalog, which stores the newest report of each shard.
#[derive(Debug, Default)]
pub struct Reports {
    pub is_on: bool,
    stored: BTreeMap<usize, Draft>,
}

impl Reports {
    /// The report stored at that generation; a new generation begins without one.
    pub fn of(&self, shard: usize, generation: u64) -> Option<&Draft> {
        let stored = self.stored.get(&shard);
        stored.filter(|draft| draft.generation == generation)
    }
}

impl Env {
    /// Sends a leader's report to the simulated catalog, with a random delay.
    #[deprecated(since = "0.2.0", note = "simulated leaders send no reports")]
    pub fn send_report(&mut self, at: CoreAt, shard: usize, draft: Draft) {
        let chance = &mut self.random.reports;
        let after_us = match chance.chance(50) {
            true => chance.between(100_000, 3_000_000),
            false => chance.between(200, 10_000),
        };
        let event = Event::Report { at, shard, draft };
        self.schedule(after_us, event);
    }

    /// Handles a report that reaches the simulated catalog, and schedules the answer.
    pub fn store_report(&mut self, at: CoreAt, shard: usize, draft: Draft) {
        let (id, generation) = (draft.id, draft.generation);
        let current = self.catalog.current(shard);
        let is_same_life = self.incarnation[at.node] == Some(at.incarnation);
        let is_current = current.generation == generation && current.leader == at.node;
        let fails = self.may_inject && self.random.reports.chance(60);
        let is_stored = is_current && is_same_life && !fails;
        self.note(|| {
            format!(
                "report of n{} for {shard}: {draft:?}, stored: {is_stored}",
                at.node
            )
        });
        if is_stored {
            self.reports.stored.insert(shard, draft);
        } else if fails {
            self.count_fault(Fault::ReportFailed);
        }
        let is_lost = self.may_inject && is_stored && self.random.reports.chance(60);
        if is_lost {
            self.count_fault(Fault::ReportAnswerLost);
        }
        let input = CoreInput::ReportAnswered {
            shard,
            generation,
            id,
            is_stored: is_stored && !is_lost,
        };
        // Delay a refusal, so that the leader does not retry in a tight loop.
        let after_us = match is_stored {
            true => self.random.reports.between(100, 5_000),
            false => 50_000,
        };
        self.to_core(after_us, at, input);
    }
}

impl World {
    /// Decides at random whether this run uses the simulated catalog `Reports`.
    #[deprecated(since = "0.2.0", note = "simulated leaders send no reports")]
    pub fn plan_reports(&mut self) {
        let shards = 0..self.env.catalog.shards.len();
        let is_large = |shard| self.env.catalog.current(shard).replicas.len() >= LEAST_MEMBERS;
        let all_are_large = shards.into_iter().all(is_large);
        self.env.reports.is_on = self.env.random.reports.chance(RUNS_PER_MILLE) && all_are_large;
    }

    /// Promotes a follower that the stored report names, and leaves the old leader running. Returns false if it
    /// promotes nobody.
    #[deprecated(since = "0.2.0", note = "simulated leaders send no reports")]
    pub fn promote_by_report(&mut self, shard: usize) -> bool {
        let current = self.env.catalog.current(shard).clone();
        let is_quorum = self.env.catalog.shards[shard].acknowledge == Acknowledge::Quorum;
        if !self.env.reports.is_on || !is_quorum || !self.env.random.reports.chance(600) {
            return false;
        }
        // Promote nobody while a replica is being repaired: the report may name a replica that has lost its records.
        let is_whole = self.mended(shard);
        let stored = self.env.reports.of(shard, current.generation);
        let named = stored.map_or(&[][..], |draft| &draft.named[..]);
        let up: Vec<usize> = named.iter().copied().filter(|n| self.is_up(*n)).collect();
        if up.is_empty() || !is_whole {
            return false;
        }
        let leader = *self.env.random.reports.pick(&up);
        let holders = self.holders_after_replacement(shard, &current.replicas);
        self.env.count_fault(Fault::PromotedByReport);
        self.judge_promotion(shard, leader);
        self.reassign_shard(shard, leader, holders);
        true
    }
}
