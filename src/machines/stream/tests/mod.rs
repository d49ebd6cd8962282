use bytes::Bytes;
use felix_uring_protocol::wire::client::Blob;
use felix_uring_protocol::wire::client::messages::{RefusedReason, StateChange};
use felix_uring_protocol::wire::internal::{Mark, Payloads, RecordRole};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use storage_uring::{ReadBatch, Stamp};

use super::*;
use crate::Failure;

mod checkpoints;
mod retention;

const HOUR_US: u64 = 3_600_000_000;

/// A shard's log, and its current leader's index of the producers and keys in that log.
struct Shard {
    /// The payload and label of each record.
    log: Vec<(Bytes, Bytes)>,
    base: u64,
    index: StreamIndex,
    limits: IndexLimits,
    is_full: bool,
    records_read: usize,
    carry: Carry,
    /// The current wall time. All records have timestamps close to 0, so this is also about their age.
    now_us: u64,
    ticks: u64,
}

fn batch(producer: u64, sequence: u64, records: u64) -> Sequenced {
    let records = (0..records).map(|place| format!("{producer}-{sequence}-{place}"));
    let batches = vec![Payloads::from_slices(records).unwrap()];
    Sequenced {
        producer,
        first_sequence: sequence,
        batches,
    }
}

impl Shard {
    fn new() -> Self {
        let limits = IndexLimits {
            first_range: 2,
            copy_bytes: 40,
            ..IndexLimits::default()
        };
        let index = StreamIndex::new(0, limits);
        Self {
            log: Vec::new(),
            base: 0,
            index,
            limits,
            is_full: false,
            records_read: 0,
            carry: Carry::default(),
            now_us: HOUR_US,
            ticks: 0,
        }
    }

    fn tail(&self) -> u64 {
        self.log.len() as u64
    }

    /// Switches to a new leader, which lacks the last `lost` records and starts with an empty index.
    fn fail_over(&mut self, lost: usize) {
        self.log.truncate(self.log.len() - lost);
        self.index = StreamIndex::new(self.tail(), self.limits);
        self.carry = Carry::default();
    }

    fn read(&self, from: u64, records: usize) -> ReadBatch {
        let mut batch = ReadBatch::empty_at(from);
        for (payload, label) in self.log.iter().skip(from as usize).take(records) {
            let (first_offset, label) = (batch.next_offset, label.clone());
            batch.stamps.push(Stamp {
                first_offset,
                time_us: 10 * (first_offset / 3),
                label,
            });
            batch.records.push(payload.clone());
            batch.next_offset += 1;
        }
        batch
    }

    fn read_on(&mut self) {
        let from = self.index.next_read(self.base).expect("something unread");
        let batch = self.read(from, 3);
        self.records_read += batch.records.len();
        self.index.on_records(&batch, self.is_full);
    }

    fn produce(&mut self, of: &Sequenced) -> Produced {
        let plan = loop {
            match self.index.plan(of, "p", self.base, self.now_us) {
                Some(plan) => break plan,
                None => self.read_on(),
            }
        };
        let (at, runs) = (self.tail(), plan.labels.runs());
        for (index, payload) in plan.payloads(of).into_iter().enumerate() {
            let (_, label) = runs.iter().rfind(|(from, _)| *from <= index).unwrap();
            self.log.push((
                Bytes::copy_from_slice(payload),
                Bytes::copy_from_slice(label),
            ));
        }
        self.index.on_appended(of, &plan, at, self.now_us);
        self.carry.on_needed(at);
        plan.outcomes(of, at).pop().unwrap()
    }

    fn publish(&mut self, records: usize) {
        self.log
            .extend(std::iter::repeat_n(("plain".into(), Bytes::new()), records));
    }

