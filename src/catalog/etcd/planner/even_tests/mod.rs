//! Leaders and cores stay even while a cluster changes.

mod model;
mod sequences;

use std::sync::Arc;

use felix_uring_protocol::ids::NodeId;

use crate::etcd::disks::Disks;
use crate::etcd::shard::Goal;
use crate::etcd::values::Intent;
use crate::{CorePins, RouteBuilder};
use model::{Model, Origin, name, node};

/// Three brokers that lead 16 shards each.
fn three_brokers(cores: u16) -> Model {
    let mut model = Model::of(3, cores);
    model.declare(&name(0), 48, 3, Origin::Created);
    assert_eq!(model.leads(), [16; 3]);
    model
}

/// Makes the broker the preferred leader of all shards, as `cluster move --leader` does.
fn give_all_to(model: &mut Model, leader: &NodeId) {
    for (id, state) in model.view.shards.clone() {
        let mut replicas = state.replicas.clone();
        replicas.sort_by_key(|node| node != leader);
        let first_leads = true;
        model.aim(
            &id,
            Goal {
                replicas,
                first_leads,
            },
        );
    }
    model.settle();
}

#[test]
fn the_leaders_of_a_broker_spread_over_the_others_and_their_cores_and_return() {
    for lose in [Model::kill, Model::drain, Model::stop, Model::hang_disk] {
        let mut model = three_brokers(4);
        lose(&mut model, &node(2));
        model.settle();
        assert_eq!(model.leads(), [24, 24, 0]);
        for broker in [node(0), node(1)] {
            assert_eq!(model.cores(&broker)[1], [6; 4]);
        }
        model.restart(&node(2));
        model.wait(4);
        assert_eq!(model.leads(), [24, 24, 0]);
        model.wait(2);
        assert_eq!(model.leads(), [16; 3]);
    }
}

#[test]
fn each_stream_stays_even_without_a_broker() {
    let mut model = Model::of(3, 1);
    for number in 0..4 {
        model.declare(&name(number), 12, 3, Origin::Created);
    }
    model.kill(&node(1));
    model.settle();
    for number in 0..4 {
        let stream = name(number);
        let states = model.view.shards_of(&stream);
        assert_eq!(
            states
                .filter(|(_, state)| state.leader.node == node(0))
                .count(),
            6
        );
    }
}

#[test]
fn a_broker_far_above_its_share_stands_in_for_nobody() {
    let mut model = Model::of(3, 1);
    model.declare(&name(0), 12, 3, Origin::Created);
    give_all_to(&mut model, &node(0));
    model.declare(&name(1), 12, 3, Origin::Created);
    assert_eq!(model.leads(), [16, 4, 4]);
    model.kill(&node(2));
    model.settle();
    assert_eq!(model.leads(), [16, 8, 0]);
}

#[test]
fn rolling_restarts_stay_even_whenever_leaders_return() {
    for (return_after_s, pause_s) in [(5, 0), (5, 6), (1800, 6), (0, 6)] {
        let mut model = three_brokers(1);
        model.set_limits(|limits| limits.set_return_after_s(return_after_s));
        for broker in [0, 1, 2, 0, 1, 2] {
            model.drain(&node(broker));
            model.settle();
            let mut expected = [24; 3];
            expected[broker] = 0;
            assert_eq!(model.leads(), expected);
            model.restart(&node(broker));
            model.wait(pause_s);
        }
        model.wait(6);
        let expected = if return_after_s == 5 {
            [16; 3]
        } else {
            [24, 24, 0]
        };
        assert_eq!(model.leads(), expected);
    }
}

#[test]
fn a_drain_moves_each_leader_once_and_a_few_at_a_time() {
    let mut model = three_brokers(1);
    model.set_limits(|limits| limits.handovers_at_once = 3);
    model.drain(&node(0));
    model.settle();
    assert_eq!(model.leads(), [0, 24, 24]);
    model.restart(&node(0));
    model.wait(6);
    assert_eq!((model.hand_overs, model.most_at_once), (32, 3));
}

