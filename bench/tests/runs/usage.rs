//! Command lines that are refused before a run starts.

use crate::{bench, outcome, text};

#[test]
fn mistakes_end_before_anything_starts() {
    let wrong = bench(&["forward", "--payload-bytes", "3"]);
    assert_eq!(wrong.status.code(), Some(2), "{}", text(&wrong));
    assert!(text(&wrong).contains("at least 28"), "{}", text(&wrong));
    let line = "forward --addr 127.0.0.1:9 --ca /nonexistent --token x --stream load";
    let none = bench(&line.split_whitespace().collect::<Vec<_>>());
    assert_eq!(none.status.code(), Some(1), "{}", text(&none));
    assert!(text(&none).contains("CA file"), "{}", text(&none));
    let odd = bench(&["append", "--shards", "0"]);
    assert_eq!(odd.status.code(), Some(2), "{}", text(&odd));
}

#[test]
fn what_cannot_work_or_has_no_effect_is_said_before_the_run() {
    for (line, code, said) in [
        (
            "forward --rounds 1000 --duration 7d",
            6,
            "this run needs at least",
        ),
        ("forward --broker-program /nonexistent", 1, "/nonexistent"),
        (
            "forward --duration 0 --stream x",
            2,
            "--stream has no effect without --addr",
        ),
        (
            "cache --duration 0 --rounds 9",
            2,
            "--rounds has no effect without --beside-publishes",
        ),
        ("subscribe --addr localhost", 2, "write HOST:PORT"),
    ] {
        let (status, text) = outcome(line);
        assert!(
            status == Some(code) && text.contains(said),
            "{line}: {status:?} {text}"
        );
    }
}

#[test]
fn a_load_on_a_running_cluster_needs_the_name_of_its_stream_or_cache() {
    for command in ["forward", "sweep", "subscribe", "group", "cache"] {
        let (status, said) = outcome(&format!(
            "{command} --addr 127.0.0.1:9 --ca /nonexistent --token x --tenant t2"
        ));
        assert!(
            status == Some(2) && said.contains("/t2/default/load"),
            "{command}: {said}"
        );
    }
}
