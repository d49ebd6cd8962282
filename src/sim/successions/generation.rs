//! One generation of a succession: a real leader machine, its two followers, and the checks of what they do.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_catalog::Consistency;
use felix_uring_catalog::etcd::notice::Proposed;
use felix_uring_machines::MonoTime;
use felix_uring_machines::replication::follower::FollowerRequest;
use felix_uring_machines::replication::leader::{
    Answered, Fetched, FollowerFacts, FollowerIdx, InSyncSpec, LogStart, NumberedRequest, Request,
    ShardEvent, ShardLeader, ShardSpec, ShipLimits,
};
use felix_uring_machines::replication::{FollowerLog, ReplicaLog, ReplicaView, ReplicateBody};
use felix_uring_protocol::ids::{Generation, NodeId, Offset};
use felix_uring_protocol::wire::internal::{Marks, Payloads};

use super::{Choose, Cluster, Disk, Record, Variant};
use crate::clones::{AnySlot, nodes};

const PAYLOADS: [&[u8]; 2] = [b"a", b"b"];
/// Longer than a leader waits for a silent follower before it opens.
const WAIT: Duration = Duration::from_secs(2);
/// More rounds of requests than it takes to rebuild the longest log.
const MOST_ROUNDS: usize = 100;
const REPLICAS: usize = 3;

struct Follower {
    /// An index into the cluster's disks and the names.
    replica: usize,
    /// `None` once the leader no longer reaches this follower.
    machine: Option<FollowerLog>,
}

struct Run<'a> {
    cluster: Cluster,
    variant: Variant,
    log: ReplicaLog,
    names: Arc<[NodeId]>,
    leader: usize,
    machine: ShardLeader,
    followers: [Follower; 2],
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
        let leader = &run.names[run.leader];
        let after = &run.cluster;
        return Err(format!(
            "{broken} under {leader}, with {variant:?}, from {before:?} to {after:?}"
        ));
    }
    if !variant.keeps_commit {
        for disk in &mut run.cluster.disks {
            disk.commit = 0;
        }
    }
    Ok(run.cluster)
}

