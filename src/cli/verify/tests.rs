//! Comparisons of logs in which a record is a letter, and its case stands for its time.

use std::ops::Range;

use felix_uring_protocol::exit::Exit;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::wire::internal::{FetchAnswer, ReplicaLog};
use proptest::prelude::*;

use super::comparison::{Aspect, Comparison, Finding};
use super::report::{Report, ShardReport};
use crate::remote::cluster::Source;

fn node(index: usize) -> NodeId {
    NodeId::new(&format!("n{index}")).unwrap()
}

/// In `log`, `_` is trimmed, `!` is unreadable, and what follows `|` is not matched.
fn answer(log: &str, range: &Range<u64>, most: usize) -> FetchAnswer {
    let (mut answer, records) = (FetchAnswer::default(), log.replace('|', ""));
    (answer.base, answer.tail) = (log.matches('_').count() as u64, records.len() as u64);
    answer.matched = Some(log.find('|').unwrap_or(log.len()) as u64);
    let asked = records
        .bytes()
        .take(range.end as usize)
        .skip(range.start as usize)
        .take(most);
    let read: Vec<_> = asked.clone().take_while(u8::is_ascii_alphabetic).collect();
    answer.is_unreadable = asked.clone().nth(read.len()) == Some(b'!');
    answer.next = range.start + read.len() as u64;
    let mut data = vec![0; 72];
    for (at, record) in read.iter().enumerate() {
        (data[8 + at], data[40 + at]) = (
            record.to_ascii_lowercase(),
            record.is_ascii_uppercase().into(),
        );
    }
    answer.data = data.into();
    answer
}

/// Each state lasts one round, and the last for good. The first replica leads, and each reads another amount at once.
fn compare(states: &[&[&str]]) -> Comparison {
    let mut comparison = Comparison::new(false);
    for round in 0..1000 {
        let Some(range) = comparison.range() else {
            return comparison;
        };
        let logs = states[round.min(states.len() - 1)].iter().enumerate();
        let answers = logs.map(|(at, log)| (node(at), answer(log, &range, 7 - at)));
        let answers = answers.filter(|it| comparison.includes(&it.0)).collect();
        let stalled = comparison
            .on_answers(&node(0), Generation(0), answers)
            .err();
        for (node, why) in stalled
            .filter(|_| round >= states.len())
            .unwrap_or_default()
        {
            comparison.leave_out(node, why);
        }
    }
    panic!("the comparison does not end");
}

/// The exit status and the text.
fn report(logs: &[&str]) -> (Exit, String) {
    let shard = ShardReport {
        shard: Name::parse("stream/t/n/s").unwrap().shard(0),
        leader: Some(node(0)),
        logs: vec![(ReplicaLog::Stream, compare(&[logs]))],
    };
    let report = Report {
        shards: vec![shard],
        bytes: 0,
        seconds: 0.0,
    };
    (report.exit(), report.text(&Source::File("catalog".into())))
}

proptest! {
    #[test]
    fn the_first_difference_of_each_pair_is_found(changes in prop::collection::vec((0..4usize, 0..30usize, "[Abc]"), 0..6)) {
        let mut logs = vec!["a".repeat(30); 4];
        for (replica, at, record) in changes {
            logs[replica].replace_range(at..=at, &record);
        }
        let comparison = compare(&[&Vec::from_iter(logs.iter().map(String::as_str))]);
        assert_eq!(comparison.records, 30);
        for (a, b) in (0..4).flat_map(|a| (0..a).map(move |b| (a, b))) {
            let found = |up_to| comparison.findings.iter().find_map(|finding| {
                let Finding::Differs { aspect, offset, groups } = finding else { panic!("{finding:?}") };
                let is_apart = groups.iter().any(|it| it.contains(&node(a)) != it.contains(&node(b)));
                (*aspect <= up_to && is_apart).then_some(*offset as usize)
            });
            let records = || logs[a].bytes().zip(logs[b].bytes());
            assert_eq!(found(Aspect::Content), records().position(|(x, y)| !x.eq_ignore_ascii_case(&y)));
            assert_eq!(found(Aspect::Origin), records().position(|(x, y)| x != y));
        }
    }
}

#[test]
fn appends_truncations_and_trims_are_no_difference() {
    let counts = |states: &[&[&str]]| {
        let comparison = compare(states);
        assert_eq!(comparison.findings, [], "{states:?}");
        (comparison.records, comparison.trimmed)
    };
    let surplus = &["abcd", "ab|xyz"];
    assert_eq!(
        counts(&[surplus, surplus, surplus, surplus, &["abcdef", "abcde"]]),
        (4, 0)
    );
    assert_eq!(
        counts(&[&["abcd", "ab"], &["ab", "ab|cd"]]),
        (2, 0),
        "a new leader has less"
    );
    assert_eq!(counts(&[&["abcd", "abcd"], &["__cd", "abcd"]]), (2, 2));
    assert_eq!(counts(&[&["ab", "ab"], &["___d", "___d"]]), (0, 2));
    assert_eq!(counts(&[&["_bcd", "xbcd", "___d"]]), (1, 2));
}

#[test]
fn damage_is_named_although_the_broker_repairs_it_at_once() {
    let damaged = &["abcd", "ab!d"];
    let comparison = compare(&[damaged, damaged, &["abcd", "abcd"]]);
    let (node, offset) = (node(1), Some(2));
    assert_eq!(comparison.findings, [Finding::Damaged { node, offset }]);
    assert_eq!(comparison.records, 4);
}

#[test]
fn only_an_open_leader_of_the_catalogs_generation_says_where_the_log_ends() {
    for (generation, matched) in [(1, Some(0)), (0, None)] {
        let mut leader = FetchAnswer::default();
        (leader.generation, leader.matched) = (Generation(generation), matched);
        let answers = [(node(0), leader), (node(1), answer("ab", &(0..0), 0))];
        assert!(
            Comparison::new(false)
                .on_answers(&node(0), Generation(0), answers.into())
                .is_err()
        );
    }
}

#[test]
fn the_report_names_the_place_and_the_way_out() {
    for (logs, exit, says) in [
        (["abc", "abc", "abc"], Exit::Done, "shards: 1 equal"),
        (["abc", "abc", "ab"], Exit::Failed, "n2 has not caught up"),
        (
            ["abc", "abc", "ab|c"],
            Exit::Failed,
            "shards: 1 not fully compared",
        ),
        (
            ["abc", "abc", "a!c"],
            Exit::Damaged,
            "n2 cannot read offset 1",
        ),
        (
            ["a!c", "abc", "abx"],
            Exit::Damaged,
            "offset 2: n1 against n2",
        ),
        (["abc", "abx", "a"], Exit::Damaged, "Delete nothing"),
        (
            ["abc", "xbc", "__c"],
            Exit::Damaged,
            "offset 0: n0 against n1",
        ),
        (["abc", "aBc", "abc"], Exit::Damaged, "--ignore-times"),
        (["Abc", "abx", "abc"], Exit::Damaged, "Stop n1 "),
        (["axc", "abc", "abc"], Exit::Damaged, "name n1 its leader"),
        (["xbc", "axc", "abc"], Exit::Damaged, "name n2 its leader"),
        (["abc", "axc", "ayc"], Exit::Damaged, "Choose the NODE"),
    ] {
        let (found, text) = report(&logs);
        assert!(found == exit && text.contains(says), "{logs:?}: {text}");
    }
}
