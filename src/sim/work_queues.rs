//! Gives streams the settings of a work queue, changes and removes them under load, and moves and deletes their groups.
//! `check::queues` judges them.

use std::time::Duration;

use felix_uring_catalog::queue::{GroupOrder, QueueSettings};
use felix_uring_machines::group::{GroupOp, GroupReply, SeekTo};

use super::consumers::{GROUPS, GroupAt, group_name, poll};
use super::env::{CoreAt, Env};
use super::features::Feature;
use super::random::Choices;
use super::world::World;

/// The highest `max_attempts` that is drawn. It is above that of the brokers.
pub(super) const MOST_ATTEMPTS: u32 = 5;
/// Enough for the groups to finish some of a run's records while its faults last.
const GROUP_REQUESTS: usize = 160;

#[derive(Debug)]
pub(super) struct WorkQueues {
    choices: Choices,
    /// How many group requests are followed by a change of settings.
    change_per_mille: u64,
    /// `None` if no group is moved or deleted. Afterwards the checkers must allow it to repeat records.
    moves: Option<Choices>,
    /// Workers acknowledge the finished part of a poll in one request.
    batches_acks: bool,
}

pub(super) fn draw(choices: &mut Choices) -> QueueSettings {
    let kept: &[usize] = choices.pick::<&[usize]>(&[&[], &[0], &[0], &[1], &[0, 1]]);
    let backlog = *choices.pick(&[None, None, Some(600), Some(3000)]);
    let delays_ms: &[u64] = choices.pick::<&[u64]>(&[&[], &[150], &[0, 300], &[100, 400, 900]]);
    let timeout_ms = *choices.pick(&[None, Some(100), Some(1500)]);
    let delays = delays_ms.iter().copied().map(Duration::from_millis);
    QueueSettings {
        keep_for: kept.iter().map(|group| group_name(*group).into()).collect(),
        max_backlog_bytes: backlog.filter(|_| !kept.is_empty()),
        order: *choices.pick(&[GroupOrder::None, GroupOrder::Shard, GroupOrder::Shard]),
        retry_delays: delays.collect(),
        max_attempts: *choices.pick(&[None, None, Some(1), Some(2), Some(MOST_ATTEMPTS)]),
        visibility_timeout: timeout_ms.map(Duration::from_millis),
    }
}

impl Env {
    /// Call it before a broker starts, and before etcd gets the catalog.
    pub(super) fn draw_work_queues(&mut self, mut choices: Choices, seed: u64) {
        // An older release refuses such a catalog.
        if self.plan.legacy_nodes.contains(&true) {
            return;
        }
        self.judge.count("runs_with_work_queues", 1);
        self.plan.group_requests = GROUP_REQUESTS;
        self.shorten_age(*choices.pick(&[300_000, 300_000, 1_500_000]));
        for shard in self.streams_with_groups() {
            let settings = draw(&mut choices);
            self.judge.on_queue_declared(shard, &settings);
            self.catalog.set_queue(0, shard, settings);
        }
        self.work_queues = Some(WorkQueues {
            change_per_mille: *choices.pick(&[0, 0, 15, 40]),
            moves: Feature::MovedGroups.choices(seed),
            batches_acks: Feature::BatchedAcks.is_on(seed),
            choices,
        });
    }

    /// Makes a scenario's stream a work queue. Call it before a broker starts, and before etcd gets the catalog.
    pub(super) fn declare_queue(
        &mut self,
        shard: usize,
        settings: QueueSettings,
        choices: Choices,
    ) {
        self.judge.on_queue_declared(shard, &settings);
        self.catalog.set_queue(0, shard, settings);
        self.work_queues = Some(WorkQueues {
            choices,
            change_per_mille: 0,
            moves: None,
            batches_acks: false,
        });
    }

