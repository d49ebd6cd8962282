//! A stream and a cache are removed and declared again, under random faults, while a client of every broker writes to
//! them.
//!
//! * I68: no write that is sent after a removal has finished (its fence is gone) is acknowledged by the removed stream
//!   or cache.
//! * I69: a reader or watcher with an offset from before the removal is refused, or gets a new snapshot.

use std::collections::BTreeMap;

use felix_uring_catalog::Consistency;
use felix_uring_catalog::etcd::values::Spec;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::wire::client::{Answer, ToClient};
use serde_json::{Value, json};

use super::script::{CACHE, STREAM, Setup};
use crate::catalog::node_index;
use crate::env::{CoreAt, Fault};
use crate::random::Choices;
use crate::world::World;

const USES: usize = 3;
const STEP_MS: u64 = 250;
/// How long random faults go on after each call of `strike`. Under endless faults a lagging follower may never catch
/// up.
const FAULTS_LAST_US: u64 = 30_000_000;

scenarios! {
    names_are_used_again: Setup::etcd(4),
}

/// What clients and the operator know of one stream or cache, across its removals.
#[derive(Default)]
struct Known {
    /// The offset at which the stream or cache restarts after its last finished removal.
    floor: u64,
    /// The highest offset that a publish, or the highest version that a cache put, was acknowledged with.
    highest: Option<u64>,
}

struct Write {
    at: CoreAt,
    shard: usize,
    /// [`Known::floor`] when the write was sent.
    floor: u64,
}

struct Run<'w> {
    w: &'w mut World,
    known: [Known; 2],
    /// Unanswered writes, by connection.
    writes: BTreeMap<u32, Write>,
    answers: BTreeMap<u32, Answer>,
    choices: Choices,
    struck_at_us: u64,
}

