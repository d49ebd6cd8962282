//! Tests that the short way of a run's entries admits exactly what the general way does: a cluster in which it is switched
//! off goes through the same events at the same times, and answers the same.

use std::cell::Cell;

use felix_uring_engine::event_loop::host::Limits;

use crate::world::World;
use crate::{SeedReport, run_scenario, run_world};

thread_local! {
    /// The brokers of a world start while it is being made, so the switch cannot be a part of it.
    static IS_ON: Cell<bool> = const { Cell::new(true) };
}

pub(crate) fn apply(limits: &mut Limits) {
    limits.has_short_appends &= IS_ON.get();
}

fn assert_alike(what: &str, run: impl Fn() -> SeedReport) {
    let [general, short] = [false, true].map(|is_on| {
        IS_ON.set(is_on);
        run()
    });
    assert_eq!(general.failure, None, "{what}");
    assert!(
        short == general,
        "{what}: {short:?} differs from {general:?}"
    );
}

fn the_short_way_changes_nothing_in_random_clusters() {
    for seed in 0..12 {
        for is_on_etcd in [false, true] {
            let run = || run_world(World::drawn(seed, false, is_on_etcd), seed, World::run);
            assert_alike(&format!("seed {seed}, on etcd: {is_on_etcd}"), run);
        }
    }
}

/// These reach the states in which a write has to wait or is refused.
fn the_short_way_changes_nothing_where_writes_wait() {
    for name in [
        "runs_meet_hand_overs",
        "runs_meet_a_sole_holder_that_was_just_promoted",
        "runs_wait_for_the_window_of_their_leader",
        "a_run_meets_a_new_generation",
        "a_run_meets_followers_without_room",
        "a_run_waits_too_long_for_its_turn",
        "quorum_waits_for_a_second_replica",
        "runs_meet_leases_of_every_age",
        "runs_wait_for_the_followers_of_a_stopping_leader",
    ] {
        assert_alike(name, || run_scenario(name, 0, false).expect("it is listed"));
    }
}

crate::suite::tests! {
    the_short_way_changes_nothing_in_random_clusters,
    the_short_way_changes_nothing_where_writes_wait,
}
