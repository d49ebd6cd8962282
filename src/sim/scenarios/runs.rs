//! Runs of publishes. Broker 0 leads six streams on three cores, and a client of the one core of broker 3 writes to all of
//! them in each read.

use std::collections::BTreeSet;

use felix_uring_catalog::etcd::values::Intent;
use felix_uring_machines::stream::Label;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::internal::Payloads;

use super::script::{RunTamper, Setup};
use crate::catalog::{Acknowledge, TENANTS, node_index};
use crate::core::{CoreInput, HEALED_QUEUE_CAPACITY, NARROW_IN_FLIGHT};
use crate::disk::{LogKey, SimLog};
use crate::tenancy::Tenancy;
use crate::workload::{Subject, mint_with, token, unmarked_record};
use crate::world::World;

scenarios! {
    a_read_travels_as_one_run: Streams::quorum(),
    a_read_travels_as_one_run_to_each_own_core: Streams::quorum(),
    two_clients_share_a_run: Streams::quorum(),
    a_refused_token_touches_no_other_entry_of_a_run: Streams::quorum(),
    entries_are_tried_again_with_their_own_credentials: Streams::quorum(),
    an_owner_without_runs_gets_lone_publishes: Streams::quorum(),
    runs_meet_a_redirect: Streams::quorum(),
    runs_meet_a_refusal_and_keep_their_order: Streams::quorum(),
    a_run_loses_its_link: Streams::quorum(),
    a_run_meets_a_full_disk: Streams::quorum(),
    a_run_meets_a_full_queue_between_cores: Streams::quorum(),
    a_run_needs_permission_for_each_stream: Streams::quorum(),
    a_hung_core_holds_up_no_other_entry_of_a_run: Streams::quorum(),
    a_shard_without_a_majority_holds_up_no_other_entry_of_a_run: Streams::one_at_quorum(),
    a_run_ends_without_an_answer_to_its_entries: Streams::quorum(),
    a_run_has_a_bounded_size: Streams::quorum(),
    runs_count_against_the_requests_in_flight: Streams::limited(|tenancy| tenancy.has_wide_limits = false),
    runs_count_against_the_requests_of_the_owner: Streams::limited(|tenancy| tenancy.peer_inbound_in_flight = Some(1)),
    runs_wait_for_their_window: Streams::limited(|tenancy| tenancy.has_narrow_windows = true),
    runs_wait_for_the_window_of_their_leader: Streams { at_quorum: 0, setup: Setup::etcd(4), ..Streams::limited(|tenancy| tenancy.has_narrow_windows = true) },
    no_run_goes_to_a_silent_owner: Streams::on_etcd(),
    a_run_waits_too_long_for_its_turn: Streams { cache_tenant: 1, ..Streams::limited(|tenancy| tenancy.holds_writes = true) },
    a_run_meets_a_new_generation: Streams { cache_tenant: 1, ..Streams::on_etcd() },
    a_run_meets_followers_without_room: Streams::on_etcd(),
    runs_meet_a_sole_holder_that_was_just_promoted: Streams { at_quorum: 0, ..Streams::on_etcd() },
    runs_meet_leases_of_every_age: Streams { at_quorum: 0, ..Streams::on_etcd() },
    runs_wait_for_the_followers_of_a_stopping_leader: Streams { at_quorum: 0, ..Streams::on_etcd() },
    runs_meet_hand_overs: Streams::on_etcd(),
}

const OWNER: usize = 0;
const INGRESS: usize = 3;
const STREAMS: usize = 6;
const OWNER_CORES: usize = 3;

struct Streams {
    setup: Setup,
    /// So many of the first streams acknowledge at `quorum`.
    at_quorum: usize,
    /// The tenant of the cache. Beside a second tenant, requests wait where they would be refused.
    cache_tenant: usize,
    set_limits: fn(&mut Tenancy),
}

impl Streams {
    fn quorum() -> Self {
        Self {
            setup: Setup {
                replicas: 3,
                ..Setup::quorum(4)
            },
            at_quorum: STREAMS,
            cache_tenant: 0,
            set_limits: |_| {},
        }
    }

