//! Shows the checkers, in order, the event loop's writes to logs (`Change`) and the actions of its state machines
//! (`Decision`), such as opening a shard or answering a cache read.

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_uring_catalog::queue::queue_of;
use felix_uring_engine::event_loop::host::Decision;
use felix_uring_machines::cache::record::ValueRecord;
use felix_uring_machines::cache::{CacheLog, CompactionStep, Lookup, NO_OP_KEY, Served};
use felix_uring_machines::group::{GroupAction, GroupReply};
use felix_uring_machines::replication::ReplicateBody;
use felix_uring_machines::replication::follower::{
    DiskWork, FollowerAction, FollowerLog, FollowerNote, FollowerRequest,
};
use felix_uring_machines::replication::leader::{FollowerIdx, HaltReason, ShardEvent, ShardLeader};
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::ShardId;

use super::host::SimHost;
use super::{Core, GroupLife, logs_of_shard, stream_of};
use crate::catalog::{UNKNOWN_NODE, node_index};
use crate::check::refusals::refused_for;
use crate::check::replication::Counted;
use crate::check::{CacheEffect, Origin};
use crate::consumers::GroupAt;
use crate::disk::{Change, Done, LogKey, SimLog};
use crate::env::Env;
use crate::workload::is_unmarked;

/// What this module remembers of an event loop's earlier decisions, to interpret its later ones.
#[derive(Default)]
pub(super) struct Seen {
    pub led: BTreeMap<usize, Led>,
    /// For each log with append completions that the event loop has not polled yet: the first offset of those appends.
    pub applied: BTreeMap<LogKey, u64>,
    requests: BTreeMap<(LogKey, u64), FollowerRequest>,
    /// The log that a follower is about to change, and at which generation.
    pub follower_work: Option<(LogKey, u64)>,
    /// Records that compaction is about to write again.
    pub copies: Vec<Bytes>,
    /// The end offset of the live values that the running compaction has appended again.
    compacted_end: u64,
    group_lives: BTreeMap<GroupAt, u64>,
    backlog_refusals: u64,
}

/// What has been observed of a shard's latest leader state machine.
#[derive(Default)]
pub(super) struct Led {
    pub generation: u64,
    pub followers: Vec<usize>,
    pub commit: Option<u64>,
    /// Maps the offset of each record that this leader wrote to the `cursors` log to the dead-letter log's tail at that
    /// time.
    letters_before: BTreeMap<u64, u64>,
    is_verified: bool,
    is_open: bool,
}

impl SimHost {
    /// Runs a check after the turn, unless this run removes and recreates streams or caches, which the checkers do not
    /// model.
    fn check(&self, check: impl FnOnce(&mut Core, &mut Env) + 'static) {
        self.after_turn(|core, env| {
            if !env.etcd.reuses_names {
                check(core, env);
            }
        });
    }
}

