//! Tests of a leader's in-sync replicas, lease and hand-over. The test plays the followers and etcd.

use felix_uring_catalog::etcd::notice::Proposed;
use felix_uring_catalog::etcd::planned::PlannedChange;
use felix_uring_catalog::etcd::values::Id;

use super::*;
use crate::replication::types::ReplicaStatus;

const D: FollowerIdx = FollowerIdx(2);
const E: FollowerIdx = FollowerIdx(3);
pub(super) const LETTERS: ReplicaLog = ReplicaLog::GroupDeadLetters;

pub(super) struct Rig {
    pub lead: Lead,
    facts: Vec<FollowerFacts>,
    /// The status of each follower's main log and companion log.
    pub replicas: Vec<[ReplicaStatus; 2]>,
    pub synced: [u64; 2],
    pub proposals: Vec<(u64, Proposed)>,
    /// Whether the followers' brokers keep answering for other shards, and so appear slow rather than dead.
    are_busy: bool,
    rebuilds: usize,
}

impl Rig {
    /// The leader holds 100 records, and its followers' logs end at `tails`.
    pub(super) fn with(tails: &[u64], is_quorum: bool, change: impl Fn(&mut InSyncSpec)) -> Self {
        Self::with_spec(100, tails, spec(tails.len(), is_quorum), change)
    }

    /// The leader's own records begin at `start`.
    pub(super) fn with_spec(
        start: u64,
        tails: &[u64],
        spec: ShardSpec,
        change: impl Fn(&mut InSyncSpec),
    ) -> Self {
        let mut in_sync = InSyncSpec {
            patience: Duration::from_millis(100),
            lease: Duration::from_secs(6),
            ..InSyncSpec::default()
        };
        change(&mut in_sync);
        let facts = FollowerFacts {
            storage: Some(Id(1)),
            ..FollowerFacts::default()
        };
        let logs = [
            main_log(0, start, 100),
            LogStart {
                log: LETTERS,
                state: LogState::default(),
            },
        ];
        Self::of(&logs, tails, spec, in_sync, facts)
    }

    fn of(
        logs: &[LogStart],
        tails: &[u64],
        spec: ShardSpec,
        in_sync: InSyncSpec,
        facts: FollowerFacts,
    ) -> Self {
        let leader = ShardLeader::begin_in_sync(spec, logs, in_sync, |_| facts).unwrap();
        let empty = ReplicaStatus::default();
        let replica = |&tail| {
            [
                ReplicaStatus {
                    tail,
                    generation: Some(Generation(1)),
                    ..empty
                },
                empty,
            ]
        };
        Self {
            lead: Lead {
                leader,
                status: None,
                slots: Slots { free: Cell::new(1) },
                now: MonoTime::ZERO,
                events: Vec::new(),
            },
            facts: vec![facts; tails.len()],
            replicas: tails.iter().map(replica).collect(),
            synced: [100, 0],
            proposals: Vec::new(),
            are_busy: false,
            rebuilds: 0,
        }
    }

    pub(super) fn open(mut self) -> Self {
        self.serve_all();
        self.store();
        self.serve_all();
        assert!(self.lead.leader.is_open());
        self
    }

    /// An open shard with a leader and two caught-up followers, of which b is the in-sync replica.
    pub(super) fn three() -> Self {
        let rig = Self::with(&[100, 100], true, |_| ()).open();
        assert_eq!((rig.named(), rig.commit()), ("b".into(), Some(100)));
        rig
    }

    pub(super) fn review(&mut self) {
        let Lead { leader, now, .. } = &mut self.lead;
        assert!(leader.short_paths_agree(*now), "I92");
        leader.review(*now, |_| if self.are_busy { *now } else { MonoTime::ZERO });
        assert!(leader.short_paths_agree(*now), "I92");
        self.proposals.extend(leader.poll_proposal());
        while let Some(event) = self.lead.leader.poll_event() {
            if matches!(event, ShardEvent::Record { .. }) {
                self.lead.leader.on_recorded(true);
                self.review();
            }
        }
    }

