//! What operators are told of replication: log lines, metrics, the halted list.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::machines::outcome::PeerCode;
use felix_uring_protocol::machines::replication::leader::{
    Answered, FollowerIdx, HaltReason, ShardEvent,
};
use felix_uring_protocol::machines::replication::types::log_word;

use super::{Leader, LedShard};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;
use crate::metrics::{HaltLabel, ShipOutcome};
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

impl LedShard {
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
            ShardEvent::Record { .. } | ShardEvent::Marked { .. } | ShardEvent::Superseded => {}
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

    /// Sets the gauges and lists the halted replicas.
    pub(crate) fn snapshot<H: Host>(&self, cx: &Context<H>) -> ReplicationSnapshot {
        let m = &cx.metrics;
        let mut all = ReplicationSnapshot::default();
        let mut halted_count = 0;
        for shard in self.shards.values() {
            all.shards_led += 1;
            let Some(machine) = &shard.machine else {
                continue;
            };
            all.shards_open += u64::from(machine.is_open());
            all.lag_records = all.lag_records.max(machine.lag());
            all.rebuilding += machine.rebuilding() as u64;
            for replica in machine.halted() {
                halted_count += 1;
                if all.halted.len() < MAX_LISTED_HALTS {
                    all.halted.push(HaltedSnapshot {
                        shard: format!("{:#}", shard.shard),
                        log: log_word(replica.log).to_owned(),
                        node: replica.follower.to_string(),
                        generation: replica.generation.0,
                        position: replica.position,
                        reason: replica.reason.name().to_owned(),
                        remedy: shard.remedy(replica.reason).to_owned(),
                    });
                }
            }
        }

        m.replicated_shards_led.set(all.shards_led);
        m.replicated_shards_open.set(all.shards_open);
        m.replication_lag_records.set(all.lag_records);
        m.replicas_halted.set(halted_count);
        m.replicas_rebuilding.set(all.rebuilding);
        m.quorum_waiting.set(self.uncommitted() as u64);
        let behind = self.shards.values().flat_map(|led| {
            let nodes = led.machine.iter().flat_map(|it| it.behind(cx.mono));
            nodes.map(|node| BehindSnapshot {
                shard: format!("{:#}", led.shard),
                node: node.to_string(),
            })
        });
        all.behind = behind.take(MAX_LISTED_BEHIND).collect();
        all.waiting_writes = self.uncommitted() as u64;
        all
    }

    pub(crate) fn in_sync(&self, shard: &ShardId) -> Option<Vec<String>> {
        let nodes = self.machine_of(shard)?.in_sync_replicas()?;
        Some(nodes.map(ToString::to_string).collect())
    }

    pub(crate) fn failures(&self) -> impl Iterator<Item = ShardFailure> + '_ {
        let disputed = self.shards.values().filter_map(|led| {
            if let Some(violation) = led.machine.as_ref()?.violation() {
                return Some(super::super::violation::failure(&led.shard, violation));
            }
            let dispute = led.dispute()?;
            Some(ShardFailure {
                shard: format!("{:#}", led.shard),
                error: dispute.to_string(),
                remedy: led.remedy(dispute.reason).to_owned(),
            })
        });
        self.refused
            .values()
            .map(|(_, failure)| failure.clone())
            .chain(disputed)
            .chain(self.closed.failures())
    }

    /// The commit offset and the state of a led shard, for its line in the status.
    pub(crate) fn status(&self, shard: &ShardId) -> Option<(Option<u64>, &'static str)> {
        let led = self.find(shard)?;
        Some(match &led.machine {
            Some(machine) if machine.dispute().is_some() || machine.violation().is_some() => {
                (machine.mark(), "halted")
            }
            Some(machine) => (machine.mark(), machine.opening().name()),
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
