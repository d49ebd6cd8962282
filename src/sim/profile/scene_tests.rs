//! Tests that the scenes do the work whose instructions are counted.

use super::{REPLAYED_ROUNDS, SCENES, Scene, Work, run, workers};

fn every_scene_gets_all_its_records_acknowledged() {
    for (name, scene) in SCENES {
        let small = Scene {
            shards: scene.shards.min(8),
            in_flight: if scene.work == Work::Replay {
                2
            } else {
                scene.in_flight
            },
            warm_up_rounds: 3,
            rounds: 2,
            ..scene
        };
        let of_round = match small.work {
            Work::Group { .. } => small.shards as usize * workers::POLL_RECORDS,
            Work::BatchingGroup => small.shards as usize * workers::BATCH_RECORDS,
            Work::Replay => REPLAYED_ROUNDS * small.connections * small.in_flight,
            Work::Publishes | Work::Gets | Work::Puts => small.connections * small.in_flight,
        };
        assert_eq!(run(&small), (small.rounds * of_round) as u64, "{name}");
    }
}

crate::suite::tests! {
    every_scene_gets_all_its_records_acknowledged,
}