    /// Answers the leader's next request to `follower`. Returns false if there is none.
    fn step(&mut self, follower: FollowerIdx) -> bool {
        let Some((log, NumberedRequest { id, request })) = self.lead.ask(follower) else {
            return false;
        };
        let (
            Lead {
                leader, now, slots, ..
            },
            at,
        ) = (&mut self.lead, usize::from(log != MAIN));
        let replica = &mut self.replicas[usize::from(follower.0)][at];
        let answer = match request {
            Request::Status { .. } => Answered::Status(*replica),
            Request::Probe { .. } => ok(replica.tail.min(self.synced[at])),
            Request::Fetch { .. } => {
                assert!(leader.is_open(), "I52");
                replica.tail = self.synced[at];
                leader.on_fetched(
                    follower,
                    log,
                    id,
                    Fetched::Records {
                        end: Offset(replica.tail),
                        bytes: 1,
                    },
                    *now,
                );
                ok(replica.tail)
            }
            Request::Rebuild { base } | Request::Bootstrap { base } | Request::Trim { base } => {
                self.rebuilds += 1;
                *replica = ReplicaStatus::default();
                ok(base.0)
            }
        };
        leader.on_granted(follower, *now);
        leader.on_answer(follower, log, id, answer, *now, slots);
        self.review();
        true
    }

    pub(super) fn serve(&mut self, follower: FollowerIdx) {
        while self.step(follower) {}
    }

    pub(super) fn serve_all(&mut self) {
        while (0..self.facts.len()).any(|at| self.step(FollowerIdx(at as u16))) {}
    }

    pub(super) fn append(&mut self, log: ReplicaLog, tail: u64) {
        self.synced[usize::from(log != MAIN)] = tail;
        self.lead.leader.on_log(log, 0, tail);
        self.review();
    }

    pub(super) fn pass(&mut self, ms: u64) {
        self.lead.now = self.lead.now + Duration::from_millis(ms);
        self.lead.leader.on_time(self.lead.now);
        self.review();
    }

    pub(super) fn learn(&mut self, follower: FollowerIdx, change: impl Fn(&mut FollowerFacts)) {
        change(&mut self.facts[usize::from(follower.0)]);
        self.lead
            .leader
            .on_facts(|node| self.facts[usize::from(node.as_str().as_bytes()[0] - b'b')]);
        self.review();
    }

    /// Tells the leader that etcd has stored the shard-state change that the leader last proposed. Returns the change.
    pub(super) fn store(&mut self) -> Proposed {
        let (number, change) = self.proposals.drain(..).next_back().expect("a proposal");
        self.lead.leader.on_stored(number);
        self.review();
        change
    }

    pub(super) fn named(&self) -> String {
        self.lead
            .leader
            .in_sync_replicas()
            .unwrap()
            .map(NodeId::as_str)
            .collect()
    }

    pub(super) fn commit(&self) -> Option<u64> {
        self.lead.leader.commit_offset()
    }

    fn has_lease(&self) -> bool {
        self.lead.leader.has_lease(self.lead.now)
    }
}

#[test]
fn commits_wait_for_all_that_an_unconfirmed_report_may_name() {
    let mut rig = Rig::three();
    rig.learn(B, |b| b.is_inactive = true);
    rig.learn(B, |b| b.is_inactive = false);
    rig.learn(C, |c| c.is_inactive = true);
    rig.lead.leader.on_stored(rig.proposals[0].0);
    rig.append(MAIN, 110);
    rig.serve(C);
    assert_eq!(rig.commit(), Some(100));
    rig.append(MAIN, 120);
    rig.serve(B);
    assert_eq!((rig.named(), rig.commit()), ("bc".into(), Some(110)));
    rig.store();
    assert_eq!((rig.named(), rig.commit()), ("b".into(), Some(120)));
}

#[test]
fn a_restarted_leader_names_nobody_below_its_tail() {
    let logs = [main_log(0, 0, 100)];
    let mut rig = Rig::of(
        &logs,
        &[100, 50],
        spec(2, true),
        InSyncSpec::default(),
        FollowerFacts::default(),
    );
    rig.learn(B, |b| b.is_unreachable = true);
    rig.serve(C);
    assert!(!rig.lead.leader.is_open());
    rig.store();
    assert_eq!(rig.lead.cursor(C).position(), Some(50));
    assert_eq!((rig.named(), rig.commit()), (String::new(), None));
    rig.serve(C);
    assert_eq!((rig.named(), rig.commit()), ("c".into(), None));
    rig.store();
    assert_eq!(rig.commit(), Some(100));
}

