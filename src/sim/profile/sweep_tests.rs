//! Tests that housekeeping and reports visit the shards of an idle core a slice at a time.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use felix_uring_engine::event_loop::EventLoop;
use felix_uring_engine::shared::lag::merge;

use super::cluster::{Cluster, leader_of};
use super::host::ProfileHost;
use super::{FILE, Scene};

const PERIOD: Duration = Duration::from_secs(1);

/// A turn of the first leader, and the lookups in its storage.
struct SeenTurn {
    at: Instant,
    lookups: usize,
}

thread_local! {
    static TURNS: RefCell<Vec<SeenTurn>> = RefCell::default();
}

fn watched_turn(event_loop: &mut EventLoop<ProfileHost>) -> bool {
    event_loop.cx.storage.lookups.set(0);
    let is_busy = event_loop.turn();
    let cx = &event_loop.cx;
    if cx.me == cx.routes.catalog().nodes()[leader_of(0)].node_id {
        let turn = SeenTurn {
            at: cx.now,
            lookups: cx.storage.lookups.get(),
        };
        TURNS.with_borrow_mut(|turns| turns.push(turn));
    }
    is_busy
}

/// Each of two brokers leads half of the shards, and follows the others.
fn idle_cluster(shards: u32) -> Cluster {
    let mut cluster = Cluster::start(&Scene { shards, ..FILE });
    cluster.pass(2 * PERIOD + PERIOD / 10, EventLoop::turn);
    cluster
}

/// Five periods include the work that only every fifth sweep does.
fn turns_of_five_periods(shards: u32) -> Vec<SeenTurn> {
    idle_cluster(shards).pass(5 * PERIOD, watched_turn);
    TURNS.take()
}

fn the_work_of_a_turn_does_not_grow_with_the_shards() {
    let most = |turns: &[SeenTurn]| turns.iter().map(|turn| turn.lookups).max().unwrap();
    let few = turns_of_five_periods(128);
    let many = turns_of_five_periods(1024);
    assert!(
        most(&many) <= most(&few),
        "{} lookups, against {}",
        most(&many),
        most(&few)
    );

    // Only a turn that visits a slice makes more lookups than half of its shards.
    let slices = |turns: &[SeenTurn]| {
        Vec::from_iter(
            turns
                .iter()
                .filter(|turn| turn.lookups > 64)
                .map(|turn| turn.at),
        )
    };
    assert_eq!(slices(&few).len(), 5);
    let slices = slices(&many);
    assert_eq!(slices.len(), 5 * 8);
    assert!(
        slices
            .windows(2)
            .all(|pair| pair[1] - pair[0] >= Duration::from_millis(12))
    );
    assert!(slices.windows(9).all(|run| run[8] - run[0] == PERIOD));
}

fn a_core_wakes_only_for_the_slices_before_the_last() {
    let turns = |shards| turns_of_five_periods(shards).len();
    let of_two_shards = turns(2);
    assert_eq!(turns(128), of_two_shards);
    assert_eq!(turns(130), of_two_shards + 5);
}

fn a_report_of_several_slices_counts_every_shard_once() {
    let mut cluster = idle_cluster(300);
    let cx = &cluster.event_loop(leader_of(0)).cx;
    assert!(cx.state.lag().ask(1, cx.now).is_none());
    cluster.pass(PERIOD, EventLoop::turn);

    let cx = &cluster.event_loop(leader_of(0)).cx;
    let status = serde_json::json!(cx.state.status());
    let core = &status["cores"][0];
    assert_eq!(core["shard_count"], 300);
    assert_eq!(core["replication"]["shards_led"], 150);
    assert_eq!(core["replication"]["shards_open"], 150);
    assert_eq!(status["followers"].as_array().unwrap().len(), 256);
    let lag = cx
        .state
        .lag()
        .ask(1, cx.now)
        .expect("answered within a period");
    assert_eq!(lag[0].ends.len(), 150);
    assert_eq!(merge("", &lag)["totals"]["followers"], 300);
}

crate::suite::tests! {
    the_work_of_a_turn_does_not_grow_with_the_shards,
    a_core_wakes_only_for_the_slices_before_the_last,
    a_report_of_several_slices_counts_every_shard_once,
}
