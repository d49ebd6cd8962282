//! Tests on the simulated disk of [`crate::sim`]. They cut the power after each of a series of appends and events, or
//! damage the stored bytes.

mod against_plain;
mod closing;
mod commit_latency;
mod commit_offsets;
mod damage;
mod damaged_copies;
mod expiry;
mod faults;
mod forged;
mod histories;
mod indexes;
mod labels;
mod log_state;
mod lost_ends;
mod pacing;
mod power_cut;
mod reclaim;
mod regrouping;
mod repair;
mod reset;
mod reuse;
mod rewriting;
mod rewritten_damage;
mod saturation;
mod scattered;
mod torn_tail;
mod unreadable;
mod unwritten;
mod upkeep;
mod version1;

use crate::recovery::scan::{CoreScan, Since};
use crate::sim::device::{Pending, Sim, SimOptions, blank_segment, store_bytes, write_id};
use crate::sim::recovered::{
    FREED, Images, Recovered, UNKNOWN_EPOCH, read_all, recover, recover_since, scan_since,
    settle_step,
};
use crate::sim::{Rng, SEGMENT_BYTES, UUID, name, payload};

fn scan(images: &Images) -> CoreScan {
    scan_since(images, Since::epoch(UNKNOWN_EPOCH))
}

/// A test's numeric parameter from the environment variable `variable`, which allows longer runs by hand. Defaults to
/// `of_the_suite`.
pub(crate) fn count(variable: &str, of_the_suite: u64) -> u64 {
    let set = std::env::var(variable).ok();
    set.map_or(of_the_suite, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} is a number"))
    })
}
