//! Disk reads of records that are no longer in memory. An *interval* is the offsets between two entries of a log's
//! offset index, a *stretch* is one or more intervals read in one go, and a *walk* (`ReadWalk`) finds their extents.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use shard_executor::rt::{sleep, spawn_local};

use super::ahead::{Ahead, AheadSlot, Trail, Version, split_off};
use super::blocks::SHARED_WINDOW_BYTES;
use super::core::Core;
use super::damage::relink;
use super::fetch::{fetch, fetch_located, fetch_run};
use super::{Shared, turn};
use crate::error::ReadError;
use crate::format::record::RECORD_HEADER_BYTES;
use crate::format::{ALIGN, Place};
use crate::index::{INDEX_EVERY_BYTES, Interval, Stretch};
use crate::machine::logs::LogState;
use crate::machine::{LogRef, ReadBatch};
use crate::walk::{EXTENT_BYTES as LONGEST_EXTENT_BYTES, LocatedExtent, ReadWalk, WalkStep};

/// The bytes that a stretch's disk read is assumed to need beyond `span_bytes`: for block alignment before the first
/// extent, and for the last extent itself.
const READ_AROUND_BYTES: u64 = 128 * 1024;
/// Limits of one reader's read-ahead, in bytes and in stretches, including the stretch that the reader waits for.
const BYTES_OF_A_READER: u64 = 2 << 20;
const READS_OF_A_READER: usize = 8;
/// The least size of a read-ahead, however little the reader requests at a time.
const REACH_MIN_BYTES: u64 = 256 * 1024;
/// A reader gets read-ahead once it has read so much without a gap, which is more than one poll of small records.
const SEQUENTIAL_BYTES: usize = 192 * 1024;
/// A read of at least so many bytes waits for a segment that is being regrouped for its readers, but only so long. It
/// looks again at this interval.
const BULK_READ_BYTES: usize = 32 * 1024;
const REGROUPING_WAIT: Duration = Duration::from_secs(1);
const REGROUPING_POLL: Duration = Duration::from_millis(4);

/// Counts a read as in flight until the permit is dropped, which keeps the segments that the read may visit from being
/// freed. Do not await between planning the walk and taking the permit: a segment could be freed meanwhile.
struct Permit {
    shared: Rc<Shared>,
    serial: u64,
}

