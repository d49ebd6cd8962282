//! Tenants that compete for cores on which work takes time: fairness (I80), revocation (I81), quotas (I82) and bounded
//! debt (I83), all in virtual time.
//!
//! Broker 0 leads every shard. The floods ask for far more than its core can do.

use felix_uring_catalog::policy::Quotas;
use felix_uring_protocol::ids::ShardKind::{self, Cache, Stream};

use super::script::Setup;
use super::traffic::{Ask, Traffic};
use crate::catalog::TENANTS;
use crate::disk::{LogKey, SimLog};
use crate::workload::Subject;
use crate::world::World;

scenarios! {
    a_quiet_tenant_is_served_beside_a_flood: Tenants::default() => |it| quiet_beside_flood(it, 0),
    a_quiet_tenant_is_served_beside_a_forwarded_flood: Tenants::default() => |it| quiet_beside_flood(it, 1),
    equal_floods_get_equal_service: Tenants::default(),
    a_quiet_tenant_costs_a_flood_little: Tenants::default(),
    a_late_subscriber_catches_up_beside_a_flood: Tenants::default(),
    a_quota_holds_its_rate: Tenants { in_bytes_per_s: Some(RATE), ..Tenants::default() },
    a_revoked_token_is_refused: Tenants::default(),
    compaction_keeps_up_beside_a_flood: Tenants { more_caches: CACHES - 1, ..Tenants::default() },
    retention_keeps_up_beside_a_flood: Tenants { age_us: AGE_US, ..Tenants::default() },
}

/// The shards of the two tenants.
const OUR_STREAM: usize = 0;
const THEIR_STREAM: usize = 1;
const THEIR_CACHE: usize = 2;
const OUR_CACHE: usize = 3;

/// A publish takes about four steps, so a core does about 5,000 a second.
const STEP_NS: u64 = 50_000;
/// The longest that a quiet tenant's request may take. The flood's backlog is 200 ms of work.
const QUIET_BOUND_US: u64 = 40_000;
const RATE: u64 = 4_000;
const CACHES: usize = 8;
const AGE_US: u64 = 200_000;

/// Three brokers that hold a `quorum` stream and a cache of each of two tenants. The options apply to the first.
#[derive(Default)]
struct Tenants {
    in_bytes_per_s: Option<u64>,
    more_caches: usize,
    /// The age limit of both streams.
    age_us: u64,
}

impl Tenants {
    fn world(self, seed: u64, is_shown: bool) -> World {
        let mut shards: Vec<(ShardKind, usize)> = vec![(Stream, 0), (Stream, 1), (Cache, 1)];
        shards.resize(OUR_CACHE + 1 + self.more_caches, (Cache, 0));
        let mut world = Setup::quorum(3).stopped(seed, is_shown, &shards);
        world.env.tenancy.step_ns = STEP_NS;
        world.env.tenancy.has_wide_limits = true;
        world.env.keep_for(self.age_us);
        let quotas = Quotas {
            in_bytes_per_s: self.in_bytes_per_s,
            ..Quotas::default()
        };
        world.env.catalog.set_quotas(TENANTS[0], quotas);
        (0..3).for_each(|node| world.boot(node));
        world
    }
}

fn begin(world: &mut World) -> Traffic<'_> {
    world.until(|it| (0..it.env.catalog.shards.len()).all(|shard| it.leads_openly(shard)));
    Traffic::new(world)
}

/// Starts the second tenant's flood of publishes, puts and gets, and returns its publishers. Their windows are small,
/// because the publishes of one read become one append, which the broker does not divide.
fn flood(traffic: &mut Traffic<'_>, node: usize) -> Vec<usize> {
    for ask in [Ask::Put, Ask::Get] {
        traffic.add(node, THEIR_CACHE, ask, 32);
    }
    Vec::from_iter((0..32).map(|_| traffic.add(node, THEIR_STREAM, Ask::Publish, 32)))
}