#[test]
fn leaders_return_only_once_their_broker_has_caught_up() {
    let mut model = three_brokers(1);
    model.kill(&node(2));
    model.settle();
    model.lagging.insert(node(2));
    model.restart(&node(2));
    (0..10).for_each(|_| model.wait(11));
    assert_eq!(model.leads(), [24, 24, 0]);
    model.lagging.clear();
    model.wait(11);
    assert_eq!(model.leads(), [16; 3]);
}

#[test]
fn a_broker_that_keeps_failing_waits_ever_longer() {
    for fail in [Model::kill, Model::hang_disk] {
        let mut model = three_brokers(1);
        for backoff_s in [5, 20, 80, 320, 1280, 3600, 3600] {
            fail(&mut model, &node(2));
            model.settle();
            model.restart(&node(2));
            model.wait(backoff_s - 1);
            assert_eq!(model.leads(), [24, 24, 0]);
            model.wait(2);
            assert_eq!(model.leads(), [16; 3]);
        }
    }
}

#[test]
fn the_stored_default_of_older_releases_counts_as_the_default() {
    for (is_chosen, leads) in [(false, 16), (true, 0)] {
        let mut model = three_brokers(1);
        model.set_limits(|limits| limits.return_after_s = 300);
        if is_chosen {
            model.set_limits(|limits| limits.set_return_after_s(300));
        }
        model.kill(&node(2));
        model.settle();
        model.restart(&node(2));
        model.wait(290);
        assert_eq!(model.leads()[2], leads);
    }
}

#[test]
fn leaders_that_an_operator_has_placed_leave_only_while_a_broker_is_away() {
    let mut model = three_brokers(1);
    give_all_to(&mut model, &node(0));
    for (broker, leads) in [(1, [31, 0, 17]), (0, [0, 24, 24])] {
        model.kill(&node(broker));
        model.wait(60);
        assert_eq!(model.leads(), leads);
        model.restart(&node(broker));
        model.wait(60);
        assert_eq!(model.leads(), [48, 0, 0]);
    }
}

#[test]
fn an_overloaded_broker_gives_up_few_leaders_once_and_from_all_its_cores() {
    let mut model = three_brokers(4);
    give_all_to(&mut model, &node(0));
    let before = model.hand_overs;
    model.drain(&node(1));
    (0..10).for_each(|_| model.wait(60));
    assert_eq!(model.hand_overs - before, 17);
    let [_, mut led] = model.cores(&node(0));
    led.sort_unstable();
    assert_eq!(led, [7, 8, 8, 8]);
}

#[test]
fn an_overloaded_broker_keeps_its_leaders_if_the_others_lag_or_returns_are_off() {
    let obstacles: [fn(&mut Model); 2] = [
        |model| model.lagging.extend([node(2)]),
        |model| model.set_limits(|limits| limits.set_return_after_s(0)),
    ];
    for obstruct in obstacles {
        let mut model = three_brokers(1);
        give_all_to(&mut model, &node(0));
        obstruct(&mut model);
        model.drain(&node(1));
        (0..10).for_each(|_| model.wait(11));
        assert_eq!(model.leads(), [48, 0, 0]);
    }
}

#[test]
fn leaders_return_to_one_broker_while_another_is_still_away() {
    let mut model = Model::of(5, 2);
    model.declare(&name(0), 60, 5, Origin::Created);
    model.kill(&node(0));
    model.kill(&node(1));
    model.settle();
    model.restart(&node(1));
    model.wait(6);
    assert_eq!(model.leads(), [0, 15, 15, 15, 15]);
    for state in model.view.shards.values() {
        assert!([&node(0), &state.leader.node].contains(&&state.replicas[0]));
    }
}

#[test]
fn a_replacement_leads_the_shards_of_the_lost_broker() {
    let mut model = three_brokers(1);
    model.kill(&node(0));
    model.start(&node(3), 1);
    model.edit_node(&node(0), |node| node.intent = Intent::Leaving);
    model.wait(6);
    assert_eq!(model.leads(), [16; 3]);
}