impl Permit {
    fn take(shared: &Rc<Shared>) -> Result<Self, ReadError> {
        let serial = shared.core.borrow_mut().begin_read();
        let serial = serial.ok_or(ReadError::Overloaded)?;
        Ok(Self {
            shared: Rc::clone(shared),
            serial,
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shared.core.borrow_mut().end_read(self.serial);
    }
}

pub(super) async fn read(
    shared: &Rc<Shared>,
    log: LogRef,
    from: u64,
    max_bytes: usize,
) -> Result<ReadBatch, ReadError> {
    if max_bytes >= BULK_READ_BYTES && shared.core.borrow().machine.has_read_demand() {
        await_regrouping(shared, log, from).await;
    }
    let now = version(shared, log);
    if let Some(batch) = shared
        .core
        .borrow()
        .ahead
        .rest_of_answer(now, from, max_bytes)
    {
        return Ok(batch);
    }
    let is_settled = !shared.core.borrow().machine.log_state(log).is_in_flux();
    // Start the read-ahead before waiting, so that the disk works on the next reads while this one is decoded.
    let trail = shared.core.borrow_mut().ahead.take_end(log, from);
    let trail = trail.unwrap_or_default();
    // Damage tends to go on, and a large read that fails is wasted.
    let is_at_damage = shared.core.borrow().machine.is_at_damage(log, from);
    if trail.sequential_bytes >= SEQUENTIAL_BYTES && !is_at_damage {
        read_ahead(shared, log, from, max_bytes, trail.last_record_bytes);
    }
    let made = shared.core.borrow_mut().ahead.take(now, from);
    let batch = match made {
        Some((ahead, slot)) => answer_of(shared, ahead, &slot, max_bytes).await,
        None => None,
    };
    let was_made = batch.is_some();
    let batch = match batch {
        Some(batch) => batch,
        // Plan the read only now: the log may have changed during the wait for the read-ahead.
        None => match from_disk(shared, log, from, max_bytes, !is_at_damage).await? {
            Some(batch) => batch,
            None => return Ok(from_memory(shared, log, from, max_bytes)),
        },
    };
    let mut core = shared.core.borrow_mut();
    let read_bytes: usize = batch.records.iter().map(|record| record.len()).sum();
    let trail = Trail {
        last_record_bytes: batch.records.last().map_or(0, |record| record.len()),
        sequential_bytes: trail.sequential_bytes.saturating_add(read_bytes),
    };
    core.ahead.ended(log, batch.next_offset, trail);
    if is_settled {
        core.ahead.keep_answer(now, &batch);
    }
    core.reads_ahead += u64::from(was_made);
    drop(core);
    Ok(batch)
}

/// The caller must hold no [`Permit`], since readers switch to a rewritten file only once the older reads have ended.
async fn await_regrouping(shared: &Rc<Shared>, log: LogRef, from: u64) {
    let deadline = Instant::now() + REGROUPING_WAIT;
    while awaits_regrouping(&shared.core.borrow(), log, from) && Instant::now() < deadline {
        // The periodic sweep would take each step of sealing and examining the segment too late.
        shared.core.borrow_mut().reclaim(false);
        turn(shared);
        sleep(REGROUPING_POLL).await;
    }
}

fn awaits_regrouping(core: &Core, log: LogRef, from: u64) -> bool {
    let state = core.machine.log_state(log);
    let tail = core.machine.durable_tail(log);
    let interval = state.index.interval(from, tail);
    let is_awaited = |segment| {
        core.machine
            .awaits_regrouping(state.id, segment, core.now_us())
    };
    !core.stopped
        && !is_in_memory(state, from, tail)
        && interval.is_some_and(|interval| is_awaited(interval.newest.segment_id()))
}

/// Reads from disk; `None` if the records are in memory or there is nothing to read. If the log is truncated during
/// the read, the result may hold dropped records under reused offsets, so the read is repeated.
pub(super) async fn from_disk(
    shared: &Rc<Shared>,
    log: LogRef,
    from: u64,
    max_bytes: usize,
    mut many_at_once: bool,
) -> Result<Option<ReadBatch>, ReadError> {
    loop {
        let planned_at = index_version(shared, log);
        let Some(mut walk) = start(shared, log, from, max_bytes, many_at_once)? else {
            return Ok(None);
        };
        let result = run(&Permit::take(shared)?, &mut walk, |_| true).await;
        // A failed read of records that were trimmed meanwhile is not damage: their file may have been rewritten or
        // freed.
        let is_trimmed = || from < shared.core.borrow().machine.base(log);
        let now = index_version(shared, log);
        if now.cuts != planned_at.cuts {
            continue;
        }
        let Some(met) = walk.unreadable(&result) else {
            return result.map(Some);
        };
        // A retry must read the disk: a block may be intact there, and corrupt only in memory.
        shared.core.borrow_mut().reading.forget_blocks_at(met.place);
        if now != planned_at || is_trimmed() {
            continue;
        }
        // A read of several intervals also covers truncated extents and other logs' blocks, so the fault may lie
        // outside the requested records. Retry one interval at a time.
        if result.is_err() && std::mem::take(&mut many_at_once) {
            continue;
        }
        if let Some(broken) = walk.broken_link()
            && relink(shared, log, from, broken).await
        {
            continue;
        }
        shared.core.borrow_mut().on_unreadable(log, &met);
        return result.map(Some);
    }
}

/// Changes whenever a log's index leads elsewhere for an offset.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct IndexVersion {
    cuts: u32,
    redirects: u64,
}

pub(super) fn index_version(shared: &Shared, log: LogRef) -> IndexVersion {
    let core = shared.core.borrow();
    IndexVersion {
        cuts: core.machine.log_state(log).cuts,
        redirects: core.machine.redirects(log),
    }
}

/// Reads from the recent commit groups that are still in memory; the batch is empty if they do not hold `from`.
fn from_memory(shared: &Rc<Shared>, log: LogRef, from: u64, max_bytes: usize) -> ReadBatch {
    let core = shared.core.borrow();
    let batch = core.machine.read_recent(log, from, max_bytes);
    batch.unwrap_or(ReadBatch::empty_at(from))
}

fn version(shared: &Rc<Shared>, log: LogRef) -> Version {
    let core = shared.core.borrow();
    let state = core.machine.log_state(log);
    Version {
        log,
        changes: state.changes,
        cuts: state.cuts,
    }
}

/// Waits for a read-ahead, returns at most `max_bytes` of it, and keeps the rest. `None` if it failed or is stale: the
/// caller then repeats the read and reports that read's error.
async fn answer_of(
    shared: &Rc<Shared>,
    ahead: Ahead,
    slot: &RefCell<AheadSlot>,
    max_bytes: usize,
) -> Option<ReadBatch> {
    let result = poll_fn(|cx| slot.borrow_mut().poll(cx.waker())).await;
    // The log may have been truncated or emptied during the wait.
    let is_same = version(shared, ahead.version.log) == ahead.version;
    let usable = |batch: &ReadBatch| is_same && batch.next_offset > ahead.from;
    let mut batch = result.ok().filter(usable)?;
    if let Some(rest) = split_off(&mut batch, max_bytes) {
        let kept = Ahead {
            from: rest.first_offset,
            end: rest.next_offset,
            ..ahead
        };
        let mut core = shared.core.borrow_mut();
        let now_us = core.now_us();
        core.ahead.keep(kept, rest, now_us);
    }
    Some(batch)
}

/// Starts reading the stretches from `from` on that are not in flight yet. Stops at records that are in memory, at the
/// tail, or at the reader's limits. The index does not tell the length of a stretch's last record, so a stretch counts
/// for at least one record of `record_bytes`, the length of the reader's previous one.
fn read_ahead(shared: &Rc<Shared>, log: LogRef, from: u64, max_bytes: usize, record_bytes: usize) {
    if shared.core.borrow().machine.log_state(log).is_in_flux() {
        // Do not read ahead: the log has a pending event, such as a truncation, which would make the result stale.
        return;
    }
    if shared.core.borrow().reading.blocks.saves_most_reads() {
        // Skip read-ahead while the cache of disk blocks serves most reads. Only a few readers fit in the read-ahead
        // limits; they would outrun the others and evict cached blocks that those still need.
        return;
    }
    let version = version(shared, log);
    // Capped, so that even the largest records are read one ahead.
    let record_bytes = BYTES_OF_A_READER.min((record_bytes + RECORD_HEADER_BYTES) as u64);
    let (mut at, mut bytes) = (from, 0);
    for _ in 0..READS_OF_A_READER {
        let known = shared.core.borrow().ahead.find(version, at);
        let begun = known.or_else(|| begin_ahead(shared, version, at, max_bytes));
        let Some(ahead) = begun else { return };
        at = ahead.end;
        bytes += ahead.bytes.max(record_bytes);
        if bytes > BYTES_OF_A_READER {
            return;
        }
    }
}

/// Begins to read the stretch at `from`.
fn begin_ahead(
    shared: &Rc<Shared>,
    version: Version,
    from: u64,
    max_bytes: usize,
) -> Option<Ahead> {
    let (walk, ahead) = stretch_ahead(shared, version, from, max_bytes)?;
    let permit = Permit::take(shared).ok()?;
    let slot = {
        let mut core = shared.core.borrow_mut();
        let now_us = core.now_us();
        core.ahead.begin(ahead, now_us)?
    };
    let work = async move {
        let result = run_ahead(&permit, walk, ahead.bytes, &slot).await;
        let mut core = permit.shared.core.borrow_mut();
        core.ahead.end(&slot, result);
    };
    let mut work = Box::pin(work);
    // Poll `work` once, so that the disk read is submitted now. If it is pending, it is spawned as a task, which polls
    // it again with a real waker.
    let mut nobody = Context::from_waker(Waker::noop());
    if work.as_mut().poll(&mut nobody).is_pending() {
        spawn_local(work).detach();
    }
    Some(ahead)
}

/// Plans the read-ahead at `from`. It reads a whole stretch, even beyond `max_bytes`, so the offset at which the next
/// stretch starts is known in advance.
fn stretch_ahead(
    shared: &Rc<Shared>,
    version: Version,
    from: u64,
    max_bytes: usize,
) -> Option<(ReadWalk, Ahead)> {
    let core = shared.core.borrow();
    let state = core.machine.log_state(version.log);
    let tail = core.machine.durable_tail(version.log);
    if state.damage.is_some() || from < state.base || is_in_memory(state, from, tail) {
        return None;
    }
    if core.machine.has_read_demand() && awaits_regrouping(&core, version.log, from) {
        return None;
    }
    let of = |end, bytes| Ahead {
        version,
        from,
        end,
        bytes,
    };
    let longest = (core.config.max_transfer_bytes as u64).saturating_sub(READ_AROUND_BYTES);
    let reach = (max_bytes as u64)
        .saturating_mul(4)
        .max(REACH_MIN_BYTES)
        .min(longest);
    if let Some((oldest, interval)) = regrouped_run(&core, state, from..tail, reach, reach) {
        let walk = ReadWalk::from_oldest(state.id, from, usize::MAX, oldest, interval);
        return Some((walk, of(interval.end, reach)));
    }
    let stretch = state.index.stretch(from, tail, reach);
    let located = locate(&core, version.log, from, max_bytes, stretch.as_ref());
    if let Some(end) = located.last().map(|extent| extent.end_offset) {
        let bytes = located.iter().map(|extent| extent.len).sum();
        let walk = ReadWalk::of_located(state.id, from, usize::MAX, located)?;
        return Some((walk, of(end, bytes)));
    }
    if let Some(stretch) = stretch {
        let bytes = stretch.span_bytes() + LONGEST_EXTENT_BYTES;
        let walk = ReadWalk::of_stretch(state.id, from, bytes as usize, &stretch);
        return Some((walk, of(stretch.interval.end, bytes)));
    }
    let interval = state.index.interval(from, tail)?;
    let walk = walk_of_interval(state, from, usize::MAX, interval);
    let bytes = INDEX_EVERY_BYTES + LONGEST_EXTENT_BYTES;
    Some((walk, of(interval.end, bytes)))
}

/// Runs the walk of a read-ahead. Fails if it needs more memory than the read-ahead limit allows.
async fn run_ahead(
    permit: &Permit,
    mut walk: ReadWalk,
    room: u64,
    slot: &Rc<RefCell<AheadSlot>>,
) -> Result<ReadBatch, ReadError> {
    run(permit, &mut walk, |len| {
        let more = len.saturating_sub(room + READ_AROUND_BYTES);
        more == 0 || permit.shared.core.borrow_mut().ahead.grow(slot, more)
    })
    .await
}

/// Runs a walk. `has_room` is called with the length of each disk read; if it returns false, the walk fails as
/// overloaded.
async fn run(
    permit: &Permit,
    walk: &mut ReadWalk,
    has_room: impl Fn(u64) -> bool,
) -> Result<ReadBatch, ReadError> {
    let segment = walk.segment();
    let result = {
        let mut work = pin!(fetch_and_step(&permit.shared, walk, has_room));
        poll_fn(|cx| {
            let progress = work.as_mut().poll(cx);
            // One system call starts all the disk reads that the walk has just queued.
            permit.shared.core.borrow_mut().submit();
            progress
        })
        .await
    };
    let mut core = permit.shared.core.borrow_mut();
    let now_us = core.now_us();
    core.machine
        .on_read_used(walk.log(), segment, walk.used_bytes(), now_us);
    result
}

async fn fetch_and_step(
    shared: &Rc<Shared>,
    walk: &mut ReadWalk,
    has_room: impl Fn(u64) -> bool,
) -> Result<ReadBatch, ReadError> {
    fetch_located(shared, walk).await?;
    let (mut input, mut frames) = (None, None);
    loop {
        match walk.step(input.take())? {
            WalkStep::Done(batch) => return Ok(batch),
            WalkStep::Read(wanted) => {
                if fetch_run(shared, walk, wanted).await? {
                    continue;
                }
                if !has_room(wanted.len) {
                    return Err(ReadError::Overloaded);
                }
                let bytes = fetch(
                    shared,
                    walk.log(),
                    wanted,
                    walk.unshared(wanted),
                    &mut frames,
                )
                .await?;
                input = Some((wanted, bytes));
            }
        }
    }
}

/// If `offsets` begin in a regrouped segment, the first extent and the intervals that hold about `record_bytes`, as far as
/// they fit in `file_bytes`.
fn regrouped_run(
    core: &Core,
    state: &LogState,
    offsets: Range<u64>,
    record_bytes: u64,
    file_bytes: u64,
) -> Option<(Place, Interval)> {
    let from = offsets.start;
    let tail = offsets.end;
    let oldest = state.index.first_of_interval(from)?;
    let map = core.reading.regrouped(oldest.segment_id())?;
    let wanted = state.index.reach_for(from, record_bytes);
    let reach = map.reach(state.id, oldest.position.into(), wanted, file_bytes);
    let stretch = state.index.stretch(from, tail, reach);
    let interval = stretch.map(|stretch| stretch.interval);
    Some((
        oldest,
        interval.or_else(|| state.index.interval(from, tail))?,
    ))
}

fn walk_of_interval(state: &LogState, from: u64, max_bytes: usize, interval: Interval) -> ReadWalk {
    let oldest = state.index.first_of_interval(from).unwrap_or(Place::NONE);
    ReadWalk::from_oldest(state.id, from, max_bytes, oldest, interval)
}

/// The extents to fetch one by one for a read at `from`. Empty if they take up a good part of `stretch`, since one long
/// disk read is cheaper than many short ones.
fn locate(
    core: &Core,
    log: LogRef,
    from: u64,
    max_bytes: usize,
    stretch: Option<&Stretch>,
) -> Vec<LocatedExtent> {
    let window_bytes = |place: Place| {
        if core.reading.is_shared(place.segment_id()) {
            SHARED_WINDOW_BYTES
        } else {
            u32::MAX
        }
    };
    let located = core.machine.locate(log, from, max_bytes, window_bytes);
    let spans_several = stretch.is_some_and(|stretch| stretch.span_bytes() > 0);
    if spans_several && !is_sparse(&located) {
        return Vec::new();
    }
    located
}

/// Whether reading these extents one by one takes less than half of the bytes from the first to the last.
fn is_sparse(located: &[LocatedExtent]) -> bool {
    let Some((last, others)) = located.split_last() else {
        return false;
    };
    let span_bytes = u64::from(last.place.position - located[0].place.position);
    let read_bytes: u64 = others.iter().map(|extent| extent.len + ALIGN as u64).sum();
    2 * read_bytes < span_bytes
}

/// Whether a read at `from` needs no disk: the record is in memory, or `from` is at or past the tail.
fn is_in_memory(state: &LogState, from: u64, tail: u64) -> bool {
    let recent_from = state.recent.oldest_offset();
    from >= tail || recent_from.is_some_and(|oldest| oldest <= from)
}

/// Plans a disk read, across several index intervals if `many_at_once`. `None` if the records are in memory or there
/// is nothing to read.
fn start(
    shared: &Rc<Shared>,
    log: LogRef,
    from: u64,
    max_bytes: usize,
    many_at_once: bool,
) -> Result<Option<ReadWalk>, ReadError> {
    let core = shared.core.borrow();
    let state = core.machine.log_state(log);
    if state.damage.is_some() {
        return Err(ReadError::LogDamaged);
    }
    if from < state.base {
        return Err(ReadError::Trimmed {
            offset: from,
            base: state.base,
        });
    }
    let tail = core.machine.durable_tail(log);
    if is_in_memory(state, from, tail) {
        return Ok(None);
    }
    // `reach` bounds only where the stretch's last extent starts. Unless `max_bytes` is small, subtract one extent's
    // length from it, so that all records read fit in the result.
    let asked = max_bytes as u64;
    let within = match asked > 2 * LONGEST_EXTENT_BYTES {
        true => asked - LONGEST_EXTENT_BYTES,
        false => asked,
    };
    let longest = (core.config.max_transfer_bytes as u64).saturating_sub(READ_AROUND_BYTES);
    let stretch = state.index.stretch(from, tail, within.min(longest));
    if many_at_once
        && let Some((oldest, interval)) =
            regrouped_run(&core, state, from..tail, asked.min(longest), longest)
    {
        return Ok(Some(ReadWalk::from_oldest(
            state.id, from, max_bytes, oldest, interval,
        )));
    }
    if many_at_once {
        let located = locate(&core, log, from, max_bytes, stretch.as_ref());
        let walk = ReadWalk::of_located(state.id, from, max_bytes, located)
            .or_else(|| Some(ReadWalk::of_stretch(state.id, from, max_bytes, &stretch?)));
        if walk.is_some() {
            return Ok(walk);
        }
    }
    let interval = state.index.interval(from, tail);
    Ok(interval.map(|interval| {
        if many_at_once {
            walk_of_interval(state, from, max_bytes, interval)
        } else {
            ReadWalk::new(state.id, from, max_bytes, interval)
        }
    }))
}
