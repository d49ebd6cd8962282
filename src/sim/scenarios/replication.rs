//! Corner cases of replication, with a catalog file.

use felix_uring_machines::cache::Operation;
use felix_uring_machines::group::GroupOp;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::ReplicateBody;
use felix_uring_machines::replication::leader::FollowerIdx;
use felix_uring_protocol::wire::internal::Payloads;

use super::script::{CACHE, STREAM, Setup, Tamper, key};
use crate::core::CoreInput;
use crate::disk::SimLog::{self, Cache, Counters, GroupCursors, GroupDeadLetters, Stream};
use crate::disk::{Change, GroupEnd};
use crate::operator::Replacement;
use crate::world::World;

scenarios! {
    a_conflict_without_a_majority: Setup::quorum(3),
    a_dead_letter_during_a_read_of_positions: Setup::quorum(3),
    a_dead_letter_of_a_lost_record: Setup::leader(3),
    a_replica_that_trimmed_a_lost_record: Setup::leader(5) => |w| trim_a_lost_record(w, 2),
    an_emptied_replica_is_probed_at_its_base: Setup::leader(5) => |w| trim_a_lost_record(w, 3),
    a_follower_is_removed_and_added_during_a_write: Setup::quorum(3),
    retention_under_a_new_leader: Setup::quorum(3),
    a_follower_that_trimmed_alone: Setup::quorum(3),
    a_leader_that_trimmed_alone: Setup::quorum(3),
    compaction_with_a_full_follower: Setup::quorum(3),
    one_compaction_follows_another: Setup { replicas: 1, ..Setup::leader(3) },
    writers_cannot_outrun_compaction: Setup { replicas: 1, ..Setup::leader(3) },
    a_follower_that_refuses_empty_batches: Setup::quorum(3),
    an_abandoned_read_of_trimmed_records: Setup::quorum(3),
    a_trim_of_unsynced_records: Setup::quorum(3),
    diverged_positions_behind_halted_dead_letters: Setup::quorum(3),
    records_right_behind_a_rebuild: Setup::quorum(3),
    followers_trim_compacted_positions: Setup::quorum(3),
    a_leader_trimmed_above_its_commit_offset: Setup::quorum(5),
    a_rebuild_after_the_loss_of_an_accepted_generation: Setup::quorum(3),
    a_leader_is_deposed_while_it_records_its_generation: Setup::quorum(3),
    a_former_leader_returns_with_a_surplus_addition: Setup::quorum(3),
    a_former_leader_returns_with_a_damaged_surplus: Setup::quorum(3),
    the_newest_generation_is_on_a_short_log: Setup::quorum(3),
    refilled_counters_repair_their_leader: Setup { replicas: 2, ..Setup::quorum(3) },
    a_leader_restarts_with_only_a_lagging_follower: Setup::quorum(3),
}

impl World {
    pub(super) fn reassign(&mut self, leader: usize) {
        for shard in [STREAM, CACHE] {
            let replicas = self.env.catalog.current(shard).replicas.clone();
            self.reassign_shard(shard, leader, replicas);
        }
        self.pass(1_000);
    }

    /// Restarts the leader, which then has to read its records from the disk.
    fn restart_leader(&mut self) {
        self.kill(2);
        self.kill(0);
        self.boot(0);
        self.until_open();
        self.boot(2);
    }

    /// Waits until `requests` requests to broker 2 are in flight and the leader is reading from its disk.
    fn until_reading(&mut self, log: SimLog, requests: usize) {
        self.until(|it| {
            let core = &it.nodes[0][0];
            let leader = core.leader(key(log).shard);
            let cursor = leader.and_then(|it| it.cursor(FollowerIdx(1), log.wire()));
            cursor.is_some_and(|it| it.in_flight() >= requests) && core.journal.pending_reads() > 0
        });
    }

    fn overwrite_until_compaction_is_due(&mut self) {
        (0..40).for_each(|_| self.update(0, "k"));
        self.pass(3_000);
    }

    fn consume(&mut self, offset: u64) {
        assert_eq!(self.poll(1), 1);
        self.group(GroupOp::Ack { offset });
    }

    fn rebuilds(&self) -> u64 {
        self.env.judge.replication.counts.rebuilds
    }
}