#[test]
fn a_stalled_in_sync_replica_is_replaced_by_one_write() {
    for (are_busy, patience_ms) in [(false, 100), (true, 2000)] {
        let mut rig = Rig::three();
        rig.are_busy = are_busy;
        rig.append(MAIN, 110);
        rig.serve(C);
        rig.pass(patience_ms - 1);
        assert!(rig.proposals.is_empty());
        assert_eq!(
            rig.lead.leader.review_deadline(),
            Some(MonoTime::from_micros(patience_ms * 1000))
        );
        rig.pass(1);
        assert_eq!((rig.proposals.len(), rig.commit()), (1, Some(100)));
        rig.store();
        rig.serve(B);
        rig.pass(100_000);
        assert_eq!((rig.named(), rig.commit()), ("c".into(), Some(110)));
    }
}

/// Appends up to `tail`, which only c takes. Returns after how many milliseconds the leader proposes to replace b.
fn ms_until_b_is_replaced(rig: &mut Rig, tail: u64) -> usize {
    rig.append(MAIN, tail);
    rig.serve(C);
    let waited = (1..10_000).find(|_| {
        rig.pass(1);
        !rig.proposals.is_empty()
    });
    rig.store();
    assert_eq!((rig.named(), rig.commit()), ("c".into(), Some(tail)));
    waited.unwrap()
}

#[test]
fn a_drained_follower_replaces_a_silent_one_at_once_unless_that_keeps_stalling() {
    let with_c_drained = || {
        let mut rig = Rig::three();
        rig.lead.leader.on_planned_change(PlannedChange {
            departing: vec![node("c")],
            ..PlannedChange::default()
        });
        rig
    };
    let mut rig = with_c_drained();
    assert_eq!(ms_until_b_is_replaced(&mut rig, 110), 100);
    rig.serve(B);
    rig.store();
    assert_eq!(rig.named(), "b");
    assert_eq!(ms_until_b_is_replaced(&mut rig, 120), 2100);

    let mut rig = with_c_drained();
    rig.are_busy = true;
    assert_eq!(ms_until_b_is_replaced(&mut rig, 110), 4000);
}

#[test]
fn a_follower_that_is_behind_is_not_named_early() {
    let mut rig = Rig::three();
    rig.append(MAIN, 110);
    rig.serve(B);
    rig.append(MAIN, 120);
    rig.learn(B, |b| (b.is_unreachable, b.is_absent) = (true, true));
    rig.pass(10_000);
    assert_eq!((rig.proposals.len(), rig.commit()), (0, Some(110)));
    rig.serve(C);
    rig.store();
    assert_eq!((rig.named(), rig.commit()), ("c".into(), Some(120)));
}

#[test]
fn answers_of_another_disk_do_not_count() {
    let mut rig = Rig::three();
    rig.learn(C, |c| c.storage = Some(Id(2)));
    rig.learn(B, |b| b.storage = Some(Id(2)));
    rig.store();
    assert_eq!(rig.named(), "");
}

#[test]
fn an_abandoned_hand_over_stays_closed_until_a_report_is_stored() {
    let mut rig = Rig::three();
    rig.append(LETTERS, 1);
    rig.learn(B, |b| b.is_successor = true);
    rig.lead.leader.on_drained();
    assert!(!rig.lead.leader.takes_requests() && rig.lead.leader.takes_writes());
    rig.serve(B);
    rig.lead.leader.on_drained();
    rig.pass(1999);
    assert_eq!(
        rig.proposals.pop().unwrap().1,
        Proposed::HandOver(node("b"))
    );
    rig.pass(1);
    rig.pass(1000);
    assert!(!rig.lead.leader.takes_writes() && !rig.has_lease());
    assert!(matches!(rig.store(), Proposed::Report { .. }));
    assert!(rig.lead.leader.takes_requests());
}

#[test]
fn a_hand_over_that_is_no_longer_wanted_ends_on_a_steady_shard() {
    let mut rig = Rig::three();
    rig.append(MAIN, 110);
    rig.serve_all();
    rig.learn(B, |b| b.is_successor = true);
    rig.lead.leader.on_drained();
    rig.learn(B, |b| b.is_successor = false);
    assert!(!rig.lead.leader.takes_writes());
    rig.store();
    assert!(rig.lead.leader.takes_requests());
}

