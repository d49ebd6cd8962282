//! Tests that a stream's key-value state and idempotent producers survive retention.

use std::collections::BTreeMap;

use super::*;
use crate::MonoTime;

impl Shard {
    fn view(&self, due: u64, replicated: u64) -> CarryView {
        CarryView {
            base: self.base,
            due,
            tail: self.tail(),
            readable: self.tail(),
            replicated,
            now: MonoTime::from_micros(self.ticks * 1000),
            wall_us: self.now_us,
        }
    }

    /// Advances time by 1 ms, appends the needed copy records, and trims as far as is safe, at most to offset `due`.
    /// With `refusal`, the appends fail for that reason.
    pub(super) fn tick(&mut self, due: u64, replicated: u64, refusal: Option<Obstacle>) {
        self.ticks += 1;
        self.carry.on_tick(self.view(due, replicated).now, 0);
        loop {
            let view = self.view(due, replicated);
            match self.carry.poll(&mut self.index, &view, true) {
                CarryStep::Wait => break,
                CarryStep::Scan => self.read_on(),
                CarryStep::Read(from) => {
                    let batch = self.read(from, 3);
                    self.records_read += batch.records.len();
                    self.carry
                        .on_records(&mut self.index, self.base, batch, self.is_full);
                }
                CarryStep::Append(_) if refusal.is_some() => {
                    self.carry.on_refused(&self.index, &view, refusal)
                }
                CarryStep::Append(copies) => {
                    self.carry.on_appended(&mut self.index, &view, &copies);
                    let mut label = Vec::new();
                    COPY_MARK.put(&mut label);
                    for copy in copies {
                        assert!(is_valid_commit(COPY_MARK, &copy));
                        assert!(!CommitRecord::is_valid(&copy), "older followers refuse it");
                        self.log.push((copy.into(), label.clone().into()));
                    }
                }
            }
        }
        self.base = self.base.max(due.min(self.carry.hold()));
    }

    /// Advances time by a second, then runs `tick` as if every record were replicated and due to be trimmed.
    fn expire(&mut self) {
        self.ticks += 1000;
        self.tick(self.tail(), u64::MAX, None);
    }

    fn value(&mut self, key: &str) -> Option<(u64, Vec<u8>)> {
        let version = self.version(key).unwrap()?;
        let at = self.index.state(key, self.base).unwrap()?.held_at?;
        let value = CommitRecord::read(&self.log[at as usize].0).value_of(key)?;
        Some((version, value.to_vec()))
    }
}

#[test]
fn keys_and_producers_outlive_any_mix_of_trims_and_failovers() {
    const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];
    for seed in 0..200 {
        let mut shard = Shard::new();
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let (mut state, mut sent) = (BTreeMap::new(), [Vec::new(), Vec::new()]);
        for _ in 0..60 {
            match random.random_range(0..6) {
                0 | 1 => {
                    let mut change = || {
                        let value = [None, Some("1"), Some("22")][random.random_range(0..3)];
                        (KEYS[random.random_range(0..KEYS.len())], value)
                    };
                    let changes = [change(), change(), change()];
                    let version = shard.commit(&changes);
                    for (key, value) in changes {
                        state.insert(key, value.map(|it| (version, it.as_bytes().to_vec())));
                    }
                }
                2 => {
                    let id: usize = random.random_range(0..2);
                    let of = batch(id as u64, sent[id].len() as u64, random.random_range(1..=4));
                    let mut answer = shard.produce(&of);
                    // A failover loses the batch's last record. Retention writes the producer's state to a copy record,
                    // and then the batch is resent.
                    if random.random_bool(0.3) {
                        shard.fail_over(1);
                        shard.expire();
                        answer = shard.produce(&of);
                    }
                    sent[id].push((of, answer.unwrap()));
                }
                3 => shard.fail_over(0),
                4 => shard.publish(random.random_range(0..4)),
                _ => {
                    let due = random.random_range(0..shard.tail() + 1);
                    shard.tick(due, u64::MAX, None)
                }
            }
        }
        let events_end = shard.tail();
        shard.publish(1);
        shard.expire();
        assert!(shard.base > events_end, "seed {seed}");
        shard.fail_over(0);
        for key in KEYS {
            let wanted = state.get(key).cloned().flatten();
            assert_eq!(shard.value(key), wanted, "seed {seed}, {key}");
        }
        let tail = shard.tail();
        for (of, answer) in sent.iter().flatten() {
            assert_eq!(shard.produce(of), Ok(*answer), "seed {seed}");
        }
        assert_eq!(shard.tail(), tail);
    }
}

#[test]
fn a_value_stays_until_its_copy_or_its_successor_is_replicated() {
    for is_replaced in [false, true] {
        let mut shard = Shard::new();
        shard.commit(&[("key", Some("1"))]);
        if is_replaced {
            shard.commit(&[("key", Some("2"))]);
        }
        shard.tick(1, 1, None);
        assert_eq!((shard.base, shard.tail()), (0, 2));
        shard.ticks += 30_000;
        shard.tick(1, 1, None);
        assert_eq!(shard.carry.obstacle(), Some(Obstacle::Replication));
        shard.tick(1, 2, None);
        assert_eq!((shard.base, shard.carry.obstacle()), (1, None));
    }
}