    fn one_at_quorum() -> Self {
        Self {
            at_quorum: 1,
            ..Self::quorum()
        }
    }

    fn limited(set_limits: fn(&mut Tenancy)) -> Self {
        Self {
            set_limits,
            ..Self::quorum()
        }
    }

    fn on_etcd() -> Self {
        Self {
            setup: Setup::etcd(4),
            ..Self::quorum()
        }
    }

    fn world(self, seed: u64, is_shown: bool) -> World {
        let mut shards = vec![(ShardKind::Stream, 0); STREAMS];
        shards.push((ShardKind::Cache, self.cache_tenant));
        let mut world = self.setup.stopped(seed, is_shown, &shards);
        for shard in &mut world.env.catalog.shards[self.at_quorum..] {
            shard.acknowledge = Acknowledge::Leader;
        }
        world.env.network.cores[OWNER] = OWNER_CORES;
        world.env.tenancy.has_wide_limits = true;
        (self.set_limits)(&mut world.env.tenancy);
        if self.setup.is_on_etcd {
            world.env.start_etcd();
            world.boot_all();
        } else {
            (0..self.setup.nodes).for_each(|node| world.boot(node));
        }
        world
    }
}

/// How the publishes have ended so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ends {
    stored: u64,
    refused: u64,
    unknown: u64,
}

impl Ends {
    const NONE: Self = Self {
        stored: 0,
        refused: 0,
        unknown: 0,
    };

    fn stored(publishes: usize) -> Self {
        Self {
            stored: publishes as u64,
            ..Self::NONE
        }
    }
}

/// How the publishes end while `script` runs.
fn ends_of(world: &mut World, script: impl FnOnce(&mut World)) -> Ends {
    let counts = |world: &World| Ends {
        stored: world.env.judge.acked_records,
        refused: world.env.judge.refused,
        unknown: world.env.judge.indeterminate,
    };
    let before = counts(world);
    script(world);
    let after = counts(world);
    Ends {
        stored: after.stored - before.stored,
        refused: after.refused - before.refused,
        unknown: after.unknown - before.unknown,
    }
}

/// Has broker `node` read two publishes for each stream at once. Lets no time pass.
fn send_read(world: &mut World, node: usize) {
    let shards = (0..STREAMS).chain(0..STREAMS);
    let mut requests = Vec::from_iter(shards.map(|shard| world.extra_requests(shard).remove(0)));
    let last = requests.pop().expect("there are streams");
    for request in requests {
        world.nodes[node][0].send_request(&mut world.env, request);
    }
    world.input(node, CoreInput::Request(last));
}

/// The publishes of [`send_read`].
const READ: usize = 2 * STREAMS;

/// How a read through the ingress has ended after `ms`.
fn read_for(world: &mut World, ms: u64) -> Ends {
    ends_of(world, |world| {
        send_read(world, INGRESS);
        world.pass(ms);
    })
}

/// Waits for the shards, and has the ingress connect and ask whether the owner reads runs.
fn warm_up(world: &mut World) {
    world.until(|world| (0..STREAMS).all(|shard| world.leads_openly(shard)));
    world.pass(200);
    assert_eq!(read_for(world, 300), Ends::stored(READ));
    assert_eq!(world.counted("publish_runs"), 0);
}

fn hang_owner(world: &mut World) {
    (0..OWNER_CORES).for_each(|core| world.hang_core(OWNER, core));
}

/// Runs `script` while the queues from the owner's first core to its others are full.
fn with_full_queues(world: &mut World, script: impl FnOnce(&mut World)) {
    let queues = || (1..OWNER_CORES).map(|core| (OWNER, 0, core));
    for queue in queues() {
        *world.env.lane_load.entry(queue).or_default() += HEALED_QUEUE_CAPACITY;
    }
    script(world);
    for queue in queues() {
        *world.env.lane_load.entry(queue).or_default() -= HEALED_QUEUE_CAPACITY;
    }
}

fn streams_on_core_of(world: &World, shard: usize) -> usize {
    let core_of = |shard| world.env.core_of(OWNER, shard);
    (0..STREAMS)
        .filter(|other| core_of(*other) == core_of(shard))
        .count()
}

