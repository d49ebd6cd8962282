//! The shards this broker leads: one [`ShardLeader`] for each that has followers.
//!
//! * [`assign`]: which shards are led, and the change from one assignment to the next;
//! * this file: the inputs and events of a machine;
//! * [`ship`], [`stream`], [`frames`]: records to the followers, and their responses;
//! * [`catch_up`]: how the backlog of a lagging follower gives way to publishers;
//! * [`linger`]: when followers outside the in-sync set get their records;
//! * [`commit`]: what the parts above may write, acknowledge and read;
//! * [`shard_state`], [`admission`], [`successor`]: what a catalog on etcd adds;
//! * [`report`]: what operators are told.
//!
//! A shard has a timer only while it waits for something.

mod admission;
mod assign;
mod batch;
mod catch_up;
mod closed;
mod commit;
mod completeness;
mod damage;
mod frames;
mod generation;
mod health;
mod inspect;
mod linger;
mod losses;
mod queue;
mod report;
mod shard_state;
mod ship;
mod stream;
mod successor;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use felix_uring_catalog::etcd::disks::CoreDisk;
use felix_uring_catalog::{NameMap, NameSet, ShardRoute};
use felix_uring_machines::MonoTime;
use felix_uring_machines::ownership::{Owner, Serving, ShardView};
use felix_uring_machines::replication::leader::{
    Dispute, FollowerIdx, OpeningPhase, QuorumWaits, ShardEvent, ShardLeader, ShownCommit, Speeds,
};
use felix_uring_machines::replication::types::is_main;
use felix_uring_machines::shares::Tenant;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId, ShardKind};
use felix_uring_protocol::wire::internal::{ReplicaLog, ShardRef};
use storage_uring::LogRef;

use crate::event_loop::context::{Alarm, Context, Slots, Timer};
use crate::event_loop::host::{Decision, Host, Storage};
use crate::shared::ShardFailure;
use crate::throttle::Throttle;

pub(crate) use commit::{Leading, refusal};
pub(crate) use frames::{FRAME_COST_BYTES, Outgoing};
pub(crate) use report::LeaderTally;
pub(crate) use shard_state::state_of;
pub(crate) use ship::LinkState;
pub(crate) use successor::is_slow_to_load;

#[derive(Default)]
pub(crate) struct Leader {
    shards: Slots<LedShard>,
    by_shard: NameMap<Arc<ShardId>, u64>,
    by_log: NameMap<LogRef, (u64, ReplicaLog)>,
    /// Shards whose machine starts once their logs have no write in flight.
    settling: Vec<u64>,
    /// Shards this broker may not lead at the generation the catalog names.
    refused: NameMap<Arc<ShardId>, (Option<Generation>, ShardFailure)>,
    closed: closed::ClosedShards,
    lost: losses::Losses<LogRef>,
    /// The generation each log was last written under, by the log's index, and where that began.
    begun: Vec<Option<(Generation, u64)>>,
    /// Whether the catalog gives this core any replicated `Quorum` shard, as leader or follower.
    has_quorum_shards: bool,
    /// Logs of which readers may see more.
    readable: Vec<LogRef>,
    shipping: ship::Shipping,
    frames: frames::Frames,
    halt_lines: report::HaltLines,

    // The rest is used only with a catalog on etcd.
    held: admission::Held,
    lingering: linger::Lingering,
    slowed_line: Throttle,
    /// When this broker last heard from the leaders of shards that it has just stopped following.
    followed_at: NameMap<Arc<ShardId>, MonoTime>,
    unreachable: NameSet<NodeId>,
    /// By the index of a broker in `shipping`.
    speeds: Speeds,
    /// Shards closed for a hand-over that had an input in this turn.
    draining: NameSet<u64>,
    load_requests: successor::LoadRequests,
    numbers: shard_state::ProposalNumbers,
    /// What the member was last told of this core's storage.
    disk: CoreDisk,
    /// The led shards with damage that their followers cannot repair.
    beyond_repair: BTreeSet<ShardId>,
    /// The led shards that were given up for damage.
    damaged: BTreeSet<ShardId>,
    fault: Option<String>,
    /// Shards opened, and given up, since the last log line about that.
    changes: (u64, u64),
    /// How often a shard has opened.
    openings: u64,
}

/// A replicated shard.
struct LedShard {
    shard: Arc<ShardId>,
    tenant: Tenant,
    assignment: assign::Assignment,
    /// Those of the machine, in its order.
    followers: Vec<ship::Follower>,
    /// The shard as requests name it.
    shard_ref: ShardRef,
    /// The main log comes first.
    logs: Vec<(ReplicaLog, LogRef)>,
    /// `None` while writes of an earlier role are in flight.
    machine: Option<ShardLeader>,
    is_settling: bool,
    /// Counts the machines, so that a result meant for an earlier one finds nothing.
    epoch: u64,
    /// The first are in the order of `logs`.
    waits: [QuorumWaits<commit::Uncommitted>; commit::QUEUES],
    held: [admission::HeldQueue; admission::NEEDS],
    /// The generation from which on this process has led it, and the last at which it was open.
    since: Generation,
    was_open_at: Option<Generation>,
    /// Until then an earlier leader may hold a lease.
    serves_from: MonoTime,
    /// Until then nothing is sent to a joining replica that is being filled.
    paced_until: MonoTime,
    /// The commit offset readers have seen; it outlives a generation under this leader.
    shown: ShownCommit,
    /// The durable tails at the last report, which a follower that keeps up holds at the next.
    reported_tails: [std::cell::Cell<Option<u64>>; 3],
    alarm: Alarm,
    awaits_linger_timer: bool,
    streamed: Option<stream::Streamed>,
}

