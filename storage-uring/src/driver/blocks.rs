//! A cache of disk blocks, shared by the readers of different logs.
//!
//! A block of a core log holds small records of many logs. When these logs are replayed side by side, the first reader
//! that needs a block reads it, and the others wait for that read or find the block here.
//!
//! Invariants: at most `BLOCKS_MAX` blocks are held, and none of them can still be written; no reader waits for another
//! reader's read beyond the next tick (the periodic call of `on_tick`).

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::task::{Poll, Waker};

use bytes::Bytes;

use crate::format::ALIGN;

/// The cache's capacity, 16 MiB. Readers of 256 interleaved logs of small records need about 11 MiB to get from one
/// entry of their offset indexes to the next.
const BLOCKS_MAX: usize = 4096;
const BLOCK_BYTES: u64 = ALIGN as u64;

/// While several logs are read from a segment, a read of located extents stays within one aligned part of this size.
/// Readers that take turns then move through the segment side by side, and the cache holds the blocks between the
/// first and the last of them, however many logs there are.
pub(super) const SHARED_WINDOW_BYTES: u32 = (BLOCKS_MAX * ALIGN / 4) as u32;

/// Identifies an open file; never reused while the core runs.
pub(super) type FileId = u64;

/// The cached blocks at both ends of a file range, and the missing part between them.
pub(super) struct CachedBlocks {
    before: Vec<Bytes>,
    /// The byte range of the file that must be read.
    pub missing: Range<u64>,
    after: Vec<Bytes>,
}

impl CachedBlocks {
    /// The bytes of a range that is cached whole.
    pub(super) fn joined(mut self) -> Bytes {
        self.before.append(&mut self.after);
        match self.before.len() {
            1 => self.before.swap_remove(0),
            _ => self.before.concat().into(),
        }
    }

    /// Copies the cached blocks to both ends of `buffer`, which is as long as the range. Returns the part between them.
    pub(super) fn copy_into(self, buffer: &mut [u8]) -> Range<usize> {
        let gap = self.before.len() * ALIGN..buffer.len() - self.after.len() * ALIGN;
        for (start, blocks) in [(0, self.before), (gap.end, self.after)] {
            for (target, block) in buffer[start..]
                .as_chunks_mut::<ALIGN>()
                .0
                .iter_mut()
                .zip(blocks)
            {
                target.copy_from_slice(&block);
            }
        }
        gap
    }
}

/// A disk read in flight whose blocks will be added to the cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Claim {
    file: FileId,
    range: Range<u64>,
}

#[derive(Default)]
pub(super) struct SharedBlocks {
    /// The cached blocks, by file and position.
    blocks: HashMap<(FileId, u64), Bytes>,
    oldest_first: VecDeque<(FileId, u64)>,
    in_flight: Vec<(Claim, Vec<Waker>)>,
    was_used: bool,
    /// Bytes that readers requested and bytes that were read from the device, both halved at each tick.
    asked_bytes: u64,
    read_bytes: u64,
}

impl SharedBlocks {
    /// Looks up the cached blocks at both ends of an aligned range.
    pub(super) fn look_up(&mut self, file: FileId, range: Range<u64>) -> CachedBlocks {
        self.was_used = true;
        let block = |position| self.blocks.get(&(file, position)).cloned();
        let (mut before, mut missing, mut after) = (Vec::new(), range, Vec::new());
        while !missing.is_empty() {
            if let Some(first) = block(missing.start) {
                before.push(first);
                missing.start += BLOCK_BYTES;
            } else if let Some(last) = block(missing.end - BLOCK_BYTES) {
                after.push(last);
                missing.end -= BLOCK_BYTES;
            } else {
                break;
            }
        }
        after.reverse();
        CachedBlocks {
            before,
            missing,
            after,
        }
    }

    /// Counts the bytes that a reader asked for, and those that were not cached. Call it once per read, even if
    /// `look_up` is repeated.
    pub(super) fn count(&mut self, asked: &Range<u64>, missing: &Range<u64>) {
        self.asked_bytes += asked.end - asked.start;
        self.read_bytes += missing.end - missing.start;
    }

    /// Whether more than half of the recently requested bytes came from the cache.
    pub(super) fn saves_most_reads(&self) -> bool {
        self.asked_bytes > 2 * self.read_bytes
    }

    /// A read in flight that overlaps `range`.
    pub(super) fn in_flight(&self, file: FileId, range: &Range<u64>) -> Option<Claim> {
        let overlaps = |it: &&Claim| {
            it.file == file && it.range.start.max(range.start) < it.range.end.min(range.end)
        };
        let mut claims = self.in_flight.iter().map(|(claim, _)| claim);
        claims.find(overlaps).cloned()
    }

    /// Ready once the read of `claim` has ended, or a tick has passed.
    pub(super) fn poll_ended(&mut self, claim: &Claim, waker: &Waker) -> Poll<()> {
        let Some((_, wakers)) = self.in_flight.iter_mut().find(|(it, _)| it == claim) else {
            return Poll::Ready(());
        };
        if !wakers.iter().any(|it| it.will_wake(waker)) {
            wakers.push(waker.clone());
        }
        Poll::Pending
    }

    /// Registers a read of `range` for other readers to wait for. Blocks from `written_end` on may still change, so
    /// they will not be cached.
    pub(super) fn claim(&mut self, file: FileId, range: Range<u64>, written_end: u64) -> Claim {
        let range = range.start..range.end.min(written_end).max(range.start);
        let claim = Claim { file, range };
        self.in_flight.push((claim.clone(), Vec::new()));
        claim
    }