/// A conflicting follower is not rebuilt until a majority agrees with the leader, whose own log may be wrong.
fn a_conflict_without_a_majority(w: &mut World) {
    w.kill(2);
    w.until_open();
    w.publish(0, 2);
    w.tamper(1, Stream, true, Tamper::Refuse(PeerCode::LogConflict));
    w.publish(0, 1);
    w.stop_tampering();
    w.pass(3_000);
    assert_eq!(
        w.rebuilds(),
        0,
        "I32: committed records are left on one disk"
    );
    w.boot(2);
    w.until_caught_up(1, Stream);
}

fn a_dead_letter_during_a_read_of_positions(w: &mut World) {
    w.until_open();
    w.publish(0, 3);
    w.starve(2, GroupCursors);
    w.starve(2, GroupDeadLetters);
    w.consume(0);
    w.consume(1);
    w.restart_leader();
    w.until_reading(GroupCursors, 1);
    let reads = w.nodes[0][0].suspend_reads();
    assert_eq!(w.poll(1), 1);
    w.group(GroupOp::DeadLetter { offset: 2 });
    w.nodes[0][0].journal.resume_reads(reads);
    w.pass(1_000);
    w.stop_tampering();
    w.until_caught_up(2, GroupCursors);
}

fn a_dead_letter_of_a_lost_record(w: &mut World) {
    w.until_open();
    w.publish(0, 1);
    w.starve(1, Stream);
    w.starve(2, Stream);
    w.publish(0, 1);
    assert_eq!(w.poll(2), 2);
    w.group(GroupOp::DeadLetter { offset: 1 });
    w.until_caught_up(1, GroupDeadLetters);
    w.kill(0);
    w.stop_tampering();
    w.reassign(1);
    w.until_open();
    w.publish(1, 1);
    assert_eq!(
        w.poll(2),
        2,
        "I46: another record's dead letter hides a new one"
    );
}

/// A follower that leaves the replica set and rejoins it must answer the batches that it is still writing before it
/// accepts the newer generation.
fn a_follower_is_removed_and_added_during_a_write(w: &mut World) {
    w.until_open();
    w.env.disk_factor[2] = 2_000;
    // On broker 2, the second record waits behind the slow write of the first, and so shares a commit group with the
    // acceptance of the new generation.
    w.publish(0, 2);
    for replicas in [vec![0, 1], vec![0, 1, 2]] {
        w.reassign_shard(STREAM, 0, replicas);
        w.pass(600);
    }
    w.mend(2);
    w.until_open();
    w.publish(0, 1);
    w.until_caught_up(2, Stream);
}

/// Broker 4 trims all its records and goes down, and a failover loses the last of those records. Broker 4 restarts
/// after `generations` generations that wrote one record each. The leader starts comparing logs below broker 4's base
/// if `generations` is 2, and at that base if it is 3.
fn trim_a_lost_record(w: &mut World, generations: usize) {
    w.until_open();
    w.publish(0, 1);
    (1..4).for_each(|node| w.starve(node, Stream));
    w.publish(0, 1);
    w.trim_alone(4, 2);
    w.pass(100);
    w.kill(0);
    w.kill(4);
    w.stop_tampering();
    for _ in 0..generations {
        w.reassign(1);
        w.until_open();
        w.publish(1, 1);
    }
    w.boot(4);
    w.until_caught_up(4, Stream);
    w.pass(100);
    assert_eq!(w.log(4, Stream).records, w.log(1, Stream).records);
}

impl World {
    /// Trims a replica although its leader has not asked for it, as an older release does by its own retention limits.
    fn trim_alone(&mut self, node: usize, base: u64) {
        let key = key(Stream);
        self.input(node, CoreInput::Trim { key, base });
        self.until(|w| w.log(node, Stream).base == base);
    }
}

fn a_follower_that_trimmed_alone(w: &mut World) {
    w.until_open();
    w.publish(0, 3);
    w.pass(500);
    w.trim_alone(2, 2);
    w.kill(2);
    w.boot(2);
    let is_whole = |w: &World| w.log(2, Stream).records.len() == 3;
    assert!(w.within(20_000, is_whole), "I66: it stays incomplete");
}

