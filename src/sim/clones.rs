//! Simulates a cloned leader: a second broker starts from a copy of the leader's disk, with the same node id.
//!
//! The main simulator (`World`) has one process for each node, so this simulation runs separately: two leader and two
//! follower state machines, whose requests, answers and writes the seed interleaves.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use felix_uring_catalog::Consistency;
use felix_uring_machines::MonoTime;
use felix_uring_machines::replication::follower::FollowerRequest;
use felix_uring_machines::replication::leader::{
    Answered, Fetched, FollowerIdx, LogStart, RebuildSlots, Request, RequestId, ShardEvent,
    ShardLeader, ShardSpec, ShipLimits,
};
use felix_uring_machines::replication::{
    FollowerLog, LogState, ReplicaLog, ReplicaView, ReplicateBody,
};
use felix_uring_protocol::ids::{Generation, NodeId, Offset};
use felix_uring_protocol::wire::internal::Payloads;

use super::random::Choices;
use super::successions::replica::Disk;

const GENERATION: Generation = Generation(1);
const LOG: ReplicaLog = ReplicaLog::Stream;
/// Time does not advance, so no wait for a follower times out.
const NOW: MonoTime = MonoTime::ZERO;

/// Allows any number of rebuilds at once.
pub(super) struct AnySlot;

impl RebuildSlots for AnySlot {
    fn try_take(&self) -> bool {
        true
    }

    fn give_back(&self) {}
}

struct Leader {
    machine: ShardLeader,
    connection: u64,
    records: Vec<Bytes>,
    requests: [VecDeque<(RequestId, ReplicateBody)>; 2],
    answers: [VecDeque<(RequestId, Answered)>; 2],
}

struct Follower {
    machine: FollowerLog,
    disk: Disk,
}

pub(super) fn nodes() -> [NodeId; 3] {
    ["a", "b", "c"].map(|name| NodeId::new(name).expect("a name"))
}

impl Leader {
    fn start(records: Vec<Bytes>, connection: u64) -> Self {
        let [me, followers @ ..] = nodes();
        let tail = records.len() as u64;
        let mut state = LogState {
            tail,
            durable_tail: tail,
            accepted: GENERATION,
            ..LogState::default()
        };
        state.history.begin(GENERATION, 0, me.clone());
        let spec = ShardSpec {
            me,
            generation: GENERATION,
            followers: followers.to_vec(),
            is_quorum: true,
            limits: ShipLimits::default(),
            seed: connection,
        };
        let logs = [LogStart { log: LOG, state }];
        let machine = ShardLeader::begin(spec, &logs);
        Self {
            machine: machine.expect("its own generation"),
            connection,
            records,
            requests: Default::default(),
            answers: Default::default(),
        }
    }

    fn write(&mut self) {
        if self.machine.is_open() {
            let record = format!("{} of {}", self.records.len(), self.connection);
            self.records.push(record.into());
            self.machine.on_log(LOG, 0, self.records.len() as u64);
        }
    }

    fn send(&mut self, to: FollowerIdx) -> Result<(), String> {
        while let Some((_, asked)) = self.machine.next_request(to, NOW, &AnySlot) {
            let body = match asked.request {
                Request::Status { confirm } => ReplicateBody::Status { confirm },
                Request::Probe { at } => ReplicateBody::records(at.0, Payloads::empty()),
                Request::Fetch { from, .. } => {
                    let (end, bytes) = (Offset(from.0 + 1), 1);
                    self.machine.on_fetched(
                        to,
                        LOG,
                        asked.id,
                        Fetched::Records { end, bytes },
                        NOW,
                    );
                    let payloads = Payloads::from_slices([&self.records[from.0 as usize]]);
                    ReplicateBody::records(from.0, payloads.expect("a short record"))
                }
                Request::Bootstrap { .. } | Request::Rebuild { .. } | Request::Trim { .. } => {
                    return Err(format!(
                        "I29: one of two clones asks for {:?}",
                        asked.request
                    ));
                }
            };
            let body = self.machine.with_commit(to, LOG, body);
            self.requests[usize::from(to.0)].push_back((asked.id, body));
        }
        Ok(())
    }

    /// Delivers one of this leader's requests to a follower, or one follower's answer to this leader. Checks this
    /// leader's committed records against `acked`, the records that either leader has committed so far.
    fn step(
        &mut self,
        followers: &mut [Follower],
        acked: &mut Vec<Bytes>,
        choices: &mut Choices,
    ) -> Result<(), String> {
        let place = choices.index(followers.len());
        let to = FollowerIdx(place as u16);
        self.send(to)?;
        if choices.chance(500) {
            if let Some((id, body)) = self.requests[place].pop_front() {
                let answer = followers[place].answer(self.connection, body);
                self.answers[place].push_back((id, answer));
            }
        } else if let Some((id, answer)) = self.answers[place].pop_front() {
            self.machine.on_answer(to, LOG, id, answer, NOW, &AnySlot);
        }
        while let Some(event) = self.machine.poll_event() {
            if let ShardEvent::Committed { commit_offset } = event {
                let committed = &self.records[..commit_offset as usize];
                if committed.starts_with(acked) {
                    *acked = committed.to_vec();
                } else if !acked.starts_with(committed) {
                    return Err(format!(
                        "I2: clones acknowledge {acked:?} and {committed:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

impl Follower {
    fn start(me: NodeId) -> Self {
        let [leader, ..] = nodes();
        let view = ReplicaView {
            generation: GENERATION,
            leader,
            replicas: Arc::new(nodes()),
            consistency: Consistency::Quorum,
        };
        let mut machine = FollowerLog::new(me, Some(view));
        machine.on_state(LogState::default());
        Self {
            machine,
            disk: Disk::default(),
        }
    }

    fn answer(&mut self, connection: u64, body: ReplicateBody) -> Answered {
        let request = FollowerRequest {
            request: 0,
            sender: Arc::from("a"),
            connection,
            generation: GENERATION,
            body,
        };
        self.disk.answer(&mut self.machine, request)
    }
}

/// Checks that no offset is acknowledged with two different records, and that one of the two leaders detects the other
/// and stops leading.
pub(super) fn run(seed: u64) -> Result<(), String> {
    let mut choices = Choices::new(seed, 41);
    let [_, followers @ ..] = nodes();
    let mut followers = followers.map(Follower::start);
    let mut leaders = vec![Leader::start(Vec::new(), 1)];
    let (mut acked, mut image) = (Vec::new(), Vec::new());
    let copied_at = choices.between(50, 150);
    let started_at = copied_at + choices.below(20);
    let writes_per_mille = *choices.pick(&[5, 30, 100]);
    for step in 0..900 {
        if step == copied_at {
            image.clone_from(&leaders[0].records);
        }
        if step == started_at {
            leaders.push(Leader::start(std::mem::take(&mut image), 2));
        }
        if step == 600 {
            leaders.iter_mut().for_each(Leader::write);
        }
        let who = choices.index(leaders.len());
        if choices.chance(writes_per_mille) {
            leaders[who].write();
        }
        leaders[who].step(&mut followers, &mut acked, &mut choices)?;
    }
    match leaders
        .iter()
        .any(|leader| leader.machine.dispute().is_some())
    {
        true => Ok(()),
        false => Err("I11: a leader and its clone both go on".to_owned()),
    }
}
