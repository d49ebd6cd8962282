//! Failover on etcd, with the default leases and timeouts. Brokers 0 to 2 hold the shards, 0 leads and 3 is the
//! planner. `b` is the stream's in-sync replica at first and `c` its other follower.

use felix_uring_catalog::etcd::member::{Task, Trouble};
use felix_uring_catalog::etcd::store::StoreError;
use felix_uring_catalog::etcd::values::Intent;
use felix_uring_engine::event_loop::Control;
use felix_uring_machines::cache::Operation;
use felix_uring_machines::group::GroupOp;

use super::script::{CACHE, STREAM, Setup, key};
use super::traffic::{Ask, Traffic};
use crate::catalog::node_index;
use crate::core::{CoreInput, MemberMsg};
use crate::disk::SimLog::{Cache, Stream};
use crate::etcd::Fate;
use crate::world::World;

const PLANNER: usize = 3;
const FOR_EVER_US: u64 = 1 << 40;

scenarios! {
    a_leader_is_killed: Setup::etcd(4),
    a_leader_cut_off_from_etcd_is_replaced: Setup::etcd(4),
    a_late_in_sync_report_is_refused: Setup::etcd(4),
    a_report_whose_answer_is_lost_is_stored_once: Setup::etcd(4),
    commits_wait_while_a_report_is_unconfirmed: Setup::etcd(4),
    a_restarted_leader_lists_no_lagging_follower: Setup::etcd(4),
    one_of_two_reports_across_a_restart_is_stored: Setup::etcd(4),
    a_promotion_based_on_a_replaced_report_is_refused: Setup::etcd(4),
    two_planners_promote_once: Setup::etcd(4),
    the_new_leader_dies_before_it_opens: Setup::etcd(4),
    the_new_leader_dies_without_an_in_sync_replica: Setup::etcd(4),
    no_promotion_without_an_in_sync_replica: Setup::etcd(4),
    a_wiped_in_sync_replica_is_not_promoted: Setup::etcd(4),
    a_replica_wiped_during_a_report_is_not_promoted: Setup::etcd(4),
    a_replica_restored_from_a_backup_refuses_to_lead: Setup::etcd(4),
    publishes_go_on_for_ten_minutes_without_etcd: Setup::etcd(4),
    a_follower_restarts_without_etcd: Setup::etcd(4),
    a_leader_restarts_without_etcd: Setup::etcd(4),
    an_etcd_restored_from_a_backup_is_not_followed: Setup::etcd(4),
    a_silent_watch_is_reopened: Setup::etcd(4),
    a_full_etcd_blocks_changes_of_in_sync_replicas: Setup::etcd(4),
    a_shard_stays_closed_after_a_hand_over_times_out: Setup::etcd(4),
    replica_replaced_while_its_leader_dies: Setup::etcd(4),
    from_three_replicas_to_five_and_back: Setup::etcd(5),
    a_zone_is_lost: Setup::etcd(6),
    the_promotion_of_a_paused_planner_is_refused: Setup::etcd(4),
    a_deposed_leader_serves_no_stale_value: Setup::etcd(4),
    unknown_fields_survive_a_failover: Setup::etcd(4),
    all_brokers_stop_at_once: Setup::etcd(4),
    the_disks_of_two_leaders_fail: Setup::etcd(4),
    reads_resume_soon_after_a_kill: Setup::etcd(4),
    idle_logs_can_be_verified_after_a_restart: Setup::etcd(4),
    a_group_gets_the_records_that_replace_lost_ones: Setup::etcd(4),
    a_wiped_leader_is_replaced: Setup::etcd(4),
    a_leader_that_cannot_repair_itself_gives_way: Setup::etcd(4),
    the_wall_clock_of_a_leader_steps: Setup::etcd(4),
    a_drain_fails_no_request: Setup::etcd(4),
    a_cache_is_emptied_while_its_old_leader_is_away: Setup::etcd(4),
}

