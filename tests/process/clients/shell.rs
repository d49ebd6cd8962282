//! `publish`, `consume` and `group seek` fail where they cannot give the right result.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::{Value, json};

use crate::etcd::harness;
use crate::manage::Operator;
use crate::support::brokers::Brokers;
use crate::support::command::{Ran, felix, run};
use crate::support::{PATIENCE, eventually};

/// One broker with the streams `one`, `two`, `four` and `six`, which have so many shards.
fn start(flags: &[&str]) -> Brokers {
    Brokers::start_with(1, |spec| {
        let widths = [("one", 1), ("two", 2), ("four", 4), ("six", 6)];
        spec.streams = Vec::from(widths.map(|(name, shards)| ShardedSpec::new(name, shards)));
        spec.extra_args
            .extend(flags.iter().map(ToString::to_string));
    })
}

/// The command of `line`, in which `@name` is a stream.
fn command(brokers: &Brokers, line: &str) -> Command {
    let line = line.replace('@', "stream/t1/default/");
    let actions = ["stream.publish:*", "stream.subscribe:*", "stream.manage:*"];
    let token = brokers.token_of(|request| request.perms = actions.map(String::from).into());
    let mut command = felix(&Vec::from_iter(line.split(' ')));
    command
        .env(
            "FELIX_BROKERS",
            brokers.cluster.node(0).client_addr().to_string(),
        )
        .env("FELIX_CA_FILE", brokers.cluster.ca())
        .env("FELIX_SERVER_NAME", "localhost")
        .env("FELIX_AUTH_TOKEN", token);
    command
}

fn shell(brokers: &Brokers, line: &str, input: impl AsRef<[u8]>) -> Ran {
    let path = brokers.cluster.dir().join("input");
    std::fs::write(&path, input).unwrap();
    run(
        command(brokers, line).stdin(File::open(path).unwrap()),
        PATIENCE,
    )
}

#[track_caller]
pub(crate) fn succeeds(brokers: &Brokers, line: &str, input: impl AsRef<[u8]>) -> String {
    let ran = shell(brokers, line, input);
    assert_eq!(ran.code(), 0, "{line}: {ran:?}");
    ran.stdout
}

#[track_caller]
fn fails(brokers: &Brokers, line: &str, input: impl AsRef<[u8]>, says: &[&str]) {
    let ran = shell(brokers, line, input);
    let has_said = says.iter().all(|part| ran.stderr.contains(part));
    assert!(ran.code() == 1 && has_said, "{line}: {ran:?}");
}

fn records(brokers: &Brokers, stream: &str) -> Vec<Value> {
    let printed = succeeds(brokers, &format!("consume @{stream} --json"), "");
    printed.lines().map(|line| line.parse().unwrap()).collect()
}

fn json_lines(lines: impl IntoIterator<Item = Value>) -> String {
    lines.into_iter().map(|line| format!("{line}\n")).collect()
}

/// The number of different pairs of a shard and the text before a record's comma.
fn places_of_keys(records: &[Value]) -> usize {
    let place = |record: &Value| {
        let payload = record["payload"].as_str().unwrap();
        let key = payload.trim_start_matches('\u{feff}').split(',').next();
        (record["shard"].as_u64(), key.map(str::to_owned))
    };
    std::collections::BTreeSet::from_iter(records.iter().map(place)).len()
}

fn keyed_lines(keys: usize) -> String {
    (0..keys).map(|key| format!("{key},job\n")).collect()
}