fn a_read_travels_as_one_run(world: &mut World) {
    warm_up(world);
    assert_eq!(read_for(world, 100), Ends::stored(READ));
    let sent = ["publish_runs", "run_entries"].map(|what| world.counted(what));
    assert_eq!(sent, [1, STREAMS as u64]);
}

fn a_read_travels_as_one_run_to_each_own_core(world: &mut World) {
    warm_up(world);
    let ends = ends_of(world, |world| {
        send_read(world, OWNER);
        let queued = |to| world.env.lane_load.get(&(OWNER, 0, to)).copied();
        assert!(
            (1..OWNER_CORES).any(|core| queued(core) == Some(1)),
            "I40: no run goes to another core"
        );
        assert!((1..OWNER_CORES).all(|core| queued(core) <= Some(1)));
        world.pass(100);
    });
    assert_eq!(
        ends,
        Ends::stored(READ),
        "I40: an entry has not reached its core"
    );
}

/// The QUIC streams of the two publishers get the numbers 0 and 2, and so prefer the same stream of a link.
fn add_second_publisher(world: &mut World) {
    world.env.has_second_publisher = true;
    world.until(|world| (0..STREAMS).all(|shard| world.leads_openly(shard)));
    world.nodes[INGRESS][0].skip_stream(0);
}

fn two_clients_share_a_run(world: &mut World) {
    add_second_publisher(world);
    a_read_travels_as_one_run(world);
    assert_eq!(world.counted("runs_of_several_clients"), 1);
}

fn a_refused_token_touches_no_other_entry_of_a_run(world: &mut World) {
    add_second_publisher(world);
    warm_up(world);
    world.env.wiretap.runs = Some(RunTamper::ReplaceToken(token(false).into()));
    let expected = Ends {
        refused: READ as u64 / 2,
        ..Ends::stored(READ / 2)
    };
    assert_eq!(
        read_for(world, 100),
        expected,
        "I37: an entry is judged by another's token"
    );
    assert_eq!(world.counted("runs_of_several_clients"), 1);
}

/// A record's label names the subject of the token that its leader has checked.
fn entries_are_tried_again_with_their_own_credentials(world: &mut World) {
    add_second_publisher(world);
    runs_meet_a_refusal_and_keep_their_order(world);
    for shard in 0..STREAMS {
        let core = &world.nodes[OWNER][world.env.core_of(OWNER, shard)];
        let log = SimLog::Stream;
        let stamps = core.journal.stamps(LogKey { shard, log });
        let names = stamps
            .values()
            .map(|stamp| Label::of(stamp).publisher_name());
        let expected = ["sim", "two"][shard % 2].to_owned();
        assert_eq!(
            BTreeSet::from_iter(names),
            BTreeSet::from([Some(expected)]),
            "I37: a record is stored in another's name"
        );
    }
}

fn an_owner_without_runs_gets_lone_publishes(world: &mut World) {
    world.env.network.reads_runs[OWNER] = false;
    warm_up(world);
    assert_eq!(read_for(world, 100), Ends::stored(READ));
}

/// The ingress never learns that the first stream has moved.
fn runs_meet_a_redirect(world: &mut World) {
    warm_up(world);
    let version = world.env.catalog.assign(0, 1, vec![0, 1, 2]);
    for node in 0..INGRESS {
        for core in 0..world.nodes[node].len() {
            world.core_input(world.nodes[node][core].at, CoreInput::View(version));
        }
    }
    world.until(|world| world.leads_openly(0));
    let ends = ends_of(world, |world| {
        for _ in 0..5 {
            send_read(world, INGRESS);
        }
        world.pass(1_000);
    });
    assert_eq!(
        ends,
        Ends::stored(5 * READ),
        "I40: a redirect is not followed"
    );
}

/// Reads arrive while the refused entries of an earlier one wait for their retry, and must not pass them.
fn runs_meet_a_refusal_and_keep_their_order(world: &mut World) {
    warm_up(world);
    let ends = ends_of(world, |world| {
        world.env.disk_is_full[OWNER] = true;
        send_read(world, INGRESS);
        world.pass(8);
        world.env.disk_is_full[OWNER] = false;
        for _ in 0..10 {
            send_read(world, INGRESS);
            world.pass(2);
        }
        world.pass(1_000);
    });
    assert_eq!(ends, Ends::stored(11 * READ), "I39: a retry is overtaken");
}