impl World {
    /// Starts the cluster and publishes three records, which must be acknowledged. Returns `b` and `c`.
    fn begin(&mut self) -> (usize, usize) {
        self.boot(PLANNER);
        self.until(|it| it.member(PLANNER).is_planner());
        self.boot_all();
        assert_eq!(self.publish(0, 3), 3);
        let b = self.in_sync()[0];
        (b, 3 - b)
    }

    fn in_sync(&self) -> Vec<usize> {
        let replicas = self.env.state(STREAM).in_sync.iter();
        replicas.map(|it| node_index(&it.node)).collect()
    }

    fn leadership(&self) -> (usize, u64) {
        (self.leader(STREAM), self.env.state(STREAM).generation.0)
    }

    fn committed(&self) -> u64 {
        self.env.judge.committed_tail(key(Stream))
    }

    /// Waits until `node` leads the stream at `generation` and acknowledges a publish.
    #[track_caller]
    fn expect_leader(&mut self, node: usize, generation: u64) {
        self.until(|it| {
            it.leader(STREAM) == node && it.leads_openly(STREAM) && it.env.is_redundant(STREAM)
        });
        let acknowledged = self.env.judge.acked_records;
        self.pass(200);
        self.publish(node, 1);
        self.until(|it| it.env.judge.acked_records > acknowledged);
        assert_eq!(self.leadership(), (node, generation));
    }

    #[track_caller]
    fn expect_no_promotion(&mut self) {
        let before = self.leadership();
        self.pass(25_000);
        assert_eq!(self.leadership(), before);
    }

    /// Withholds records from the in-sync replica `node`, so that the leader tries to replace it.
    fn stall(&mut self, node: usize) {
        self.stop_tampering();
        self.starve(node, Stream);
        self.publish(0, 1);
    }

    fn set_fate(&mut self, node: usize, task: Task, fate: Fate) {
        self.env.etcd.transport.fates.insert((node, task), fate);
    }

    fn clear_fates(&mut self) {
        self.env.etcd.transport.fates.clear();
    }

    /// Holds back the etcd writes that `node` makes for `task`, such as planning, until `transport.fates` is cleared.
    /// Then calls `cause`, and returns the id of the first held write.
    #[track_caller]
    fn hold(&mut self, node: usize, task: Task, cause: impl FnOnce(&mut Self)) -> u64 {
        let held = |it: &Self| {
            let mut all = it.env.etcd.transport.in_flight.iter();
            let process = it.env.etcd.brokers[node].process.as_ref()?.id;
            all.find(|(_, it)| (it.process, it.task, it.fate) == (process, task, Fate::Held))
                .map(|it| *it.0)
        };
        self.set_fate(node, task, Fate::Held);
        cause(self);
        self.until(|it| held(it).is_some());
        held(self).expect("it was waited for")
    }

    /// Delivers a held write. Returns whether it changed the stream's shard state.
    fn lands(&mut self, write: u64) -> bool {
        let before = self.env.state(STREAM).clone();
        self.env.deliver(write);
        before != *self.env.state(STREAM)
    }

    fn restart(&mut self, node: usize) {
        self.kill(node);
        self.boot(node);
    }

    fn trouble(&self, node: usize) -> Option<Trouble> {
        self.member(node).trouble().map(|it| it.0.clone())
    }
}

fn a_leader_is_killed(w: &mut World) {
    let (b, c) = w.begin();
    w.kill(0);
    assert!(
        w.within(2_500, |w| w.leads_openly(STREAM)),
        "I61: no failover"
    );
    w.expect_leader(b, 1);
    w.boot(0);
    w.until_caught_up(c, Stream);
    w.until_caught_up(0, Stream);
    assert_eq!((w.leadership(), w.log(0, Stream).tail()), ((b, 1), 4));
}

fn a_leader_cut_off_from_etcd_is_replaced(w: &mut World) {
    let (b, _) = w.begin();
    w.env.etcd.brokers[0].cut_until_us = FOR_EVER_US;
    while !w.within(500, |w| w.log(b, Stream).accepted == 1) {
        assert!(w.publish(0, 1) == 1 || w.leader(STREAM) == b);
        assert!(w.committed() < 30, "the lease does not end");
    }
    let commit = w.nodes[0][0].commit_offset(STREAM);
    w.publish(0, 2);
    assert!(commit > Some(15) && w.nodes[0][0].commit_offset(STREAM) <= commit);
    w.expect_leader(b, 1);
}