#[test]
fn a_replay_from_a_trimmed_position_fails_and_says_where_the_shard_begins() {
    let brokers = start(&[]);
    let place = |payload| json!({"shard": 1, "payload": payload});
    for payload in ["a", "b", "c"] {
        succeeds(
            &brokers,
            "publish @two --from-json",
            json_lines([place(payload)]),
        );
    }
    let stored = records(&brokers, "two");
    let time = |offset: usize| stored[offset]["time"].as_str().unwrap();
    assert_eq!(
        succeeds(&brokers, "consume @two --from 24h", ""),
        "a\nb\nc\n"
    );
    succeeds(&brokers, "trim @two --shard 1 --before 1 --yes", "");

    for position in ["24h", time(0), "0", "0 --shard 1"] {
        let says = ["a trim has deleted", "shard 1 of", "begins at offset 1"];
        fails(
            &brokers,
            &format!("consume @two --from {position}"),
            "",
            &says,
        );
        fails(
            &brokers,
            &format!("group seek @two g --yes --to {position}"),
            "",
            &says,
        );
    }
    let groups = succeeds(&brokers, "group list @two --json", "");
    assert_eq!(groups.trim(), r#"{"groups":[]}"#, "no shard has moved");
    for position in ["earliest", time(1), "1 --shard 1"] {
        let replayed = succeeds(&brokers, &format!("consume @two --from {position}"), "");
        assert_eq!(replayed, "b\nc\n");
        succeeds(
            &brokers,
            &format!("group seek @two g --yes --to {position}"),
            "",
        );
    }
}

#[test]
fn a_shard_that_retention_has_emptied_can_be_read_from_a_later_time() {
    let mut brokers = start(&["--retention-age-s=2", "--retention-grace-s=0"]);
    succeeds(&brokers, "publish @one", "old\n");
    eventually("retention deletes the record", || {
        records(&brokers, "one").is_empty()
    });
    let says = ["retention or a trim has deleted", "every record since"];
    fails(&brokers, "consume @one --from 1h", "", &says);
    assert_eq!(succeeds(&brokers, "consume @one --from 1s", ""), "");
    brokers.kill_and_restart(0);
    fails(&brokers, "consume @one --from 1h", "", &says);
    assert_eq!(succeeds(&brokers, "consume @one --from 0s", ""), "");
}

#[test_host::needs(etcd)]
#[test]
fn a_stream_that_is_created_again_has_lost_nothing_but_refuses_an_old_offset() {
    let brokers = harness::start(1, |_| {});
    let operator = Operator::of(&brokers);
    operator.change("create stream/t1/default/again");
    succeeds(&brokers, "publish @again", "old\nold\n");
    operator.change("remove stream/t1/default/again --now");
    operator.change("create stream/t1/default/again");
    succeeds(&brokers, "publish @again", "new\n");
    for position in ["24h", "0"] {
        let ran = shell(&brokers, &format!("consume @again --from {position}"), "");
        assert_eq!(ran.text(), "new\n");
    }
    fails(&brokers, "consume @again --from 2", "", &["created again"]);
}

#[test]
fn a_reader_that_a_trim_overtakes_fails() {
    let brokers = start(&[]);
    // More than the pipe and the connection hold.
    let line = "x".repeat(1 << 20) + "\n";
    succeeds(&brokers, "publish @one", line.repeat(64));
    let mut reader = command(&brokers, "consume @one");
    let reader = reader.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut reader = reader.spawn().unwrap();
    let mut printed = BufReader::new(reader.stdout.take().unwrap());
    printed.read_line(&mut String::new()).unwrap();
    succeeds(&brokers, "trim @one --all --yes", "");
    printed.read_to_end(&mut Vec::new()).unwrap();
    let ended = reader.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1), "{said}");
    assert!(said.contains("has deleted the offsets"), "{said}");
}

#[test]
fn a_copy_keeps_each_key_in_one_shard_or_publishes_nothing() {
    const KEYS: usize = 40;
    let brokers = start(&[]);
    succeeds(
        &brokers,
        "publish @four --key-delimiter ,",
        keyed_lines(KEYS),
    );
    let dump = records(&brokers, "four");
    let says = ["line 1", "4 shards", "split keys", "`key`"];
    fails(
        &brokers,
        "publish @six --from-json",
        json_lines(dump.clone()),
        &says,
    );
    let beyond = json_lines([json!({"shard": 7, "payload": ""})]);
    fails(
        &brokers,
        "publish @six --from-json",
        beyond,
        &["split keys"],
    );
    assert!(records(&brokers, "six").is_empty());

    let with_key = |mut record: Value| {
        record["key"] = record["payload"].as_str().unwrap().split(',').next().into();
        record
    };
    let keyed = json_lines(dump.iter().cloned().map(with_key));
    for (stream, lines) in [("six", keyed), ("two", json_lines(dump))] {
        succeeds(&brokers, &format!("publish @{stream} --from-json"), lines);
        succeeds(
            &brokers,
            &format!("publish @{stream} --key-delimiter ,"),
            keyed_lines(KEYS),
        );
        assert_eq!(places_of_keys(&records(&brokers, stream)), KEYS, "{stream}");
    }
}