#[test]
fn an_idle_log_is_copied_once_and_a_writer_need_not_know() {
    let mut shard = Shard::new();
    shard.commit(&[("key", Some("1"))]);
    for _ in 0..3 {
        shard.expire();
        assert_eq!((shard.base, shard.tail()), (1, 2));
        let is_next = [0, 1, 2, 3].map(|it| shard.index.is_next(it, 1, 2).unwrap());
        assert_eq!(is_next, [false, true, true, false]);
        shard.fail_over(0);
        assert_eq!(shard.index.is_next(1, 1, 2), None);
    }
    shard.publish(1);
    assert_eq!(shard.index.is_next(2, 1, 3), Some(false));
    shard.expire();
    assert_eq!((shard.base, shard.value("key").unwrap().0), (3, 0));
}

#[test]
fn a_trickle_of_events_does_not_have_a_large_state_copied_all_the_time() {
    let mut shard = Shard::new();
    shard.commit(&[("key", Some("v".repeat(100 << 10).leak()))]);
    for _ in 0..250 {
        shard.publish(1);
        shard.tick(shard.tail(), u64::MAX, None);
    }
    assert_eq!(shard.tail(), 251 + 3, "once in each 100 ms");
}

#[test]
fn of_a_plain_log_without_hints_only_what_is_inherited_and_due_is_read() {
    let mut shard = Shard::new();
    shard.limits.hint_bytes = 0;
    shard.publish(300);
    shard.fail_over(0);
    shard.tick(30, 0, None);
    assert_eq!((shard.base, shard.records_read), (30, 30));
    shard.publish(300);
    shard.tick(600, 0, None);
    assert_eq!((shard.carry.hold(), shard.records_read), (u64::MAX, 300));
    let first = shard.commit(&[("key", Some("1"))]);
    assert_eq!(shard.carry.hold(), first);
}

#[test]
fn without_copies_retention_goes_as_far_as_nothing_is_lost() {
    for (why, base) in [(Obstacle::OldFollower, 5), (Obstacle::DiskFull, 6)] {
        let mut shard = Shard::new();
        shard.publish(5);
        shard.produce(&batch(1, 0, 1)).unwrap();
        shard.commit(&[("key", Some("1"))]);
        shard.tick(7, 7, Some(why));
        assert_eq!((shard.base, shard.carry.obstacle()), (base, Some(why)));
        shard.expire();
        assert_eq!((shard.base, shard.carry.obstacle()), (7, None));
        shard.fail_over(0);
        assert_eq!(shard.produce(&batch(1, 0, 1)), Ok(Some(5)));
    }
}

#[test]
fn keys_that_do_not_fit_into_memory_hold_retention() {
    let mut shard = Shard::new();
    shard.commit(&[("key", Some("1"))]);
    shard.fail_over(0);
    shard.is_full = true;
    shard.expire();
    assert_eq!(shard.base, 0);
    assert_eq!(shard.carry.obstacle(), Some(Obstacle::Memory));
}

#[test]
fn deleted_keys_that_fill_the_memory_of_a_new_leader_do_not_hold_retention() {
    let mut shard = Shard::new();
    shard.commit(&[("copied", Some("1"))]);
    shard.expire();
    shard.commit(&[
        ("deleted", Some("1")),
        ("late", Some("1")),
        ("new", Some("1")),
    ]);
    shard.commit(&[("deleted", None)]);
    shard.fail_over(0);
    shard.is_full = true;
    assert_eq!(shard.version("copied"), Err(Failure::IndexFull));
    while !shard.index.knows_all(shard.base) {
        shard.read_on();
    }
    shard.is_full = false;
    let view = shard.view(4, 4);
    let step = shard.carry.poll(&mut shard.index, &view, true);
    assert_eq!(step, CarryStep::Read(1));
    assert_eq!(shard.index.state("copied", 1), Ok(None));
    shard.commit(&[("late", None), ("new", Some("2"))]);
    shard.expire();
    assert_eq!(shard.base, 5);
    let versions = ["copied", "deleted", "late", "new"].map(|it| shard.version(it).unwrap());
    assert_eq!(versions, [Some(0), None, None, Some(4)]);
}

#[test]
fn a_producer_goes_a_day_after_its_last_batch() {
    for (hours, answer) in [(23, Ok(Some(2))), (26, Err(RefusedReason::UnknownProducer))] {
        let mut shard = Shard::new();
        shard.produce(&batch(1, 0, 1)).unwrap();
        shard.expire();
        (shard.now_us, shard.ticks) = (hours * HOUR_US, hours * 3_600_000);
        shard.expire();
        shard.fail_over(0);
        assert_eq!(shard.produce(&batch(1, 1, 1)), answer);
    }
}

#[test]
fn the_loss_of_a_copy_record_names_its_keys() {
    let mut shard = Shard::new();
    shard.commit(&[("a", Some("1"))]);
    shard.commit(&[("b", Some("2"))]);
    shard.expire();
    let copies = shard.base..shard.tail();
    let named = shard.index.describe_loss(copies.clone()).unwrap();
    assert!(named.ends_with(r#"["a", "b"]"#), "{named}");
    shard.fail_over(0);
    assert_eq!(shard.index.describe_loss(copies), None);
}