fn a_leader_that_trimmed_alone(w: &mut World) {
    w.until_open();
    w.publish(0, 3);
    w.pass(500);
    w.trim_alone(1, 3);
    w.reassign(1);
    w.until_open();
    w.publish(1, 1);
    w.pass(3_000);
    for node in [0, 2] {
        let held = w.log(node, Stream).records.len();
        assert_eq!(held, 4, "I66: a leader has what it lacks discarded");
    }
    w.reassign(0);
    w.until(|w| w.log(1, Stream).records.len() == 4);
}

/// Follower 2 must not trim records that its new leader has not yet compared. Brokers 0 and 1, which lead in turn, run
/// an old release that does not send its log start offset to followers.
fn retention_under_a_new_leader(w: &mut World) {
    let bound = |w: &World| w.nodes[2][0].may_forget_below(key(Stream));
    w.env.plan.legacy_nodes[..2].fill(true);
    w.until_open();
    w.publish(0, 2);
    w.until(|w| bound(w) == 2);
    w.kill(0);
    w.kill(1);
    w.reassign(1);
    assert_eq!(
        bound(w),
        0,
        "I16: it may trim what its leader has not compared"
    );
    w.boot(1);
    w.until_open();
    w.publish(1, 1);
    w.until(|w| bound(w) == 3);
}

/// Compaction must not trim the counter log while a follower with a full disk lacks the rewritten sums: that follower
/// may be promoted as soon as it has space again.
fn compaction_with_a_full_follower(w: &mut World) {
    w.until_open();
    w.env.disk_is_full[2] = true;
    w.overwrite_until_compaction_is_due();
    assert_eq!(
        w.log(0, Counters).base,
        0,
        "I44: trimmed before all have the sums"
    );
    w.mend(2);
    w.until(|w| w.log(2, Counters).base > 0);
}

fn one_compaction_follows_another(w: &mut World) {
    w.pass(500);
    (0..12).for_each(|_| w.send_update(0, "k"));
    let trimmed = |w: &World| [Cache, Counters].map(|log| w.log(0, log).base > 0);
    w.until(|w| trimmed(w).contains(&true));
    // Rounds of housekeeping are at least 200 ms apart.
    assert!(
        w.within(100, |w| trimmed(w) == [true; 2]),
        "I40: a compaction waits on an idle core"
    );
}

fn writers_cannot_outrun_compaction(w: &mut World) {
    const KEYS: usize = 200;
    let put = |w: &mut World, key: String| {
        let (value, ttl_ms) = (key.clone().into(), None);
        w.cache_op(0, &key, Operation::Put { value, ttl_ms });
    };
    let puts = |w: &World| w.log(0, Cache).tail().saturating_sub(w.counted("copies"));
    w.pass(500);
    // These keys are never written again, so every pass has to copy them, three at a time.
    (0..KEYS).for_each(|key| put(w, format!("c{key:03}")));
    w.pass(500);
    let mut longest = 0;
    for _ in 0..100 {
        let before = puts(w);
        (0..30).for_each(|key| put(w, format!("h{key:03}")));
        w.until(|w| puts(w) >= before + 30);
        longest = longest.max(w.log(0, Cache).records.len());
    }
    assert!(longest < 7 * KEYS, "I40: the log grew to {longest} records");
}

fn a_follower_that_refuses_empty_batches(w: &mut World) {
    w.tamper(2, Cache, false, Tamper::Refuse(PeerCode::Malformed));
    w.starve(2, Cache);
    w.until_open();
    w.overwrite_until_compaction_is_due();
    assert!(w.log(0, Cache).base > 0);
    w.stop_tampering();
    w.until_caught_up(2, Cache);
}

fn an_abandoned_read_of_trimmed_records(w: &mut World) {
    w.starve(2, Cache);
    w.until_open();
    (0..8).for_each(|key| w.update(0, &key.to_string()));
    w.restart_leader();
    w.until_reading(Cache, 2);
    let reads = w.nodes[0][0].suspend_reads();
    w.stop_tampering();
    w.env.cut(0, 2, 5_000_000);
    w.until_caught_up(2, Cache);
    w.overwrite_until_compaction_is_due();
    assert!(w.log(0, Cache).base > 8);
    let sent = w.env.wiretap.requests;
    w.nodes[0][0].journal.resume_reads(reads);
    w.pass(1_000);
    assert_eq!(w.env.wiretap.requests, sent, "I40: a fetch ends twice");
}