/// The owner has the run, and stores it only after the connection is gone.
fn a_run_loses_its_link(world: &mut World) {
    warm_up(world);
    let ends = ends_of(world, |world| {
        hang_owner(world);
        send_read(world, INGRESS);
        world.pass(10);
        for conn in world.env.network.open_conns() {
            world.env.drop_connection(conn);
        }
        world.pass(600);
        world.thaw(OWNER);
        world.pass(2_000);
    });
    let unknown = READ as u64;
    assert_eq!(
        ends,
        Ends {
            unknown,
            ..Ends::NONE
        },
        "I38: a lost run has an outcome"
    );
    // The new connection has to be asked again, and knows no credential.
    for _ in 0..2 {
        assert_eq!(read_for(world, 500), Ends::stored(READ));
    }
    assert_eq!(world.counted("publish_runs"), 2);
}

fn a_run_meets_a_full_disk(world: &mut World) {
    warm_up(world);
    world.env.disk_is_full[OWNER] = true;
    let refused = READ as u64;
    assert_eq!(
        read_for(world, 1_000),
        Ends {
            refused,
            ..Ends::NONE
        }
    );
    world.env.disk_is_full[OWNER] = false;
    world.pass(2_000);
    let runs = world.counted("publish_runs");
    assert_eq!(read_for(world, 100), Ends::stored(READ));
    assert_eq!(world.counted("publish_runs"), runs + 1);
}

/// Only the entries for the core that reads are stored.
fn a_run_meets_a_full_queue_between_cores(world: &mut World) {
    warm_up(world);
    let own = (0..STREAMS).filter(|shard| world.env.core_of(OWNER, *shard) == 0);
    let stored = 2 * own.count() as u64;
    let ends = ends_of(world, |world| {
        with_full_queues(world, |world| send_read(world, OWNER));
        world.pass(100);
    });
    let refused = READ as u64 - stored;
    assert_eq!(
        ends,
        Ends {
            stored,
            refused,
            unknown: 0
        },
        "I40: a refused run has no answer"
    );
}

fn a_run_needs_permission_for_each_stream(world: &mut World) {
    warm_up(world);
    let first = &world.env.catalog.shards[0].id;
    let permission = format!("stream.publish:stream:{}", first.names().join("/"));
    let token = mint_with(TENANTS[0], "narrow", vec![permission]);
    world.env.wiretap.runs = Some(RunTamper::ReplaceToken(token));
    let expected = Ends {
        stored: 2,
        refused: READ as u64 - 2,
        unknown: 0,
    };
    assert_eq!(
        read_for(world, 100),
        expected,
        "I37: a stream is written without permission"
    );
}

/// How many publishes of a read the ingress knows to be stored after 50 ms. Its client gets acks only in order.
fn known_to_be_stored(world: &mut World) -> usize {
    let before = world.nodes[INGRESS][0].acked_forwards();
    read_for(world, 50);
    (world.nodes[INGRESS][0].acked_forwards() - before) as usize
}

fn a_hung_core_holds_up_no_other_entry_of_a_run(world: &mut World) {
    warm_up(world);
    let hung = 2 * streams_on_core_of(world, 0);
    assert!(hung < READ);
    let ends = ends_of(world, |world| {
        world.hang_core(OWNER, world.env.core_of(OWNER, 0));
        assert_eq!(
            known_to_be_stored(world),
            READ - hung,
            "I73: a core holds up others"
        );
        world.thaw(OWNER);
        world.pass(50);
    });
    assert_eq!(ends, Ends::stored(READ));
}

fn a_shard_without_a_majority_holds_up_no_other_entry_of_a_run(world: &mut World) {
    warm_up(world);
    assert!(streams_on_core_of(world, 0) > 1);
    world.kill(1);
    world.kill(2);
    let ends = ends_of(world, |world| {
        assert_eq!(
            known_to_be_stored(world),
            READ - 2,
            "I73: a shard holds up others"
        );
        world.pass(6_000);
    });
    assert_eq!(
        ends,
        Ends {
            unknown: 2,
            ..Ends::stored(READ - 2)
        }
    );
}

