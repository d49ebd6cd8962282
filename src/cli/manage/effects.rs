//! What a plan must know of the running brokers to state its effect: their time, defaults, records and readers.
//!
//! Each question is asked at most once, and only if a plan needs it.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::guard::Limits;
use felix_uring_engine::shared::backlog::BacklogQuestion;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardKind;
use serde_json::Value;

use super::backlog::{self, Backlogs};
use super::brokers::{Admins, Logs, NEXT_LISTING, text};
use crate::status::items;

/// How far this host's clock may be ahead of the brokers' and still be used. Tokens have the same leeway.
const CLOCK_LEEWAY: Duration = Duration::from_secs(60);
/// The first question makes a new leader load the positions of idle groups.
const LAG_ATTEMPTS: usize = 4;

/// By stream and consumer group.
type Lags = BTreeMap<Name, BTreeMap<String, Backlog>>;

#[derive(Default)]
struct Backlog {
    /// The unfinished records by shard.
    lags: BTreeMap<u32, u64>,
    dead_letters: u64,
}

pub(super) struct Effects<'a> {
    admins: &'a Admins,
    defaults: OnceCell<Limits>,
    logs: OnceCell<Logs>,
    lags: OnceCell<Lags>,
    backlogs: RefCell<BTreeMap<BacklogQuestion, Backlogs>>,
    clock: OnceCell<Clock>,
}

#[derive(Clone, Copy)]
pub(super) enum Clock {
    /// This host's clock, which agrees with the brokers' or cannot be compared.
    Local,
    Brokers {
        reading: Duration,
        asked_at: Instant,
    },
}

impl Clock {
    /// Since the Unix epoch.
    pub(super) fn now(self) -> Duration {
        match self {
            Self::Local => crate::since_epoch(),
            Self::Brokers { reading, asked_at } => reading + asked_at.elapsed(),
        }
    }
}

impl<'a> Effects<'a> {
    pub(super) fn new(admins: &'a Admins) -> Self {
        Self {
            admins,
            defaults: OnceCell::new(),
            logs: OnceCell::new(),
            lags: OnceCell::new(),
            backlogs: RefCell::default(),
            clock: OnceCell::new(),
        }
    }

    pub(super) fn logs(&self, view: &View) -> &Logs {
        self.logs.get_or_init(|| self.admins.logs(view))
    }

    pub(super) fn backlogs(&self, view: &View, question: BacklogQuestion) -> Backlogs {
        let mut known = self.backlogs.borrow_mut();
        let ask = |question: &_| backlog::ask(self.admins, view, question);
        known.entry(question).or_insert_with_key(ask).clone()
    }

    /// Of each limit, the default that keeps most; `None` if that may be the one of a broker that does not tell.
    pub(super) fn default_retention(&self, view: &View) -> Limits {
        *self.defaults.get_or_init(|| {
            let statuses = self.admins.patient_statuses(view);
            let longest = |limit: fn(Limits) -> Option<u64>| {
                let limits = Vec::from_iter(
                    statuses
                        .iter()
                        .filter_map(|status| limit(status.default_retention?)),
                );
                if limits.contains(&0) {
                    return Some(0);
                }
                let is_complete = limits.len() == view.nodes.len();
                limits.into_iter().max().filter(|_| is_complete)
            };
            Limits {
                bytes: longest(|limits| limits.bytes),
                age_s: longest(|limits| limits.age_s),
            }
        })
    }

    /// Follows the median of the brokers' wall clocks.
    pub(super) fn clock(&self, view: &View) -> Clock {
        *self.clock.get_or_init(|| {
            let asked_at = Instant::now();
            let statuses = self.admins.patient_statuses(view);
            let mut times_ms = Vec::from_iter(statuses.iter().filter_map(|status| status.time_ms));
            times_ms.sort_unstable();
            let Some(median_ms) = times_ms.get(times_ms.len() / 2) else {
                return Clock::Local;
            };
            let reading = Duration::from_millis(*median_ms);
            let local = crate::since_epoch();
            let skew = local.abs_diff(reading);
            if skew > CLOCK_LEEWAY {
                tracing::warn!(
                    "this host's clock is {} s from the brokers'; going by theirs",
                    skew.as_secs()
                );
            } else if local >= reading {
                return Clock::Local;
            }
            Clock::Brokers { reading, asked_at }
        })
    }

    /// A line for each consumer group that has unfinished records in the stream, and for each that has dead letters.
    pub(super) fn readers(&self, view: &View, name: &Name) -> Vec<String> {
        if name.kind != ShardKind::Stream {
            return Vec::new();
        }
        let groups = self.lags.get_or_init(|| self.ask_lags(view)).get(name);
        let mut lines = Vec::new();
        for (group, backlog) in groups.into_iter().flatten() {
            let mut total = 0;
            for (id, state) in view.shards_of(name) {
                // A group that the shard does not know has read nothing there.
                let unread = || self.logs(view).records(&state.leader.node, id);
                total += backlog.lags.get(&id.shard).copied().unwrap_or_else(unread);
            }
            if total > 0 {
                lines.push(format!(
                    "the group {group:?} has not finished {total} of them"
                ));
            }
            if backlog.dead_letters > 0 {
                lines.push(format!(
                    "the group {group:?} has {} dead letters among them",
                    backlog.dead_letters
                ));
            }
        }
        lines
    }

    fn ask_lags(&self, view: &View) -> Lags {
        let is_loading = |answer: &Value| answer["shards_loading"].as_u64() > Some(0);
        let mut answers = self.admins.ask_all::<Value>(view, "/lag");
        for _ in 1..LAG_ATTEMPTS {
            if answers.iter().any(is_loading) {
                std::thread::sleep(NEXT_LISTING);
                answers = self.admins.ask_all(view, "/lag");
            }
        }
        let mut lags = Lags::new();
        for answer in &answers {
            let node = text(&answer["node_id"]);
            let listed = items(&answer["groups"]).len() as u64;
            if is_loading(answer) || answer["totals"]["groups"].as_u64() > Some(listed) {
                tracing::warn!(
                    "{node} has not listed all its consumer groups; see `felix-uring group list`"
                );
            }
            for row in items(&answer["groups"]) {
                let shard = Name::parse_shard(text(&row["shard"]));
                if let (Some(shard), Some(lag)) = (shard, row["lag_records"].as_u64()) {
                    let groups = lags.entry(Name::of(&shard)).or_default();
                    let backlog = groups.entry(text(&row["group"]).to_owned()).or_default();
                    backlog.lags.insert(shard.shard, lag);
                    backlog.dead_letters += row["dead_letters"].as_u64().unwrap_or(0);
                }
            }
        }
        lags
    }
}