/// Copies the data that the checkers need from a decision of the event loop, and queues its check for after the turn.
pub(super) fn record(host: &SimHost, decision: Decision<'_>) {
    let key_of = |shard: &ShardId, log| LogKey::new(host.index_of(shard), log);
    match decision {
        Decision::Violated(text) => host.after_turn(move |core, env| {
            let (code, step) = text[1..].split_once(": ").expect("it begins with a code");
            let seen = format!("n{} halts before {step}", core.at.node);
            env.judge.fail(code.parse().expect("a number"), seen);
        }),
        Decision::Deferred { is_write } => host.after_turn(move |_, env| {
            env.judge.count("deferred_requests", 1);
            env.judge.count("deferred_writes", is_write.into());
        }),
        Decision::LeaderStarting { shard, spec } => {
            let (shard, generation) = (host.index_of(shard), spec.generation.0);
            let led = Led {
                generation,
                followers: spec.followers.iter().map(node_index).collect(),
                ..Led::default()
            };
            // Use `after_turn` directly: `check` is skipped in runs that recreate streams or caches, but every run must
            // record its leaders.
            host.after_turn(move |core, env| {
                core.seen.led.insert(shard, led);
                let tail = core.journal.durable_tail(logs_of_shard(env, shard)[0]);
                env.on_leader_made(shard, generation, tail);
            });
        }
        Decision::Leader {
            shard,
            machine,
            event,
        } => {
            let (counted, is_verified) = (counted(shard, machine), !machine.is_verifying());
            let (shard, event) = (host.index_of(shard), *event);
            host.check(move |core, env| {
                core.note_verified(env, shard, is_verified);
                core.on_leader_event(env, shard, event, &counted);
            });
        }
        Decision::FollowerAnswered {
            shard,
            generation,
            answer,
        } => {
            let (shard, at) = (host.index_of(shard), generation.0);
            host.check(move |c, env| env.judge.on_ship_answer(c.at.node, shard, at, answer));
        }
        Decision::ReplicaRequest {
            key,
            machine,
            request,
        } => {
            let key = key_of(&key.shard, SimLog::of(key.log));
            let (machine, request) = (machine.clone(), request.clone());
            host.check(move |core, env| core.on_replica_request(env, key, &machine, request));
        }
        Decision::ReplicaAppends {
            key,
            machine,
            request,
        } => {
            let key = key_of(&key.shard, SimLog::of(key.log));
            let machine = machine.clone();
            let request = request();
            host.check(move |core, env| {
                env.judge.count("batches_appended_at_once", 1);
                core.seen.follower_work = Some((key, request.generation.0));
                core.on_replica_request(env, key, &machine, request);
            });
        }
        Decision::Replica { key, action } => {
            let (key, action) = (key_of(&key.shard, SimLog::of(key.log)), action.clone());
            host.check(move |core, env| core.on_replica_action(env, key, action));
        }
        Decision::CacheServed {
            shard,
            log,
            key,
            served,
            now_ms,
        } => {
            let (at, name) = (key_of(shard, sim_log(log)), key.to_owned());
            let served = match served {
                Served::Found(found, _) => Ok(found.clone()),
                Served::Sum(sum) => Err(*sum),
                Served::Absent | Served::Write(_) | Served::Unmet(_) | Served::Watch(_) => return,
            };
            host.check(move |core, env| {
                let effect = match served.map(|found| core.value_of(at, found)) {
                    Ok(found) => CacheEffect::Get { found, now_ms },
                    Err(sum) => CacheEffect::Sum { sum },
                };
                env.check_ttl_clock(core.at.node, now_ms, false);
                let read = (core.at.node, at, core.seen.applied.get(&at).copied());
                let generation = core.seen.led.get(&at.shard).map_or(0, |led| led.generation);
                env.judge
                    .on_lookup(read, generation, &name, &effect, &core.journal);
            });
        }
        Decision::CacheExpiry {
            shard,
            record,
            now_ms,
        } => {
            let (key, record) = (key_of(shard, SimLog::Cache), record.clone());
            host.check(move |Core { at, journal, .. }, env| {
                env.check_ttl_clock(at.node, now_ms, true);
                if !journal.has_failed() {
                    env.judge.on_expire(at.node, key, &record, now_ms, journal);
                }
            });
        }
        Decision::Compaction(step) => match *step {
            CompactionStep::Append(ref copies) => {
                let copies = copies.iter().map(|copy| copy.record().clone()).collect();
                host.check(|core, _| core.seen.copies = copies);
            }
            CompactionStep::Raise { held, .. } => {
                host.check(move |core, _| core.seen.compacted_end = held);
            }
            _ => {}
        },
        Decision::GroupRestored {
            shard,
            group,
            restored,
        } => {
            let (of, restored) = (
                GroupAt::named(host.index_of(shard), group),
                restored.clone(),
            );
            host.check(move |core, env| {
                *core.seen.group_lives.entry(of).or_default() += 1;
                env.judge.count("groups_made", 1);
                env.judge
                    .on_group_made(core.at.node, of, &restored, &core.journal);
            });
        }
        Decision::Group {
            shard,
            group,
            generation,
            action,
        } => {
            let (at, action) = (GroupAt::named(host.index_of(shard), group), action.clone());
            host.check(move |core, env| match action {
                GroupAction::WriteEntry { offset, entry } if entry.is_some() => {
                    env.judge
                        .on_group_entry(at, (offset, generation), &core.journal);
                }
                GroupAction::Answer {
                    result: Ok(GroupReply::Records(records)),
                    ..
                } => {
                    let (key, life) = (stream_of(at.shard), core.seen.group_lives[&at]);
                    let (of, tail) = (GroupLife { at, life }, core.journal.durable_tail(key));
                    let now_us = env.clock_us(core.at.node);
                    env.judge
                        .on_queue_batch(core.at, of, &records, now_us, &core.journal);
                    for record in &records {
                        env.judge
                            .on_delivery(core.at, of, record, tail, &core.journal);
                        if env.catalog.needs_majority(at.shard) {
                            env.judge
                                .on_shown(core.at.node, (key, record.offset), &record.payload);
                        }
                    }
                }
                _ => {}
            });
        }
    }
}