#[test]
fn publishing_stops_at_a_line_without_its_key_delimiter() {
    let brokers = start(&[]);
    let publish = "publish @two --key-delimiter ,";
    let says = ["line 2 lacks the key delimiter", "nothing from line 2 on"];
    fails(&brokers, publish, "ann,1\nann;2\nann,3\n", &says);
    fails(&brokers, publish, "bob,1\nbob", &says);
    fails(&brokers, publish, b"\xff\xfea\0,\0\n\0", &["UTF-16"]);
    fails(&brokers, publish, "cy,1\rcy,2\r", &["no newline"]);
    let copied = json_lines([json!({"payload": "ann"})]);
    fails(
        &brokers,
        &format!("{publish} --from-json"),
        copied,
        &["line 1 lacks"],
    );
    succeeds(&brokers, publish, "\ndee,1\n \r\n\n");
    let stored = succeeds(&brokers, "consume @two", "");
    let mut stored = Vec::from_iter(stored.lines());
    stored.sort_unstable();
    assert_eq!(stored, ["ann,1", "bob,1", "dee,1"]);

    succeeds(&brokers, "publish @one --key-delimiter ,", "ann;1\nbob,2\n");
    assert_eq!(succeeds(&brokers, "consume @one", ""), "ann;1\nbob,2\n");
}

#[test]
fn the_plan_of_a_discard_refuses_a_passed_or_unwritten_offset() {
    let brokers = start(&[]);
    succeeds(&brokers, "publish @one", "a\nb\n");
    succeeds(&brokers, "group seek @one g --to 1 --yes", "");
    for (offset, cause) in [
        (0, "has finished"),
        (2, "ends at 2"),
        (u64::MAX, "ends at 2"),
    ] {
        let plan = format!("group discard @one g --offset {offset} --dry-run");
        fails(&brokers, &plan, "", &[cause]);
    }
}

#[test]
#[cfg(debug_assertions)]
fn a_worker_ends_only_when_its_dead_letters_are_listed() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.streams = vec![ShardedSpec::new("one", 1)];
        spec.extra_args.push("--group-max-attempts=1".into());
        let slow_disk = "[[rules]]\nop = 'flush'\nnth = 1\ncount = 1000\neffect.delay_ms = 400";
        spec.env
            .push(("FELIX_STORAGE_FAULTS".into(), slow_disk.into()));
    });
    succeeds(&brokers, "publish @one", "poison\n");
    let worker = "consume @one --group g --exec false";
    fails(&brokers, worker, "", &["failed for 1 of"]);
    let listed = succeeds(&brokers, "group dead-letters @one g", "");
    assert!(listed.contains("poison"), "{listed}");
}

#[test]
fn a_byte_order_mark_is_no_part_of_a_key() {
    const KEYS: usize = 8;
    let brokers = start(&[]);
    let files = (0..KEYS).map(|key| format!("\u{feff}{key},first\n{key},second\n"));
    succeeds(
        &brokers,
        "publish @six --key-delimiter ,",
        String::from_iter(files),
    );
    let line = |key| json!({"key": format!("\u{feff}{key}"), "payload": format!("{key},third")});
    succeeds(
        &brokers,
        "publish @six --from-json",
        json_lines((0..KEYS).map(line)),
    );
    assert_eq!(places_of_keys(&records(&brokers, "six")), KEYS);
}

#[test]
fn a_tombstone_of_rpk_is_imported_and_a_damaged_record_is_refused() {
    let brokers = start(&[]);
    let publish = "publish @one --from-json";
    let tombstone =
        json!({"topic": "a", "key": "ann", "timestamp": 1, "partition": 0, "offset": 7});
    let binary = json!({"key_base64": "/w==", "partition": 3, "payload_base64": "b2s="});
    succeeds(&brokers, publish, json_lines([tombstone.clone(), binary]));
    for (field, value, says) in [
        ("value", json!("\0\u{fffd}"), "%v{base64}"),
        ("key", json!("\u{fffd}"), "%k{base64}"),
        ("value_size", json!(3), "--meta-only"),
    ] {
        let mut line = tombstone.clone();
        line[field] = value;
        fails(&brokers, publish, json_lines([line]), &["line 1", says]);
    }
    assert_eq!(succeeds(&brokers, "consume @one", ""), "\nok\n");
}