fn a_trim_of_unsynced_records(w: &mut World) {
    w.until_open();
    w.update(0, "k");
    let base_offset = w.log(2, Cache).tail() + 1;
    w.tamper(
        2,
        Cache,
        true,
        Tamper::Append(vec![ReplicateBody::Trim { base_offset }]),
    );
    w.update(0, "k");
    assert_eq!(w.log(2, Cache).records.len() as u64, base_offset);
}

/// Group positions are shipped only after their dead letters, and only one log is rebuilt at a time. So the positions
/// must not take the rebuild slot while the dead-letter log, which may need it first, is halted.
fn diverged_positions_behind_halted_dead_letters(w: &mut World) {
    w.tamper(
        2,
        GroupDeadLetters,
        false,
        Tamper::Refuse(PeerCode::Unauthorized),
    );
    w.tamper(2, GroupCursors, true, Tamper::Refuse(PeerCode::LogConflict));
    w.until_open();
    w.publish(0, 1);
    w.consume(0);
    w.stop_tampering();
    w.pass(3_000);
    assert_eq!(
        w.rebuilds(),
        0,
        "I46: positions are rebuilt before dead letters"
    );
    assert_eq!(w.nodes[0][0].halts(STREAM).len(), 2);
    w.input(0, CoreInput::View(0));
    w.until_caught_up(2, GroupCursors);
}

fn records_right_behind_a_rebuild(w: &mut World) {
    w.until_open();
    w.publish(0, 3);
    w.env.slow_factor[2] = 30;
    w.trim_alone(2, 2);
    w.pass(100);
    let records = Payloads::from_slices(w.log(0, Stream).records).expect("short records");
    let refill = vec![
        ReplicateBody::Rebuild { base_offset: 0 },
        ReplicateBody::records(0, records),
    ];
    w.tamper(2, Stream, true, Tamper::Append(refill));
    w.publish(0, 1);
    w.stop_tampering();
    w.publish(0, 1);
    w.until(|w| w.log(2, Stream).records.len() == 5);
}

fn followers_trim_compacted_positions(w: &mut World) {
    w.until_open();
    w.publish(0, 20);
    (0..20).for_each(|offset| w.consume(offset));
    w.pass(3_000);
    let [leader, follower] = [0, 1].map(|node| w.log(node, GroupCursors).base);
    assert!(leader > 0);
    assert_eq!(follower, leader, "I46: a follower keeps every position");
}

/// Compaction never trims above the commit offset, so this scenario trims the leader's log directly, unseen by the
/// checkers. No follower may repeat that trim.
fn a_leader_trimmed_above_its_commit_offset(w: &mut World) {
    w.until_open();
    (2..5).for_each(|node| w.starve(node, Cache));
    w.update(0, "k");
    w.update(0, "k");
    let journal = &mut w.nodes[0][0].journal;
    assert!(journal.trim(key(Cache), journal.durable_tail(key(Cache)) - 1));
    journal.replay(false);
    w.update(0, "other");
    w.pass(500);
    assert_eq!(w.log(1, Cache).base, 0);
}

/// Damage destroys the event that stored the accepted generation, so only a record still carries that generation. The
/// log is then emptied, as for a rebuild, and the power is cut. The simulated disk checks the recovered state.
fn a_rebuild_after_the_loss_of_an_accepted_generation(w: &mut World) {
    w.kill(2);
    let (journal, choices) = (&mut w.nodes[2][0].journal, &mut w.env.random.disk);
    let (generation, leader, records) = (7, 424_242, vec!["record".into()]);
    for change in [
        Change::Accept { generation: 1 },
        Change::Begin { generation, leader },
        Change::Append {
            generation,
            first: 0,
            records,
        },
        Change::Place { base: 3 },
    ] {
        if let Change::Place { .. } = change {
            journal.damage_bytes(key(Stream), leader.to_string().as_bytes());
        }
        assert_eq!(journal.submit(key(Stream), change, 0, false), Ok(()));
        journal.start_group(usize::MAX);
        journal.finish_group(GroupEnd::Synced, choices);
    }
    journal.crash(choices);
}