fn sim_log(log: CacheLog) -> SimLog {
    match log {
        CacheLog::Values => SimLog::Cache,
        CacheLog::Counters => SimLog::Counters,
        CacheLog::Cursors => SimLog::GroupCursors,
        CacheLog::DeadLetters => SimLog::GroupDeadLetters,
    }
}

fn counted(shard: &ShardId, machine: &ShardLeader) -> Vec<Counted> {
    let follower = |(index, node)| {
        let cursor = machine.cursor(FollowerIdx(index), logs_of(shard.kind)[0])?;
        Some(Counted {
            node: node_index(node),
            position: cursor.position(),
            is_halted: cursor.halted().is_some_and(|it| it != HaltReason::Storage),
        })
    };
    (0..)
        .zip(machine.followers())
        .filter_map(follower)
        .collect()
}

impl Core {
    /// Shows the checkers the queue settings by which this core has just taken its turn.
    pub(super) fn note_queue_settings(&mut self, env: &mut Env) {
        let Some(running) = self.running.as_ref().filter(|_| env.work_queues.is_some()) else {
            return;
        };
        let cx = &running.event_loop.cx;
        let refusals = cx
            .state
            .metrics()
            .health(self.at.core)
            .queue_refused_batches
            .get();
        let counted = std::mem::replace(&mut self.seen.backlog_refusals, refusals);
        env.judge.count("backlog_refusals", refusals - counted);
        let catalog = cx.routes.catalog();
        let now_us = env.clock_us(self.at.node);
        for (shard, id) in self.shards.iter().enumerate() {
            let mut settings = queue_of(catalog, id).clone();
            settings
                .visibility_timeout
                .get_or_insert(cx.settings.groups.claim);
            settings
                .max_attempts
                .get_or_insert(cx.settings.groups.attempts);
            settings.retry_delays = cx.settings.groups.retry_delays_of(&settings).to_vec();
            env.judge
                .on_queue_in_force(self.at, shard, settings, now_us);
        }
    }

    /// Once a new leader has compared its logs with its followers' (`is_verified`), gives the logs to the checker as
    /// the content that the followers must match in this generation.
    pub(super) fn note_verified(&mut self, env: &mut Env, shard: usize, is_verified: bool) {
        let led = self.seen.led.get_mut(&shard);
        let is_checked = is_verified && !env.etcd.reuses_names;
        if let Some(led) = led.filter(|led| is_checked && !led.is_verified) {
            led.is_verified = true;
            let keys = logs_of_shard(env, shard);
            env.judge
                .on_begin(self.at.node, &keys, led.generation, &self.journal);
        }
    }

