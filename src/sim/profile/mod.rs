//! Fault-free runs in which `bench/instructions.py` counts what a record costs the event loop.
//!
//! Three brokers run with the limits of a real broker, and without checkers. Clients of broker 0 publish keyed single
//! records to a stream whose shards the other two lead, at `quorum` unless it has one replica. The records travel in
//! *rounds*: all of a round take one [`Step`] before any takes the next, so the instructions of a turn belong to one
//! step whatever the compiler inlines.
//! The scenes of [`workers`] count a consumer group or a replay instead, and those of [`caches`] gets and puts.

mod caches;
mod clients;
mod cluster;
mod counts;
mod disk;
mod host;
mod members;
mod reservation_tests;
mod scene_tests;
mod sweep_tests;
mod workers;

use std::hint::black_box;

use felix_uring_engine::event_loop::EventLoop;

use crate::suite::Test;
use clients::Clients;
use cluster::Cluster;
use host::ProfileHost;

pub(crate) const TESTS: &[&[Test]] = &[
    counts::TESTS,
    reservation_tests::TESTS,
    scene_tests::TESTS,
    sweep_tests::TESTS,
    workers::tests::TESTS,
];

/// The most steps that the brokers may take to open their shards, or to end a round.
const MAX_STEPS: usize = 100_000;
/// A replay reads so many rounds of publishes, which makes its subscribe requests a small part.
const REPLAYED_ROUNDS: usize = 200;

#[derive(Debug, Clone, Copy)]
struct Scene {
    is_on_etcd: bool,
    cores: usize,
    shards: u32,
    /// One, or as many as there are brokers.
    replicas: usize,
    /// Client connections, each with its own token, and the publishes that each sends in a round.
    connections: usize,
    in_flight: usize,
    /// Rounds that are not counted: links negotiate shared frames in them, followers join, and buffers grow.
    warm_up_rounds: usize,
    rounds: usize,
    has_subscribers: bool,
    /// Whether `commit-interval-us` has its default, or is 0.
    shares_commits: bool,
    publishes_status: bool,
    work: Work,
}

/// What is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Work {
    Publishes,
    /// A consumer group that is so many records behind in each shard, and acknowledges them one by one.
    Group {
        backlog: usize,
    },
    /// A group that takes large polls, and acknowledges each in one request.
    BatchingGroup,
    /// Subscribers read what is stored.
    Replay,
    Gets,
    Puts,
}

const FILE: Scene = Scene {
    is_on_etcd: false,
    cores: 1,
    shards: 512,
    replicas: 3,
    connections: 8,
    in_flight: 64,
    warm_up_rounds: 3,
    rounds: 8,
    has_subscribers: false,
    shares_commits: true,
    publishes_status: true,
    work: Work::Publishes,
};

const ETCD: Scene = Scene {
    is_on_etcd: true,
    ..FILE
};

const GROUP: Scene = Scene {
    shards: 32,
    rounds: 4,
    work: Work::Group { backlog: 0 },
    ..ETCD
};

const UNREPLICATED: Scene = Scene {
    shards: 256,
    replicas: 1,
    ..FILE
};

const SCENES: [(&str, Scene); 14] = [
    ("file", FILE),
    ("etcd", ETCD),
    ("file-4-cores", Scene { cores: 4, ..FILE }),
    ("etcd-4-cores", Scene { cores: 4, ..ETCD }),
    (
        "one-record",
        Scene {
            connections: 1,
            in_flight: 1,
            // Three seconds, in which nearly every shard gets its first record.
            warm_up_rounds: 4096,
            rounds: 1024,
            ..ETCD
        },
    ),
    (
        "subscribers",
        Scene {
            has_subscribers: true,
            ..ETCD
        },
    ),
    ("single", UNREPLICATED),
    (
        "single-read",
        Scene {
            has_subscribers: true,
            ..UNREPLICATED
        },
    ),
    ("group", GROUP),
    (
        "group-backlog",
        Scene {
            // Over 1 MiB a shard, and yet all in memory.
            work: Work::Group { backlog: 11_000 },
            ..GROUP
        },
    ),
    (
        "job",
        Scene {
            work: Work::BatchingGroup,
            shards: 4,
            ..GROUP
        },
    ),
    (
        "replay",
        Scene {
            work: Work::Replay,
            rounds: 1,
            ..UNREPLICATED
        },
    ),
    (
        "get",
        Scene {
            work: Work::Gets,
            shards: 1,
            ..UNREPLICATED
        },
    ),
    (
        "put",
        Scene {
            work: Work::Puts,
            shards: 1,
            ..UNREPLICATED
        },
    ),
];