    /// Often lets a member go on from an answer as a worker would. Random requests alone rarely meet a live claim.
    pub(super) fn work_on_queue(
        &mut self,
        owner: CoreAt,
        at: GroupAt,
        op: &GroupOp,
        reply: &GroupReply,
    ) {
        let Some(WorkQueues {
            choices,
            batches_acks,
            ..
        }) = &mut self.work_queues
        else {
            return;
        };
        let mut next = Vec::new();
        match (op, reply) {
            (_, GroupReply::Records(records)) if !records.is_empty() && choices.chance(600) => {
                let (done, rest) = records.split_at(choices.index(records.len() + 1));
                let offsets = done.iter().map(|record| record.offset);
                if *batches_acks && !done.is_empty() {
                    self.ack_all(owner, at, offsets.collect());
                } else {
                    next.extend(offsets.map(|offset| GroupOp::Ack { offset }));
                }
                next.push(rest.first().map_or(poll(4, 500), |failed| GroupOp::Nack {
                    offset: failed.offset,
                    delay: Duration::ZERO,
                    attempts: failed.attempts,
                }));
            }
            (GroupOp::Nack { offset, .. }, _) => {
                // A careless member goes on with its batch.
                next.extend(
                    choices
                        .chance(300)
                        .then_some(GroupOp::Ack { offset: offset + 1 }),
                );
                next.push(poll(4, 500));
            }
            _ => {}
        }
        for op in next {
            self.ask_group(owner, at, op);
        }
    }
}

impl World {
    /// Called with each group request. Sometimes moves or deletes a group.
    pub(super) fn maybe_move_a_group(&mut self) {
        let streams = self.env.streams_with_groups();
        let queues = self.env.work_queues.as_mut();
        let Some(choices) = queues.and_then(|queues| queues.moves.as_mut()) else {
            return;
        };
        if !choices.chance(40) {
            return;
        }
        let at = GroupAt {
            shard: *choices.pick(&streams),
            group: choices.index(GROUPS.len()),
        };
        let seek = |to| GroupOp::Seek { to, if_new: false };
        let op = match choices.below(4) {
            0 => GroupOp::Delete,
            1 => seek(SeekTo::Earliest),
            _ => seek(SeekTo::Offset(choices.below(30))),
        };
        self.env.judge.count("moves_of_groups", 1);
        self.ask_group_of_owner(at, op);
    }

    /// Called with each group request. Sometimes replaces or removes the settings of a stream.
    pub(super) fn step_work_queues(&mut self) {
        if self.env.work_queues.is_none() {
            return;
        }
        let streams = self.env.streams_with_groups();
        let queues = self.env.work_queues.as_mut().expect("it was just seen");
        let choices = &mut queues.choices;
        if !choices.chance(queues.change_per_mille) {
            return;
        }
        let shard = *choices.pick(&streams);
        let old = self.env.catalog.queue(shard);
        let settings = match choices.below(4) {
            0 => QueueSettings::default(),
            1 => draw(choices),
            _ => QueueSettings {
                keep_for: old.keep_for,
                max_backlog_bytes: old.max_backlog_bytes,
                ..draw(choices)
            },
        };
        self.env.judge.count("changes_of_queue_settings", 1);
        self.change_queue(shard, settings);
    }

    /// Removes the backlog limits of a cluster that has settled under them, because the drills publish without
    /// consuming. Returns whether there was one, and the cluster must therefore settle again.
    pub(super) fn lift_backlog_limits(&mut self) -> bool {
        let mut limited = self.env.streams_with_groups();
        limited.retain(|shard| self.env.catalog.queue(*shard).max_backlog_bytes.is_some());
        for &shard in &limited {
            let settings = QueueSettings {
                max_backlog_bytes: None,
                ..self.env.catalog.queue(shard)
            };
            self.change_queue(shard, settings);
        }
        !limited.is_empty()
    }

    pub(super) fn change_queue(&mut self, shard: usize, settings: QueueSettings) {
        self.env.note(|| format!("shard {shard} gets {settings:?}"));
        self.env.judge.on_queue_declared(shard, &settings);
        if self.env.etcd.is_on {
            self.env
                .edit_spec(shard, |spec| spec.queue = settings.clone());
            let version = self.env.catalog.newest();
            self.env.catalog.set_queue(version, shard, settings);
        } else {
            let version = self.env.catalog.repeat_newest();
            self.env.catalog.set_queue(version, shard, settings);
            self.distribute(version);
        }
    }
}