    fn on_leader_event(&mut self, env: &mut Env, shard: usize, event: ShardEvent, all: &[Counted]) {
        let led = self
            .seen
            .led
            .get_mut(&shard)
            .expect("its start was observed");
        let (node, generation, keys) = (self.at.node, led.generation, logs_of_shard(env, shard));
        env.note(|| format!("n{node} leads {shard} at {generation}: {event:?}"));
        let mut replicas = [&led.followers[..], &[node]].concat();
        match event {
            ShardEvent::Opened if env.etcd.is_on => {
                env.check_opened(node, shard, generation, self.journal.durable_tail(keys[0]))
            }
            ShardEvent::Committed { commit_offset } if env.etcd.is_on => {
                replicas = env.check_commit(shard, generation, commit_offset)
            }
            _ => {}
        }
        let (judge, journal) = (&mut env.judge, &self.journal);
        match event {
            ShardEvent::Opened => {
                led.is_open = true;
                judge.on_opened(node, &keys, generation, journal);
            }
            ShardEvent::Superseded => led.is_open = false,
            ShardEvent::Committed { commit_offset } => {
                led.commit = Some(commit_offset);
                judge.on_commit_offset(
                    node,
                    keys[0],
                    (generation, commit_offset),
                    &replicas,
                    all,
                    journal,
                );
            }
            ShardEvent::RebuildStarted { follower, log } if SimLog::of(log).is_main() => {
                let it = all[usize::from(follower.0)];
                if it.position > Some(journal.seen(keys[0]).base()) {
                    judge.fail(31, format!("n{node} counts the discarded {it:?}"));
                }
            }
            ShardEvent::Halted {
                follower,
                log,
                reason,
            } => {
                let (follower, log) = (led.followers[usize::from(follower.0)], SimLog::of(log));
                judge.on_halt(follower, LogKey { shard, log }, generation, reason);
            }
            _ => {}
        }
    }

    /// Checks records up to `end` that are sent to a follower. They must be durable, and a consumer group's position
    /// must not be sent until the follower holds the dead letters that were written before it.
    pub(super) fn check_shipped(&self, env: &mut Env, key: LogKey, to: usize, end: u64) {
        if self.journal.on_disk(key).is_none_or(|it| end > it.tail()) {
            env.judge
                .fail(23, format!("{self:?} ships unsynced {key:?}"));
        }
        let led = &self.seen.led[&key.shard];
        let letters = LogKey::new(key.shard, SimLog::GroupDeadLetters);
        let held = env.judge.highest_answer(letters, led.generation, to);
        if key.log == SimLog::GroupCursors && led.letters_before.get(&(end - 1)) > Some(&held) {
            env.judge.fail(46, format!("n{to} gets {key:?} too early"));
        }
    }

    /// Checks a leader's request to a follower. A request that must be refused is also given to a clone of the
    /// follower's state machine, to check that the state does not change.
    fn on_replica_request(
        &mut self,
        env: &mut Env,
        key: LogKey,
        before: &FollowerLog,
        request: FollowerRequest,
    ) {
        if before.is_at_rest()
            && before.state().base > self.journal.seen(key).base()
            && !self.journal.has_failed()
        {
            env.judge.fail(
                16,
                format!("{self:?} holds records of {key:?} that it would not compare"),
            );
        }
        if !before.short_path_agrees(&request) {
            env.judge.fail(
                92,
                format!("{self:?} follows {key:?} by a wrong short path"),
            );
        }
        let view = self.view.map(|at| env.catalog.replica_view(at, key.shard));
        let accepted = felix_uring_protocol::ids::Generation(self.journal.seen(key).accepted());
        let why = refused_for(
            &env.catalog.nodes[self.at.node],
            view.as_ref(),
            accepted,
            &request,
        );
        if let Some(why) = why.filter(|_| before.is_at_rest()) {
            let mut after = before.clone();
            after.on_request(request.clone());
            let actions: Vec<_> = std::iter::from_fn(|| after.poll_action()).collect();
            env.judge
                .on_refused_request((self.at.node, key), why, (before, &after), &actions);
        }
        self.seen.requests.insert((key, request.request), request);
    }