fn a_run_ends_without_an_answer_to_its_entries(world: &mut World) {
    warm_up(world);
    world.env.wiretap.runs = Some(RunTamper::RemoveEntries);
    let unknown = READ as u64;
    assert_eq!(
        read_for(world, 100),
        Ends {
            unknown,
            ..Ends::NONE
        },
        "I38: an entry has an outcome that nobody gave"
    );
}

/// The owner may be dead, so a publish that is sent would have an unknown outcome.
fn no_run_goes_to_a_silent_owner(world: &mut World) {
    warm_up(world);
    world.env.cut_both_ways(INGRESS, OWNER, 10_000_000);
    world.pass(1_800);
    read_for(world, 100);
    assert_eq!(
        world.counted("publish_runs"),
        0,
        "I38: a run is sent to a silent broker"
    );
}

/// Sends so many reads, each of them a run unless a limit holds it back.
fn send_reads_to_hung_owner(world: &mut World, reads: usize) {
    warm_up(world);
    hang_owner(world);
    for _ in 0..reads {
        send_read(world, INGRESS);
    }
}

fn runs_count_against_the_requests_in_flight(world: &mut World) {
    send_reads_to_hung_owner(world, 2 * NARROW_IN_FLIGHT);
    let runs = world.counted("publish_runs");
    world.thaw(OWNER);
    assert_eq!(
        runs, NARROW_IN_FLIGHT as u64,
        "I40: runs pass peer-in-flight"
    );
}

fn runs_wait_for_their_window(world: &mut World) {
    const READS: usize = 20;
    send_reads_to_hung_owner(world, READS);
    let entries = world.counted("run_entries") as usize;
    world.thaw(OWNER);
    assert!(
        entries < READS * STREAMS / 2,
        "I40: {entries} entries pass a full window"
    );
}

/// The leases age meanwhile. A write that waits behind others renews none.
fn runs_wait_for_the_window_of_their_leader(world: &mut World) {
    const READS: usize = 20;
    warm_up(world);
    let ends = ends_of(world, |world| {
        hang_owner(world);
        for _ in 0..READS {
            send_read(world, OWNER);
            world.pass(80);
        }
        world.thaw(OWNER);
        world.pass(2_000);
    });
    assert_eq!(ends, Ends::stored(READS * READ));
    assert!(
        world.counted("deferred_writes") > 0,
        "I40: runs pass a full window"
    );
}

/// With `peer-inbound-in-flight` at 1, a slow owner takes 16 requests and refuses further ones.
fn runs_count_against_the_requests_of_the_owner(world: &mut World) {
    send_reads_to_hung_owner(world, 20);
    world.pass(1_500);
    let ends = ends_of(world, |world| {
        world.thaw(OWNER);
        world.pass(1_000);
    });
    let expected = Ends {
        refused: 4 * READ as u64,
        ..Ends::stored(16 * READ)
    };
    assert_eq!(ends, expected, "I40: runs pass peer-inbound-in-flight");
}

fn a_run_has_a_bounded_size(world: &mut World) {
    warm_up(world);
    let conn = world.new_connection();
    world.subscribers.scripted.push(conn);
    world.nodes[INGRESS][0].authenticate(conn, 0, 0, Subject::Allowed);
    // Five batches of 10 KB make two runs, and the sixth is too large for any.
    for (shard, records) in [10, 10, 10, 10, 10, 40].into_iter().enumerate() {
        let id = shard as u64;
        let payloads = Payloads::from_slices(vec![unmarked_record(id, 1_000); records]);
        world.nodes[INGRESS][0].send_publish(
            &mut world.env,
            conn,
            shard,
            id,
            payloads.expect("they fit"),
        );
    }
    world.pass(100);
    let sent = ["publish_runs", "run_entries"].map(|what| world.counted(what));
    assert_eq!(sent, [2, 5], "I40: a run is too large");
}

