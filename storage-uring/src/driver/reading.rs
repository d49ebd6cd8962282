//! The open segment files and the buffers of a core's disk reads.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};

use super::blocks::{FileId, SharedBlocks};
use super::opener::{Opener, OpenerRequest};
use crate::error::ReadError;
use crate::format::{ALIGN, Place};
use crate::name::LogId;
use crate::rewrite::RewrittenMap;
use crate::slab::{Draft, SlabPool, SlabWriter};
use crate::walk::EXTENT_BYTES;

/// Size of a pooled buffer: one huge page, which fits two of the largest disk reads. A read into 4 KiB pages needs a
/// scatter-gather entry per page, which costs a virtual machine's disk a third of its throughput.
const BUFFER_BYTES: usize = 2 << 20;
/// How many idle buffers are kept.
const BUFFERS: usize = 8;
/// Shorter reads get their own allocation, or their records would pin a whole pooled buffer.
const POOLED_BYTES_MIN: usize = 64 << 10;
/// Most segment files kept open.
const FILES: usize = 64;
/// Ticks (calls of `on_tick`) after which an unused file is closed: another core may have deleted the file, and its
/// disk space is not released while it is open.
const IDLE_TICKS: u32 = 10;
/// A segment is *shared* while several logs are read from it. Only then are its disk blocks cached, since for one log
/// the cache just costs a copy. It stops being shared after this many ticks with reads of one log at most.
const SHARED_TICKS: u32 = 2;

pub(super) struct OpenSegment {
    pub key: Key,
    pub file: Rc<File>,
    /// Maps original positions to positions in this file, if the segment was rewritten.
    pub map: Option<Arc<RewrittenMap>>,
    pub id: FileId,
    idle_ticks: Cell<u32>,
    /// The log that was last read from the segment, and for how many more ticks the segment counts as shared.
    readers: Cell<(Option<LogId>, u32)>,
}

impl OpenSegment {
    /// Notes a read for `log`. Returns true if another log was recently read from this segment.
    pub(super) fn is_shared_with(&self, log: LogId) -> bool {
        let ticks = match self.readers.get() {
            (Some(last), _) if last != log => SHARED_TICKS,
            (_, ticks) => ticks,
        };
        self.readers.set((Some(log), ticks));
        ticks > 0
    }
}

/// A pending open of a segment file: its result, and the readers that wait for it.
#[derive(Default)]
pub(super) struct Opening {
    result: Option<Result<Rc<OpenSegment>, ReadError>>,
    wakers: Vec<Waker>,
}

impl Opening {
    pub(super) fn poll(&mut self, waker: &Waker) -> Poll<Result<Rc<OpenSegment>, ReadError>> {
        if let Some(result) = &self.result {
            return Poll::Ready(result.clone());
        }
        if !self.wakers.iter().any(|it| it.will_wake(waker)) {
            self.wakers.push(waker.clone());
        }
        Poll::Pending
    }
}

/// A core directory and a segment in it.
pub(super) type Key = (u16, u64);

/// Files and buffers of one core's reads.
pub(super) struct Reading {
    files: VecDeque<(Key, Rc<OpenSegment>)>,
    pub opener: Opener,
    opening: HashMap<Key, Rc<RefCell<Opening>>>,
    /// For each rewritten segment opened so far, the map from original positions to positions in its new file.
    maps: HashMap<Key, Arc<RewrittenMap>>,
    /// A buffer is reused once no record refers to it.
    buffers: SlabPool,
    /// The buffer from which the next reads get their memory.
    writer: SlabWriter,
    pub blocks: SharedBlocks,
    files_opened: FileId,
}

impl Reading {
    pub(super) fn new(opener: Opener) -> Self {
        Self {
            files: VecDeque::new(),
            opener,
            opening: HashMap::new(),
            maps: HashMap::new(),
            buffers: SlabPool::new(BUFFER_BYTES, BUFFERS),
            // Start with a zero-length buffer, so that a core that never reads allocates no memory for reads.
            writer: SlabWriter::new(0),
            blocks: SharedBlocks::default(),
            files_opened: 0,
        }
    }

    /// Looks up a segment among this core's open files, and marks it as just used. Any core may have written it.
    pub(super) fn segment(&mut self, key: Key) -> Option<Rc<OpenSegment>> {
        let at = self.files.iter().position(|(held, _)| *held == key)?;
        let (_, open) = self.files.remove(at)?;
        open.idle_ticks.set(0);
        self.files.push_back((key, Rc::clone(&open)));
        Some(open)
    }

    /// The map of a regrouped segment, once that has been opened.
    pub(super) fn regrouped(&self, key: Key) -> Option<&RewrittenMap> {
        let map = self.maps.get(&key)?;
        map.is_regrouped().then_some(map)
    }