    fn commit(&mut self, changes: &[(&str, Option<&'static str>)]) -> u64 {
        let change = |(key, value): &(&str, Option<&'static str>)| match value {
            Some(value) => StateChange::Put {
                key: key.to_string(),
                value: Blob((*value).into()),
            },
            None => StateChange::Delete {
                key: key.to_string(),
            },
        };
        let record =
            CommitRecord::encode(b"event", &changes.iter().map(change).collect::<Vec<_>>());
        assert!(
            CommitRecord::is_valid(&record) && !CommitRecord::is_valid(&record[..record.len() - 1])
        );
        let mut label = Vec::new();
        Mark {
            role: RecordRole::Commit,
            publisher: None,
        }
        .put(&mut label);
        self.index.on_commit(self.tail(), &record, self.base);
        self.carry.on_needed(self.tail());
        self.log.push((record.into(), label.into()));
        self.tail() - 1
    }

    fn version(&mut self, key: &str) -> Result<Option<u64>, Failure> {
        loop {
            match self.index.state(key, self.base)? {
                Some(at) => return Ok(at.version),
                None => self.read_on(),
            }
        }
    }
}

#[test]
fn each_row_of_the_sequence_table_holds_before_and_after_a_failover() {
    use RefusedReason::*;
    let mut shard = Shard::new();
    for sequence in 0..70 {
        assert_eq!(
            shard.produce(&batch(7, sequence, 2)),
            Ok(Some(3 * sequence))
        );
        shard.publish(1);
    }
    for _ in 0..2 {
        assert_eq!(shard.produce(&batch(7, 69, 2)), Ok(Some(207)));
        assert_eq!(shard.produce(&batch(7, 6, 2)), Ok(Some(18)));
        assert_eq!(shard.produce(&batch(7, 5, 2)), Err(SequenceExpired));
        assert_eq!(
            shard.produce(&batch(7, 71, 2)),
            Err(SequenceGap { expected: 70 })
        );
        assert_eq!(shard.produce(&batch(7, 69, 3)), Err(SequenceReused));
        let other = Sequenced {
            first_sequence: 69,
            ..batch(7, 68, 2)
        };
        assert_eq!(shard.produce(&other), Err(SequenceReused));
        assert_eq!(shard.produce(&batch(8, 1, 2)), Err(UnknownProducer));
        assert_eq!(shard.tail(), 210);
        shard.fail_over(0);
    }
}

#[test]
fn however_often_a_batch_is_cut_each_of_its_records_is_stored_once() {
    let mut pieces = 0;
    for seed in 0..300 {
        let mut shard = Shard::new();
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut sent = Vec::new();
        for step in 0..30 {
            let of = batch(step % 3, step / 3, random.random_range(1..=9));
            let mut before = shard.log.len();
            let mut answer = shard.produce(&of);
            while random.random_bool(0.4) {
                shard.fail_over(random.random_range(0..shard.log.len() - before + 1));
                shard.publish(random.random_range(0..2));
                before = shard.log.len();
                answer = shard.produce(&of);
            }
            sent.push((of, answer.unwrap()));
        }
        shard.fail_over(0);
        let tail = shard.tail();
        for (of, answer) in sent.iter().rev() {
            let stored = |record| {
                (0..tail)
                    .filter(|at| shard.log[*at as usize].0 == record)
                    .collect::<Vec<_>>()
            };
            let offsets: Vec<u64> = of.batches[0].iter().flat_map(stored).collect();
            assert!(
                offsets.len() == of.batches[0].len() && offsets.is_sorted(),
                "seed {seed}"
            );
            let is_dense = offsets.windows(2).all(|it| it[0] + 1 == it[1]);
            assert_eq!(*answer, is_dense.then_some(offsets[0]), "seed {seed}");
            assert_eq!(shard.produce(of), Ok(*answer), "seed {seed}");
            pieces += usize::from(!is_dense);
        }
        assert_eq!(shard.tail(), tail);
    }
    assert!(pieces > 300, "{pieces}");
}

#[test]
fn the_batch_after_one_that_was_cut_is_a_gap() {
    let mut shard = Shard::new();
    shard.produce(&batch(1, 0, 3)).unwrap();
    shard.fail_over(1);
    assert_eq!(
        shard.produce(&batch(1, 1, 3)),
        Err(RefusedReason::SequenceGap { expected: 0 })
    );
}

#[test]
fn a_new_producer_waits_for_recent_records_only_and_a_silent_one_is_still_found() {
    let mut shard = Shard::new();
    shard.limits.recent_bytes = 200;
    shard.produce(&batch(1, 0, 1)).unwrap();
    shard.publish(1000);
    shard.fail_over(0);
    assert_eq!(shard.produce(&batch(2, 0, 1)), Ok(Some(1001)));
    assert!(shard.records_read < 50, "{}", shard.records_read);
    assert_eq!(shard.produce(&batch(1, 1, 1)), Ok(Some(1002)));
}

#[test]
fn a_first_batch_of_the_last_minutes_is_found_however_much_follows_it() {
    let mut shard = Shard::new();
    (shard.limits.recent_bytes, shard.now_us) = (200, 100_000_000);
    shard.produce(&batch(1, 0, 1)).unwrap();
    shard.publish(1000);
    shard.fail_over(0);
    assert_eq!(shard.produce(&batch(1, 0, 1)), Ok(Some(0)));
}

#[test]
fn a_forgotten_producer_is_unknown_and_never_found_as_it_once_was() {
    let mut shard = Shard::new();
    shard.produce(&batch(0, 0, 1)).unwrap();
    shard.publish(100);
    for (producer, sequence) in [(0, 1), (1, 0), (2, 0), (3, 0)] {
        shard.produce(&batch(producer, sequence, 1)).unwrap();
    }
    shard.fail_over(0);
    assert_eq!(shard.produce(&batch(0, 1, 1)), Ok(Some(101)));
    shard.index.forget_oldest_producers();
    assert_eq!(
        (shard.index.producers(), shard.version("absent")),
        (3, Ok(None))
    );
    assert_eq!(
        shard.produce(&batch(0, 1, 1)),
        Err(RefusedReason::UnknownProducer)
    );
    assert_eq!(shard.produce(&batch(3, 0, 1)), Ok(Some(104)));
}

#[test]
fn the_state_is_that_of_the_last_change() {
    let mut shard = Shard::new();
    shard.commit(&[("old", Some("1")), ("gone", Some("1")), ("late", Some("1"))]);
    shard.publish(500);
    let twice = shard.commit(&[("twice", None), ("twice", Some("2")), ("gone", None)]);
    assert_eq!(
        CommitRecord::read(&shard.log[501].0).value_of("twice"),
        Some(&b"2"[..])
    );
    assert_eq!(into_events(shard.read(500, 2)).records, ["plain", "event"]);
    shard.fail_over(0);
    assert_eq!(shard.version("twice"), Ok(Some(twice)));
    assert!(shard.records_read < 10);
    shard.commit(&[("late", None)]);
    for (key, version) in [
        ("old", Some(0)),
        ("gone", None),
        ("late", None),
        ("never", None),
    ] {
        assert_eq!(shard.version(key), Ok(version), "{key}");
    }
    shard.base = 1;
    assert_eq!(shard.version("old"), Ok(None));
}

#[test]
fn a_key_that_did_not_fit_is_refused_and_not_a_miss() {
    let mut shard = Shard::new();
    shard.commit(&[("old", Some("1"))]);
    shard.fail_over(0);
    shard.commit(&[("new", Some("1"))]);
    shard.is_full = true;
    assert_eq!(shard.version("old"), Err(Failure::IndexFull));
    assert_eq!(shard.version("new"), Ok(Some(1)));
}

#[test]
fn a_time_is_found_in_few_reads() {
    let mut shard = Shard::new();
    shard.publish(300);
    for (base, at_us) in [0, 100]
        .into_iter()
        .flat_map(|base| (0..1010).map(move |at| (base, at)))
    {
        let (mut search, mut reads) = (TimeSearch::new(at_us, base, 300), 0);
        while let Some(from) = search.next_read() {
            search.on_records(&shard.read(from, 1 + at_us as usize % 7));
            reads += 1;
        }
        assert_eq!(
            search.offset(),
            (base..300).find(|offset| 10 * (offset / 3) >= at_us)
        );
        assert!(reads <= 9);
    }
}

#[test]
fn a_follower_stores_and_ships_the_leaders_marks_and_times() {
    let mut shard = Shard::new();
    shard.publish(2);
    shard.produce(&batch(1, 0, 4)).unwrap();
    let marks = marks_of(&shard.read(0, 6));
    let labels = Labels::of_marks(&marks, 0);
    let stamp = |(index, label): (usize, &[u8])| Stamp {
        first_offset: index as u64,
        time_us: 999,
        label: Bytes::copy_from_slice(label),
    };
    let stored = ReadBatch {
        stamps: labels.runs().into_iter().map(stamp).collect(),
        ..shard.read(0, 6)
    };
    assert_eq!(marks_of(&stored), marks);
    assert!(marks.wire_bytes() <= marks_bytes(&stored));
}

#[test]
fn reused_labels_keep_nothing_of_an_earlier_batch() {
    let mut shard = Shard::new();
    for sequence in 0..12 {
        shard.produce(&batch(1, sequence, 1)).unwrap();
    }
    let (marks, mut labels) = (marks_of(&shard.read(0, 12)), Labels::default());
    for skip in 0..=12 {
        labels.set_marks(Some(&marks), skip);
        let fresh = Labels::of_marks(&marks, skip);
        assert_eq!(fresh.runs().len(), 12 - skip);
        labels.with_runs(|it| assert_eq!(it, fresh.runs()));
        assert_eq!(labels.latest_time_us(), fresh.latest_time_us());
    }
    labels.set_marks(Some(&marks), 0);
    labels.set_marks(None, 0);
    assert_eq!((labels.runs(), labels.latest_time_us()), (vec![], None));
}

#[test]
fn a_publisher_that_is_too_long_is_left_out() {
    let mut room = [0; PLAIN_LABEL_BYTES];
    assert_eq!(
        plain_label(&"p".repeat(255), &mut room).len(),
        PLAIN_LABEL_BYTES
    );
    assert_eq!(plain_label(&"p".repeat(256), &mut room), [0]);
}