/// The first read fills its tenant's share of the disks, which hang. The second is overdue when its turn comes.
fn a_run_waits_too_long_for_its_turn(world: &mut World) {
    send_reads_to_hung_owner(world, 1);
    let ends = ends_of(world, |world| {
        world.pass(10);
        send_read(world, OWNER);
        world.pass(4_900);
        world.thaw(OWNER);
        world.pass(1_000);
    });
    assert_eq!(ends.refused, READ as u64, "I40: an overdue run is served");
}

/// A shard gets a new generation under the same leader while a run for it waits between two cores.
fn a_run_meets_a_new_generation(world: &mut World) {
    warm_up(world);
    let shard = (0..STREAMS).find(|shard| world.env.core_of(OWNER, *shard) != 0);
    let shard = shard.expect("the streams are on several cores");
    let generation = |world: &World| world.env.catalog.current(shard).generation;
    let before = generation(world);
    let ends = ends_of(world, |world| {
        with_full_queues(world, |world| {
            send_read(world, OWNER);
            world.env.edit_state(shard, |state| state.generation.0 += 1);
            world.until(|world| generation(world) > before);
            world.pass(500);
        });
        world.pass(500);
    });
    assert_eq!(
        ends,
        Ends::stored(READ),
        "I40: a new generation fails a run"
    );
}

fn a_run_meets_followers_without_room(world: &mut World) {
    warm_up(world);
    world.env.disk_is_full[1..INGRESS].fill(true);
    read_for(world, 7_000);
    let refused = READ as u64;
    assert_eq!(
        read_for(world, 1_000),
        Ends {
            refused,
            ..Ends::NONE
        },
        "I40: a run is taken that cannot be committed"
    );
}

/// The former leader may still hold a lease, although the shard has no follower any more that could tell.
fn runs_meet_a_sole_holder_that_was_just_promoted(world: &mut World) {
    warm_up(world);
    let successor = node_index(&world.env.state(0).in_sync[0].node);
    world.kill(OWNER);
    world.env.end_registration(OWNER);
    world.until(|world| world.leader(0) == successor);
    world.env.edit_spec(0, |spec| spec.replicas = 1);
    world.env.set_goal(0, &[successor], true);
    world.until(|world| world.env.state(0).replicas.len() == 1);
    world.pass(100);
    assert_eq!(
        world.publish(successor, 1),
        0,
        "I56: a run is served within the former lease"
    );
    world.pass(3_000);
    assert_eq!(world.publish(successor, 1), 1);
}

fn runs_meet_leases_of_every_age(world: &mut World) {
    warm_up(world);
    for pause_ms in (100..2_000).step_by(150) {
        assert_eq!(read_for(world, pause_ms), Ends::stored(READ));
    }
}

fn is_drained(world: &World) -> bool {
    (0..STREAMS).all(|shard| world.leader(shard) != OWNER)
}

/// The followers are so far away that they never catch up while writes go on.
fn runs_wait_for_the_followers_of_a_stopping_leader(world: &mut World) {
    let write_for = |world: &mut World, ms: u64| {
        for _ in 0..ms / 50 {
            send_read(world, OWNER);
            world.pass(50);
        }
    };
    warm_up(world);
    world
        .env
        .edit_links_of(OWNER, |link| link.delay_us = 300_000);
    write_for(world, 3_000);
    assert!(ends_of(world, |world| write_for(world, 500)).stored > 0);
    world.env.begin_hand_over(OWNER);
    write_for(world, 300);
    let ends = ends_of(world, |world| write_for(world, 200));
    assert_eq!(ends, Ends::NONE, "I93: a stopping leader acknowledges");
    world.env.edit_links_of(OWNER, |link| link.delay_us = 0);
    world.until(is_drained);
}

fn runs_meet_hand_overs(world: &mut World) {
    warm_up(world);
    world.env.set_intent(OWNER, Intent::Draining);
    let mut reads = 0;
    let ends = ends_of(world, |world| {
        while !is_drained(world) {
            assert!(reads < 2_000, "I40: the drain does not end");
            send_read(world, INGRESS);
            reads += 1;
            world.pass(20);
        }
        world.pass(3_000);
    });
    assert_eq!(
        ends,
        Ends::stored(reads * READ),
        "I40: a hand-over fails publishes"
    );
    assert!(world.counted("publish_runs") >= reads as u64 / 2);
}
