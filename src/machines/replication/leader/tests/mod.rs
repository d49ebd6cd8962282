//! Tests of `ShardLeader`, in which each test supplies the followers' answers. This file has the shared helpers.

mod answers;
mod base;
mod in_sync;
mod linger;
mod opening;
mod rebuild;
mod scenarios;
mod shipping;
mod starts;
mod streaming;
mod verifying;

use std::cell::Cell;
use std::time::Duration;

use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::ids::{Generation, NodeId, Offset};
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::*;
use crate::MonoTime;
use crate::outcome::PeerCode;
use crate::replication::history::{History, HistoryEntry};
use crate::replication::types::{LogState, ReplicaStatus, logs_of};

pub(super) const B: FollowerIdx = FollowerIdx(0);
pub(super) const C: FollowerIdx = FollowerIdx(1);
pub(super) const MAIN: ReplicaLog = ReplicaLog::Stream;

pub(super) fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

pub(super) struct Slots {
    pub free: Cell<usize>,
}

impl RebuildSlots for Slots {
    fn try_take(&self) -> bool {
        let free = self.free.get();
        self.free.set(free.saturating_sub(1));
        free > 0
    }
    fn give_back(&self) {
        self.free.set(self.free.get() + 1);
    }
}

/// A shard led by `a` with the followers `b`, `c`, ... and a clock of its own.
pub(super) struct Lead {
    pub leader: ShardLeader,
    pub slots: Slots,
    pub now: MonoTime,
    pub events: Vec<ShardEvent>,
    /// What the followers answer to status requests, which the test then does not see.
    pub status: Option<Answered>,
}

/// A main log in which `b` wrote the records below `start` at generation 1, and `a` the rest at generation 3.
pub(super) fn main_log(base: u64, start: u64, tail: u64) -> LogStart {
    let mut history = History::default();
    let entry = |generation, start, leader: &str| HistoryEntry {
        generation: Generation(generation),
        start,
        leader: node(leader),
    };
    if start > base {
        history = History::from_entries(vec![entry(1, base, "b")]).unwrap();
    }
    if tail > start {
        let mut entries = history.entries().to_vec();
        entries.push(entry(3, start, "a"));
        history = History::from_entries(entries).unwrap();
    }
    LogStart {
        log: MAIN,
        state: LogState {
            base,
            tail,
            durable_tail: tail,
            accepted: Generation(3),
            commit: 0,
            history,
        },
    }
}

pub(super) fn spec(followers: usize, is_quorum: bool) -> ShardSpec {
    ShardSpec {
        me: node("a"),
        generation: Generation(3),
        followers: ["b", "c", "d", "e"][..followers]
            .iter()
            .map(|n| node(n))
            .collect(),
        is_quorum,
        limits: ShipLimits::default(),
        seed: 7,
    }
}

impl Lead {
    /// A leader that has yet to request its followers' statuses.
    pub(super) fn unverified(spec: ShardSpec, logs: &[LogStart]) -> Self {
        Self {
            leader: ShardLeader::begin(spec, logs).unwrap(),
            slots: Slots { free: Cell::new(1) },
            now: MonoTime::from_micros(1_000_000),
            events: Vec::new(),
            status: None,
        }
    }

    /// A leader whose followers have answered with `status`, and which is about to record its generation.
    pub(super) fn recording(spec: ShardSpec, logs: &[LogStart], status: Answered) -> Self {
        let followers = spec.followers.len() as u16;
        let mut lead = Self::unverified(spec, logs);
        lead.status = Some(status);
        for follower in (0..followers).map(FollowerIdx) {
            for _ in logs {
                let (log, asked) = lead
                    .leader
                    .next_request(follower, lead.now, &lead.slots)
                    .unwrap();
                assert_eq!(asked.request, Request::Status { confirm: false });
                lead.answer_log(follower, log, asked.id, status);
            }
        }
        lead.collect();
        lead
    }

    /// A leader that is about to probe its followers. They are foreign, and have refused its status requests.
    pub(super) fn with(spec: ShardSpec, logs: &[LogStart]) -> Self {
        let mut lead = Self::recording(spec, logs, refused(PeerCode::Malformed));
        let to_record = lead.count(|event| matches!(event, ShardEvent::Record { .. }));
        for _ in 0..to_record {
            lead.leader.on_recorded(true);
        }
        lead.collect();
        lead.events
            .retain(|event| !matches!(event, ShardEvent::Record { .. }));
        lead
    }

    /// A `quorum` shard of three replicas and one log, in which the leader's own records begin at `start`. No follower
    /// has been contacted yet.
    pub(super) fn main(base: u64, start: u64, tail: u64) -> Self {
        Self::with(spec(2, true), &[main_log(base, start, tail)])
    }

    /// As [`Self::main`], but open and with both followers caught up.
    pub(super) fn caught_up(tail: u64) -> Self {
        let mut lead = Self::main(0, 0, tail);
        lead.answer_probe(B, ok(tail));
        lead.answer_probe(C, ok(tail));
        assert!(lead.leader.is_open());
        lead.events.clear();
        lead
    }