/// Gives the event loop a turn, and returns whether it has work left.
type Turn = fn(&mut EventLoop<ProfileHost>) -> bool;

/// Defines functions whose inclusive cost a profiler reports by their names.
macro_rules! counted_turns {
    ($($name:ident),*) => {$(
        #[inline(never)]
        fn $name(event_loop: &mut EventLoop<ProfileHost>) -> bool {
            let is_busy = event_loop.turn();
            // Without this the compiler would merge the functions, or jump to `turn` instead of calling it.
            black_box(stringify!($name));
            is_busy
        }
    )*};
}

counted_turns!(
    step_ingress_forwards,
    step_leader_appends,
    step_leader_ships,
    step_followers_append,
    step_followers_answer,
    step_leader_commits,
    step_ingress_acknowledges,
    step_other,
    step_group_polls,
    step_group_acks,
    step_serves
);

/// What arrives at the brokers at the start of a step.
#[derive(Clone, Copy)]
enum Input {
    Frames,
    SyncedWrites,
    Both,
}

struct Step(Input, Turn);

/// The path of a forwarded publish.
const STEPS: [Step; 7] = [
    Step(Input::Frames, step_ingress_forwards),
    Step(Input::Frames, step_leader_appends),
    Step(Input::SyncedWrites, step_leader_ships),
    Step(Input::Frames, step_followers_append),
    Step(Input::SyncedWrites, step_followers_answer),
    Step(Input::Frames, step_leader_commits),
    Step(Input::Frames, step_ingress_acknowledges),
];

/// The path of a forwarded publish to a shard with one replica.
const UNREPLICATED_STEPS: [Step; 4] = [
    Step(Input::Frames, step_ingress_forwards),
    Step(Input::Frames, step_leader_appends),
    Step(Input::SyncedWrites, step_leader_commits),
    Step(Input::Frames, step_ingress_acknowledges),
];

/// The names that [`run_profile`] takes.
pub fn profile_names() -> impl Iterator<Item = &'static str> {
    SCENES.iter().map(|(name, _)| *name)
}

/// Runs a scene, and returns the number of records in its counted rounds. `None` if there is no such scene.
///
/// # Panics
/// If a request is refused, or a record is not acknowledged or delivered.
pub fn run_profile(name: &str) -> Option<u64> {
    let (_, scene) = SCENES.iter().find(|(known, _)| *known == name)?;
    // Reports are no part of what a record costs, but tests count their work.
    Some(run(&Scene {
        publishes_status: false,
        ..*scene
    }))
}

fn run(scene: &Scene) -> u64 {
    match scene.work {
        Work::Publishes => publish(scene),
        Work::Group { backlog } => workers::run(scene, backlog),
        Work::BatchingGroup => workers::run_batching(scene),
        Work::Replay => replay(scene),
        Work::Gets | Work::Puts => caches::run(scene),
    }
}

/// The records are in memory, so the count leaves out the disk's part.
fn replay(scene: &Scene) -> u64 {
    let mut cluster = Cluster::start(scene);
    let mut clients = Clients::connect(scene, &mut cluster);
    for _ in 0..scene.rounds * REPLAYED_ROUNDS {
        finish_round(&mut cluster, &mut clients, EventLoop::turn);
        clients.publish(&mut cluster);
    }
    finish_round(&mut cluster, &mut clients, EventLoop::turn);
    clients.subscribe(&mut cluster);
    finish_round(&mut cluster, &mut clients, step_serves);
    clients.acknowledged()
}

fn publish(scene: &Scene) -> u64 {
    let mut cluster = Cluster::start(scene);
    let mut clients = Clients::connect(scene, &mut cluster);
    finish_round(&mut cluster, &mut clients, EventLoop::turn);
    for _ in 0..scene.warm_up_rounds {
        clients.publish(&mut cluster);
        finish_round(&mut cluster, &mut clients, EventLoop::turn);
    }
    let warm_records = clients.acknowledged();
    let steps: &[Step] = if scene.replicas == 1 {
        &UNREPLICATED_STEPS
    } else {
        &STEPS
    };
    for _ in 0..scene.rounds {
        clients.publish(&mut cluster);
        for &Step(input, turn) in steps {
            cluster.step(input, turn);
        }
        finish_round(&mut cluster, &mut clients, step_other);
    }
    clients.acknowledged() - warm_records
}

/// Runs until the clients have all their answers, and no frame or write is in flight.
fn finish_round(cluster: &mut Cluster, clients: &mut Clients, turn: Turn) {
    for _ in 0..MAX_STEPS {
        clients.read(cluster);
        if clients.are_served() && cluster.is_quiet() {
            return;
        }
        cluster.step(Input::Both, turn);
    }
    panic!("a round does not end: {clients:?}");
}