impl LedShard {
    fn main_log(&self) -> LogRef {
        self.logs[0].1
    }

    fn log(&self, kind: ReplicaLog) -> Option<LogRef> {
        Some(self.logs.iter().find(|(of, _)| *of == kind)?.1)
    }

    fn dispute(&self) -> Option<&Dispute> {
        self.machine.as_ref()?.dispute()
    }

    fn is_in(&self, phase: OpeningPhase) -> bool {
        self.machine.as_ref().map(ShardLeader::opening) == Some(phase)
    }

    /// Whether a fenced machine's writes may yet be committed under this leader.
    fn awaits_catalog<H: Host>(&self, cx: &Context<H>) -> bool {
        cx.is_on_etcd() && self.dispute().is_none()
    }

    fn arm_timer<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        let of_machine = self.machine.as_ref().and_then(ShardLeader::next_deadline);
        // What is due already waits for something other than time.
        let of_machine = of_machine.filter(|deadline| *deadline > cx.mono);
        let mut next = of_machine;
        let mut add = |deadline| next = MonoTime::earliest(next, deadline);
        // A reply arms the timer when it begins to wait, so these matter only once that has fired.
        if !self.alarm.is_armed() {
            for waits in &self.waits {
                add(waits.next_deadline());
            }
        }
        for queue in self.held.iter().filter(|it| it.until.is_some()) {
            add(queue.until);
            add(Some(self.serves_from).filter(|at| *at > cx.mono));
        }
        add(Some(self.paced_until).filter(|at| *at > cx.mono));
        add(self.machine.as_ref().and_then(ShardLeader::review_deadline));
        self.wake_at(cx, id, next);
    }

    fn wake_at<H: Host>(&mut self, cx: &mut Context<H>, id: u64, deadline: Option<MonoTime>) {
        cx.timers
            .arm(&mut self.alarm, deadline, || Timer::Leader { led: id });
    }
}

