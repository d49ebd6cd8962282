//! Tests that shards are placed on nodes and cores evenly and deterministically, and that catalog lookups are correct
//! and fast.

use std::path::Path;
use std::sync::Arc;

use felix_uring_catalog::core_of;
use felix_uring_catalog::{Catalog, NodeIdx, RouteTable, parse_catalog, rank_nodes};
use felix_uring_protocol::ids::{Namespace, NodeId, ShardId, ShardKind, StreamName, TenantId};

fn shard(shard: u32) -> ShardId {
    ShardId {
        kind: ShardKind::Stream,
        tenant: TenantId::new("t1").expect("a name"),
        namespace: Namespace::new("ns").expect("a name"),
        name: StreamName::new("orders").expect("a name"),
        shard,
    }
}

fn nodes(count: usize) -> Vec<NodeId> {
    let ids = (0..count).map(|n| NodeId::new(&format!("broker-{n}")));
    ids.collect::<Result<_, _>>().expect("names")
}

const SHARDS: u32 = 12_000;

#[test]
fn leaders_and_followers_are_spread_evenly() {
    let nodes = nodes(6);
    let mut leads = [0u32; 6];
    let mut holds = [0u32; 6];
    for n in 0..SHARDS {
        let ranked = rank_nodes(&shard(n), &nodes, 3);
        assert_eq!(ranked.len(), 3);
        leads[usize::from(ranked[0].0)] += 1;
        for node in &ranked {
            holds[usize::from(node.0)] += 1;
        }
    }
    // Each node should lead 2,000 shards, give or take four standard deviations (163).
    assert!(
        leads.iter().all(|n| (1_837..=2_163).contains(n)),
        "{leads:?}"
    );
    assert!(
        holds.iter().all(|n| (5_780..=6_220).contains(n)),
        "{holds:?}"
    );
}

#[test]
fn a_new_node_takes_its_share_and_moves_nothing_else() {
    let (before, after) = (nodes(5), nodes(6));
    let mut moved = 0;
    for n in 0..SHARDS {
        let old = rank_nodes(&shard(n), &before, 1)[0];
        let new = rank_nodes(&shard(n), &after, 1)[0];
        if old != new {
            assert_eq!(new, NodeIdx(5), "a shard moved between old nodes");
            moved += 1;
        }
    }
    // The sixth node should take 2,000 of the 12,000 shards, within four standard deviations.
    assert!((1_837..=2_163).contains(&moved), "{moved}");
}

#[test]
fn the_order_of_the_nodes_in_the_file_does_not_matter() {
    let forward = nodes(7);
    let mut backward = forward.clone();
    backward.reverse();
    for n in 0..500 {
        let names = |ids: &[NodeId]| -> Vec<String> {
            let ranked = rank_nodes(&shard(n), ids, 3);
            ranked
                .iter()
                .map(|i| ids[usize::from(i.0)].to_string())
                .collect()
        };
        assert_eq!(names(&forward), names(&backward));
    }
}

/// Brokers of different releases must place each shard on the same nodes.
#[test]
fn placement_does_not_change_between_releases() {
    let nodes = nodes(5);
    let leaders: Vec<u16> = (0..12)
        .map(|n| rank_nodes(&shard(n), &nodes, 1)[0].0)
        .collect();
    assert_eq!(leaders, GOLDEN_LEADERS);
    let cores: Vec<u16> = (0..12).map(|n| core_of(&shard(n), 4).0).collect();
    assert_eq!(cores, GOLDEN_CORES);
}

const GOLDEN_LEADERS: [u16; 12] = [0, 4, 2, 4, 0, 3, 0, 4, 2, 4, 0, 2];
const GOLDEN_CORES: [u16; 12] = [0, 0, 2, 0, 0, 2, 2, 3, 3, 3, 0, 0];

#[test]
fn cores_are_even_also_among_the_shards_of_one_node() {
    let nodes = nodes(3);
    let mut per_core = [0u32; 4];
    for n in 0..SHARDS {
        if rank_nodes(&shard(n), &nodes, 1)[0] == NodeIdx(0) {
            per_core[usize::from(core_of(&shard(n), 4).0)] += 1;
        }
    }
    // Each core should get 1,000 shards, give or take 130, which is just over four standard deviations.
    assert!(
        per_core.iter().all(|n| (870..=1_130).contains(n)),
        "{per_core:?}"
    );
    assert_eq!(core_of(&shard(0), 0), core_of(&shard(0), 1));
}

