//! The offsets at which a shard can begin. A reader tells by them whether a shard has lost its oldest records.

/// The offsets that a use of a name may have taken if nobody knows where its logs end: their end offsets are not in the
/// catalog, and their brokers may be dead.
pub const OFFSETS_PER_USE: u64 = 100_000_000_000_000;
/// Every use begins at a multiple of this. If the end of a use is known, the next begins at least half a step above it,
/// which covers what the leaders acknowledge until they learn of the removal.
pub const OFFSET_STEP: u64 = OFFSETS_PER_USE / 10;
/// Restores begin at multiples of this within their range. It is a prime, so that trims at round numbers miss it.
pub const RESTORE_STEP: u64 = 100_003;

/// Whether a name that is created, emptied by hand or restored may begin at `offset`.
pub fn is_first_offset(offset: u64) -> bool {
    let is_restore =
        offset >= OFFSETS_PER_USE && (offset % OFFSETS_PER_USE).is_multiple_of(RESTORE_STEP);
    offset.is_multiple_of(OFFSET_STEP) || is_restore
}