fn a_late_in_sync_report_is_refused(w: &mut World) {
    let (b, c) = w.begin();
    let late = w.hold(0, Task::Propose, |w| w.stall(b));
    w.stall(c);
    w.pass(10_000);
    w.clear_fates();
    w.until(|w| w.committed() == 5);
    assert!(!w.lands(late));
    assert_eq!(w.in_sync(), [b]);
}

fn a_report_whose_answer_is_lost_is_stored_once(w: &mut World) {
    let (b, c) = w.begin();
    let revision = w.env.etcd.store.revision;
    w.set_fate(0, Task::Propose, Fate::Unheard);
    w.stall(b);
    w.until(|w| w.committed() == 4);
    w.pass(5_000);
    assert_eq!(
        (w.in_sync(), w.env.etcd.store.revision),
        (vec![c], revision + 1)
    );
}

fn commits_wait_while_a_report_is_unconfirmed(w: &mut World) {
    let (b, c) = w.begin();
    w.hold(0, Task::Propose, |w| w.stall(b));
    w.pass(5_000);
    assert_eq!(w.committed(), 3);
    w.stall(c);
    w.until_caught_up(b, Stream);
    w.pass(5_000);
    assert_eq!(w.committed(), 4);
    w.clear_fates();
    w.until(|w| w.committed() == 5);
}

fn a_restarted_leader_lists_no_lagging_follower(w: &mut World) {
    let (b, c) = w.begin();
    w.stall(c);
    w.kill(b);
    w.restart(0);
    w.until_open();
    assert!(!w.within(5_000, |w| w.in_sync().contains(&c)));
    w.stop_tampering();
    w.expect_leader(0, 0);
}

fn one_of_two_reports_across_a_restart_is_stored(w: &mut World) {
    w.begin();
    for is_old_first in [true, false] {
        let old = w.hold(0, Task::Propose, |w| w.stall(w.in_sync()[0]));
        let committed = w.committed();
        w.stop_tampering();
        w.hold(0, Task::Propose, |w| w.restart(0));
        w.pass(6_000);
        let mut held = w.env.etcd.transport.in_flight.iter();
        let new = *held.rfind(|it| it.1.fate == Fate::Held).expect("a write").0;
        assert!(w.committed() == committed && !w.leads_openly(STREAM));
        let order = if is_old_first { [old, new] } else { [new, old] };
        assert_eq!(order.map(|write| w.lands(write)), [true, false]);
        w.env
            .etcd
            .transport
            .in_flight
            .retain(|_, it| it.fate != Fate::Held);
        w.clear_fates();
        w.expect_leader(0, 0);
    }
}

fn a_promotion_based_on_a_replaced_report_is_refused(w: &mut World) {
    let (b, c) = w.begin();
    let report = w.hold(0, Task::Propose, |w| w.stall(b));
    let promotion = w.hold(PLANNER, Task::Plan, |w| w.kill(0));
    assert!(w.lands(report) && !w.lands(promotion));
    w.clear_fates();
    w.stop_tampering();
    w.expect_leader(c, 1);
}

fn two_planners_promote_once(w: &mut World) {
    let (b, _) = w.begin();
    let promotion = w.hold(PLANNER, Task::Plan, |w| w.kill(0));
    w.clear_fates();
    w.env.plan_beside(0);
    assert!(w.within(1, |w| w.leader(STREAM) == b));
    assert!(!w.env.deliver(promotion));
    w.expect_leader(b, 1);
    w.expect_no_promotion();
}

fn the_new_leader_dies_before_it_opens(w: &mut World) {
    let (b, c) = w.begin();
    w.stall(c);
    w.hold(b, Task::Propose, |w| w.kill(0));
    w.stop_tampering();
    w.publish(b, 1);
    w.pass(1_000);
    w.kill(b);
    assert_eq!([b, c].map(|node| w.log(node, Stream).tail()), [4, 3]);
    w.boot(0);
    w.expect_leader(0, 2);
}