impl Run<'_> {
    /// Sends a request on a new connection, because a refusal may end a QUIC stream.
    fn send(&mut self, node: usize, shard: usize, mut request: Value) -> Option<(CoreAt, u32)> {
        let (at, conn) = self.w.connect(node)?;
        request["request_id"] = conn.into();
        self.w.nodes[node][0].send_json(&mut self.w.env, conn, shard, request);
        Some((at, conn))
    }

    fn write(&mut self, node: usize, shard: usize) {
        let key = self.choices.number().to_string();
        let request = match shard {
            STREAM => json!({"type": "publish", "payload": "dg==", "ack": "per_message"}),
            _ => {
                json!({"type": "cache_put_if", "key": key, "value": "dg==", "condition": "absent"})
            }
        };
        if let Some((at, conn)) = self.send(node, shard, request) {
            let floor = self.known[shard].floor;
            self.writes.insert(conn, Write { at, shard, floor });
        }
    }

    fn take_answers(&mut self) {
        for (conn, frame) in self.w.take_unclaimed_frames() {
            let ToClient::Answer(answer) = frame else {
                continue;
            };
            let Some(Write { at, shard, floor }) = self.writes.remove(&conn) else {
                if !matches!(answer, Answer::EventStreamHello(_) | Answer::CacheEvent(_)) {
                    self.answers.insert(conn, answer);
                }
                continue;
            };
            self.w.disconnect(Some((at, conn)));
            let offset = match answer {
                Answer::PublishOk(it) => it.offset,
                Answer::CacheConditionResult(it) if it.applied => it.version,
                _ => None,
            };
            let Some(offset) = offset else { continue };
            assert!(
                offset >= floor,
                "I68: n{} acknowledges {offset} of shard {shard} after all below {floor} was removed",
                at.node
            );
            let known = &mut self.known[shard];
            known.highest = known.highest.max(Some(offset));
            self.w.env.judge.count("writes_across_removals", 1);
        }
    }

    fn step(&mut self) {
        self.w.env.may_inject &= self.w.env.now_us < self.struck_at_us + FAULTS_LAST_US;
        for shard in [STREAM, CACHE] {
            let (view, name) = (&self.w.env.etcd.view, self.w.env.name_of(shard));
            let is_finished = view.fence(&name).is_none() || view.shards_of(&name).count() > 0;
            if let Some(gone) = view.gone.get(&name).filter(|_| is_finished) {
                self.known[shard].floor = gone.next_offset;
            }
            (0..self.w.nodes.len()).for_each(|node| self.write(node, shard));
        }
        self.w.pass(STEP_MS);
        self.take_answers();
    }

    #[track_caller]
    fn until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..120_000 / STEP_MS {
            if is_done(self) {
                return;
            }
            self.step();
        }
        panic!("I61: {what} never happens");
    }

    fn holders(&self, name: &Name) -> Vec<usize> {
        let (_, state) = self.w.env.etcd.view.shards_of(name).next().expect("placed");
        let named = [&state.leader].into_iter().chain(&state.in_sync);
        named.map(|it| node_index(&it.node)).collect()
    }

    /// Injects a fault into the leader, or into the leader and all its in-sync replicas.
    fn strike(&mut self, shard: usize) {
        let mut side = self.holders(&self.w.env.name_of(shard));
        side.truncate(*self.choices.pick(&[1, 1, usize::MAX]));
        let (w, for_us) = (&mut *self.w, self.choices.between(3_000_000, 25_000_000));
        let until_us = w.env.now_us + for_us;
        (self.struck_at_us, w.env.may_inject) = (w.env.now_us, true);
        let kind = self.choices.below(8);
        for &node in &side {
            match kind {
                0 => w.crash(node),
                1 => w.pause(node, for_us),
                2 => w.env.silence_watch(node),
                _ => w.env.etcd.brokers[node].cut_until_us = until_us,
            }
            let others = (0..w.nodes.len()).filter(|other| kind >= 6 && !side.contains(other));
            for other in others {
                w.env.cut_both_ways(node, other, for_us);
            }
        }
        match kind {
            0 => w.env.count_fault(Fault::Crash),
            1 => {}
            2 => w.env.count_fault(Fault::SilentWatch),
            3..=5 => w.env.count_fault(Fault::CutFromStore),
            _ => w.env.count_fault(Fault::LeaderIsolated),
        }
    }

    fn create(&mut self, shard: usize, old: Spec) {
        let spec = Spec {
            replicas: *self.choices.pick(&[1, 1, 2, 3, 3]),
            consistency: *self
                .choices
                .pick(&[Consistency::Leader, Consistency::Quorum]),
            ..old
        };
        self.w.env.create_name(shard, spec);
    }

    fn use_again(&mut self, shard: usize) {
        let saved = self.known[shard].highest.expect("it was written to") + 1;
        self.strike(shard);
        (0..*self.choices.pick(&[0, 2, 48])).for_each(|_| self.step());
        let old = self.w.env.remove_name(shard);
        self.w.env.judge.count("removals", 1);
        (0..self.choices.below(8)).for_each(|_| self.step());
        if self.choices.chance(300) {
            let node = self.choices.index(self.w.nodes.len());
            self.w.crash(node);
        }
        self.create(shard, old);
        let name = self.w.env.name_of(shard);
        let first = self.w.env.etcd.view.specs[&name].first_offset;
        self.until("a write to the new use", |run| {
            let is_placed = run.w.env.etcd.view.shards_of(&name).count() > 0;
            is_placed && run.known[shard].highest >= Some(first + 8)
        });
        self.resume(shard, saved);
    }

    fn resume(&mut self, shard: usize, from: u64) {
        let request = match shard {
            STREAM => json!({"type": "subscribe", "start": {"offset": from}}),
            _ => json!({"type": "cache_watch", "prefix": "", "from_offset": from}),
        };
        for _ in 0..120_000 / STEP_MS {
            let leader = self.holders(&self.w.env.name_of(shard))[0];
            let sent = self.send(leader, shard, request.clone());
            self.step();
            let Some((at, conn)) = sent else { continue };
            self.w.disconnect(Some((at, conn)));
            match self.answers.remove(&conn) {
                Some(Answer::SubscribeCursorError(_)) => return,
                Some(Answer::CacheWatchStarted(it)) if it.resnapshot => return,
                Some(answer @ (Answer::Subscribed(_) | Answer::CacheWatchStarted(_))) => {
                    panic!("I69: offset {from} of an earlier use is answered {answer:?}")
                }
                _ => {}
            }
        }
        panic!("I61: a reader is never answered");
    }
}

fn names_are_used_again(w: &mut World) {
    w.boot_all();
    w.has_bursts = false;
    w.env.begin_reuse();
    let choices = Choices::new(w.env.random.workload.number(), 0);
    let mut run = Run {
        w,
        known: Default::default(),
        writes: BTreeMap::new(),
        answers: BTreeMap::new(),
        choices,
        struck_at_us: 0,
    };
    run.until("a first write", |run| {
        run.known.iter().all(|it| it.highest.is_some())
    });
    let shard = *run.choices.pick(&[STREAM, CACHE]);
    (0..USES).for_each(|_| run.use_again(shard));
    run.w.stop_faults();
    run.until("the return of every replica", |run| {
        let view = &run.w.env.etcd.view;
        let mut states = view.shards.values();
        states.all(|it| it.is_open() && it.in_sync.len() >= it.replicas.len() / 2)
    });
}
