//! Fetches the bytes that a `ReadWalk` (a *walk*: one read of one log) requests: from an ordinary or a rewritten
//! segment, or from the shared block cache.

use std::cell::RefMut;
use std::future::poll_fn;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;

use super::Shared;
use super::reading::OpenSegment;
use super::ring::{ReadOp, Slot};
use crate::error::ReadError;
use crate::format::ALIGN;
use crate::name::LogId;
use crate::segment_index::scrub::Notice;
use crate::slab::Draft;
use crate::walk::{EXTENT_BYTES, ReadWalk, WantedRead};

/// How many overlapping reads of other readers a read waits for before it goes to the device itself.
const WAITS_MAX: usize = 4;
/// The most that is read as one run. Only truncated or very large extents take a run beyond it.
const RUN_BYTES_MAX: u64 = 2 << 20;

/// Asks the scrub to check a segment's checksums now. Until they pass, recovery will not use its segment index.
fn suspect(shared: &Shared, core: u16, segment: u64) {
    shared
        .core
        .borrow()
        .scrubber
        .notify(Notice::Suspect(core, segment));
}

/// The part of a rewritten file that a walk has read last. One frame holds hundreds of small extents.
pub(super) struct Frames {
    segment: Rc<OpenSegment>,
    start: u64,
    bytes: Bytes,
}

/// Fetches the extents of a walk whose locations are known, as many at once as the ring has room for.
pub(super) async fn fetch_located(
    shared: &Rc<Shared>,
    walk: &mut ReadWalk,
) -> Result<(), ReadError> {
    let log = walk.log();
    let fetch_one = async |wanted: &WantedRead| {
        // Other logs have extents only in the first and the last block, unless these are small extents in a row.
        let inside = wanted.position + ALIGN as u64..wanted.position + wanted.len - ALIGN as u64;
        let unshared = if wanted.len >= EXTENT_BYTES {
            inside
        } else {
            0..0
        };
        fetch(shared, log, *wanted, unshared, &mut None).await
    };
    let reads = walk.located_reads();
    let mut left = &reads[..];
    while !left.is_empty() {
        let room = shared.core.borrow().ring.room_for_reads();
        let together;
        (together, left) = left.split_at(room.clamp(1, left.len()));
        let wait = (!left.is_empty()).then(|| shared.core.borrow().ring.start_wait_for_room());
        let results = join_all(together.iter().map(fetch_one)).await;
        if let Some(wait) = wait {
            shared.core.borrow_mut().ring.finish_wait(wait);
        }
        for (wanted, bytes) in together.iter().zip(results) {
            walk.on_fetched(*wanted, &bytes?);
        }
    }
    Ok(())
}

/// Reads a range of a segment for `log`. If the segment was rewritten, original positions are translated to positions
/// in the new file. Blocks in `unshared` are of no use to other logs.
pub(super) async fn fetch(
    shared: &Rc<Shared>,
    log: LogId,
    wanted: WantedRead,
    unshared: Range<u64>,
    frames: &mut Option<Frames>,
) -> Result<Bytes, ReadError> {
    let segment = open(shared, wanted).await?;
    let read = async |position: u64, len: u64, unshared: Range<u64>| {
        read_range(shared, &segment, log, position..position + len, unshared).await
    };
    let Some(map) = &segment.map else {
        return read(wanted.position, wanted.len, unshared).await;
    };
    let mut gathered = map.zeros(wanted.position, wanted.len);
    for range in map.file_ranges(log, wanted.position, wanted.len).rev() {
        // A walk visits a log's extents newest first, so the previous read may hold the end of the range, or all of it.
        let held = frames.take().filter(|it| {
            Rc::ptr_eq(&it.segment, &segment)
                && it.start < range.end
                && range.end <= it.start + it.bytes.len() as u64
        });
        let mut bytes = held.map_or_else(Bytes::new, |it| {
            let start = range.start.saturating_sub(it.start);
            it.bytes
                .slice(start as usize..(range.end - it.start) as usize)
        });
        let missing = range.end - range.start - bytes.len() as u64;
        if missing > 0 {
            let read = read(range.start, missing, 0..0).await?;
            bytes = match bytes.is_empty() || read.len() as u64 != missing {
                true => read,
                false => [read, bytes].concat().into(),
            };
        }
        map.gather_into(&bytes, wanted.position, &mut gathered);
        *frames = Some(Frames {
            segment: Rc::clone(&segment),
            start: range.start,
            bytes,
        });
    }
    Ok(gathered.into())
}