fn the_new_leader_dies_without_an_in_sync_replica(w: &mut World) {
    let (b, c) = w.begin();
    w.stall(c);
    w.kill(0);
    w.until(|w| w.leads_openly(STREAM));
    assert!(w.in_sync().is_empty());
    w.kill(b);
    w.stop_tampering();
    w.boot(0);
    w.expect_no_promotion();
    w.boot(b);
    w.expect_leader(b, 1);
}

fn no_promotion_without_an_in_sync_replica(w: &mut World) {
    let (b, _) = w.begin();
    w.kill(0);
    w.kill(b);
    w.expect_no_promotion();
    w.boot(b);
    w.expect_leader(b, 1);
}

fn a_wiped_in_sync_replica_is_not_promoted(w: &mut World) {
    let (b, _) = w.begin();
    w.wipe(b);
    w.kill(0);
    w.until(|w| w.is_up(b));
    w.expect_no_promotion();
    w.boot(0);
    w.expect_leader(0, 0);
}

fn a_replica_wiped_during_a_report_is_not_promoted(w: &mut World) {
    let (b, c) = w.begin();
    let report = w.hold(0, Task::Propose, |w| w.stall(b));
    w.wipe(c);
    w.until(|w| w.is_up(c));
    w.kill(0);
    assert!(w.lands(report));
    assert_eq!(w.in_sync(), [c]);
    w.expect_no_promotion();
}

fn a_replica_restored_from_a_backup_refuses_to_lead(w: &mut World) {
    w.begin();
    let backup = w.images(STREAM, 1);
    w.publish(0, 2);
    w.env.edit_spec(STREAM, |spec| spec.all_in_sync = true);
    w.until(|w| w.in_sync() == [1, 2]);
    assert_eq!(w.env.state(STREAM).min_offset, 5);
    w.kill(0);
    w.mending.insert(STREAM, (1, key(Stream), 5));
    w.replace_logs(STREAM, 1, backup);
    w.boot(1);
    w.until(|w| w.leader(STREAM) == 1 && w.env.state(STREAM).refused.is_some());
    w.expect_leader(2, 2);
}

fn publishes_go_on_for_ten_minutes_without_etcd(w: &mut World) {
    w.begin();
    w.env.etcd.down_until_us = w.env.now_us + 600_000_000;
    for node in (0..4).cycle().take(64) {
        assert_eq!(w.publish(node, 1), 1);
        w.pass(10_000);
    }
    assert_eq!((w.leadership(), w.trouble(0)), ((0, 0), None));
}

fn a_follower_restarts_without_etcd(w: &mut World) {
    let (b, _) = w.begin();
    w.env.etcd.down_until_us = FOR_EVER_US;
    w.restart(b);
    assert_eq!(w.publish(0, 1), 0);
    w.until(|w| w.committed() == 4);
}

fn a_leader_restarts_without_etcd(w: &mut World) {
    w.begin();
    w.env.etcd.down_until_us = FOR_EVER_US;
    w.restart(0);
    assert!(!w.within(20_000, |w| w.leads_openly(STREAM)));
    w.env.etcd.down_until_us = 0;
    w.expect_leader(0, 0);
}

/// Covers the time from the restore of etcd until an operator would run `cluster recover`, which the simulator does not
/// model.
fn an_etcd_restored_from_a_backup_is_not_followed(w: &mut World) {
    let (b, c) = w.begin();
    let backup = (w.env.etcd.store.clone(), w.env.etcd.view.clone());
    w.stall(b);
    w.until(|w| w.in_sync() == [c]);
    w.stop_tampering();
    w.until_caught_up(b, Stream);
    w.restart(b);
    w.pass(5_000);
    (w.env.etcd.store, w.env.etcd.view) = backup;
    // The restored state lists `b` as in sync, but the leader no longer waits for it. Exempt `b` from the check that
    // in-sync replicas hold every committed record.
    w.mending.insert(STREAM, (b, key(Stream), 0));
    w.env.etcd.down_until_us = w.env.now_us + 3_000_000;
    w.restart(PLANNER);
    w.until(|w| (0..4).all(|node| w.trouble(node) == Some(Trouble::WentBack)));
    assert_eq!(w.publish(0, 1), 1);
    w.kill(0);
    w.expect_no_promotion();
}