    /// Caches the blocks of a finished read (`read` is empty after a failure), and wakes the readers that wait for it.
    /// Blocks in `unshared`, a byte range of the file, are left out.
    pub(super) fn on_read(&mut self, claim: Claim, read: &[u8], unshared: Range<u64>) {
        if let Some(at) = self.in_flight.iter().position(|(it, _)| *it == claim) {
            let (_, wakers) = self.in_flight.swap_remove(at);
            wakers.into_iter().for_each(Waker::wake);
        }
        for (position, block) in claim.range.step_by(ALIGN).zip(read.as_chunks::<ALIGN>().0) {
            let key = (claim.file, position);
            if unshared.contains(&position) || self.blocks.contains_key(&key) {
                continue;
            }
            if self.oldest_first.len() == BLOCKS_MAX
                && let Some(oldest) = self.oldest_first.pop_front()
            {
                self.blocks.remove(&oldest);
            }
            // Copy the block, because a slice would keep the read's whole buffer alive.
            self.blocks.insert(key, Bytes::copy_from_slice(block));
            self.oldest_first.push_back(key);
        }
    }

    /// Drops the cached blocks that start within `range`, so that their next reads go to the device.
    pub(super) fn forget(&mut self, file: FileId, range: Range<u64>) {
        self.oldest_first.retain(|key| {
            let stays = key.0 != file || !range.contains(&key.1);
            if !stays {
                self.blocks.remove(key);
            }
            stays
        });
    }

    /// Frees the cache after a tick without reads. Also wakes all waiting readers, since the read that they wait for
    /// may have been cancelled and would then never wake them.
    pub(super) fn on_tick(&mut self) {
        let is_idle = !std::mem::take(&mut self.was_used) && self.in_flight.is_empty();
        let wakers = self.in_flight.drain(..).flat_map(|(_, wakers)| wakers);
        wakers.for_each(Waker::wake);
        self.asked_bytes /= 2;
        self.read_bytes /= 2;
        if is_idle {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(blocks: Range<u64>) -> Range<u64> {
        blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES
    }

    /// Each block is filled with its number.
    fn bytes(blocks: Range<u64>) -> Bytes {
        blocks.flat_map(|block| [block as u8; ALIGN]).collect()
    }

    fn read(shared: &mut SharedBlocks, blocks: Range<u64>) {
        let claim = shared.claim(1, range(blocks.clone()), u64::MAX);
        shared.on_read(claim, &bytes(blocks), 0..0);
    }

    #[test]
    fn only_what_lies_between_held_blocks_is_read() {
        let mut shared = SharedBlocks::default();
        read(&mut shared, 1..3);
        read(&mut shared, 5..7);
        let held = shared.look_up(1, range(1..7));
        assert_eq!(held.missing, range(3..5));
        let mut buffer = vec![0; 6 * ALIGN];
        let gap = held.copy_into(&mut buffer);
        buffer[gap].copy_from_slice(&bytes(3..5));
        assert_eq!(buffer, bytes(1..7));
        let whole = shared.look_up(1, range(5..7));
        assert!(whole.missing.is_empty());
        assert_eq!(whole.joined(), bytes(5..7));
        assert_eq!(shared.look_up(2, range(1..3)).missing, range(1..3));
    }

    #[test]
    fn blocks_that_no_other_log_needs_are_not_cached() {
        let mut shared = SharedBlocks::default();
        let claim = shared.claim(1, range(0..9), u64::MAX);
        shared.on_read(claim, &bytes(0..9), range(2..6));
        assert_eq!(shared.look_up(1, range(0..9)).missing, range(2..6));
    }

    #[test]
    fn blocks_that_may_still_be_written_are_neither_kept_nor_waited_for() {
        let mut shared = SharedBlocks::default();
        let claim = shared.claim(1, range(0..4), 2 * BLOCK_BYTES);
        assert_eq!(shared.in_flight(1, &range(2..4)), None);
        shared.on_read(claim, &bytes(0..4), 0..0);
        assert_eq!(shared.look_up(1, range(0..4)).missing, range(2..4));
    }

    #[test]
    fn waiting_ends_with_the_read_or_at_the_next_tick() {
        let mut shared = SharedBlocks::default();
        let ends: [fn(&mut SharedBlocks, Claim); 2] = [
            |shared, failed| shared.on_read(failed, &[], 0..0),
            |shared, _abandoned| shared.on_tick(),
        ];
        for end in ends {
            let claim = shared.claim(1, range(0..2), u64::MAX);
            let other = shared.in_flight(1, &range(1..3)).expect("overlaps");
            assert!(shared.poll_ended(&other, Waker::noop()).is_pending());
            end(&mut shared, claim);
            assert!(shared.poll_ended(&other, Waker::noop()).is_ready());
            assert_eq!(shared.look_up(1, range(0..2)).missing, range(0..2));
        }
    }

    #[test]
    fn the_cache_counts_as_useful_only_while_most_requests_hit_it() {
        let mut shared = SharedBlocks::default();
        shared.count(&range(0..8), &range(0..8));
        assert!(!shared.saves_most_reads());
        for _ in 0..2 {
            shared.count(&range(0..8), &range(8..8));
        }
        assert!(shared.saves_most_reads());
        shared.on_tick();
        assert!(!shared.saves_most_reads(), "nobody has read since");
    }

    #[test]
    fn the_oldest_blocks_are_evicted_and_an_idle_cache_is_freed() {
        let mut shared = SharedBlocks::default();
        let end = BLOCKS_MAX as u64 + 2;
        read(&mut shared, 0..end);
        assert_eq!(shared.look_up(1, range(0..end)).missing, range(0..2));
        shared.on_tick();
        assert_eq!(shared.blocks.len(), BLOCKS_MAX);
        shared.on_tick();
        assert_eq!(shared.blocks.capacity(), 0);
    }
}
