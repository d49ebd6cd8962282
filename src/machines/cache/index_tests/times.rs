//! Tests `CacheIndex`, a cache's in-memory key map: TTLs across restarts and clock changes, and its memory use.

use super::*;

/// A stand-in for a cache shard's leader. Only `log` survives a restart.
struct Owner {
    index: CacheIndex,
    log: Vec<Bytes>,
}

impl Owner {
    fn start(log: Vec<Bytes>) -> Self {
        let mut index = CacheIndex::new(0);
        for (offset, record) in (0..).zip(&log) {
            index.replay(offset, record).unwrap();
        }
        Self { index, log }
    }

    fn write(&mut self, write: StagedWrite, now_ms: u64) -> Applied {
        self.log.push(write.record().clone());
        let offset = self.log.len() as u64 - 1;
        self.index.applied(write, offset, now_ms)
    }

    fn put(&mut self, now_ms: u64, key: &str, value: &'static [u8], ttl_ms: Option<u64>) {
        let ttl = ttl_ms.map(|ttl| NonZeroU64::new(ttl).unwrap());
        let write = self.index.stage_put(&Arc::from(key), value, ttl, now_ms);
        assert_eq!(self.write(write, now_ms), Applied::Stored);
    }

    fn get(&mut self, now_ms: u64, key: &str) -> Option<Bytes> {
        match self.index.get(key, now_ms) {
            Lookup::Miss => None,
            Lookup::Value(value) => Some(value),
            Lookup::InLog { .. } => panic!("nothing was evicted"),
        }
    }

    fn sweep(&mut self, now_ms: u64) -> usize {
        let writes = self.index.stage_expired(now_ms, usize::MAX);
        let count = writes.len();
        for write in writes {
            assert_eq!(self.write(write, now_ms), Applied::Expired);
        }
        count
    }
}

const T: u64 = 1_700_000_000_000;

/// A put's record holds the absolute expiry time, so a later leader uses that time and does not restart the TTL.
#[test]
fn a_time_to_live_is_decided_once() {
    let mut owner = Owner::start(Vec::new());
    owner.put(T, "k", b"v", Some(2_000));
    assert_eq!(owner.get(T + 1_000, "k").as_deref(), Some(&b"v"[..]));
    let mut next = Owner::start(owner.log.clone());
    assert_eq!(next.get(T + 1_500, "k").as_deref(), Some(&b"v"[..]));
    assert_eq!(next.get(T + 1_999, "k").as_deref(), Some(&b"v"[..]));
    assert_eq!(next.get(T + 2_000, "k"), None);
    assert_eq!(next.get(T + 2_500, "k"), None);
    // A new leader whose clock is 30 s ahead expires the value early, by at most 30 s.
    let mut ahead = Owner::start(owner.log.clone());
    assert_eq!(ahead.get(T + 30_000, "k"), None);
    let mut restarted = Owner::start(next.log.clone());
    assert_eq!(restarted.get(T + 3_000, "k"), None);
}

#[test]
fn an_expired_value_stays_gone_when_the_clock_steps_back() {
    let mut owner = Owner::start(Vec::new());
    owner.put(T, "k", b"v", Some(2_000));
    assert_eq!(owner.get(T + 2_500, "k"), None);
    // `sweep` appends a delete of the expired key, so even a restart with the clock set back cannot revive it.
    assert_eq!(owner.sweep(T + 2_500), 1);
    let mut restarted = Owner::start(owner.log.clone());
    assert_eq!(restarted.get(T - 3_600_000, "k"), None);
    assert_eq!(restarted.index.keys(), 0, "and its memory is free");
}

#[test]
fn extreme_times_to_live_neither_panic_nor_wrap() {
    let mut owner = Owner::start(Vec::new());
    owner.put(T, "one", b"1", Some(1));
    owner.put(T, "max", b"m", Some(u64::MAX));
    owner.put(T, "none", b"n", None);
    assert!(owner.get(T, "one").is_some());
    assert_eq!(owner.get(T + 1, "one"), None);
    let far = u64::MAX / 1_000;
    assert_eq!(owner.sweep(far), 1, "only the short one is over");
    let mut restarted = Owner::start(owner.log.clone());
    for owner in [&mut owner, &mut restarted] {
        assert_eq!(owner.get(far, "max").as_deref(), Some(&b"m"[..]));
        assert_eq!(owner.get(far, "none").as_deref(), Some(&b"n"[..]));
    }
}

#[test]
fn a_put_that_refreshes_an_expired_entry_wins_over_its_delete() {
    let mut owner = Owner::start(Vec::new());
    owner.put(T, "k", b"old", Some(10));
    let now = T + 20;
    let mut expired = owner.index.stage_expired(now, 10);
    let expire = expired.pop().unwrap();
    let key: Arc<str> = Arc::from("k");
    let refresh = owner.index.stage_put(&key, b"new", None, now);
    assert!(owner.index.stage_expired(now, 10).is_empty());
    assert_eq!(owner.write(expire, now), Applied::Expired);
    assert_eq!(owner.write(refresh, now), Applied::Stored);
    assert_eq!(owner.get(now, "k").as_deref(), Some(&b"new"[..]));
    let mut restarted = Owner::start(owner.log.clone());
    assert_eq!(restarted.get(now, "k").as_deref(), Some(&b"new"[..]));
}

/// Overwriting one key repeatedly must not grow the queues that order keys for expiry and eviction.
#[test]
fn overwriting_a_key_does_not_grow_the_index() {
    let mut index = CacheIndex::new(0);
    let hot: Arc<str> = Arc::from("hot");
    for turn in 0..20_000 {
        let write = index.stage_put(&hot, b"value", NonZeroU64::new(1_000_000_000), T + turn);
        assert_eq!(index.applied(write, turn, T + turn), Applied::Stored);
    }
    assert_eq!(index.keys(), 1);
    assert!(index.queue_places() < 400, "{}", index.queue_places());
    assert!(index.index_bytes() < 300);
    assert!(index.resident_bytes() < 200);
}