#[test]
fn a_rebalance_leaves_a_broker_that_is_away_its_replicas_and_its_share() {
    for lose in [Model::kill, Model::drain, Model::hang_disk] {
        for return_after_s in [5, 0] {
            let mut model = three_brokers(1);
            model.set_limits(|limits| limits.set_return_after_s(return_after_s));
            give_all_to(&mut model, &node(1));
            lose(&mut model, &node(0));
            model.start(&node(3), 1);
            model.wait(6);
            model.rebalance();
            let leads = model.leads();
            assert!(
                leads[0] == 0 && leads.iter().all(|count| *count <= 20),
                "{leads:?}"
            );
            assert_eq!(model.cores(&node(0))[0], [48]);
            assert_eq!(model.cores(&node(3))[0], [32]);
            model.restart(&node(0));
            model.wait(6);
            let returned = if return_after_s == 0 { 0 } else { 12 };
            assert_eq!(model.leads()[0], returned);
        }
    }
}

#[test]
fn a_rebalance_does_not_count_on_a_full_disk_to_stand_in_for_a_dead_broker() {
    let mut model = Model::of(5, 2);
    model.declare(&name(0), 100, 3, Origin::Hashed);
    model.fill_disk(&node(4));
    model.wait(6);
    model.kill(&node(3));
    model.start(&node(5), 2);
    model.wait(6);
    let before = model.view.shards.clone();
    assert!(model.rebalance() > 0);
    model.wait(60);
    let has_both = |replicas: &[NodeId]| replicas.contains(&node(3)) && replicas.contains(&node(4));
    assert_eq!(model.view.uneven_stand_ins(), 0);
    for (id, state) in &model.view.shards {
        if has_both(&before[id].replicas) {
            assert_eq!(state.goal, None, "{id}");
            assert_eq!(state.replicas, before[id].replicas, "{id}");
        }
    }
}

/// Twelve shards that were created on brokers of one core, which now have twelve.
fn with_more_cores() -> Model {
    let mut model = Model::of(3, 1);
    model.declare(&name(0), 12, 3, Origin::Created);
    (0..3).for_each(|broker| model.start(&node(broker), 12));
    model
}

#[test]
fn a_rebalance_fills_new_cores_also_for_the_next_use_of_the_name() {
    let mut model = with_more_cores();
    assert!(model.cores(&node(0))[0].contains(&0));
    model.rebalance();
    assert_eq!(model.cores(&node(0))[0], [1; 12]);
    assert_eq!(model.rebalance(), 0);

    let digest = model.routes(&node(0)).catalog().digest_of_cores(12);
    model.apply(model.view.removal(&name(0), false, None, None));
    model.declare(&name(0), 12, 3, Origin::Created);
    assert_eq!(model.cores(&node(0))[0], [1; 12]);
    assert_eq!(model.routes(&node(0)).catalog().digest_of_cores(12), digest);
}

#[test]
fn a_running_broker_keeps_its_cores_and_its_next_start_knows_of_the_change() {
    let mut model = with_more_cores();
    let mut builder = RouteBuilder::default();
    let pins = CorePins::default();
    let mut routes = |model: &Model| {
        let catalog = Arc::new(model.view.catalog("etcd".into()));
        builder.build(&catalog, &node(0), 12, &pins)
    };
    let before = routes(&model);
    model.rebalance();
    let after = routes(&model);
    for route in before.shards() {
        assert_eq!(after.shard(&route.shard_id).unwrap().core, route.core);
    }
    assert!(!before.has_outdated_cores() && after.has_outdated_cores());
    let digests = [before, after].map(|routes| routes.catalog().digest_of_cores(12));
    assert_ne!(digests[0], digests[1]);
}

#[test]
fn a_full_core_concerns_the_shards_that_have_moved_to_it() {
    let mut model = with_more_cores();
    model.rebalance();
    let routes = model.routes(&node(0));
    for core in 0..12 {
        let disks = Disks {
            cores: 12,
            full_cores: [core].into(),
            ..Disks::default()
        };
        model.edit_live(&node(0), |live| live.disks = disks);
        for route in routes.shards() {
            let is_full = model.view.is_full(&node(0), &route.shard_id);
            assert_eq!(is_full, route.core.0 == core);
        }
    }
}