fn quiet_beside_flood(world: &mut World, node: usize) {
    let mut traffic = begin(world);
    let asks = [
        (OUR_STREAM, Ask::Publish),
        (OUR_CACHE, Ask::Put),
        (OUR_CACHE, Ask::Get),
    ];
    let quiet = asks.map(|(shard, ask)| traffic.add_paced(node, shard, ask, 20_000));
    traffic.run(100);
    let flood = flood(&mut traffic, node);
    traffic.run(200);
    traffic.reset();
    traffic.run(600);
    for (client, (_, ask)) in quiet.into_iter().zip(asks) {
        let it = traffic.tally(&[client]);
        traffic.note("quiet_longest_us", it.longest_us);
        let is_served = it.refused == 0 && it.served > 0 && it.longest_us <= QUIET_BOUND_US;
        assert!(is_served, "I80: a quiet tenant's {ask:?} ends as {it:?}");
    }
    let it = traffic.tally(&flood);
    assert!(it.served > 100, "I80: the flood starves: {it:?}");
}

/// One tenant uses eight connections, and the other one.
fn equal_floods_get_equal_service(world: &mut World) {
    let mut traffic = begin(world);
    let ours = [traffic.add(0, OUR_STREAM, Ask::Publish, 512)];
    let theirs = [(); 8].map(|()| traffic.add(0, THEIR_STREAM, Ask::Publish, 128));
    traffic.run(300);
    traffic.reset();
    traffic.run(1_000);
    let [ours, theirs] = [&ours[..], &theirs].map(|it| traffic.tally(it).served);
    traffic.note("answers_on_one_connection", ours);
    traffic.note("answers_on_eight_connections", theirs);
    let is_even = ours.min(theirs) * 3 >= ours.max(theirs) * 2 && ours > 0;
    assert!(is_even, "I80: equal floods get {ours} and {theirs} answers");
}

/// Capacity that a quiet tenant does not use is not left idle.
fn a_quiet_tenant_costs_a_flood_little(world: &mut World) {
    let mut traffic = begin(world);
    let flood = [traffic.add(0, THEIR_STREAM, Ask::Publish, 256)];
    let served = |traffic: &mut Traffic<'_>| {
        traffic.run(200);
        traffic.reset();
        traffic.run(800);
        traffic.tally(&flood).served
    };
    let alone = served(&mut traffic);
    traffic.add_paced(0, OUR_STREAM, Ask::Publish, 20_000);
    let beside = served(&mut traffic);
    traffic.note("answers_alone", alone);
    traffic.note("answers_beside", beside);
    assert!(
        beside * 10 >= alone * 8,
        "I80: a flood gets {alone} answers alone, and {beside} beside a quiet tenant"
    );
}

fn a_late_subscriber_catches_up_beside_a_flood(world: &mut World) {
    let mut traffic = begin(world);
    let publishers = [traffic.add(0, OUR_STREAM, Ask::Publish, 8)];
    traffic.run(1_500);
    traffic.add(0, THEIR_STREAM, Ask::Publish, 256);
    traffic.run(100);
    let subscriber = [traffic.add(0, OUR_STREAM, Ask::Subscribe, 1)];
    for waited_ms in (0..3_000).step_by(50) {
        let published = traffic.tally(&publishers).served;
        traffic.run(50);
        if traffic.tally(&subscriber).served >= published {
            return traffic.note("catch_up_ms", waited_ms + 50);
        }
    }
    let [read, all] = [subscriber, publishers].map(|it| traffic.tally(&it).served);
    panic!("I80: a late subscriber has {read} of {all} records after 3 s");
}

/// The rate is for the whole cluster, and a tenant may get ahead of it by the bytes of two seconds.
fn a_quota_holds_its_rate(world: &mut World) {
    const SECONDS: u64 = 10;
    let mut traffic = begin(world);
    let limited = [0, 1].map(|node| traffic.add(node, OUR_STREAM, Ask::Publish, 8));
    let other = [traffic.add_paced(0, THEIR_STREAM, Ask::Publish, 100_000)];
    traffic.run(4_000);
    traffic.reset();
    traffic.run(SECONDS * 1_000);
    let it = traffic.tally(&limited);
    traffic.note("bytes_under_quota", it.served_bytes);
    let allowed = RATE * (SECONDS - 2)..=RATE * (SECONDS + 2);
    assert!(
        allowed.contains(&it.served_bytes) && it.refused == 0,
        "I82: a quota of {RATE} bytes a second passes {it:?} in {SECONDS} s"
    );
    let it = traffic.tally(&other);
    assert!(
        it.longest_us <= QUIET_BOUND_US,
        "I82: another tenant waits: {it:?}"
    );
}

