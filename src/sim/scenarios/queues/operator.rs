//! What the operator does to the queue: seeks, deletions, repairs of single jobs, and changes of settings.

use std::time::Duration;

use felix_uring_catalog::queue::QueueSettings;
use felix_uring_machines::group::{GroupOp, GroupReply, SeekTo};
use felix_uring_protocol::wire::client::{Answer, ToClient};
use serde_json::json;

use super::{Run, STREAM, group_at};
use crate::consumers::{GROUPS, group_name};
use crate::core::stream_of;
use crate::env::CoreAt;
use crate::random::Choices;
use crate::work_queues;

/// Settings that differ from those of every other `version`.
pub(super) fn draw_settings(choices: &mut Choices, version: u64) -> QueueSettings {
    let kept = choices.pick::<&[usize]>(&[&[0], &[1], &[0, 1], &[0, 1]]);
    QueueSettings {
        keep_for: kept.iter().map(|group| group_name(*group).into()).collect(),
        max_backlog_bytes: *choices.pick(&[None, Some(600), Some(1500)]),
        visibility_timeout: Some(Duration::from_millis(choices.pick(&[100, 1000]) + version)),
        ..work_queues::draw(choices)
    }
}

impl Run<'_> {
    pub(super) fn operate(&mut self) {
        let group = self.choices.index(GROUPS.len());
        if self.choices.chance(500) {
            // The group's jobs then wait through what happens to the brokers next.
            self.workers.per_mille[group] = 0;
        }
        match self.choices.below(13) {
            0 | 1 | 8 => self.seek(group, SeekTo::Earliest),
            2 => {
                let offset = self.draw_offset();
                self.seek(group, SeekTo::Offset(offset));
            }
            3 => self.seek(group, SeekTo::Offset(self.end())),
            4 => self.delete(group),
            5 => self.skip(group),
            6 => self.redrive_all(group),
            7 => self.discard_all(group),
            _ => self.change_settings(),
        }
    }

    fn draw_offset(&mut self) -> u64 {
        let leader = self.world.leader(STREAM);
        let log = self.journal(leader).seen(stream_of(STREAM));
        let (base, tail) = (log.base(), log.tail());
        self.choices.between(base, tail)
    }

    fn change_settings(&mut self) {
        let drawn = draw_settings(&mut self.choices, self.changes + 1);
        let settings = match self.choices.below(8) {
            0 => QueueSettings {
                visibility_timeout: drawn.visibility_timeout,
                ..QueueSettings::default()
            },
            1..=3 => drawn,
            _ => QueueSettings {
                keep_for: drawn.keep_for,
                visibility_timeout: drawn.visibility_timeout,
                ..self.settings.clone()
            },
        };
        self.set(settings);
    }

    pub(super) fn set(&mut self, settings: QueueSettings) {
        self.changes += 1;
        self.settings = settings.clone();
        self.informed_since_us.fill(None);
        self.world.change_queue(STREAM, settings);
        let env = &self.world.env;
        for group in 0..GROUPS.len() {
            if !self.is_named(group) {
                self.ledger.on_removed(group, env.now_us);
            }
        }
        // A broker that starts with an old file would rightly forget a group that was added since.
        let version = env.catalog.newest();
        for node in 0..self.world.nodes.len() {
            self.world.forbid_catalogs_before(node, version);
        }
    }

    /// The leader's process and generation.
    fn reign(&self) -> (Option<CoreAt>, u64) {
        let current = self.world.env.catalog.current(STREAM);
        (self.world.core_at(current.leader, 0), current.generation)
    }

    /// Sends a seek or a deletion that may finish the jobs below `finishes_below`. Returns its reply, if every next
    /// leader will know of it.
    fn rewind(&mut self, group: usize, op: GroupOp, finishes_below: u64) -> Option<GroupReply> {
        let reign = self.reign();
        let was_rewinding = std::mem::replace(&mut self.may_be_rewinding, true);
        self.changes += 1;
        self.ledger.on_finishing(group, 0..finishes_below);
        self.ledger
            .begin_rewind(group, self.workers.acks_in_flight(group));
        let reply = self.ask(group, op)?;
        self.may_be_rewinding = was_rewinding;
        // With a catalog file, the answer does not wait for the followers.
        let is_replicated = |run: &mut Self| run.reign() == reign && run.world.is_caught_up(STREAM);
        (self.world.env.etcd.is_on || self.within(1_000, is_replicated)).then_some(reply)
    }

    fn seek(&mut self, group: usize, to: SeekTo) {
        let reign = self.reign();
        let Some(GroupReply::Info(before)) = self.ask(group, GroupOp::Describe) else {
            return;
        };
        let was_kept = self.is_kept_by_all(group);
        let finishes_below = match to {
            SeekTo::Offset(offset) => offset,
            SeekTo::Earliest => 0,
            SeekTo::Latest => unreachable!("the end is drawn as an offset"),
        };
        let seek = GroupOp::Seek { to, if_new: false };
        let Some(GroupReply::Position { offset, .. }) = self.rewind(group, seek, finishes_below)
        else {
            return;
        };
        // Another leader may have a lower position, for which this is a seek forward.
        if before.committed >= Some(offset) && self.reign() == reign {
            self.world.env.judge.count("seeks_back", 1);
            self.ledger
                .on_sought_back(group, offset, self.trimmed(group));
        } else {
            self.world.env.judge.count("seeks_forward", 1);
        }
        if was_kept && self.is_kept_by_all(group) {
            self.ledger.promise(group, offset);
        }
    }

    fn delete(&mut self, group: usize) {
        // A deletion that fails halfway has removed dead letters, so no job may become one meanwhile.
        self.workers.per_mille[group] = 0;
        if self.rewind(group, GroupOp::Delete, self.end()).is_some() {
            self.world.env.judge.count("groups_deleted", 1);
            self.ledger.on_deleted(group, self.trimmed(group));
        }
    }

    fn skip(&mut self, group: usize) {
        let drawn = self.draw_offset();
        let offset = self.first_owed(group).unwrap_or(drawn);
        let offset = *self.choices.pick(&[offset, drawn]);
        let Some(connection @ (core, conn)) = self.world.connect(self.world.leader(STREAM)) else {
            return;
        };
        self.ledger.on_discarding(group, offset);
        self.world.env.judge.on_skip_sent(group_at(group), offset);
        let [tenant, namespace, stream] = self.world.env.catalog.shards[STREAM].id.names();
        let body = json!({
            "tenant_id": tenant, "namespace": namespace, "stream": stream, "shard": 0,
            "group": group_name(group), "offset": offset, "request_id": 0,
        });
        let request = json!({"type": "extension", "name": "felix-uring.group_skip", "body": body});
        self.world.nodes[core.node][0].send_json(&mut self.world.env, conn, STREAM, request);
        self.workers.skipping = Some((conn, offset));
        self.within(60_000, |run| {
            run.workers.skipping.is_none() || run.world.core_at(core.node, 0) != Some(core)
        });
        self.workers.skipping = None;
        self.world.env.judge.on_skip_ended(group_at(group));
        self.world.disconnect(Some(connection));
    }

    pub(super) fn hear_skip(&mut self, conn: u32, frame: &ToClient) {
        if self
            .workers
            .skipping
            .take_if(|(own, _)| *own == conn)
            .is_some()
        {
            let is_refused = matches!(
                frame,
                ToClient::Answer(Answer::ErrorAnswer(_) | Answer::NotLeader(_))
            );
            self.world
                .env
                .judge
                .count("jobs_skipped", (!is_refused).into());
        }
    }

    fn dead_letters(&mut self, group: usize) -> Vec<u64> {
        match self.ask(group, GroupOp::ListDead) {
            Some(GroupReply::DeadLetters(offsets)) => offsets,
            _ => Vec::new(),
        }
    }

    pub(super) fn redrive_all(&mut self, group: usize) {
        for offset in self.dead_letters(group) {
            self.workers.redriven.insert((group, offset));
            let is_done = self.ask(group, GroupOp::Redrive { offset }).is_some();
            self.world.env.judge.count("jobs_redriven", is_done.into());
        }
    }

    fn discard_all(&mut self, group: usize) {
        for offset in self.dead_letters(group) {
            self.ledger.on_discarding(group, offset);
            let is_done = self.ask(group, GroupOp::Discard { offset }).is_some();
            self.world.env.judge.count("jobs_discarded", is_done.into());
        }
    }
}
