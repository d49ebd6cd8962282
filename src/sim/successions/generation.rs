//! One generation of a succession: a real leader machine, its two followers, and the checks of what they do.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_protocol::catalog::etcd::notice::Proposed;
use felix_uring_protocol::catalog::Consistency;
use felix_uring_protocol::ids::{Generation, NodeId, Offset};
use felix_uring_protocol::machines::replication::follower::FollowerRequest;
use felix_uring_protocol::machines::replication::leader::{
    Answered, Ask, Asked, Fetched, FollowerFacts, FollowerIdx, InSyncSpec, LogStart, ShardEvent,
    ShardLeader, ShardSpec, ShipLimits,
};
use felix_uring_protocol::machines::replication::{
    FollowerLog, ReplicaLog, ReplicaView, ReplicateBody,
};
use felix_uring_protocol::machines::MonoTime;
use felix_uring_protocol::wire::internal::{Marks, Payloads};

use super::{Choose, Cluster, Record, Variant};
use crate::clones::{nodes, AnySlot};

const PAYLOADS: [&[u8]; 2] = [b"a", b"b"];
/// Longer than a leader waits for a silent follower before it opens.
const WAIT: Duration = Duration::from_secs(2);
/// More rounds of requests than it takes to rebuild the longest log.
const MOST_ROUNDS: usize = 100;

struct Run<'a> {
    cluster: Cluster,
    variant: Variant,
    log: ReplicaLog,
    names: Arc<[NodeId]>,
    leader: usize,
    machine: ShardLeader,
    /// Each follower's replica, and its machine for as long as the leader reaches it.
    followers: [(usize, Option<FollowerLog>); 2],
    /// Followers may be lost after they have first answered.
    loses_followers: bool,
    now: MonoTime,
    choose: Choose<'a>,
}

/// Runs the next generation, whose leader lets the log grow to `records` at most.
pub(super) fn run(
    before: &Cluster,
    variant: Variant,
    records: usize,
    choose: Choose<'_>,
) -> Result<Cluster, String> {
    let mut run = Run::start(before.clone(), variant, choose);
    run.loses_followers = records > 0;
    if let Err(broken) = run.lead(records) {
        let (leader, after) = (&run.names[run.leader], &run.cluster);
        return Err(format!(
            "{broken} under {leader}, with {variant:?}, from {before:?} to {after:?}"
        ));
    }
    if !variant.keeps_commit {
        run.cluster.disks.iter_mut().for_each(|it| it.commit = 0);
    }
    Ok(run.cluster)
}

