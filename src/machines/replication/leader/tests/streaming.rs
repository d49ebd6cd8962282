//! I92 for the leader, on random runs. Two leaders get the same inputs; only one sends batches by the short path.

use std::collections::VecDeque;

use felix_uring_protocol::wire::internal::Payloads;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use storage_uring::ReadBatch;

use super::in_sync::{LETTERS, Rig};
use super::*;
use crate::replication::types::{ReplicaStatus, ReplicateBody};
use crate::stream::marks_of;

const BATCH_RECORDS: u32 = 8;

#[derive(Debug, Clone, Copy)]
enum Input {
    Append(ReplicaLog, u64),
    Send(FollowerIdx),
    /// Answers the oldest request in flight.
    Answer(FollowerIdx),
    /// Answers it with this instead.
    Fail(FollowerIdx, Answered),
    Pass(u64),
    Learn(FollowerIdx, fn(&mut FollowerFacts)),
    Fault(bool),
    Drain,
    Store,
}

/// What a batch tells its follower.
#[derive(Debug, PartialEq)]
struct Batch {
    id: RequestId,
    end: u64,
    commit: Option<u64>,
    has_marks: bool,
    has_generations: bool,
}

struct Run {
    rig: Rig,
    takes_short_path: bool,
    in_flight: Vec<VecDeque<(ReplicaLog, RequestId, Answered)>>,
    batches: Vec<Batch>,
    streamed: usize,
}

impl Run {
    /// The followers begin behind the leader, level with it, or with a former leader's surplus.
    fn new(start: u64, tails: &[u64], takes_short_path: bool) -> Self {
        let mut spec = spec(tails.len(), true);
        spec.limits.batch_records = BATCH_RECORDS;
        Self {
            rig: Rig::with_spec(start, tails, spec, |_| ()),
            takes_short_path,
            in_flight: vec![VecDeque::new(); tails.len()],
            batches: Vec::new(),
            streamed: 0,
        }
    }

    fn apply(&mut self, input: Input) {
        let leader = &mut self.rig.lead.leader;
        match input {
            Input::Append(log, records) if leader.takes_writes() => {
                let tail = self.rig.synced[usize::from(log != MAIN)];
                self.rig.append(log, tail + records);
            }
            Input::Send(follower) => self.send(follower),
            Input::Answer(follower) => self.answer(follower, None),
            Input::Fail(follower, answer) => self.answer(follower, Some(answer)),
            Input::Pass(ms) => self.rig.pass(ms),
            Input::Learn(follower, change) => self.rig.learn(follower, change),
            Input::Fault(is_faulty) => leader.on_fault(is_faulty.then(|| "full".into())),
            Input::Drain => leader.on_drained(),
            Input::Store if !self.rig.proposals.is_empty() => drop(self.rig.store()),
            Input::Append(..) | Input::Store => {}
        }
        self.rig.review();
    }

    fn send(&mut self, follower: FollowerIdx) {
        let place = usize::from(follower.0);
        let Some((log, id, answer)) = self.stream(follower).or_else(|| self.ask(follower)) else {
            return;
        };
        if let Answered::Ok { durable } = answer {
            let replica = &mut self.rig.replicas[place][usize::from(log != MAIN)];
            replica.tail = replica.tail.max(durable);
        }
        self.in_flight[place].push_back((log, id, answer));
    }

    fn stream(&mut self, follower: FollowerIdx) -> Option<(ReplicaLog, RequestId, Answered)> {
        let Lead { leader, now, .. } = &mut self.rig.lead;
        let from = leader
            .streams_from(follower)
            .filter(|_| self.takes_short_path)?;
        assert!(!leader.is_filling(follower), "a filling follower is paced");
        let end = self.rig.synced[0];
        let (id, commit) = leader.on_streamed(follower, from..end, end - from, *now);
        self.streamed += 1;
        self.batches.push(Batch {
            id,
            end,
            commit,
            has_marks: true,
            has_generations: false,
        });
        Some((MAIN, id, ok(end)))
    }

    fn ask(&mut self, follower: FollowerIdx) -> Option<(ReplicaLog, RequestId, Answered)> {
        let (log, NumberedRequest { id, request }) = self.rig.lead.ask(follower)?;
        let at = usize::from(log != MAIN);
        let synced = self.rig.synced[at];
        let replica = &mut self.rig.replicas[usize::from(follower.0)][at];
        let answer = match request {
            Request::Status { .. } => Answered::Status(*replica),
            Request::Probe { at } => {
                let durable = replica.tail.min(at.0);
                self.send_batch(follower, log, id, at.0..at.0);
                ok(durable)
            }
            Request::Fetch {
                from, max_records, ..
            } => {
                let end = synced.min(from.0 + u64::from(max_records));
                let fetched = Fetched::Records {
                    end: Offset(end),
                    bytes: end - from.0,
                };
                let Lead { leader, now, .. } = &mut self.rig.lead;
                assert!(leader.on_fetched(follower, log, id, fetched, *now));
                self.send_batch(follower, log, id, from.0..end);
                ok(end)
            }
            Request::Rebuild { base } | Request::Bootstrap { base } | Request::Trim { base } => {
                *replica = ReplicaStatus::default();
                ok(base.0)
            }
        };
        Some((log, id, answer))
    }

