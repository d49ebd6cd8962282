use bytes::{BufMut, Bytes};
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::client::Blob;
use felix_uring_protocol::wire::client::messages::StateChange;
use felix_uring_protocol::wire::internal::{Mark, ReplicaLog};

use super::*;
use crate::MonoTime;
use crate::cache::record::ValueRecord;
use crate::group::cursor::Cursor;
use crate::group::entry::{DeadEntry, dead_key, position_value};
use crate::group::progress::Progress;
use crate::stream::{COPY_MARK, CommitRecord, Label};

/// Each record's time is its index.
fn block(mark: Mark, records: &[impl AsRef<[u8]>]) -> Block {
    Block::of_records((0..).zip(records).map(|(time_us, it)| {
        (
            it,
            Label {
                mark,
                time_us,
                is_replicated: true,
            },
        )
    }))
    .unwrap()
}

#[test]
fn any_change_to_a_data_file_is_noticed() {
    let (mut writer, mut bytes) = (FileWriter::new(7, 0), Vec::new());
    for record in [vec![0; 500], (0..=255).collect()] {
        writer
            .push(block(Mark::default(), &[record]), &mut bytes)
            .unwrap();
    }
    let name = writer.finish().unwrap();
    let is_whole = |mut bytes: &[u8]| {
        FileReader::open(name, &mut bytes)
            .and_then(FileReader::check)
            .is_ok()
    };
    assert!(is_whole(&bytes) && !is_whole(&[&bytes[..], &[0]].concat()));
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1 << (at % 8);
        assert!(!is_whole(&changed) && !is_whole(&bytes[..at]), "byte {at}");
    }
}

#[test]
fn a_manifest_of_a_later_version_is_not_called_damaged() {
    let later = format!("felix-uring backup 2 {:08x}\n{{}}", crc32fast::hash(b"2{}"));
    assert!(matches!(
        Manifest::decode(later.as_bytes()),
        Err(FormatError::Version(2))
    ));
}

#[test]
fn group_state_applies_only_to_records_that_the_restored_stream_has() {
    // Generation 4 replaced the records from offset 10 on, and the restore ends at 20.
    let stream = SavedLog {
        history: vec![(3, 0), (4, 10)],
        ..SavedLog::default()
    };
    let rebased = |log, records: &[Bytes]| {
        let rebased = rebase_groups(
            &block(Mark::default(), records),
            log,
            &stream,
            20,
            Generation(1),
        );
        rebased.unwrap().payloads.iter_bytes().collect::<Vec<_>>()
    };
    let put = |key: &str, value: &[u8]| {
        ValueRecord::Put {
            key,
            expires_at_ms: 0,
            value,
        }
        .encode()
    };
    let position = |(offset, generation)| put("g", &position_value(offset, Generation(generation)));
    assert_eq!(
        rebased(
            ReplicaLog::GroupCursors,
            &[(5, 3), (15, 3), (15, 4), (25, 4)].map(position)
        ),
        [(5, 1), (10, 1), (15, 1), (20, 1)].map(position)
    );
    let letter = |(offset, generation)| {
        put(
            &dead_key("g", offset),
            &DeadEntry::Dead.value(Generation(generation)),
        )
    };
    let deleted = ValueRecord::Delete {
        key: &dead_key("g", 20),
    }
    .encode();
    assert_eq!(
        rebased(
            ReplicaLog::GroupDeadLetters,
            &[(5, 3), (15, 3), (20, 4)].map(letter)
        ),
        [letter((5, 1)), letter((15, 0)), deleted]
    );
}

