use std::path::Path;
use std::sync::Arc;

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::NodeId;
use felix_uring_protocol::limits::MAX_RETENTION_AGE_S;
use felix_uring_protocol::time::MonoTime;
use serde_json::{Value, json};

use super::*;
use crate::etcd::import::{self, Declarations};
use crate::etcd::key::Key;
use crate::etcd::store::{Change, Entry};
use crate::etcd::values::{Spec, decode, encode};
use crate::etcd::{export, view::View};
use crate::guard::{Grace, Guard, Identity, Limits, Stored as StoredLogs};
use crate::{CorePins, RouteBuilder, describe_changes, parse_catalog};

const ALL: &str = "retention_age = '1h'\nkeep_for = ['billing', 'audit']\nmax_backlog_bytes = '1MiB'\n\
    group_order = 'shard'\ngroup_retry_delays = ['0s', '1.5s', '12h']\ngroup_max_attempts = 7\n\
    group-visibility-timeout = '2m'";
const GRACE: Duration = Duration::from_secs(300);

fn parse_whole(text: &str) -> Result<Catalog, String> {
    let parsed = parse_catalog(Path::new("c.toml"), text, &mut |_| unreachable!());
    parsed.map_err(|errors| errors.to_string())
}

/// The keys belong to the stream `jobs`, which follows another stream and a cache of its own name.
fn parse(keys: &str) -> Result<Catalog, String> {
    let table =
        |kind, name| format!("[[{kind}]]\ntenant = 't'\nnamespace = 'n'\nname = '{name}'\n");
    parse_whole(&format!(
        "node = [{{ id = 'a', client = 'a:1', internal = 'a:2' }}]\n[[tenant]]\nid = 't'\n\
         key = [{{ kid = 'k', x = '11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo' }}]\n{}{}{}{keys}",
        table("cache", "jobs"),
        table("stream", "other"),
        table("stream", "jobs"),
    ))
}

fn name(text: &str) -> Name {
    Name::parse(text).unwrap()
}

fn jobs() -> ShardId {
    name("stream/t/n/jobs").shard(0)
}

fn apply(view: &mut View, change: Change) {
    let Change::Put { key, value, .. } = change else {
        panic!("{change:?}");
    };
    view.revision += 1;
    view.apply(&Entry {
        key,
        value: Some(value),
        revision: view.revision,
    });
}

fn imported(keys: &str) -> View {
    let mut view = View::default();
    for step in import::steps(&parse(keys).unwrap()) {
        for change in step.changes {
            apply(&mut view, change);
        }
    }
    view
}

fn spec(view: &View) -> Spec {
    Spec::clone(&view.specs[&Name::of(&jobs())])
}

fn guard(identity: Option<Identity>) -> Guard {
    let grace = Grace::new(GRACE, Limits::default());
    Guard::new("a", BTreeSet::new(), identity, StoredLogs::new(), grace)
}

fn kept(guard: &Guard, catalog: &Catalog) -> Vec<String> {
    let in_force = guard.in_force(catalog);
    Vec::from_iter(queue_of(&in_force, &jobs()).keep_for.iter().cloned())
}

#[test]
fn the_settings_belong_to_one_stream_and_survive_an_import_an_export_and_a_dump() {
    let expected = QueueSettings {
        keep_for: ["audit".to_owned(), "billing".to_owned()].into(),
        max_backlog_bytes: Some(1 << 20),
        order: GroupOrder::Shard,
        retry_delays: [0, 1500, 43_200_000].map(Duration::from_millis).into(),
        max_attempts: Some(7),
        visibility_timeout: Some(Duration::from_secs(120)),
    };
    let view = imported(ALL);
    let exported = parse_whole(&export::to_toml(&view).unwrap()).unwrap();
    for catalog in [parse(ALL).unwrap(), view.catalog("etcd".into()), exported] {
        assert_eq!(*queue_of(&catalog, &jobs()), expected);
        for other in ["cache/t/n/jobs", "stream/t/n/other"] {
            assert!(queue_of(&catalog, &name(other).shard(0)).is_default());
        }
    }
    let dump = export::declarations_to_toml(&view).unwrap();
    let dumped = Declarations::parse(Path::new("dump"), &dump).unwrap();
    assert_eq!(dumped.specs[&Name::of(&jobs())], spec(&view));
}