    /// Completes a batch as the broker does under the full rule.
    fn send_batch(
        &mut self,
        follower: FollowerIdx,
        log: ReplicaLog,
        id: RequestId,
        records: std::ops::Range<u64>,
    ) {
        let leader = &mut self.rig.lead.leader;
        let has_marks = leader.takes_marks(follower, log);
        let payloads = Payloads::from_slices(records.clone().map(|_| "x")).unwrap();
        let marks = has_marks.then(|| marks_of(&ReadBatch::default()));
        let body = ReplicateBody::records(records.start, payloads.with_marks(marks));
        let body = leader.with_generations(follower, log, body);
        let body = leader.with_commit(follower, log, body);
        self.batches.push(Batch {
            id,
            end: records.end,
            commit: body.commit(),
            has_marks,
            has_generations: !body.batch().unwrap().2.generations().is_empty(),
        });
    }

    fn answer(&mut self, follower: FollowerIdx, instead: Option<Answered>) {
        if let Some((log, id, answer)) = self.in_flight[usize::from(follower.0)].pop_front() {
            let Lead {
                leader, now, slots, ..
            } = &mut self.rig.lead;
            leader.on_answer(follower, log, id, instead.unwrap_or(answer), *now, slots);
        }
    }
}

fn usual_input(rng: &mut ChaCha8Rng, follower: FollowerIdx) -> Input {
    match rng.random_range(0..20) {
        0..3 => Input::Append(MAIN, rng.random_range(1..4)),
        3..10 => Input::Send(follower),
        10..18 => Input::Answer(follower),
        18 => Input::Pass(rng.random_range(0..20)),
        _ => Input::Store,
    }
}

fn rare_input(rng: &mut ChaCha8Rng, follower: FollowerIdx) -> Input {
    let inputs = [
        Input::Append(MAIN, (BATCH_RECORDS + 1).into()),
        Input::Append(LETTERS, 1),
        Input::Fail(follower, Answered::Unknown),
        Input::Fail(follower, refused(PeerCode::StorageFailed)),
        Input::Fail(follower, refused(PeerCode::UnsupportedKind)),
        Input::Pass(150),
        Input::Pass(600),
        Input::Pass(61_000),
        Input::Learn(follower, |facts| facts.is_joining ^= true),
        Input::Learn(follower, |facts| facts.is_successor ^= true),
        Input::Learn(follower, |facts| facts.is_inactive ^= true),
        Input::Learn(follower, |facts| facts.is_always_wanted ^= true),
        Input::Fault(true),
        Input::Fault(false),
        Input::Drain,
    ];
    inputs[rng.random_range(0..inputs.len())]
}

#[test]
fn the_short_paths_agree_with_the_full_rules_on_random_runs() {
    let mut streamed = 0;
    for seed in 0..120 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let followers = rng.random_range(1..=3);
        let tails = Vec::from_iter((0..followers).map(|_| [80, 100, 103][rng.random_range(0..3)]));
        let start = [85, 100][rng.random_range(0..2)];
        let mut short = Run::new(start, &tails, true);
        let mut full = Run::new(start, &tails, false);
        for step in 0..600 {
            let follower = FollowerIdx(rng.random_range(0..followers));
            let input = if step == 0 && seed % 4 == 0 {
                Input::Learn(follower, |facts| facts.is_joining = true)
            } else if rng.random_ratio(1, 25) {
                rare_input(&mut rng, follower)
            } else {
                usual_input(&mut rng, follower)
            };
            short.apply(input);
            full.apply(input);
            let at = (seed, step, input);
            assert_eq!(short.batches.pop(), full.batches.pop(), "{at:?}");
            let cursor = full.rig.lead.cursor(follower);
            assert_eq!(short.rig.lead.cursor(follower), cursor, "{at:?}");
        }
        streamed += short.streamed;
    }
    assert!(streamed > 1000, "{streamed}");
}

#[test]
fn an_answer_for_another_log_confirms_no_batch_of_the_main_log() {
    let mut lead = Lead::caught_up(10);
    lead.append(11);
    let id = lead.send(B, 11);
    lead.answer_log(B, LETTERS, id, ok(11));
    assert_eq!(lead.cursor(B).position(), Some(10));
}