    /// A stream shard whose main, dead-letter and group-position logs end at `tail`, `letters` and `cursors`.
    pub(super) fn stream(tail: u64, letters: u64, cursors: u64) -> Self {
        let companion = |log, tail| LogStart {
            log,
            state: LogState {
                tail,
                durable_tail: tail,
                accepted: Generation(3),
                ..LogState::default()
            },
        };
        let [main, first, second] = logs_of(ShardKind::Stream) else {
            panic!("a stream shard has three logs");
        };
        assert_eq!(*main, MAIN);
        let logs = [
            main_log(0, 0, tail),
            companion(*first, letters),
            companion(*second, cursors),
        ];
        Self::with(spec(2, true), &logs)
    }

    pub(super) fn collect(&mut self) {
        while let Some(event) = self.leader.poll_event() {
            self.events.push(event);
        }
    }

    pub(super) fn count(&self, is_wanted: impl Fn(&ShardEvent) -> bool) -> usize {
        self.events.iter().filter(|event| is_wanted(event)).count()
    }

    pub(super) fn ask(&mut self, follower: FollowerIdx) -> Option<(ReplicaLog, NumberedRequest)> {
        assert!(self.leader.short_paths_agree(self.now), "I92");
        let wanted = self.leader.wants(follower, self.now);
        let asked = self.leader.next_request(follower, self.now, &self.slots);
        assert!(wanted || asked.is_none(), "wants() knows of every ask");
        match (asked, self.status) {
            (Some((log, asked)), Some(status))
                if matches!(asked.request, Request::Status { .. }) =>
            {
                self.answer_log(follower, log, asked.id, status);
                self.ask(follower)
            }
            _ => asked,
        }
    }

    pub(super) fn ask_main(&mut self, follower: FollowerIdx) -> Option<NumberedRequest> {
        let (log, asked) = self.ask(follower)?;
        assert_eq!(log, MAIN);
        Some(asked)
    }

    /// Expects the leader to ask for a read of records to ship (`Request::Fetch`), and completes the read up to `end`.
    pub(super) fn send(&mut self, follower: FollowerIdx, end: u64) -> RequestId {
        let asked = self.ask_main(follower).expect("something to send");
        let Request::Fetch { from, .. } = asked.request else {
            panic!("not records: {asked:?}");
        };
        let fetched = Fetched::Records {
            end: Offset(end),
            bytes: (end - from.0) * 100,
        };
        assert!(
            self.leader
                .on_fetched(follower, MAIN, asked.id, fetched, self.now)
        );
        asked.id
    }

    pub(super) fn answer(&mut self, follower: FollowerIdx, id: RequestId, answer: Answered) {
        self.answer_log(follower, MAIN, id, answer);
    }

    pub(super) fn answer_log(
        &mut self,
        follower: FollowerIdx,
        log: ReplicaLog,
        id: RequestId,
        answer: Answered,
    ) {
        self.leader
            .on_answer(follower, log, id, answer, self.now, &self.slots);
        self.collect();
    }

    pub(super) fn answer_probe(&mut self, follower: FollowerIdx, answer: Answered) -> Offset {
        Offset(self.answer_probe_of(follower, MAIN, answer))
    }

    /// Answers the leader's next request, which must be a probe (an empty batch) for `log`.
    pub(super) fn answer_probe_of(
        &mut self,
        follower: FollowerIdx,
        log: ReplicaLog,
        answer: Answered,
    ) -> u64 {
        let (of, asked) = self.ask(follower).expect("a probe");
        assert_eq!(of, log, "{asked:?}");
        let Request::Probe { at } = asked.request else {
            panic!("not a probe: {asked:?}");
        };
        self.answer_log(follower, log, asked.id, answer);
        at.0
    }

    /// Tells the leader that its main log is now durable up to `tail`.
    pub(super) fn append(&mut self, tail: u64) {
        self.leader.on_log(MAIN, 0, tail);
        self.collect();
    }

    pub(super) fn pass(&mut self, span: Duration) {
        self.now = self.now + span;
        self.leader.on_time(self.now);
        self.collect();
    }

    pub(super) fn cursor(&self, follower: FollowerIdx) -> &Cursor {
        self.leader.cursor(follower, MAIN).unwrap()
    }

    /// How long until the leader may send that follower another request.
    pub(super) fn wait(&self, follower: FollowerIdx) -> Duration {
        self.cursor(follower)
            .next_deadline()
            .expect("a wait")
            .since(self.now)
    }
}

pub(super) fn ok(durable: u64) -> Answered {
    Answered::Ok { durable }
}

/// The status of a follower whose log begins at 0.
pub(super) fn holds(generation: u64, tail: u64) -> Answered {
    Answered::Status(ReplicaStatus {
        tail,
        generation: Some(Generation(generation)),
        ..ReplicaStatus::default()
    })
}

pub(super) fn refused(code: PeerCode) -> Answered {
    Answered::Refused { code, expected: 0 }
}

pub(super) fn gap(expected: u64) -> Answered {
    Answered::Refused {
        code: PeerCode::LogGap,
        expected,
    }
}

pub(super) fn probe(at: u64) -> Request {
    Request::Probe { at: Offset(at) }
}

pub(super) fn fetch_from(asked: Option<NumberedRequest>) -> u64 {
    match asked.expect("something to send").request {
        Request::Fetch { from, .. } => from.0,
        other => panic!("not records: {other:?}"),
    }
}