/// Gives the walk its whole run, if `wanted` lies in a regrouped segment. Returns false if it has to be read as usual.
pub(super) async fn fetch_run(
    shared: &Rc<Shared>,
    walk: &mut ReadWalk,
    wanted: WantedRead,
) -> Result<bool, ReadError> {
    let segment = open(shared, wanted).await?;
    let map = segment.map.as_ref().filter(|map| map.is_regrouped());
    let Some((map, positions)) = map.and_then(|map| Some((map, walk.request_run()?))) else {
        return Ok(false);
    };
    let log = walk.log();
    let position = positions.start;
    let len = positions.end - positions.start;
    if map.bytes_between(log, position, len) > RUN_BYTES_MAX {
        return Ok(false);
    }
    let read = async |range: Range<u64>| {
        // Only the first and the last block hold extents of other logs.
        let unshared = range.start + ALIGN as u64..range.end.saturating_sub(ALIGN as u64);
        read_range(shared, &segment, log, range, unshared).await
    };
    let ranges = map
        .file_ranges(log, position, len)
        .filter(|range| !range.is_empty());
    // Neighbouring windows may share a frame, whose extents must be given once.
    let mut unseen = positions;
    for bytes in join_all(ranges.map(read)).await {
        let bytes = bytes?;
        map.visit_extents(&bytes, log, &unseen.clone(), |piece| {
            unseen.start = u64::from(piece.position) + 1;
            walk.on_run_extent(piece.position, bytes.slice_ref(piece.bytes));
        });
    }
    Ok(true)
}

async fn open(shared: &Rc<Shared>, wanted: WantedRead) -> Result<Rc<OpenSegment>, ReadError> {
    let key = (wanted.core, wanted.segment);
    if let Some(segment) = shared.core.borrow_mut().reading.segment(key) {
        return Ok(segment);
    }
    let opening = shared.core.borrow_mut().reading.start_opening(key)?;
    poll_fn(|cx| opening.borrow_mut().poll(cx.waker())).await
}

/// Reads a range of a segment's present file for `log`.
async fn read_range(
    shared: &Rc<Shared>,
    segment: &OpenSegment,
    log: LogId,
    range: Range<u64>,
    unshared: Range<u64>,
) -> Result<Bytes, ReadError> {
    let (core, seq) = segment.key;
    let result = if segment.is_shared_with(log) {
        let written_end = shared.core.borrow().written_end(core, seq);
        read_shared(shared, segment, range, unshared, written_end).await
    } else {
        let len = range.end - range.start;
        let draft = buffer(shared, len)?;
        transfer(shared, segment, range.start, draft, 0..len as usize).await
    };
    result.inspect_err(|_| suspect(shared, core, seq))
}

/// Reads `range` through the shared block cache, waiting for overlapping reads in flight. Only blocks below
/// `written_end`, the end of the segment's durable bytes, are cached. Sample `written_end` before the read, or a block
/// that was read half-written could be cached. Blocks in `unshared` are of no use to other logs, and are not cached.
async fn read_shared(
    shared: &Rc<Shared>,
    segment: &OpenSegment,
    range: Range<u64>,
    unshared: Range<u64>,
    written_end: u64,
) -> Result<Bytes, ReadError> {
    let blocks = || RefMut::map(shared.core.borrow_mut(), |core| &mut core.reading.blocks);
    let mut held = blocks().look_up(segment.id, range.clone());
    for _ in 0..WAITS_MAX {
        let Some(other) = blocks().in_flight(segment.id, &held.missing) else {
            break;
        };
        poll_fn(|cx| blocks().poll_ended(&other, cx.waker())).await;
        held = blocks().look_up(segment.id, range.clone());
    }
    blocks().count(&range, &held.missing);
    let Range { start, end } = held.missing;
    if start == end {
        return Ok(held.joined());
    }
    let mut draft = buffer(shared, range.end - range.start)?;
    let gap = held.copy_into(draft.bytes_mut());
    let claim = blocks().claim(segment.id, start..end, written_end);
    let read = transfer(shared, segment, range.start, draft, gap.clone()).await;
    let claimed = read.as_deref().map(|bytes| &bytes[gap.start..]);
    blocks().on_read(claim, claimed.unwrap_or_default(), unshared);
    read
}

fn buffer(shared: &Shared, len: u64) -> Result<Draft, ReadError> {
    let len = usize::try_from(len)
        .map_err(|_| ReadError::Io("a read too large for memory".to_owned()))?;
    Ok(shared.core.borrow_mut().reading.buffer(len))
}

/// Fills `gap` in `draft`, a buffer for the file's bytes from `position` on, in reads of at most `max_transfer_bytes`.
/// Returns the whole buffer, or the part before the end of the file if that lies in `gap`.
async fn transfer(
    shared: &Rc<Shared>,
    segment: &OpenSegment,
    position: u64,
    mut draft: Draft,
    gap: Range<usize>,
) -> Result<Bytes, ReadError> {
    let step = shared.core.borrow().config.max_transfer_bytes;
    let mut end = draft.bytes_mut().len();
    let mut at = gap.start;
    (shared.core.borrow_mut().machine).on_device_read(segment.key, gap.len() as u64);
    while at < gap.end {
        let slot = Slot::new(None);
        shared.core.borrow_mut().start_read(ReadOp {
            file: Rc::clone(&segment.file),
            position: position + at as u64,
            draft,
            at,
            len: step.min(gap.end - at),
            slot: Rc::clone(&slot),
        });
        let (back, result) = poll_fn(|cx| slot.borrow_mut().poll(cx.waker())).await;
        draft = back;
        let read = result.map_err(|error| ReadError::Io(error.to_string()))?;
        at += read;
        if read == 0 || read % ALIGN != 0 {
            // An empty or unaligned read means that the file has ended.
            end = at;
            break;
        }
    }
    Ok(Bytes::from_owner(draft.freeze().part(0, end)))
}
