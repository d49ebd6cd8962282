//! Compares the *indexes*, a cache shard's values and counters in memory, with plain maps, under random writes,
//! failures, evictions and expiries. An index is also rebuilt from every prefix of the log.

mod counters;
mod times;
mod values;

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;
use std::sync::Arc;

use crate::cache::record::ValueRecord;
use crate::cache::{Applied, CacheIndex, CounterIndex, Lookup, Overflow, StagedAdd, StagedWrite};
use bytes::Bytes;
use proptest::prelude::*;

const BASE: u64 = 7;

/// How many random operation sequences each property test tries: ten times as many with `--include-ignored`.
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