/// After its restart the leader reaches only the follower that lacks committed records.
fn a_leader_restarts_with_only_a_lagging_follower(w: &mut World) {
    w.starve(2, Stream);
    w.publish(0, 2);
    w.kill(1);
    w.kill(0);
    w.boot(0);
    w.until_open();
    w.pass(5_000);
}

const FIRST_LEADER: Replacement = Replacement {
    shard: STREAM,
    old: 0,
};

/// An older follower enters what it copies under the sender's generation, so the newest generation can be on a log that
/// lacks committed records.
fn the_newest_generation_is_on_a_short_log(w: &mut World) {
    w.env.plan.legacy_nodes[2] = true;
    w.kill(2);
    w.until_open();
    assert_eq!(w.publish(0, 60), 60);
    w.kill(1);
    w.reassign(0);
    w.boot(2);
    w.until(|it| it.log(2, Stream).tail() > 0);
    w.kill(0);
    w.promote(FIRST_LEADER, Some(&[2]));
    w.promote(FIRST_LEADER, Some(&[1, 2]));
    assert!(
        w.unsafe_promotion || w.leader(STREAM) == 0,
        "the manual's rule promotes nobody"
    );
}

fn promotion_by_generation_alone_is_noticed() {
    let seed = (0..200).find(|seed| crate::features::Feature::ShortLog.is_on(*seed));
    let report = crate::run_seed_with_unsafe_promotion(seed.unwrap(), false);
    assert!(report.failure.unwrap().starts_with("I35: "));
}

/// No other replica has the damaged record, and it cannot be compared with the one that replaced it.
fn a_former_leader_returns_with_a_damaged_surplus(w: &mut World) {
    w.until_open();
    w.publish(0, 2);
    w.starve(1, Stream);
    w.starve(2, Stream);
    w.publish(0, 2);
    w.nodes[0][0].journal.flip_record(key(Stream), 2);
    w.kill(0);
    w.stop_tampering();
    w.reassign(1);
    w.until_open();
    assert_eq!(w.publish(1, 3), 3);
    // The damaged offset is now among the inherited ones, which are not truncated unread.
    w.reassign(2);
    w.until_open();
    w.boot(0);
    w.until_caught_up(0, Stream);
    assert_eq!(w.log(0, Stream).records, w.log(1, Stream).records);
}

/// An idle companion log has no commit offset and no later records, so only its generations identify a record.
fn refilled_counters_repair_their_leader(w: &mut World) {
    w.until_open();
    ["a", "b", "c"].into_iter().for_each(|it| w.update(0, it));
    w.reassign_shard(CACHE, 0, vec![0, 1, 2]);
    w.until_caught_up(2, Counters);
    w.pass(1_000);
    w.nodes[0][0].journal.flip_record(key(Counters), 1);
    w.kill(0);
    w.reassign_shard(CACHE, 0, vec![0, 2]);
    w.pass(1_000);
    w.boot(0);
    let is_readable = |it: &World| it.nodes[0][0].journal.is_readable(key(Counters), 1);
    assert!(!is_readable(w));
    w.until(is_readable);
}

fn a_leader_is_deposed_while_it_records_its_generation(w: &mut World) {
    w.until_open();
    w.starve(1, Stream);
    w.starve(2, Stream);
    w.publish(0, 2);
    w.kill(0);
    w.stop_tampering();
    w.hang(1, STREAM);
    w.reassign(1);
    w.pass(1_000);
    w.reassign(0);
    w.boot(0);
    w.until_open();
    w.thaw(1);
    w.until_caught_up(1, Stream);
    let first = w.log(1, Stream).history[0].generation;
    assert!(
        first != 1,
        "I13: records are entered under a generation that never had them"
    );
}

fn a_former_leader_returns_with_a_surplus_addition(w: &mut World) {
    w.until_open();
    w.update(0, "a");
    w.starve(1, Counters);
    w.starve(2, Counters);
    w.update(0, "b");
    assert_eq!(w.log(0, Counters).tail(), 2);
    w.kill(0);
    w.stop_tampering();
    w.reassign(1);
    w.until_open();
    w.boot(0);
    let is_truncated = w.within(10_000, |it| it.log(0, Counters).tail() == 1);
    assert!(is_truncated, "I71: an idle log keeps its surplus");
}

crate::suite::tests! {
    promotion_by_generation_alone_is_noticed,
}
