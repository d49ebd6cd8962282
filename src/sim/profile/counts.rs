//! Tests by counts that many cores and many clients cost about what a few do.

use felix_uring_engine::event_loop::EventLoop;
use felix_uring_engine::event_loop::host::Storage;

use super::{Clients, Cluster, ETCD, Input, Scene, UNREPLICATED, finish_round};

const MANY_CORES: Scene = Scene {
    cores: 16,
    shards: 256,
    connections: 192,
    in_flight: 1,
    ..ETCD
};

/// A cluster whose links have agreed on their frame kinds, and its clients.
fn warmed_up(scene: &Scene) -> (Cluster, Clients) {
    let mut cluster = Cluster::start(scene);
    let mut clients = Clients::connect(scene, &mut cluster);
    finish_round(&mut cluster, &mut clients, EventLoop::turn);
    // A link asks for those kinds only once it is busy.
    for _ in 0..scene.warm_up_rounds {
        for record in 0..64 * scene.cores {
            clients.publish_one(&mut cluster, record % scene.connections);
        }
        finish_round(&mut cluster, &mut clients, EventLoop::turn);
    }
    (cluster, clients)
}

fn commits(cluster: &Cluster) -> u64 {
    cluster.sum(|core| core.cx.storage.machine_stats().commits)
}

/// The commits of all brokers for each record, while the clients take turns to send 500,000 records a second.
fn commits_for_each_record(scene: &Scene) -> f64 {
    const STEPS: usize = 500;
    /// About the time of a commit on a fast disk, and of a packet to the next rack.
    const STEP_US: u64 = 40;
    const RECORDS_PER_STEP: usize = 20;
    let (mut cluster, mut clients) = warmed_up(scene);
    let before = commits(&cluster);
    for record in 1..=STEPS * RECORDS_PER_STEP {
        clients.publish_one(&mut cluster, record % scene.connections);
        if record % RECORDS_PER_STEP == 0 {
            cluster.step_of(STEP_US, Input::Both, EventLoop::turn);
        }
    }
    finish_round(&mut cluster, &mut clients, EventLoop::turn);
    (commits(&cluster) - before) as f64 / (STEPS * RECORDS_PER_STEP) as f64
}

fn many_cores_do_not_multiply_the_commits() {
    let unshared = commits_for_each_record(&Scene {
        shares_commits: false,
        ..MANY_CORES
    });
    let shared = commits_for_each_record(&MANY_CORES);
    assert!(unshared > 1.0, "the load is too high to tell: {unshared}");
    assert!(shared < 0.45, "{shared} commits for each record");
}

/// Publishes in every step, as only a far faster client could. Returns how many publishes each step has acknowledged.
fn acknowledgements(scene: &Scene) -> Vec<u64> {
    let (mut cluster, mut clients) = warmed_up(scene);
    let step = |_| {
        clients.publish(&mut cluster);
        cluster.step(Input::Both, EventLoop::turn);
        clients.read(&mut cluster);
        clients.acknowledged()
    };
    (0..30).map(step).collect()
}

fn only_the_writes_of_many_clients_wait_for_each_other() {
    for (connections, cores, may_wait) in [
        (1, 16, false),
        (16, 16, false),
        (64, 4, false),
        (65, 4, true),
    ] {
        let scene = Scene {
            connections,
            cores,
            shards: 64,
            ..MANY_CORES
        };
        let unshared = acknowledgements(&Scene {
            shares_commits: false,
            ..scene
        });
        assert_eq!(acknowledgements(&scene) != unshared, may_wait, "{scene:?}");
    }
}

fn commits_stop_waiting_once_the_many_clients_are_quiet() {
    let scene = Scene {
        cores: 2,
        shards: 8,
        ..MANY_CORES
    };
    let (mut cluster, mut clients) = warmed_up(&scene);
    let waiting =
        |cluster: &Cluster| cluster.sum(|core| core.cx.metrics.commit_interval_us.get().min(1));
    assert_eq!(waiting(&cluster), 6, "the owners have heard of the clients");
    for _ in 0..500 {
        clients.publish_one(&mut cluster, 0);
        clients.publish_one(&mut cluster, 1);
        cluster.step(Input::Both, EventLoop::turn);
    }
    assert_eq!(waiting(&cluster), 0);
}

fn the_clients_of_a_turn_share_runs_and_the_append_to_a_hot_shard() {
    let scene = Scene {
        shards: 1,
        connections: 100,
        in_flight: 1,
        ..UNREPLICATED
    };
    let (mut cluster, mut clients) = warmed_up(&scene);
    let counts = |cluster: &Cluster| {
        let runs = cluster.sum(|core| core.cx.metrics.forward_runs.get());
        let joined = cluster.sum(|core| core.cx.metrics.appends_shared.get());
        (runs, joined)
    };
    let (runs_before, joined_before) = counts(&cluster);
    clients.publish(&mut cluster);
    finish_round(&mut cluster, &mut clients, EventLoop::turn);
    let (runs, joined) = counts(&cluster);
    assert_eq!(
        runs - runs_before,
        2,
        "one on each stream for small requests"
    );
    assert_eq!(joined - joined_before, 99);
}

crate::suite::tests! {
    many_cores_do_not_multiply_the_commits,
    only_the_writes_of_many_clients_wait_for_each_other,
    commits_stop_waiting_once_the_many_clients_are_quiet,
    the_clients_of_a_turn_share_runs_and_the_append_to_a_hot_shard,
}