#[test]
fn a_steady_shard_waits_for_no_follower_once_it_is_fenced() {
    let mut rig = Rig::three();
    rig.append(MAIN, 110);
    rig.serve(C);
    assert!(rig.lead.leader.review_deadline().is_some());
    rig.lead.leader.on_superseded(&rig.lead.slots);
    rig.append(MAIN, 120);
    rig.review();
    assert_eq!(rig.lead.leader.review_deadline(), None);
}

#[test]
fn a_steady_shard_notices_a_full_disk_after_the_pause_for_it() {
    let mut rig = Rig::three();
    rig.append(MAIN, 110);
    rig.serve_all();
    rig.append(MAIN, 120);
    let id = rig.lead.send(B, 120);
    rig.lead.answer(B, id, refused(PeerCode::StorageFailed));
    // Only the cursor sees the time pass, so the follower does not count as lagging.
    rig.lead.leader.on_time(rig.lead.now + rig.lead.wait(B));
    rig.review();
    assert_eq!(rig.proposals.len(), 1);
}

#[test]
fn no_hand_over_while_an_earlier_lease_may_last() {
    let serves_from = MonoTime::from_micros(8_000_000);
    let mut rig = Rig::with(&[100], true, |spec| spec.serves_from = serves_from).open();
    rig.learn(B, |b| b.is_successor = true);
    rig.pass(7999);
    assert!(!rig.lead.leader.is_draining());
    rig.pass(1);
    assert!(rig.lead.leader.is_draining());
}

#[test]
fn a_hand_over_waits_until_etcd_can_store_it() {
    let mut rig = Rig::three();
    rig.lead.leader.on_catalog_away(true);
    rig.learn(B, |b| b.is_successor = true);
    rig.lead.leader.on_drained();
    assert!(rig.lead.leader.takes_requests());
    rig.lead.leader.on_catalog_away(false);
    rig.review();
    assert!(rig.lead.leader.is_draining());
}

#[test]
fn a_probation_ends_on_a_steady_shard() {
    let mut rig = Rig::three();
    rig.learn(C, |c| c.crowding = (1, 0));
    rig.append(MAIN, 110);
    rig.serve(C);
    rig.pass(100);
    rig.store();
    rig.append(MAIN, 120);
    rig.serve_all();
    rig.pass(9_999);
    assert!(rig.proposals.is_empty());
    let end = rig.lead.now + Duration::from_millis(1);
    assert_eq!(rig.lead.leader.review_deadline(), Some(end));
    rig.pass(1);
    rig.store();
    assert_eq!(rig.named(), "b");
}

#[test]
fn commits_wait_briefly_for_a_successor_that_is_always_just_behind() {
    let mut rig = Rig::three();
    rig.append(MAIN, 110);
    rig.serve(B);
    rig.learn(C, |c| c.is_successor = true);
    rig.append(MAIN, 120);
    rig.serve(B);
    assert_eq!(rig.commit(), Some(110));
    rig.pass(500);
    assert_eq!((rig.named(), rig.commit()), ("b".into(), Some(120)));
}

#[test]
fn replicas_count_only_once_they_have_joined() {
    for (is_joining, named) in [(true, "b"), (false, "bc")] {
        let mut rig = Rig::with(&[100, 100, 0, 0], true, |_| ());
        rig.learn(D, |d| d.is_joining = is_joining);
        rig.learn(E, |e| e.is_joining = is_joining);
        assert_eq!(rig.lead.leader.is_filling(D), is_joining);
        let mut rig = rig.open();
        if is_joining {
            assert!(
                matches!(rig.store(), Proposed::Report { caught_up, .. } if caught_up.len() == 2)
            );
        }
        rig.append(MAIN, 110);
        [D, E].into_iter().for_each(|it| rig.serve(it));
        assert_eq!((rig.named(), rig.commit()), (named.into(), Some(100)));
        rig.serve(B);
        assert_eq!(rig.commit() == Some(110), is_joining);
    }
}

#[test]
fn only_the_in_sync_replica_renews_the_lease() {
    let mut rig = Rig::three();
    rig.pass(5999);
    assert!(rig.has_lease());
    rig.pass(1);
    assert!(rig.lead.leader.renew_lease(rig.lead.now));
    let cursor = rig.lead.leader.cursor(B, MAIN).unwrap();
    assert!(!cursor.awaits_status(), "a renewal leaves it caught up");
    rig.serve(C);
    assert!(!rig.has_lease());
    rig.serve(B);
    assert!(rig.has_lease());
}