    fn on_replica_action(&mut self, env: &mut Env, key: LogKey, action: FollowerAction) {
        let node = self.at.node;
        env.note(|| format!("n{node} {key:?}: {action:?}"));
        let (judge, journal) = (&mut env.judge, &self.journal);
        match action {
            FollowerAction::Answer { request, answer } => {
                let Some(it) = self.seen.requests.remove(&(key, request)) else {
                    return judge.fail(40, format!("n{node} answers {request} twice"));
                };
                let request = (it.generation.0, it.body.fails_checksum(), is_rebuild(&it));
                judge.on_follower_answer(&env.catalog, node, key, request, answer, journal);
            }
            FollowerAction::Disk {
                work: DiskWork::Begin { leader, .. },
                ..
            } if node_index(&leader) == UNKNOWN_NODE => {
                self.seen.follower_work = Some((key, journal.seen(key).accepted()));
            }
            FollowerAction::Disk { work, .. } => {
                let (DiskWork::Accept { generation }
                | DiskWork::Begin { generation, .. }
                | DiskWork::Append { generation, .. }
                | DiskWork::Truncate { generation, .. }
                | DiskWork::RaiseBase { generation, .. }
                | DiskWork::Place { generation, .. }) = work;
                self.seen.follower_work = Some((key, generation.0));
            }
            FollowerAction::Note(note) => {
                if let FollowerNote::Shortened { base, .. } = note {
                    judge.on_shortened(node, key, base, journal);
                }
                judge.on_note(note);
            }
            FollowerAction::Read { .. } | FollowerAction::ReportState => {}
        }
    }

    fn value_of(&self, key: LogKey, found: Lookup) -> Option<Bytes> {
        let record = match found {
            Lookup::Miss => return None,
            Lookup::Value(value) => return Some(value),
            Lookup::InLog { offset } => self.journal.on_disk(key)?.record(offset)?,
        };
        match ValueRecord::decode(record).ok()? {
            ValueRecord::Put { value, .. } => Some(record.slice_ref(value)),
            ValueRecord::Delete { .. } => None,
        }
    }