fn a_silent_watch_is_reopened(w: &mut World) {
    let (_, c) = w.begin();
    w.env.silence_watch(c);
    w.env.set_intent(PLANNER, Intent::Draining);
    let is_current = |w: &World| *w.member(c).view() == w.env.etcd.view;
    assert!(!w.within(500, is_current));
    assert!(w.within(4_500, is_current));
    w.pass(100);
    w.env.set_intent(PLANNER, Intent::Active);
    assert!(w.within(10, is_current));
}

fn a_full_etcd_blocks_changes_of_in_sync_replicas(w: &mut World) {
    let (b, c) = w.begin();
    w.env.etcd.full_until_us = FOR_EVER_US;
    w.until(|w| w.trouble(0) == Some(Trouble::Store(StoreError::Full)));
    assert_eq!(w.publish(0, 1), 1);
    w.stall(b);
    assert!(!w.within(15_000, |w| w.committed() == 5));
    w.env.etcd.full_until_us = 0;
    w.until(|w| w.committed() == 5 && w.in_sync() == [c]);
    w.until(|w| w.trouble(0).is_none());
}

fn a_shard_stays_closed_after_a_hand_over_times_out(w: &mut World) {
    let (b, c) = w.begin();
    let hand_over = w.hold(0, Task::Propose, |w| {
        w.env.set_goal(STREAM, &[b, 0, c], true)
    });
    for _ in 0..5 {
        w.publish(0, 1);
        w.pass(1_000);
    }
    assert_eq!(w.log(0, Stream).tail(), 3);
    assert!(w.lands(hand_over));
    w.expect_leader(b, 1);
}

fn replica_replaced_while_its_leader_dies(w: &mut World) {
    let ((b, _), d) = (w.begin(), PLANNER);
    w.publish(0, 80);
    w.env.set_goal(STREAM, &[0, b, d], false);
    w.until(|w| w.log(d, Stream).tail() > 0);
    w.starve(d, Stream);
    w.pass(1_000);
    assert!(w.log(d, Stream).tail() < 83);
    assert_eq!(w.in_sync(), [b]);
    w.kill(0);
    w.expect_leader(b, 2);
    assert!(!w.in_sync().contains(&d));
    w.stop_tampering();
    w.until_caught_up(d, Stream);
    w.until(|w| {
        w.env
            .state(STREAM)
            .replicas
            .contains(&w.env.catalog.nodes[d])
    });
}

fn from_three_replicas_to_five_and_back(w: &mut World) {
    w.begin();
    for count in [5, 3] {
        w.env.set_replicas(STREAM, count);
        w.publish(0, 30);
        w.until(|w| w.unrest().is_none());
        assert_eq!(
            (w.env.state(STREAM).replicas.len(), w.in_sync().len()),
            (count, count / 2)
        );
    }
    assert_eq!(w.env.judge.acked_records, 63);
}

fn a_zone_is_lost(w: &mut World) {
    for (node, broker) in w.env.etcd.brokers.iter_mut().enumerate() {
        broker.zone = Some(format!("z{}", node / 2));
    }
    assert_eq!(w.begin().0, 2, "broker 1 is in its leader's zone");
    for (id, goal) in w.env.etcd.view.rebalance() {
        w.env
            .edit_state(w.env.catalog.index_of(&id), |it| it.goal = Some(goal));
    }
    w.until(|w| w.unrest().is_none());
    let ((leader, generation), next) = (w.leadership(), w.in_sync()[0]);
    w.kill(leader);
    w.kill(leader ^ 1);
    w.expect_leader(next, generation + 1);
    w.until(|w| w.leads_openly(CACHE) && w.env.is_redundant(CACHE));
}