#[test]
fn a_bad_value_is_named_with_its_key_and_range() {
    let many = |item: fn(usize) -> String| json!(Vec::from_iter((0..33).map(item)));
    let groups = format!("keep_for = {}", many(|number| format!("g{number}")));
    let delays = format!("group_retry_delays = {}", many(|_| "1s".into()));
    let long_name = format!("keep_for = ['{}']", "x".repeat(513));
    for (line, range) in [
        (&*groups, "at most 32"),
        (&long_name, "1 to 512 bytes"),
        ("keep_for = ['']", "1 to 512 bytes"),
        ("keep_for = 'a'", "a list"),
        ("max_backlog_bytes = 5", "without keep_for"),
        ("max_backlog_bytes = 'much'", "from 0 to"),
        ("group_order = 'key'", "none or shard"),
        (&delays, "at most 32"),
        ("group_retry_delays = ['2']", "0s to 12h"),
        ("group_retry_delays = ['1s', '13h']", "0s to 12h"),
        ("group_retry_delays = ['1us']", "0s to 12h"),
        ("group_max_attempts = 0", "1 to 1000000"),
        ("group_visibility_timeout = '99ms'", "100ms to 12h"),
        ("group_visibility_timeout = '30000'", "100ms to 12h"),
    ] {
        let error = parse(line).unwrap_err();
        let key = line.split(' ').next().unwrap();
        assert!(error.contains(key) && error.contains(range), "{error}");
    }
    let cache = "[[cache]]\ntenant = 't'\nnamespace = 'n'\nname = 'c'\nkeep_for = ['a']";
    assert!(parse(cache).unwrap_err().contains("unknown key"));
}

#[test]
fn a_value_in_etcd_that_is_out_of_range_is_damage() {
    let text = encode(&spec(&imported(ALL))).replace("43200000", "43200001");
    let error = decode::<Spec>(&text).unwrap_err();
    assert!(error.contains("group_retry_delays"), "{error}");
}

#[test]
fn the_retention_that_0_7_stores_beside_the_largest_limits_is_read() {
    let spec = spec(&imported(ALL));
    let mut stored: Value = serde_json::from_str(&encode(&spec)).unwrap();
    assert_eq!(stored["retention_age_s"], 3600);
    stored["retention_bytes"] = MAX_RETENTION_BYTES.into();
    stored["retention_age_s"] = MAX_RETENTION_AGE_S.into();
    stored["queue_retention"] = json!({ "bytes": null, "age_s": 3600 });
    assert_eq!(decode(&stored.to_string()), Ok(spec.clone()));

    // An older `cluster set --retention-bytes 0` has changed that field and preserved the others.
    stored["retention_bytes"] = 0.into();
    let changed = Spec {
        retention_bytes: Some(0),
        ..spec
    };
    assert_eq!(decode(&stored.to_string()), Ok(changed));
}

#[test]
fn a_removed_group_stays_in_force_for_a_whole_grace_period() {
    let [both, one] =
        ["keep_for = ['a', 'b']", "keep_for = ['a']"].map(|keys| parse(keys).unwrap());
    let at = |seconds| MonoTime::ZERO + Duration::from_secs(seconds);
    let mut first = guard(None);
    first.accept(&one, at(0));
    first.accept(&both, at(0));
    first.accept(&one, at(0));
    // Naming the group again ends the period.
    first.accept(&both, at(200));
    first.accept(&one, at(250));
    assert!(first.on_time(at(549)).is_empty());
    assert_eq!(kept(&first, &one), ["a", "b"]);

    let saved = serde_json::to_string(first.identity().unwrap()).unwrap();
    let mut restarted = guard(serde_json::from_str(&saved).ok());
    restarted.accept(&one, at(0));
    // Another catalog does not prolong it.
    restarted.accept(&one, at(299));
    assert_eq!(kept(&restarted, &one), ["a", "b"]);
    assert_eq!(restarted.on_time(at(300)), ["stream t/n/jobs"]);
    assert_eq!(kept(&restarted, &one), ["a"]);
}

#[test]
fn the_routes_of_a_stream_change_when_its_grace_period_ends() {
    let mut view = imported("keep_for = ['a']");
    let mut guard = guard(None);
    guard.accept(&view.catalog("etcd".into()), MonoTime::ZERO);
    let mut plain = spec(&view);
    plain.queue = QueueSettings::default();
    let key = Key::Spec(Name::of(&jobs()));
    apply(&mut view, Change::put(&key, &plain, None));
    let catalog = view.catalog("etcd".into());
    guard.accept(&catalog, MonoTime::ZERO);

    let (mut builder, pins) = (RouteBuilder::default(), CorePins::default());
    let me = NodeId::new("a").unwrap();
    let before = builder.build(&Arc::new(guard.in_force(&catalog)), &me, 1, &pins);
    guard.on_time(MonoTime::ZERO + GRACE);
    let after = builder.build(&Arc::new(guard.in_force(&catalog)), &me, 1, &pins);
    assert!(!after.is_unchanged(&before, &jobs()));
    assert!(after.is_unchanged(&before, &name("stream/t/n/other").shard(0)));
}

#[test]
fn a_reload_names_each_changed_key() {
    let old = parse("keep_for = ['a']\ngroup_order = 'shard'").unwrap();
    let new = parse("keep_for = ['a', 'b']\ngroup_retry_delays = ['500ms', '60s']").unwrap();
    assert_eq!(
        describe_changes(&old, &new),
        [
            "stream t/n/jobs: keep_for is now \"a\",\"b\"",
            "stream t/n/jobs: group_order is no longer set",
            "stream t/n/jobs: group_retry_delays is now 500ms,1m",
        ]
    );
}