    /// Shows the checkers a newly queued write to a log, before `self.journal` (the simulated disk) reflects it.
    pub(super) fn on_change(&mut self, env: &mut Env, key: LogKey, change: &Change) {
        let (node, seen, journal) = (self.at.node, &mut self.seen, &self.journal);
        env.note(|| format!("n{node} {key:?}: queues {change:?}"));
        if env.etcd.reuses_names {
            return;
        }
        env.note_append(node, key, change);
        if let Change::RaiseBase { base } = change {
            if key.log == SimLog::Stream {
                let is_leader = self
                    .view
                    .is_some_and(|view| env.catalog.assignment(view, key.shard).leader == node);
                let now_us = env.clock_us(node);
                env.judge
                    .check_kept(self.at, key, *base, is_leader, now_us, journal);
            }
            env.judge.on_base_raised(node, key, *base, journal);
        }
        if let Some((_, generation)) = seen.follower_work.take().filter(|(of, _)| *of == key) {
            let mut requests = seen.requests.range((key, 0)..=(key, u64::MAX));
            let by = (generation, requests.any(|(_, it)| is_rebuild(it)));
            return env
                .judge
                .on_follower_change(&env.catalog, node, key, by, change, journal);
        }
        match *change {
            // An empty append stores nothing: it only reports when the earlier appends are durable.
            Change::Append { ref records, .. } if records.is_empty() => {}
            Change::Append {
                generation,
                first,
                ref records,
            } => {
                let is_open = |led: &Led| led.is_open && led.generation == generation;
                if env.catalog.is_replicated(key.shard)
                    && !seen.led.get(&key.shard).is_some_and(is_open)
                {
                    env.judge
                        .fail(37, format!("n{node} appends to {key:?}, which is not open"));
                }
                if env.etcd.is_on {
                    env.check_leader_write(node, key.shard, generation);
                }
                let is_no_op = matches!(
                    ValueRecord::decode(&records[0]),
                    Ok(ValueRecord::Delete { key: NO_OP_KEY })
                );
                env.judge.count("first_records", is_no_op.into());
                if let (SimLog::GroupCursors, Some(led)) = (key.log, seen.led.get_mut(&key.shard)) {
                    let letters = LogKey::new(key.shard, SimLog::GroupDeadLetters);
                    let end = seen.applied.get(&letters).copied();
                    led.letters_before
                        .insert(first, end.unwrap_or(journal.durable_tail(letters)));
                }
                if key.log == SimLog::Stream && env.consumers.is_scripted() {
                    // The script's publishers send only unmarked records.
                    for (offset, record) in (first..).zip(records) {
                        if !is_unmarked(record) {
                            env.judge.on_own_record(key.shard, offset, record);
                        }
                    }
                }
                let mut origin = Origin::Request;
                if let Some(at) = seen.copies.iter().position(|it| *it == records[0]) {
                    seen.copies.remove(at);
                    origin = Origin::Upkeep;
                    env.judge.count("copies", 1);
                    env.disturb_compaction(node, key);
                }
                env.judge.on_append(
                    &env.catalog,
                    node,
                    (key, generation, first),
                    records,
                    origin,
                );
            }
            Change::RaiseBase { base } if key.log == SimLog::Stream => {
                let committed = env.judge.committed_tail(key);
                if env.catalog.needs_majority(key.shard) && base > committed {
                    env.judge
                        .fail(30, format!("n{node} trims uncommitted {key:?}"));
                }
            }
            Change::RaiseBase { base } => {
                let end = seen.compacted_end;
                let led = seen.led.get(&key.shard).filter(|_| key.log.is_main());
                if led.is_some_and(|led| led.commit < Some(end)) {
                    env.judge
                        .fail(30, format!("n{node} trims {key:?} too early"));
                }
                env.judge.on_give_up(node, key, (base, end), journal);
                let lags = self.leader(key.shard).is_some_and(|it| {
                    let mut all = (0..it.followers().len() as u16)
                        .filter_map(|at| it.cursor(FollowerIdx(at), key.log.wire()));
                    all.any(|cursor| cursor.position() < Some(end))
                });
                if lags {
                    env.maybe_lose_the_leader(node, key);
                }
            }
            Change::Place { .. } => {
                let known = self
                    .view
                    .map(|view| env.catalog.assignment(view, key.shard));
                if let Some(known) = known.filter(|it| !it.replicas.contains(&node)) {
                    env.judge.unassigned.insert((node, key), known.generation);
                    env.judge.ever_unassigned.insert((node, key));
                }
            }
            _ => {}
        }
    }

    /// Shows the checkers a write to a log that has become durable or has failed.
    pub(super) fn on_done(&mut self, env: &mut Env, done: &Done) {
        if env.etcd.reuses_names {
            return;
        }
        let (node, key, journal) = (self.at.node, done.key, &self.journal);
        if let Some(image) = journal.on_disk(key) {
            env.judge.on_disk(node, key, image);
        }
        let Change::Append {
            generation,
            first,
            records,
        } = &done.change
        else {
            env.judge.promises.changes += 1;
            return;
        };
        if records.is_empty() || env.catalog.leader_of(key.shard, *generation) != Some(node) {
            return;
        }
        if done.is_ok {
            self.seen.applied.entry(key).or_insert(*first);
            env.judge.on_durable(node, key, *first, records, journal);
        } else if !journal.has_failed() {
            env.judge
                .on_append_undone(key, *generation, *first, records);
        }
    }
}

fn is_rebuild(request: &FollowerRequest) -> bool {
    matches!(request.body, ReplicateBody::Rebuild { .. })
}