fn the_promotion_of_a_paused_planner_is_refused(w: &mut World) {
    let (b, _) = w.begin();
    let promotion = w.hold(PLANNER, Task::Plan, |w| w.kill(0));
    w.clear_fates();
    w.pause(PLANNER, 60_000_000);
    w.expect_leader(b, 1);
    w.within(60_000, |w| w.paused[PLANNER].is_none());
    assert!(!w.env.deliver(promotion));
    w.expect_no_promotion();
}

fn a_deposed_leader_serves_no_stale_value(w: &mut World) {
    w.env.etcd.brokers[1..]
        .iter_mut()
        .for_each(|it| it.clock_rate = 1240);
    w.begin();
    w.update(0, "k");
    w.env.cut_off(0, FOR_EVER_US);
    w.env.etcd.brokers[0].cut_until_us = FOR_EVER_US;
    // Promote the in-sync replica by hand, while the old leader's lease is still valid. The planner would not act until
    // about when that lease expires.
    w.env
        .edit_state(CACHE, |it| *it = it.led_by(it.in_sync[0].clone(), false));
    for _ in 0..40 {
        w.update(w.leader(CACHE), "k");
        w.cache_op(0, "k", Operation::Get);
        w.pass(200);
    }
    w.pass(10_000);
    let refused = w.env.judge.refused;
    w.cache_op(0, "k", Operation::Get);
    w.until(|w| w.env.judge.refused > refused);
    assert!(w.env.judge.acked_cache_writes > 2);
}

fn unknown_fields_survive_a_failover(w: &mut World) {
    let (b, _) = w.begin();
    w.env.edit_state(STREAM, |it| {
        drop(it.unknown.insert("new".into(), "field".into()))
    });
    w.kill(0);
    w.expect_leader(b, 1);
    assert_eq!(w.env.state(STREAM).unknown["new"], "field");
}

/// Broker 0's disk fails, as does that of its successor `b`. Broker 0 has lost no record, so it can lead again.
fn the_disks_of_two_leaders_fail(w: &mut World) {
    let (b, _) = w.begin();
    for node in [0, b] {
        // Keep the simulated operator from restarting the broker.
        w.failed[node] = true;
        w.input(
            node,
            CoreInput::Member(MemberMsg(None, Control::EndLog("by script".into()))),
        );
    }
    w.until(|w| w.leader(STREAM) == b);
    w.expect_no_promotion();
    w.kill(b);
    w.restart(0);
    w.expect_leader(0, 2);
}

fn all_brokers_stop_at_once(w: &mut World) {
    let (b, _) = w.begin();
    let mut stopped = Vec::from_iter(0..4);
    stopped.iter().for_each(|node| w.kill(*node));
    while !stopped.is_empty() {
        let choices = &mut w.env.random.schedule;
        let (ms, node) = (
            choices.below(15_000),
            stopped.remove(choices.index(stopped.len())),
        );
        w.pass(ms);
        w.boot(node);
    }
    w.until_open();
    assert!([(0, 0), (b, 1)].contains(&w.leadership()));
}

/// The old leader's uncommitted records must not bring a deleted value back.
fn a_cache_is_emptied_while_its_old_leader_is_away(w: &mut World) {
    w.begin();
    (1..3).for_each(|node| w.starve(node, Cache));
    (0..12).for_each(|_| w.update(0, "k"));
    w.kill(0);
    w.stop_tampering();
    w.pass(12_000);
    let leader = w.leader(CACHE);
    let key = "k".repeat(200);
    w.update(leader, &key);
    w.cache_op(leader, &key, Operation::Delete);
    w.until(|w| w.log(leader, Cache).records.is_empty());
    w.boot(0);
    w.pass(3_000);
    w.env.set_goal(CACHE, &[0, 1, 2], true);
    w.until(|w| w.leader(CACHE) == 0 && w.leads_openly(CACHE));
    assert!(
        w.log(0, Cache).records.is_empty(),
        "I44: old records are back"
    );
}