fn big_catalog(streams: u32, shards: u32) -> Arc<Catalog> {
    let mut text = String::new();
    for n in 0..3 {
        text += &format!(
            "[[node]]\nid = \"broker-{n}\"\nclient = \"127.0.0.1:{}\"\ninternal = \"127.0.0.1:{}\"\n",
            5000 + n,
            6000 + n
        );
    }
    text += "[[tenant]]\nid = \"t1\"\n[[tenant.key]]\nkid = \"k\"\nx = \"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo\"\n";
    for n in 0..streams {
        text += &format!(
            "[[stream]]\ntenant = \"t1\"\nnamespace = \"ns\"\nname = \"s{n}\"\nshards = {shards}\nreplicas = 2\n\
             [[cache]]\ntenant = \"t1\"\nnamespace = \"ns\"\nname = \"s{n}\"\n"
        );
    }
    let parsed = parse_catalog(Path::new("c.toml"), &text, &mut |_| unreachable!());
    Arc::new(parsed.expect("valid"))
}

#[test]
fn a_table_finds_everything_and_nothing_else() {
    let catalog = big_catalog(50, 8);
    let me = NodeId::new("broker-1").expect("a name");
    let table = RouteTable::build(&catalog, &me, 4);
    let route = table.stream("t1", "ns", "s7").expect("declared");
    assert_eq!(route.shards.len(), 8);
    assert_eq!(
        table
            .cache("t1", "ns", "s7")
            .expect("declared")
            .shards
            .len(),
        1
    );
    for (tenant, namespace, name) in [
        ("t1", "ns", "s50"),
        ("t1n", "s", "s7"),
        ("", "", ""),
        ("t2", "ns", "s7"),
    ] {
        assert!(table.stream(tenant, namespace, name).is_none());
    }
    assert!(table.tenant_exists("t1") && !table.tenant_exists("t2"));
    let my_index = table.me().expect("a node");
    assert_eq!(table.node(my_index).node_id, me);
    assert_eq!(table.node_by_id("broker-1"), Some(my_index));
    assert_eq!(table.shards().count(), 50 * 9);
    for entry in table.shards() {
        assert_eq!(entry.is_local, entry.leader == my_index);
        assert_eq!(
            entry.is_follower,
            !entry.is_local && entry.replicas.contains(&my_index)
        );
        let found = table
            .shard(&entry.shard_id)
            .expect("found by its full name");
        assert!(Arc::ptr_eq(&found.shard_id, &entry.shard_id));
    }
    assert!(table.shard(&shard(0)).is_none());
    let stranger = NodeId::new("broker-9").expect("a name");
    let table = RouteTable::build(&catalog, &stranger, 4);
    assert!(table.me().is_none() && !table.shards().any(|s| s.is_local || s.is_follower));
}

#[test]
fn ten_thousand_shards_are_all_in_the_table() {
    let me = NodeId::new("broker-1").expect("a name");
    let table = RouteTable::build(&big_catalog(1_250, 7), &me, 4);
    assert_eq!(table.shards().count(), 10_000);
    assert!((0..1_250).all(|n| table.stream("t1", "ns", &format!("s{n}")).is_some()));
}

#[test]
fn a_file_gives_a_shard_the_same_core_on_all_brokers_and_spreads_them_evenly() {
    for (streams, shards) in [(1, 256), (256, 1)] {
        let catalog = big_catalog(streams, shards);
        let tables = Vec::from_iter(
            catalog
                .nodes()
                .iter()
                .map(|it| RouteTable::build(&catalog, &it.node_id, 16)),
        );
        for table in &tables {
            let counts = Vec::from_iter((0..16).map(|core| table.shards_on(core).count()));
            assert!(
                counts.iter().max().unwrap() * 16 * 4 <= counts.iter().sum::<usize>() * 5,
                "{counts:?}"
            );
            assert!(
                table
                    .shards()
                    .all(|it| tables[0].shard(&it.shard_id).unwrap().core == it.core)
            );
        }
    }
}

#[test]
fn streams_at_the_end_of_a_file_move_no_shard_to_another_core() {
    let me = NodeId::new("broker-1").expect("a name");
    let [before, after] = [10, 15].map(|it| RouteTable::build(&big_catalog(it, 5), &me, 16));
    assert!(
        before
            .shards()
            .all(|it| after.shard(&it.shard_id).unwrap().core == it.core)
    );
}