impl Leader {
    /// Who owns a shard and whether it can be served, for the admission of a request.
    pub(crate) fn view<'r, H: Host>(
        &self,
        cx: &Context<H>,
        node_ids: &'r [NodeId],
        route: &ShardRoute,
    ) -> ShardView<'r> {
        let node = &node_ids[usize::from(route.leader.0)];
        ShardView {
            owner: match route.is_local {
                true => Owner::Me,
                false => Owner::Other { node },
            },
            generation: route.generation,
            serving: self.serving(cx, route),
        }
    }

    /// Whether a shard this broker leads can be served.
    fn serving<H: Host>(&self, cx: &Context<H>, route: &ShardRoute) -> Serving {
        if cx.has_failed(&route.shard_id) {
            return Serving::StorageFailed;
        }
        // Another core's shard is judged there. On etcd, requests wait for the opening.
        match !cx.is_on_etcd() && route.is_local && route.core.0 == cx.index && !self.is_open(route)
        {
            true => Serving::Opening,
            false => Serving::Ready,
        }
    }

    /// A shard without followers is open by its assignment.
    fn is_open(&self, route: &ShardRoute) -> bool {
        route.replicas.len() == 1 || self.takes_writes(&route.shard_id, route.generation)
    }

    fn takes_writes(&self, shard: &ShardId, generation: Generation) -> bool {
        self.find(shard).is_some_and(|led| {
            led.assignment.generation == generation
                && led.machine.as_ref().is_some_and(ShardLeader::takes_writes)
        })
    }

    fn find(&self, shard: &ShardId) -> Option<&LedShard> {
        self.shards.get(*self.by_shard.get(shard)?)
    }

    fn led_among<'a>(&'a self, shards: &'a [Arc<ShardId>]) -> impl Iterator<Item = &'a LedShard> {
        shards.iter().filter_map(|shard| self.find(shard))
    }

    pub(crate) fn machine_of(&self, shard: &ShardId) -> Option<&ShardLeader> {
        self.find(shard)?.machine.as_ref()
    }

    fn machine(&mut self, id: u64, epoch: u64) -> Option<&mut ShardLeader> {
        let led = self.shards.get_mut(id).filter(|led| led.epoch == epoch)?;
        led.machine.as_mut()
    }

    /// Replies that wait for a majority.
    pub(crate) fn uncommitted(&self) -> usize {
        self.shards
            .values()
            .flat_map(|led| &led.waits)
            .map(QuorumWaits::len)
            .sum()
    }

    /// The records that may have been acknowledged, and that an in-sync replica lacks.
    pub(crate) fn unreplicated(&self) -> impl Iterator<Item = (&ShardId, ReplicaLog, Range<u64>)> {
        self.shards.values().flat_map(|led| {
            let logs = led.machine.iter().flat_map(ShardLeader::unreplicated);
            logs.map(|(log, offsets)| (&*led.shard, log, offsets))
        })
    }

    /// The next log of which readers may see more.
    pub(crate) fn poll_readable(&mut self) -> Option<LogRef> {
        self.readable.pop()
    }

    /// The start or the durable tail of a log moved.
    pub(crate) fn handle_log_moved<H: Host>(&mut self, cx: &mut Context<H>, log: LogRef) {
        if let Some(&(id, kind)) = self.by_log.get(&log) {
            let (base, durable_tail) = (cx.storage.base(log), cx.storage.durable_tail(log));
            if let Some(machine) = self.shards.get_mut(id).and_then(|led| led.machine.as_mut()) {
                machine.on_log(kind, base, durable_tail);
                if is_main(kind) {
                    linger::end_if_large(cx, machine, log);
                }
            }
            self.carry_out(cx, id);
        }
        self.readable.push(log);
    }

    pub(crate) fn handle_timer<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        let Some(led) = self.shards.get_mut(id) else {
            return;
        };
        if led.alarm.take_due(cx.mono) {
            led.expire_waits(cx);
            let now = cx.mono;
            self.drive(cx, id, |machine| machine.on_time(now));
        }
    }

    pub(crate) fn handle_link_up<H: Host>(&mut self, cx: &mut Context<H>, node: &NodeId) {
        let place = |led: &LedShard| led.assignment.followers.iter().position(|it| it == node);
        for id in self.shards.tokens() {
            if let Some(at) = self.shards.get(id).and_then(place) {
                self.drive(cx, id, |machine| machine.on_peer_up(FollowerIdx(at as u16)));
            }
        }
        self.wake_queue(node);
    }

    fn drive<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: u64,
        input: impl FnOnce(&mut ShardLeader),
    ) {
        if let Some(machine) = self.shards.get_mut(id).and_then(|led| led.machine.as_mut()) {
            input(machine);
        }
        self.carry_out(cx, id);
    }

    /// Carries out what a machine decided, and queues what it wants to send.
    fn carry_out<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        if cx.is_on_etcd() {
            self.review(cx, id);
        }
        self.take_events(cx, id);
        let Some(led) = self.shards.get_mut(id) else {
            return;
        };
        if cx.is_on_etcd() {
            led.review_waits(cx);
            led.review_held(cx, &mut self.held);
            self.lingering.watch(cx, id, led);
        } else if led.shard.kind == ShardKind::Cache {
            led.review_waits(cx);
        }
        if let Some(machine) = &led.machine {
            for (follower, it) in (0..).map(FollowerIdx).zip(&led.followers) {
                let wants = || machine.lingering(follower) == 0 && machine.wants(follower, cx.mono);
                self.shipping
                    .enqueue(it.broker, led.tenant, (id, follower), wants);
            }
        }
        led.arm_timer(cx, id);
    }

    fn take_events<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        while let Some(led) = self.shards.get_mut(id) {
            let Some(machine) = &mut led.machine else {
                return;
            };
            let Some(event) = machine.poll_event() else {
                return;
            };
            cx.host.observe(Decision::Leader {
                shard: &led.shard,
                machine,
                event: &event,
            });
            if let (ShardEvent::Superseded, Some(violation)) = (event, machine.violation()) {
                super::violation::report(cx, &led.shard, violation);
                led.fail_waits(cx);
                continue;
            }
            led.report_event(cx, &event, &mut self.halt_lines);
            match event {
                ShardEvent::Record { log } => self.record_generation(cx, id, log),
                ShardEvent::Opened => {
                    self.refused.remove(&led.shard);
                    led.was_open_at = Some(led.assignment.generation);
                    self.changes.0 += 1;
                    self.openings += 1;
                }
                ShardEvent::Committed {
                    commit_offset: commit,
                } => {
                    let (log, shown) = (led.main_log(), led.shown.raise(commit));
                    cx.storage.note_commit(log, commit);
                    if led.assignment.is_quorum {
                        cx.storage.set_retention_bound(log, shown);
                        self.readable.push(log);
                    }
                    led.release_waits(cx, 0, commit);
                }
                // The newer generation may be this broker's own, which the next catalog shows.
                ShardEvent::Superseded if led.awaits_catalog(cx) => {}
                ShardEvent::Superseded => led.fail_waits(cx),
                ShardEvent::RebuildStarted { .. } => {
                    led.machine.iter_mut().for_each(ShardLeader::guard_discards)
                }
                ShardEvent::Halted { .. }
                | ShardEvent::Paused { .. }
                | ShardEvent::RebuildRefused { .. }
                | ShardEvent::RebuildCompleted { .. } => {}
            }
        }
    }
}