/// The new leader serves reads once the dead leader's lease has ended.
fn reads_resume_soon_after_a_kill(w: &mut World) {
    w.begin();
    w.update(0, "k0");
    w.kill(0);
    let mut traffic = Traffic::new(w);
    traffic.run(1_500);
    let reader = traffic.add_paced(PLANNER, CACHE, Ask::Get, 100_000);
    traffic.run(1_500);
    let tally = traffic.tally(&[reader]);
    assert!(tally.served > 0 && tally.refused == 0, "I61: {tally:?}");
}

fn a_drain_fails_no_request(w: &mut World) {
    w.begin();
    let (mut traffic, mut clients) = (Traffic::new(w), Vec::new());
    for node in 0..4 {
        for (shard, ask) in [(STREAM, Ask::Publish), (CACHE, Ask::Put), (CACHE, Ask::Get)] {
            clients.push(traffic.add_paced(node, shard, ask, 10_000));
        }
    }
    traffic.run(200);
    traffic.world.env.set_intent(0, Intent::Draining);
    traffic.run(3_000);
    assert!(
        [STREAM, CACHE]
            .iter()
            .all(|it| traffic.world.leader(*it) != 0),
        "I62: the drain does not end"
    );
    let tally = traffic.tally(&clients);
    assert!(
        tally.refused == 0 && tally.longest_us < 500_000,
        "I40: {tally:?}"
    );
}

fn idle_logs_can_be_verified_after_a_restart(w: &mut World) {
    let (b, c) = w.begin();
    w.update(0, "key");
    w.pass(1_000);
    w.check_outage(Some(c), &[b]);
}

/// The promoted replica has the group's position, but not the last two records that it has passed.
fn a_group_gets_the_records_that_replace_lost_ones(world: &mut World) {
    let (_, c) = world.begin();
    world.until_caught_up(c, Stream);
    world.starve(c, Stream);
    assert_eq!(world.publish(0, 2), 2);
    for offset in 0..5 {
        assert_eq!(world.poll(1), 1);
        world.group(GroupOp::Ack { offset });
    }
    world.pass(2_000);
    (0..=PLANNER).for_each(|node| world.kill(node));
    world.stop_tampering();
    world.promote_with_loss(STREAM, c);
    world.boot_all();
    world.pass(5_000);
    assert_eq!(world.publish(c, 1), 1);
    assert_eq!(world.poll(4), 1, "I46: the group skips a new record");
}

/// The planner cannot act while the leader is absent, so only the id of its storage shows the loss.
fn a_wiped_leader_is_replaced(world: &mut World) {
    let (b, _) = world.begin();
    world.set_fate(PLANNER, Task::Plan, Fate::Held);
    world.wipe(0);
    world.until(|it| it.is_up(0));
    world.pass(1_000);
    assert_eq!(world.leader(STREAM), 0);
    world.clear_fates();
    let is_replaced = world.within(20_000, |it| it.leader(STREAM) == b);
    assert!(is_replaced, "I61: an empty replica stays the leader");
    world.expect_leader(b, 1);
}

fn a_leader_that_cannot_repair_itself_gives_way(world: &mut World) {
    world.begin();
    let journal = &world.nodes[0][0].journal;
    journal.refuse_patches(Some(key(Stream)));
    journal.flip_record(key(Stream), 1);
    journal.scrub(key(Stream), 1);
    let gives_way = world.within(15_000, |it| it.leader(STREAM) != 0);
    assert!(gives_way, "I77: a damaged replica keeps leading");
}

/// Neither retention (I65) nor TTLs (I67) follow the step.
fn the_wall_clock_of_a_leader_steps(world: &mut World) {
    world.env.keep_for(240_000_000);
    world.begin();
    world.pass(1_000);
    world.env.wall_offset_us[0] += 3_600_000_000;
    world.pass(5_000);
    world.cache_op(0, "k", Operation::Get);
    world.pass(100);
    assert_eq!(world.log(0, Stream).records.len(), 3);
}
