use std::path::Path;

use super::DirectoryAnswer::{KnowsAnother, Refused, Remembered, Silent};
use super::*;
use crate::etcd::values::Id;
use crate::parse_catalog;

const KEY: &str = "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo";
const OTHER_KEY: &str = "PUAXw-hDiVqStwqnTRt-vJyYLM8uxJaMwM1V8Sr0Zgw";

/// Three nodes and a tenant. With `replicas`, also a stream of one shard that `a` leads.
fn file(generation: u64, key: &str, replicas: Option<&str>) -> Catalog {
    let mut text = format!("cluster = 'c'\ngeneration = {generation}\n");
    for node in ["a", "b", "c"] {
        text += &format!("[[node]]\nid = '{node}'\nclient = '{node}:1'\ninternal = '{node}:2'\n");
    }
    text += &format!("[[tenant]]\nid = 't'\nkey = [{{ kid = 'k', x = '{key}' }}]\n");
    if let Some(replicas) = replicas {
        let name = "tenant = 't'\nnamespace = 'n'\nname = 's'";
        text += &format!("[[stream]]\n{name}\n[[assignment]]\nkind = 'stream'\n{name}\n");
        text += &format!("leader = 'a'\nreplicas = {replicas}\n");
    }
    parse_catalog(Path::new("c.toml"), &text, &mut |_| unreachable!()).unwrap()
}

fn alone(generation: u64) -> Catalog {
    file(generation, KEY, Some("['a']"))
}

fn shard() -> ShardId {
    alone(1).sharded[0].shard_id(0)
}

fn started(identity: Option<Identity>, stored: &[ShardId], catalog: &Catalog) -> Guard {
    let stored = stored.iter().map(|shard| (shard.clone(), Generation(0)));
    let mut guard = Guard::new(
        "a",
        BTreeSet::new(),
        identity,
        stored.collect(),
        Grace::default(),
    );
    assert_eq!(guard.judge(catalog), []);
    guard.accept(catalog, MonoTime::ZERO);
    guard
}

fn restarted(guard: &Guard, stored: &[ShardId], catalog: &Catalog) -> Guard {
    let text = serde_json::to_string(&guard.identity()).unwrap();
    started(serde_json::from_str(&text).unwrap(), stored, catalog)
}

fn is_open(guard: &Guard, catalog: &Catalog) -> bool {
    guard.in_force(catalog).withheld.is_empty()
}

#[test]
fn a_new_directory_opens_once_each_peer_has_answered_or_is_silent() {
    let catalog = alone(1);
    let mut guard = started(None, &[], &catalog);
    guard.on_directory_answer(&catalog, "b", Remembered);
    assert!(!is_open(&guard, &catalog));
    guard.on_directory_answer(&catalog, "c", Silent);
    assert!(is_open(&guard, &catalog) && guard.standing() == Standing::New);
    guard.on_directory_answer(&catalog, "c", Refused);
    assert_eq!(guard.standing(), Standing::Established);
    assert_eq!(guard.untold(&catalog).len(), 1, "c may be upgraded");
}

#[test]
fn one_objection_closes_a_directory_until_an_operator_accepts_it() {
    let catalog = alone(1);
    let mut guard = started(None, &[], &catalog);
    guard.stop_awaiting_objections();
    assert!(is_open(&guard, &catalog));
    guard.on_directory_answer(&catalog, "b", KnowsAnother);
    let mut guard = restarted(&guard, &[shard()], &catalog);
    guard.on_directory_answer(&catalog, "b", Silent);
    guard.on_directory_answer(&catalog, "c", Remembered);
    assert!(!is_open(&guard, &catalog));
    assert_eq!(guard.refusals(&catalog).len(), 1);
    guard.on_override();
    assert!(is_open(&guard, &catalog) && guard.refusals(&catalog).is_empty());
    assert_eq!(guard.untold(&catalog).len(), 2);
    guard.on_directory_answer(&catalog, "b", Remembered);
    assert!(restarted(&guard, &[shard()], &catalog).is_accepted());
    guard.on_directory_answer(&catalog, "c", Remembered);
    assert!(!guard.is_accepted());
}

#[test]
fn a_directory_that_returns_after_another_was_accepted_is_closed() {
    let catalog = alone(1);
    let mut guard = started(None, &[shard()], &catalog);
    assert!(is_open(&guard, &catalog) && !guard.is_accepted());
    guard.on_directory_answer(&catalog, "b", KnowsAnother);
    assert!(!is_open(&guard, &catalog));
}

#[test]
fn more_replicas_do_not_open_a_shard_whose_records_are_in_another_directory() {
    let mut guard = started(None, &[], &alone(1));
    guard.on_directory_answer(&alone(1), "b", KnowsAnother);
    let raised = file(2, KEY, Some("['a', 'b', 'c']"));
    guard.accept(&raised, MonoTime::ZERO);
    let mut guard = restarted(&guard, &[], &raised);
    assert!(!is_open(&guard, &raised));
    guard.on_override();
    assert!(is_open(&guard, &raised));
}

#[test]
fn only_an_accepted_directory_replaces_the_remembered_one() {
    let mut peers = PeerDirectories::default();
    assert!(peers.on_announced("a", Id(1), false));
    assert!(!peers.on_announced("a", Id(2), false));
    assert!(peers.on_announced("a", Id(1), false));
    assert!(peers.on_announced("a", Id(2), true));
    assert!(!peers.on_announced("a", Id(1), false));
}

#[test]
fn a_name_that_is_declared_again_stays_closed_while_its_old_data_is_there() {
    let mut guard = started(None, &[shard()], &alone(1));
    guard.accept(&file(2, KEY, None), MonoTime::ZERO);
    let again = alone(3);
    guard.accept(&again, MonoTime::ZERO);
    assert!(!is_open(&guard, &again));
    assert!(!is_open(&restarted(&guard, &[shard()], &again), &again));
    assert!(is_open(&restarted(&guard, &[], &again), &again));
    guard.on_override();
    assert!(is_open(&restarted(&guard, &[shard()], &again), &again));
}

#[test]
fn a_broker_that_missed_the_removal_goes_by_the_keys() {
    let guard = started(None, &[shard()], &alone(1));
    for (generation, key, opens) in [(3, OTHER_KEY, false), (3, KEY, true), (2, OTHER_KEY, true)] {
        let next = file(generation, key, Some("['a']"));
        let guard = restarted(&guard, &[shard()], &next);
        assert_eq!(is_open(&guard, &next), opens, "{generation} {key}");
    }
}

#[test]
fn raised_replicas_become_quorum_when_a_majority_keeps_up() {
    let raised = file(2, KEY, Some("['a', 'b', 'c']"));
    assert_eq!(raised.sharded[0].consistency, Consistency::Quorum);
    let guard = restarted(&started(None, &[shard()], &alone(1)), &[shard()], &raised);
    let mut guard = restarted(&guard, &[shard()], &raised);
    for (generation, durable, committed, level) in [
        (1, 100, Some(100), Consistency::Leader),
        (2, 200, None, Consistency::Leader),
        (2, 300, Some(199), Consistency::Leader),
        (2, 400, Some(300), Consistency::Quorum),
        (2, 500, None, Consistency::Quorum),
    ] {
        let progress = Progress {
            generation: Generation(generation),
            durable,
            committed,
        };
        guard.on_progress(&raised, |_| Some(progress));
        assert_eq!(
            guard.in_force(&raised).sharded[0].consistency,
            level,
            "{progress:?}"
        );
    }
}