    /// Whether several logs were read from a segment lately.
    pub(super) fn is_shared(&self, key: Key) -> bool {
        let open = self.files.iter().find(|(held, _)| *held == key);
        open.is_some_and(|(_, open)| open.readers.get().1 > 0)
    }

    /// Asks the opener, a helper thread for blocking calls, to open a segment file, unless that is pending already.
    pub(super) fn start_opening(&mut self, key: Key) -> Result<Rc<RefCell<Opening>>, ReadError> {
        let map = self.maps.get(&key).cloned();
        if !self.opening.contains_key(&key) && !self.opener.request(OpenerRequest::Open(key, map)) {
            return Err(ReadError::Overloaded);
        }
        Ok(Rc::clone(self.opening.entry(key).or_default()))
    }

    /// Wakes the readers whose segment has been opened.
    pub(super) fn take_opened(&mut self) {
        while !self.opening.is_empty() {
            let Ok((key, opened)) = self.opener.opened.try_recv() else {
                return;
            };
            let result = opened.map(|(file, map)| self.keep(key, file, map));
            if let Some(opening) = self.opening.remove(&key) {
                let mut opening = opening.borrow_mut();
                opening.result = Some(result.map_err(|error| ReadError::Io(error.to_string())));
                opening.wakers.drain(..).for_each(Waker::wake);
            }
        }
    }

    fn keep(&mut self, key: Key, file: File, map: Option<Arc<RewrittenMap>>) -> Rc<OpenSegment> {
        if self.files.len() == FILES {
            self.close_oldest();
        }
        self.maps.extend(map.clone().map(|map| (key, map)));
        self.files_opened += 1;
        let open = Rc::new(OpenSegment {
            key,
            file: Rc::new(file),
            map,
            id: self.files_opened,
            idle_ticks: Cell::new(0),
            readers: Cell::new((None, 0)),
        });
        self.files.push_back((key, Rc::clone(&open)));
        open
    }

    fn close_oldest(&mut self) {
        let open = self
            .files
            .pop_front()
            .and_then(|(_, open)| Rc::into_inner(open));
        if let Some(file) = open.and_then(|open| Rc::into_inner(open.file)) {
            self.opener.request(OpenerRequest::Close(file));
        }
    }

    /// Passes the tick to the cache of disk blocks, and closes the files that have not been read for `IDLE_TICKS`.
    pub(super) fn on_tick(&mut self) {
        self.blocks.on_tick();
        for (_, open) in &self.files {
            let (last, ticks) = open.readers.get();
            open.readers.set((last, ticks.saturating_sub(1)));
            open.idle_ticks.set(open.idle_ticks.get() + 1);
        }
        while self
            .files
            .front()
            .is_some_and(|(_, open)| open.idle_ticks.get() > IDLE_TICKS)
        {
            self.close_oldest();
        }
    }

    /// Switches readers to the rewritten file of a segment.
    pub(super) fn replace(&mut self, core: u16, segment: u64, file: File, map: RewrittenMap) {
        self.forget(core, segment);
        self.keep((core, segment), file, Some(Arc::new(map)));
    }

    /// Closes a segment that is being freed or replaced, and forgets its map.
    pub(super) fn forget(&mut self, core: u16, segment: u64) {
        self.files.retain(|(key, _)| *key != (core, segment));
        self.maps.remove(&(core, segment));
    }

    /// Drops the cached blocks of the extent at `place`.
    pub(super) fn forget_blocks_at(&mut self, place: Place) {
        if let Some(open) = self.segment(place.segment_id()) {
            let position = u64::from(place.position);
            let blocks = match open.map {
                Some(_) => 0..u64::MAX,
                None => position.saturating_sub(ALIGN as u64)..position + EXTENT_BYTES,
            };
            self.blocks.forget(open.id, blocks);
        }
    }

    /// Allocates the memory for a read of `len` bytes: from a pooled buffer, unless the read is too small or too large.
    pub(super) fn buffer(&mut self, len: usize) -> Draft {
        if !(POOLED_BYTES_MIN..=BUFFER_BYTES).contains(&len) {
            return SlabWriter::new(len).split(len);
        }
        if self.writer.room() < len {
            let full = std::mem::replace(&mut self.writer, self.buffers.take());
            self.buffers.retire(full);
            // Pre-fault new buffers on the opener thread, so that page faults do not stall the core. New buffers are
            // needed while slow readers hold on to the old buffers.
            while let Some(slab) = self.buffers.poll_unfaulted() {
                self.opener.request(OpenerRequest::FaultIn(slab));
            }
        }
        self.writer.split(len)
    }
}