fn check(holds: bool, otherwise: &'static str) -> Result<(), &'static str> {
    holds.then_some(()).ok_or(otherwise)
}

impl<'a> Run<'a> {
    fn start(mut cluster: Cluster, variant: Variant, choose: Choose<'a>) -> Self {
        cluster.generation += 1;
        let generation = Generation(cluster.generation);
        let names = Arc::<[_]>::from(nodes());
        let accepts_loss = variant.accepts_losses && generation.0 > 1 && choose(2) == 1;
        if accepts_loss {
            cluster.eligible = (0..REPLICAS).collect();
        }
        // Rotating the options makes a change of leader the usual choice of a random run.
        let count = cluster.eligible.len();
        let leader = cluster.eligible[(generation.0 as usize + choose(count)) % count];
        if accepts_loss {
            cluster.accept_loss(leader);
        }
        let log = if variant.is_stream {
            ReplicaLog::Stream
        } else {
            ReplicaLog::Cache
        };
        // Of two equal followers, the first is named as in sync.
        let step = if variant.is_on_etcd { 1 + choose(2) } else { 1 };
        let followers = [1, 2].map(|nth| {
            let replica = (leader + nth * step) % REPLICAS;
            let view = ReplicaView {
                generation,
                leader: names[leader].clone(),
                replicas: Arc::clone(&names),
                consistency: Consistency::Quorum,
            };
            let mut machine = FollowerLog::new(names[replica].clone(), Some(view)).of_log(log);
            machine.on_accepted_loss(cluster.accepted_loss);
            machine.on_state(cluster.disks[replica].state());
            let is_reached = choose(2) == 0;
            Follower {
                replica,
                machine: is_reached.then_some(machine),
            }
        });
        let spec = ShardSpec {
            me: names[leader].clone(),
            generation,
            followers: followers
                .iter()
                .map(|follower| names[follower.replica].clone())
                .collect(),
            is_quorum: true,
            limits: ShipLimits::default(),
            seed: 0,
        };
        let state = cluster.disks[leader].state();
        let logs = [LogStart { log, state }];
        let machine = if variant.is_on_etcd {
            let in_sync = InSyncSpec {
                patience: WAIT,
                accepted_loss: cluster.accepted_loss,
                ..InSyncSpec::default()
            };
            ShardLeader::begin_in_sync(spec, &logs, in_sync, |_| FollowerFacts::default())
        } else {
            cluster.eligible = (0..REPLICAS).collect();
            ShardLeader::begin(spec, &logs)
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
        let reaches_all = self
            .followers
            .iter()
            .all(|follower| follower.machine.is_some());
        let must_commit = self.variant.is_on_etcd && reaches_all;
        check(
            !must_commit || self.machine.commit_offset() == Some(self.own().len() as u64),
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
            let sent_to_first = self.deliver(0)?;
            let sent_to_second = self.deliver(1)?;
            if !sent_to_first && !sent_to_second {
                return Ok(());
            }
        }
        Err("I40: the leader never comes to rest")
    }

    /// Returns whether there was a request for that follower.
    fn deliver(&mut self, place: usize) -> Result<bool, &'static str> {
        let to = FollowerIdx(place as u16);
        let Some((log, asked)) = self.machine.next_request(to, self.now, &AnySlot) else {
            return Ok(false);
        };
        let request = FollowerRequest {
            request: 0,
            sender: self.names[self.leader].as_str().into(),
            connection: 0,
            generation: self.machine.generation(),
            body: self.body(to, asked),
        };
        let replica = self.followers[place].replica;
        let Some(follower) = &mut self.followers[place].machine else {
            return Ok(true);
        };
        let old = &self.cluster.disks[replica];
        let mut disk = old.clone();
        let answer = disk.answer(follower, request);
        if let Some(violation) = follower.violation() {
            return Err(violation.0);
        }
        let is_changed = disk.records != old.records || disk.history != old.history;
        if is_changed && self.loses_followers && (self.choose)(2) == 1 {
            self.followers[place].machine = None;
            return Ok(true);
        }
        if let Answered::Ok { durable } = answer {
            let held = disk.records.get(..durable as usize);
            check(
                held.is_some_and(|records| self.own().starts_with(records)),
                "I16: a follower acknowledges a log that differs",
            )?;
        }
        self.cluster.disks[replica] = disk;
        self.machine
            .on_answer(to, log, asked.id, answer, self.now, &AnySlot);
        self.carry_out()?;
        Ok(true)
    }

    fn body(
        &mut self,
        to: FollowerIdx,
        NumberedRequest { id, request }: NumberedRequest,
    ) -> ReplicateBody {
        match request {
            Request::Status { confirm } => ReplicateBody::Status { confirm },
            Request::Bootstrap { base } => ReplicateBody::Bootstrap {
                base_offset: base.0,
            },
            Request::Rebuild { base } => ReplicateBody::Rebuild {
                base_offset: base.0,
            },
            Request::Trim { base } => ReplicateBody::Trim {
                base_offset: base.0,
            },
            Request::Probe { at } => self.batch(to, at.0, 0),
            Request::Fetch { from, .. } => {
                let fetched = Fetched::Records {
                    end: Offset(from.0 + 1),
                    bytes: 1,
                };
                self.machine.on_fetched(to, self.log, id, fetched, self.now);
                self.batch(to, from.0, 1)
            }
        }
    }

    /// A batch of the leader's records from offset `first` on. `count` is 0 or 1.
    fn batch(&mut self, to: FollowerIdx, first: u64, count: usize) -> ReplicateBody {
        let records = &self.own()[first as usize..][..count];
        let time = records.first().and_then(|(_, time)| *time);
        let marks = Marks {
            section: vec![0; count].into(),
            is_hashed: false,
            times: time.map(|time| time.to_be_bytes().to_vec().into()),
        };
        let payloads = records.iter().map(|(payload, _)| payload);
        let payloads = Payloads::from_slices(payloads).expect("it fits");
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
                let is_in_sync = |name: &NodeId| in_sync.iter().any(|listed| listed.node == *name);
                self.cluster.eligible = (0..REPLICAS)
                    .filter(|replica| *replica == self.leader || is_in_sync(&self.names[*replica]))
                    .collect();
                self.machine.on_stored(number);
                continue;
            }
            match self.machine.poll_event() {
                Some(ShardEvent::Record { .. }) => self.record_generation(),
                Some(ShardEvent::Opened) => self.check_opened()?,
                Some(ShardEvent::Committed { commit_offset }) => self.on_commit(commit_offset),
                Some(_) => {}
                None => break,
            }
        }
        match self.machine.violation() {
            Some(violation) => Err(violation.0),
            None => Ok(()),
        }
    }

    fn record_generation(&mut self) {
        let name = self.names[self.leader].clone();
        let disk = &mut self.cluster.disks[self.leader];
        disk.history
            .begin(self.machine.generation(), disk.tail(), name);
        self.machine.on_recorded(true);
    }

    fn check_opened(&self) -> Result<(), &'static str> {
        check(
            self.own().starts_with(&self.cluster.committed),
            "I32: a leader opens without a committed record",
        )?;
        let (generation, inherited) = self.cluster.served.unwrap_or_default();
        let later_records = self.own().iter().skip(inherited);
        let mut writers = later_records.filter_map(|(_, time)| *time);
        check(
            writers.all(|writer| writer >= generation),
            "I71: a surplus record takes effect",
        )
    }

    fn on_commit(&mut self, commit: u64) {
        let disk = &mut self.cluster.disks[self.leader];
        disk.commit = disk.commit.max(commit);
        let records = disk.records[..commit as usize].to_vec();
        if records.len() > self.cluster.committed.len() && self.must_survive(&records) {
            self.cluster.committed = records;
        }
        let inherited = self.machine.floor();
        // With a file, an empty replica votes for any leader, because it may have lost its disk.
        let can_outvote = self.variant.is_on_etcd || inherited > 0;
        if self.variant.sends_generations && can_outvote && commit >= inherited {
            self.cluster.served = Some((self.cluster.generation, inherited as usize));
        }
    }

    /// Whether every later leader must hold these committed records.
    ///
    /// A leader that sends no history also counts an equal cache record that a follower keeps under an older
    /// generation. With a file that follower's vote does not protect it, as `docs/catalog-file.md` warns.
    fn must_survive(&self, records: &[Record]) -> bool {
        if self.variant.is_on_etcd || self.variant.is_stream || self.variant.sends_generations {
            return true;
        }
        let protects = |disk: &&Disk| {
            let newest = disk.history.last().map(|entry| entry.generation.0);
            newest == Some(self.cluster.generation) && disk.records.starts_with(records)
        };
        self.cluster.disks.iter().filter(protects).count() > REPLICAS / 2
    }
}