#[test]
fn a_time_limit_keeps_later_copies_of_trimmed_values_only() {
    let copy = |events_end, values: &[(&str, u64)]| {
        let put = |(key, _): &(&str, u64)| StateChange::Put {
            key: (*key).into(),
            value: Blob("v".into()),
        };
        let mut record = CommitRecord::encode(&[], &Vec::from_iter(values.iter().map(put)));
        record.put_u8(2);
        [events_end, 0]
            .into_iter()
            .chain(values.iter().map(|it| it.1))
            .for_each(|it| record.put_u64_le(it));
        record
    };
    let mut limit = TimeLimit::new(2, 10);
    let events = block(Mark::default(), &["a", "b", "late"]);
    assert_eq!(limit.apply(10, &events).unwrap().count(), 2);
    assert!(
        limit.apply(13, &events).is_none(),
        "a clock that was set back does not undo the cut"
    );
    let copies = [
        copy(16, &[("trimmed", 4), ("late", 12)]),
        copy(16, &[("late", 12)]),
    ];
    let kept = limit.apply(16, &block(COPY_MARK, &copies)).unwrap();
    assert_eq!(
        Vec::from_iter(&kept.payloads),
        [&copy(12, &[("trimmed", 4)])]
    );
}

#[test]
fn renumbering_moves_the_progress_and_the_dead_letters_of_groups() {
    let put = |key: &str, value: &[u8]| {
        ValueRecord::Put {
            key,
            expires_at_ms: 0,
            value,
        }
        .encode()
    };
    let logs_at = |first: u64| {
        let mut progress = Progress::default();
        progress.failures.insert(first + 3, 2);
        progress.finished.insert(first + 5..first + 9);
        progress.discards.insert(first + 2, 1);
        let mut update = Cursor::at(first + 3, Generation(1));
        update.progress = progress.clone();
        update.is_update = true;
        let key = &dead_key("g", first + 1);
        [
            (ReplicaLog::GroupCursors, put("g", &update.encode())),
            (
                ReplicaLog::GroupCursors,
                put("g", &progress.encode(first + 3, Generation(1))),
            ),
            (
                ReplicaLog::GroupDeadLetters,
                put(key, &DeadEntry::Dead.value(Generation(1))),
            ),
            (
                ReplicaLog::GroupDeadLetters,
                ValueRecord::Delete { key }.encode(),
            ),
        ]
    };
    for ((log, saved), (_, moved)) in logs_at(0).into_iter().zip(logs_at(1000)) {
        let renumbered = renumber(block(Mark::default(), &[saved]), log, 0, 1000).unwrap();
        assert_eq!(Vec::from_iter(&renumbered.payloads), [&moved]);
    }
}

#[test]
fn renumbering_moves_the_producers_and_the_checkpoint_of_a_copy() {
    let copy_at = |first: u64| {
        let mut record = CommitRecord::encode(&[], &[]);
        record.put_u8(2);
        record.extend([first + 9, first + 4].map(u64::to_le_bytes).concat());
        for (producer, sequence) in [(7, 1), (u64::MAX, 0)] {
            record.extend(
                [producer, sequence, first + 6, 0]
                    .map(u64::to_le_bytes)
                    .concat(),
            );
            record.put_u8(1);
            record.put_u64_le(first + 5);
            record.put_bytes(0, 13);
        }
        block(COPY_MARK, &[record])
    };
    let renumbered = renumber(copy_at(0), ReplicaLog::Stream, 9, 1000).unwrap();
    assert_eq!(renumbered.bytes(), copy_at(1000).bytes());
}

#[test]
fn the_slowest_backup_pins_a_log_until_it_ends_or_falls_silent() {
    let (mut pins, at) = (Pins::default(), |seconds: u64| {
        MonoTime::from_micros(seconds * 1_000_000)
    });
    for (log, backup, from, seconds) in [
        ('a', 1, 10, 0),
        ('a', 2, 50, 0),
        ('b', 1, 5, 20),
        ('a', 2, 60, 20),
    ] {
        pins.set(log, backup, from, at(seconds));
    }
    assert_eq!(pins.lowest('a'), 10);
    pins.expire(at(31));
    assert_eq!(pins.lowest('a'), 60);
    pins.set('a', 2, UNPINNED, at(32));
    assert_eq!((pins.lowest('a'), pins.logs()), (UNPINNED, vec!['b']));
}