fn check(holds: bool, otherwise: &'static str) -> Result<(), &'static str> {
    holds.then_some(()).ok_or(otherwise)
}

impl<'a> Run<'a> {
    fn start(mut cluster: Cluster, variant: Variant, choose: Choose<'a>) -> Self {
        cluster.generation += 1;
        let (names, generation) = (Arc::<[_]>::from(nodes()), Generation(cluster.generation));
        // Rotating the options makes a change of leader the usual choice of a random run.
        let count = cluster.eligible.len();
        let leader = cluster.eligible[(generation.0 as usize + choose(count)) % count];
        let log = if variant.is_stream {
            ReplicaLog::Stream
        } else {
            ReplicaLog::Cache
        };
        // Of two equal followers, the first is named as in sync.
        let step = if variant.is_on_etcd { 1 + choose(2) } else { 1 };
        let followers = [1, 2].map(|nth| {
            let at = (leader + nth * step) % 3;
            let view = ReplicaView {
                generation,
                leader: names[leader].clone(),
                replicas: Arc::clone(&names),
                consistency: Consistency::Quorum,
            };
            let mut machine = FollowerLog::new(names[at].clone(), Some(view)).of_log(log);
            machine.on_state(cluster.disks[at].state());
            (at, (choose(2) == 0).then_some(machine))
        });
        let spec = ShardSpec {
            me: names[leader].clone(),
            generation,
            followers: followers.iter().map(|it| names[it.0].clone()).collect(),
            is_quorum: true,
            limits: ShipLimits::default(),
            seed: 0,
        };
        let state = cluster.disks[leader].state();
        let logs = [LogStart { log, state }];
        let machine = if variant.is_on_etcd {
            let in_sync = InSyncSpec {
                patience: WAIT,
                ..InSyncSpec::default()
            };
            ShardLeader::begin_in_sync(spec, &logs, in_sync, |_| FollowerFacts::default())
        } else {
            cluster.eligible = vec![0, 1, 2];
            ShardLeader::begin_unverified(spec, &logs)
        };
        Self {
            cluster,
            variant,
            log,
            names,
            leader,
            machine: machine.expect("a new generation"),
            followers,
            loses_followers: false,
            now: MonoTime::ZERO,
            choose,
        }
    }

    fn lead(&mut self, records: usize) -> Result<(), &'static str> {
        for _ in 0..3 {
            if !self.machine.is_open() {
                self.now = self.now + WAIT;
                self.machine.on_time(self.now);
                self.exchange()?;
            }
        }
        while self.machine.is_open() && self.own().len() < records {
            // The first option writes, so that random runs do so more often than not.
            let Some(payload) = PAYLOADS.get((self.choose)(PAYLOADS.len() + 1)) else {
                break;
            };
            // The generation serves as the time, so that the checks know who wrote a stream's record.
            let time = self.variant.is_stream.then_some(self.cluster.generation);
            let disk = &mut self.cluster.disks[self.leader];
            disk.records.push((Bytes::from_static(payload), time));
            self.machine.on_log(self.log, 0, disk.tail());
            self.exchange()?;
        }
        let is_whole = self.variant.is_on_etcd && self.followers.iter().all(|it| it.1.is_some());
        check(
            !is_whole || self.machine.mark() == Some(self.own().len() as u64),
            "I61: a leader that reaches all followers does not commit its log",
        )
    }

    fn own(&self) -> &[Record] {
        &self.cluster.disks[self.leader].records
    }

    /// Delivers requests and answers until the leader has nothing to send.
    fn exchange(&mut self) -> Result<(), &'static str> {
        for _ in 0..MOST_ROUNDS {
            self.carry_out()?;
            if !(self.deliver(0)? | self.deliver(1)?) {
                return Ok(());
            }
        }
        Err("I40: the leader never comes to rest")
    }

    /// Returns whether there was a request for that follower.
    fn deliver(&mut self, place: usize) -> Result<bool, &'static str> {
        let to = FollowerIdx(place as u16);
        let Some((log, asked)) = self.machine.next_ask(to, self.now, &AnySlot) else {
            return Ok(false);
        };
        let request = FollowerRequest {
            request: 0,
            sender: self.names[self.leader].as_str().into(),
            connection: 0,
            generation: self.machine.generation(),
            body: self.body(to, asked),
        };
        let (at, Some(ref mut follower)) = self.followers[place] else {
            return Ok(true);
        };
        let old = &self.cluster.disks[at];
        let mut disk = old.clone();
        let answer = disk.answer(follower, request);
        follower.violation().map_or(Ok(()), |it| Err(it.0))?;
        let is_changed = (&disk.records, &disk.history) != (&old.records, &old.history);
        if is_changed && self.loses_followers && (self.choose)(2) == 1 {
            self.followers[place].1 = None;
            return Ok(true);
        }
        if let Answered::Ok { durable } = answer {
            let held = disk.records.get(..durable as usize);
            check(
                held.is_some_and(|it| self.own().starts_with(it)),
                "I16: a follower acknowledges a log that differs",
            )?;
        }
        self.cluster.disks[at] = disk;
        self.machine
            .on_answer(to, log, asked.id, answer, self.now, &AnySlot);
        self.carry_out().map(|()| true)
    }

    fn body(&mut self, to: FollowerIdx, Asked { id, ask }: Asked) -> ReplicateBody {
        let (first, count) = match ask {
            Ask::Status { confirm } => return ReplicateBody::Status { confirm },
            Ask::Bootstrap { base } => {
                return ReplicateBody::Bootstrap {
                    base_offset: base.0,
                }
            }
            Ask::Rebuild { base } => {
                return ReplicateBody::Rebuild {
                    base_offset: base.0,
                }
            }
            Ask::Trim { base } => {
                return ReplicateBody::Trim {
                    base_offset: base.0,
                }
            }
            Ask::Probe { at } => (at.0, 0),
            Ask::Fetch { from, .. } => {
                let (end, bytes) = (Offset(from.0 + 1), 1);
                let fetched = Fetched::Records { end, bytes };
                self.machine.on_fetched(to, self.log, id, fetched, self.now);
                (from.0, 1)
            }
        };
        let records = &self.own()[first as usize..][..count];
        let time = records.first().and_then(|it| it.1);
        let marks = Marks {
            section: vec![0; count].into(),
            is_hashed: false,
            times: time.map(|it| it.to_be_bytes().to_vec().into()),
        };
        let payloads = Payloads::from_slices(records.iter().map(|it| &it.0)).expect("it fits");
        let mut body = ReplicateBody::records(first, payloads.with_marks(Some(marks)));
        if self.variant.sends_generations {
            body = self.machine.with_generations(to, self.log, body);
        }
        self.machine.with_commit(to, self.log, body)
    }

    /// Stores what the leader wants stored, in its log or in etcd, and checks its opening and its commits.
    fn carry_out(&mut self) -> Result<(), &'static str> {
        loop {
            self.machine.review(self.now, |_| self.now);
            if let Some((number, Proposed::Report { in_sync, .. })) = self.machine.poll_proposal() {
                let is_named = |at: usize| in_sync.iter().any(|it| it.node == self.names[at]);
                self.cluster.eligible = (0..3)
                    .filter(|at| *at == self.leader || is_named(*at))
                    .collect();
                self.machine.on_stored(number);
                continue;
            }
            match self.machine.poll_event() {
                Some(ShardEvent::Record { .. }) => {
                    let (disk, name) = (
                        &mut self.cluster.disks[self.leader],
                        self.names[self.leader].clone(),
                    );
                    disk.history
                        .begin(self.machine.generation(), disk.tail(), name);
                    self.machine.on_recorded(true);
                }
                Some(ShardEvent::Opened) => self.check_opened()?,
                Some(ShardEvent::Marked { mark }) => self.on_commit(mark),
                Some(_) => {}
                None => return self.machine.violation().map_or(Ok(()), |it| Err(it.0)),
            }
        }
    }

    fn check_opened(&self) -> Result<(), &'static str> {
        check(
            self.own().starts_with(&self.cluster.committed),
            "I32: a leader opens without a committed record",
        )?;
        let (generation, inherited) = self.cluster.served.unwrap_or_default();
        let mut writers = self.own().iter().skip(inherited).filter_map(|it| it.1);
        check(
            writers.all(|it| it >= generation),
            "I71: a surplus record takes effect",
        )
    }

    fn on_commit(&mut self, commit: u64) {
        let (cluster, inherited) = (&mut self.cluster, self.machine.floor());
        let disk = &mut cluster.disks[self.leader];
        disk.commit = disk.commit.max(commit);
        // A leader that sends no history also counts an equal cache record that a follower keeps under an older
        // generation. With a file that follower's vote does not protect it, as `docs/replication.md` warns.
        let Variant {
            is_on_etcd,
            is_stream,
            sends_generations,
            ..
        } = self.variant;
        let records = disk.records[..commit as usize].to_vec();
        let voters = cluster.disks.iter().filter(|it| {
            let newest = it.history.last().map(|it| it.generation.0);
            newest == Some(cluster.generation) && it.records.starts_with(&records)
        });
        let is_protected = is_on_etcd || is_stream || sends_generations || voters.count() > 1;
        if is_protected && records.len() > cluster.committed.len() {
            cluster.committed = records;
        }
        // With a file, an empty replica votes for any leader, because it may have lost its disk.
        let can_outvote = self.variant.is_on_etcd || inherited > 0;
        if self.variant.sends_generations && can_outvote && commit >= inherited {
            cluster.served = Some((cluster.generation, inherited as usize));
        }
    }
}