#[test]
fn records_that_wait_renew_the_lease_in_place_of_a_status() {
    let mut rig = Rig::three();
    rig.pass(3001);
    rig.append(MAIN, 110);
    rig.lead.leader.renew_lease(rig.lead.now);
    rig.step(B);
    assert_eq!(rig.commit(), Some(110));
    rig.pass(5999);
    assert!(rig.has_lease());
}

#[test]
fn speed_decides_only_among_followers_of_equal_zones() {
    let mut rig = Rig::three();
    rig.learn(C, |c| c.crowding = (1, 0));
    rig.lead
        .leader
        .on_speeds(|one, other| (one, other) == (C, B));
    rig.review();
    assert!(rig.proposals.is_empty());
    rig.learn(B, |b| b.crowding = (1, 0));
    rig.store();
    assert_eq!(rig.named(), "c");
}

#[test]
fn a_lagging_follower_that_stops_with_its_leader_is_not_left_in_sync() {
    let mut rig = Rig::with(&[100], false, |_| ()).open();
    rig.append(MAIN, 110);
    rig.lead.leader.on_planned_change(PlannedChange {
        is_stop: true,
        leader_leaves: true,
        departing: vec![node("b")],
        stopping: vec![node("b")],
        ..PlannedChange::default()
    });
    rig.pass(500);
    let left = |rig: &Rig| Vec::from_iter(rig.lead.leader.unreplicated());
    assert_eq!(left(&rig), [(MAIN, 100..110)]);
    rig.store();
    assert_eq!((rig.named(), left(&rig)), (String::new(), Vec::new()));
}

#[test]
fn records_are_unreplicated_while_a_running_follower_is_not_in_sync_yet() {
    let mut rig = Rig::with(&[40], false, |_| ());
    rig.serve(B);
    rig.store();
    let left = |rig: &Rig| Vec::from_iter(rig.lead.leader.unreplicated());
    assert_eq!(
        (rig.named(), left(&rig)),
        (String::new(), vec![(MAIN, 40..100)])
    );
    rig.learn(B, |b| b.is_absent = true);
    assert_eq!(left(&rig), []);
}

#[test]
fn the_choice_follows_zones_and_all_in_sync() {
    let mut rig = Rig::three();
    rig.learn(B, |b| b.crowding = (1, 0));
    rig.store();
    assert_eq!(rig.named(), "c");
    rig.learn(B, |b| b.is_always_wanted = true);
    rig.store();
    assert_eq!(rig.named(), "bc");
}

#[test]
fn a_companion_commits_with_the_in_sync_replica() {
    let mut rig = Rig::three();
    rig.append(LETTERS, 3);
    rig.serve(C);
    assert_eq!(rig.lead.leader.commit_offset_of(1), Some(0));
    rig.serve(B);
    assert_eq!(rig.lead.leader.commit_offset_of(1), Some(3));
}

#[test]
fn an_in_sync_follower_that_lost_records_is_first_removed_from_the_set() {
    let mut rig = Rig::with(&[100], true, |_| ()).open();
    rig.replicas[0][0].tail = 50;
    rig.lead.leader.on_peer_up(B);
    rig.append(MAIN, 110);
    rig.serve(B);
    assert!(matches!(rig.store(), Proposed::Report { in_sync, .. } if in_sync.is_empty()));
    assert_eq!(rig.commit(), Some(100));
    rig.store();
    assert_eq!(rig.commit(), Some(110));
}

#[test]
fn an_in_sync_follower_is_not_rebuilt() {
    let mut rig = Rig::three();
    rig.append(MAIN, 110);
    let id = rig.lead.send(B, 110);
    rig.lead.answer(B, id, refused(PeerCode::LogConflict));
    rig.serve_all();
    assert_eq!(rig.rebuilds, 0);
    rig.store();
    rig.serve_all();
    assert_eq!((rig.named(), rig.rebuilds), ("c".into(), 1));
}

#[test]
fn only_a_leader_shard_goes_on_without_followers() {
    for is_quorum in [false, true] {
        let mut rig = Rig::with(&[100], is_quorum, |_| ()).open();
        rig.learn(B, |b| b.is_absent = true);
        rig.pass(7000);
        assert_eq!(
            (rig.has_lease(), rig.proposals.is_empty()),
            (false, is_quorum)
        );
        if !is_quorum {
            rig.store();
            assert!(rig.has_lease());
        }
    }
}

