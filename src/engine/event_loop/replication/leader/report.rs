//! What operators are told of replication: log lines, metrics, the halted list.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::guard::Progress;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::leader::{Answered, FollowerIdx, HaltReason, ShardEvent};
use felix_uring_machines::replication::types::log_word;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::health::HealthTally;
use super::{Leader, LedShard};
use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Storage};
use crate::metrics::{HaltLabel, ShipOutcome};
use crate::shared::lag::FollowerLag;
use crate::shared::{BehindSnapshot, HaltedSnapshot, ReplicationSnapshot, ShardFailure};
use crate::throttle::Throttle;

/// Replicas listed as halted by one core; the rest is in the metrics.
const MAX_LISTED_HALTS: usize = 1024;
const MAX_LISTED_BEHIND: usize = 256;

/// Limits the log lines about halts that hit all replicas of a follower, and hit them again at each retry.
#[derive(Default)]
pub(super) struct HaltLines(BTreeMap<(String, &'static str), Throttle>);

impl HaltLines {
    fn is_due(&mut self, follower: &str, reason: HaltReason, now: Instant) -> bool {
        use HaltReason::{Malformed, Storage, Unauthorized};
        if !matches!(reason, Storage | Unauthorized | Malformed) {
            return true;
        }
        let line = self
            .0
            .entry((follower.to_owned(), reason.name()))
            .or_default();
        line.is_due(now, Duration::from_secs(60))
    }
}

/// What a report has gathered of the led shards so far.
#[derive(Default)]
pub(crate) struct LeaderTally {
    pub snapshot: ReplicationSnapshot,
    pub followers: Vec<FollowerLag>,
    /// The shards that have halted.
    pub failures: Vec<ShardFailure>,
    /// Includes the halted replicas that `snapshot` has no room for.
    halted: u64,
    health: HealthTally,
}

impl LedShard {
    fn add_to_tally<H: Host>(&self, cx: &Context<H>, tally: &mut LeaderTally) {
        let all = &mut tally.snapshot;
        all.shards_led += 1;
        all.waiting_writes += self
            .waits
            .iter()
            .map(|waits| waits.len() as u64)
            .sum::<u64>();
        let Some(machine) = &self.machine else {
            return;
        };
        all.shards_open += u64::from(machine.is_open());
        all.lag_records = all.lag_records.max(machine.lag());
        all.rebuilding += machine.rebuilding() as u64;
        if !cx.is_on_etcd() && !self.assignment.is_quorum {
            let progress = Progress {
                generation: self.assignment.generation,
                durable: cx.storage.durable_tail(self.main_log()),
                committed: machine.commit_offset(),
            };
            all.progress.push((Arc::clone(&self.shard), progress));
        }
        for replica in machine.halted() {
            tally.halted += 1;
            if all.halted.len() < MAX_LISTED_HALTS {
                all.halted.push(HaltedSnapshot {
                    shard: format!("{:#}", self.shard),
                    log: log_word(replica.log).to_owned(),
                    node: replica.follower.to_string(),
                    generation: replica.generation.0,
                    position: replica.position,
                    reason: replica.reason.name().to_owned(),
                    remedy: self.remedy(replica.reason).to_owned(),
                });
            }
        }
        let behind = machine.behind(cx.mono).map(|node| BehindSnapshot {
            shard: format!("{:#}", self.shard),
            node: node.to_string(),
        });
        let room = MAX_LISTED_BEHIND - all.behind.len();
        all.behind.extend(behind.take(room));
        tally.failures.extend(self.failure());
    }

    fn failure(&self) -> Option<ShardFailure> {
        if let Some(violation) = self.machine.as_ref()?.violation() {
            return Some(super::super::violation::failure(&self.shard, violation));
        }
        let dispute = self.dispute()?;
        Some(ShardFailure {
            shard: format!("{:#}", self.shard),
            error: dispute.to_string(),
            remedy: self.remedy(dispute.reason).to_owned(),
        })
    }

    fn remedy(&self, reason: HaltReason) -> &'static str {
        match self.machine.as_ref().and_then(|it| it.in_sync_replicas()) {
            Some(_) => reason.remedy_on_etcd(),
            None => reason.remedy(),
        }
    }

    pub(super) fn report_event<H: Host>(
        &self,
        cx: &Context<H>,
        event: &ShardEvent,
        halt_lines: &mut HaltLines,
    ) {
        let metrics = &cx.metrics;
        let (shard, generation) = (&self.shard, self.assignment.generation);
        let node = |follower: FollowerIdx| {
            let node = self.assignment.followers.get(usize::from(follower.0));
            node.map_or("?", |node| node.as_str())
        };
        match *event {
            // Routine on etcd, and for thousands of shards at once.
            ShardEvent::Opened
            | ShardEvent::Superseded
            | ShardEvent::Halted {
                reason: HaltReason::Fenced,
                ..
            } if cx.is_on_etcd() => {
                tracing::debug!(%shard, %generation, ?event, "leadership changes");
            }
            ShardEvent::Halted {
                follower,
                log,
                reason,
            } => {
                metrics.ship_halts.inc(halt_label(reason));
                if let Some(dispute) = self.dispute().filter(|dispute| dispute.reason == reason) {
                    return tracing::error!(%shard, reason = reason.name(), remedy = self.remedy(reason), "{dispute}");
                }
                if !halt_lines.is_due(node(follower), reason, cx.now) {
                    return;
                }
                let log = log_word(log);
                let follower = node(follower);
                let remedy = self.remedy(reason);
                if reason == HaltReason::NeedsBootstrap {
                    // Routine after any absence in which the leader has trimmed, and a rebuild ends it.
                    tracing::warn!(%shard, log, follower, reason = reason.name(), remedy, "a replica is halted");
                } else {
                    tracing::error!(%shard, log, follower, reason = reason.name(), remedy, "a replica is halted");
                }
            }
            ShardEvent::Paused {
                follower,
                log,
                cause,
            } => {
                tracing::debug!(%shard, log = log_word(log), follower = node(follower), ?cause, "shipping waits");
            }
            ShardEvent::RebuildStarted { follower, log } => {
                metrics.rebuilds_started.inc();
                tracing::warn!(%shard, log = log_word(log), follower = node(follower), "a follower has discarded its replica and is being rebuilt");
            }
            ShardEvent::RebuildRefused { follower, log } => {
                metrics.rebuilds_refused.inc();
                tracing::warn!(%shard, log = log_word(log), follower = node(follower), "a rebuild was not done; it is asked for again later");
            }
            ShardEvent::RebuildCompleted { follower, log } => {
                metrics.rebuilds_completed.inc();
                tracing::info!(%shard, log = log_word(log), follower = node(follower), "a rebuilt replica is level");
            }
            ShardEvent::Opened => {
                tracing::info!(%shard, %generation, replicas = self.assignment.followers.len() + 1, "shard open for writes");
            }
            ShardEvent::Superseded if self.dispute().is_none() => {
                tracing::warn!(%shard, %generation, "a newer generation of the shard exists: nothing more is taken, sent or acknowledged at this one");
            }
            ShardEvent::Record { .. } | ShardEvent::Committed { .. } | ShardEvent::Superseded => {}
        }
    }
}

impl Leader {
    pub(super) fn log_changes(&mut self) {
        let (opened, given_up) = std::mem::take(&mut self.changes);
        if opened + given_up > 0 {
            tracing::info!(
                opened,
                given_up,
                led = self.shards.len(),
                "the shards that this core leads have changed"
            );
        }
    }

    /// Adds those of `shards` that this core leads. Call it once for each shard and report.
    pub(crate) fn tally<H: Host>(
        &self,
        cx: &Context<H>,
        shards: &[Arc<ShardId>],
        is_reachable: impl Fn(&NodeId) -> bool,
        tally: &mut LeaderTally,
    ) {
        for led in self.led_among(shards) {
            led.check_followers(cx, &is_reachable, &mut tally.health, &mut tally.followers);
            led.add_to_tally(cx, tally);
        }
    }

    /// Sets the gauges from the tally of all shards.
    pub(crate) fn report<H: Host>(&mut self, cx: &Context<H>, tally: &LeaderTally) {
        let metrics = &cx.metrics;
        let all = &tally.snapshot;
        metrics.replicated_shards_led.set(all.shards_led);
        metrics.replicated_shards_open.set(all.shards_open);
        metrics.replication_lag_records.set(all.lag_records);
        metrics.replicas_halted.set(tally.halted);
        metrics.replicas_rebuilding.set(all.rebuilding);
        metrics.quorum_waiting.set(all.waiting_writes);
        self.report_health(cx, &tally.health);
    }

    pub(crate) fn in_sync(&self, shard: &ShardId) -> Option<Vec<String>> {
        let nodes = self.machine_of(shard)?.in_sync_replicas()?;
        Some(nodes.map(ToString::to_string).collect())
    }

    /// The shards that this broker should lead, and that have no machine.
    pub(crate) fn failures(&self) -> impl Iterator<Item = ShardFailure> + '_ {
        let refused = self.refused.values().map(|(_, failure)| failure.clone());
        refused.chain(self.closed.failures())
    }

    /// The commit offset and the state of a led shard, for its line in the status.
    pub(crate) fn status(&self, shard: &ShardId) -> Option<(Option<u64>, &'static str)> {
        let led = self.find(shard)?;
        Some(match &led.machine {
            Some(machine) if machine.dispute().is_some() || machine.violation().is_some() => {
                (machine.commit_offset(), "halted")
            }
            Some(machine) => (machine.commit_offset(), machine.opening().name()),
            None => (None, "settling"),
        })
    }
}