/// Open QUIC streams and a subscription end, and new ones are refused. Another subject of the tenant goes on.
fn a_revoked_token_is_refused(world: &mut World) {
    let mut traffic = begin(world);
    let kept = [traffic.add_paced(0, OUR_STREAM, Ask::Publish, 50_000)];
    let asks = [
        (0, OUR_STREAM, Ask::Publish),
        (1, OUR_STREAM, Ask::Publish),
        (1, OUR_CACHE, Ask::Put),
        (0, OUR_CACHE, Ask::Get),
        (0, OUR_STREAM, Ask::Subscribe),
    ];
    let open = |traffic: &mut Traffic<'_>| {
        traffic.subject = Subject::Revocable;
        asks.map(|(node, shard, ask)| traffic.add_paced(node, shard, ask, 50_000))
    };
    let early = open(&mut traffic);
    traffic.run(300);
    assert!(early.iter().all(|it| traffic.tally(&[*it]).served > 0));
    traffic.world.revoke();
    while !traffic
        .world
        .nodes
        .iter()
        .all(|it| it[0].knows_revocation())
    {
        traffic.run(10);
    }
    let late = open(&mut traffic);
    traffic.run(2_000);
    assert_eq!(
        traffic.tally(&late).served,
        0,
        "I81: a revoked token opens a QUIC stream"
    );
    for client in early.into_iter().chain(late) {
        assert!(
            traffic.tally(&[client]).refused > 0,
            "I81: client {client} is not told"
        );
    }
    traffic.reset();
    traffic.run(500);
    assert_eq!(
        traffic.tally(&early).served,
        0,
        "I81: a revoked token is still served"
    );
    let it = traffic.tally(&kept);
    assert!(
        it.served > 0 && it.refused == 0,
        "I81: another subject gets {it:?}"
    );
}

/// Runs for `ms`, and returns the most records that any replica of these logs held at a time.
fn longest_log(traffic: &mut Traffic<'_>, keys: &[LogKey], ms: u64) -> u64 {
    let mut longest = 0;
    for _ in 0..ms / 20 {
        traffic.run(20);
        for (cores, key) in traffic
            .world
            .nodes
            .iter()
            .flat_map(|it| keys.iter().map(move |key| (it, key)))
        {
            let held = cores[0].journal.on_disk(*key).map(|it| it.records.len());
            longest = longest.max(held.unwrap_or(0) as u64);
        }
    }
    longest
}

/// Each cache has four live keys and takes up to 100 puts a second.
fn compaction_keeps_up_beside_a_flood(world: &mut World) {
    let mut traffic = begin(world);
    let caches = OUR_CACHE..OUR_CACHE + CACHES;
    let keys = Vec::from_iter(caches.clone().map(|it| LogKey::new(it, SimLog::Cache)));
    let writers = Vec::from_iter(caches.map(|it| traffic.add_paced(0, it, Ask::Put, 10_000)));
    traffic.add(0, THEIR_STREAM, Ask::Publish, 256);
    let longest = longest_log(&mut traffic, &keys, 5_000);
    let puts = traffic.tally(&writers).served / CACHES as u64;
    traffic.note("puts_to_a_cache", puts);
    traffic.note("longest_cache_log", longest);
    assert!(
        longest * 2 < puts,
        "I83: a cache's log holds {longest} records after {puts} puts to four keys"
    );
}

/// Leader and followers may each be a round of housekeeping and of retention late.
fn retention_keeps_up_beside_a_flood(world: &mut World) {
    const LATE_US: u64 = 1_500_000;
    let mut traffic = begin(world);
    traffic.add_paced(0, OUR_STREAM, Ask::Publish, 10_000);
    traffic.add(0, THEIR_STREAM, Ask::Publish, 128);
    let keys = [OUR_STREAM, THEIR_STREAM].map(|it| LogKey::new(it, SimLog::Stream));
    let log = |world: &World, node: usize, key| {
        let log = world.nodes[node][0].journal.on_disk(key);
        log.map_or(0..0, |it| it.base..it.tail())
    };
    for _ in 0..2 {
        traffic.run(100);
        let tails = keys.map(|key| log(traffic.world, 0, key).end);
        traffic.run((AGE_US + LATE_US) / 1_000);
        for (node, (key, tail)) in
            (0..3).flat_map(|node| keys.into_iter().zip(tails).map(move |it| (node, it)))
        {
            let base = log(traffic.world, node, key).start;
            assert!(
                base >= tail && tail > 0,
                "I83: n{node} keeps {key:?} from {base}; {tail} is due"
            );
        }
    }
}