#[test]
fn only_a_process_that_led_before_opens_without_a_majority() {
    for continues in [false, true] {
        let mut rig = Rig::with(&[100], true, |spec| spec.continues = continues);
        rig.learn(B, |b| (b.is_absent, b.is_unreachable) = (true, true));
        assert_eq!(rig.proposals.len(), usize::from(continues));
    }
}

#[test]
fn a_longer_follower_stops_the_leader_only_with_a_proof_that_nobody_waived() {
    for (commit, loss, opens) in [
        (100, None, true),
        (101, None, false),
        (101, Some(Generation(3)), true),
    ] {
        let mut rig = Rig::with(&[120], true, |spec| spec.accepted_loss = loss);
        rig.replicas[0][0].commit = commit;
        rig.serve(B);
        assert_eq!(matches!(rig.store(), Proposed::Refusal(_)), !opens);
        rig.serve(B);
        assert_eq!(rig.lead.leader.is_open(), opens);
        assert_eq!(rig.rebuilds, usize::from(loss.is_some()));
    }
}

#[test]
fn a_refusal_for_a_full_disk_is_withdrawn() {
    let mut rig = Rig::three();
    rig.lead.leader.on_fault(Some("full".into()));
    rig.review();
    assert_eq!(rig.store(), Proposed::StepDown("full".into()));
    assert!(rig.proposals.is_empty());
    rig.lead.leader.on_fault(None);
    rig.review();
    assert!(matches!(
        rig.store(),
        Proposed::Report {
            min_offset: 100,
            ..
        }
    ));
}

/// A new leader whose followers have told their statuses, but have answered no probe for a second.
fn with_slow_probes(is_quorum: bool) -> Rig {
    let mut rig = Rig::with(&[100, 100], is_quorum, |_| ());
    for follower in [B, B, C, C] {
        rig.step(follower);
    }
    assert_eq!(rig.lead.leader.opening(), OpeningPhase::Probing);
    rig.pass(1000);
    rig
}

#[test]
fn a_quorum_leader_opens_with_a_slow_follower_rather_than_with_none() {
    let mut rig = with_slow_probes(true);
    assert!(rig.proposals.is_empty(), "{:?}", rig.proposals);
    rig.serve(C);
    rig.store();
    assert_eq!(rig.named(), "c");
}

#[test]
fn followers_that_answer_no_probe_do_not_keep_a_shard_closed() {
    assert_eq!(with_slow_probes(false).proposals.len(), 1);
    let mut rig = with_slow_probes(true);
    rig.pass(1000);
    rig.store();
    assert!(rig.lead.leader.is_open());
}

#[test]
fn a_restarted_leader_rebuilds_followers_with_records_that_were_given_up() {
    let in_sync = InSyncSpec {
        accepted_loss: Some(Generation(2)),
        ..InSyncSpec::default()
    };
    let logs = [main_log(0, 90, 100)];
    let facts = FollowerFacts::default();
    let mut rig = Rig::of(&logs, &[120, 120], spec(2, true), in_sync, facts).open();
    assert_eq!(rig.rebuilds, 2);
    rig.store();
    assert_eq!(rig.commit(), Some(100));
}

#[test]
fn an_in_sync_replica_with_a_full_disk_is_replaced_before_it_counts_as_slow() {
    let mut rig = Rig::three();
    rig.append(MAIN, 110);
    rig.serve(C);
    let id = rig.lead.send(B, 110);
    rig.lead.answer(B, id, refused(PeerCode::StorageFailed));
    rig.review();
    rig.store();
    assert_eq!((rig.named(), rig.commit()), ("c".into(), Some(110)));
}

#[test]
fn a_hand_over_that_has_timed_out_is_tried_again_under_a_steady_load() {
    let mut rig = Rig::three();
    rig.learn(B, |b| b.is_successor = true);
    assert!(rig.lead.leader.is_draining());
    rig.pass(2000);
    assert!(!rig.lead.leader.is_draining());
    for tail in 101..=120 {
        rig.append(MAIN, tail);
        rig.serve_all();
        rig.pass(100);
    }
    assert!(rig.lead.leader.is_draining());
}
