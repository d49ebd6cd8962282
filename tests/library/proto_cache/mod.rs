//! Compares the cache and counter indexes with simple models, under random sequences of completed and failed writes,
//! evictions, expiry passes and clock changes. Every prefix of the resulting log is also replayed.

mod counters;
mod times;
mod values;

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use felix_uring::proto::cache::record::ValueRecord;
use felix_uring::proto::cache::{
    Applied, CacheIndex, CounterIndex, Lookup, Overflow, OwnerClock, StagedAdd, StagedWrite,
};
use proptest::prelude::*;

const BASE: u64 = 7;

/// How many random step sequences each property test tries: ten times as many with `--include-ignored`.
fn histories() -> u32 {
    match std::env::args().any(|arg| arg == "--include-ignored") {
        true => 10_000,
        false => 1_000,
    }
}

fn key(name: u8) -> Arc<str> {
    // Key 0 is the empty string, which is a key like any other.
    Arc::from("k".repeat(usize::from(name)))
}