fn halt_label(reason: HaltReason) -> HaltLabel {
    match reason {
        HaltReason::Diverged => HaltLabel::Diverged,
        HaltReason::NeedsBootstrap => HaltLabel::NeedsBootstrap,
        HaltReason::Fenced => HaltLabel::Fenced,
        HaltReason::Unsupported => HaltLabel::Unsupported,
        HaltReason::Unauthorized => HaltLabel::Unauthorized,
        HaltReason::Storage => HaltLabel::Storage,
        HaltReason::Malformed => HaltLabel::Malformed,
        HaltReason::LeaderBehind => HaltLabel::LeaderBehind,
        HaltReason::DuplicateLeader => HaltLabel::DuplicateLeader,
    }
}

pub(super) fn outcome_label(answer: Answered) -> ShipOutcome {
    match answer {
        Answered::Ok { .. } | Answered::Status(_) => ShipOutcome::Ok,
        Answered::Unknown => ShipOutcome::Unknown,
        Answered::NotSent => ShipOutcome::NotSent,
        Answered::Refused { code, .. } => match code {
            PeerCode::StaleRoute => ShipOutcome::StaleRoute,
            PeerCode::Unavailable => ShipOutcome::Unavailable,
            PeerCode::Unauthorized => ShipOutcome::Unauthorized,
            PeerCode::Overload => ShipOutcome::Overload,
            PeerCode::Malformed => ShipOutcome::Malformed,
            PeerCode::StorageFailed => ShipOutcome::StorageFailed,
            PeerCode::LogGap => ShipOutcome::LogGap,
            PeerCode::LogConflict => ShipOutcome::LogConflict,
            PeerCode::FencedEpoch => ShipOutcome::FencedEpoch,
            PeerCode::UnsupportedKind | PeerCode::ProtocolVersion => ShipOutcome::UnsupportedKind,
        },
    }
}
