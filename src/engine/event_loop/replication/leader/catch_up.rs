//! *Catch-up*: batches from the disk for a follower that the majority does not need. They give way to publishers.
//!
//! Such a batch is held after its read until the class [`CATCH_UP`] has time on this core, and a [`Window`] with a short goal
//! has room. The window is for the follower's own publishers: its link, core and disk serve in the order of arrival.
//! Neither holds a batch that the follower needs to gain on its log.
//!
//! Bound: a held batch still counts as a disk read of its broker's queue.

use std::ops::Range;
use std::time::Duration;

use felix_uring_machines::MonoTime;
use felix_uring_machines::replication::leader::{CursorPhase, FollowerIdx};
use felix_uring_machines::replication::types::is_main;
use felix_uring_machines::scheduler::CATCH_UP;
use felix_uring_machines::window::{Start, Window};
use felix_uring_protocol::ids::NodeId;
use storage_uring::ReadBatch;

use super::Leader;
use super::frames::{MAX_SHARED_BATCH_BYTES, Outgoing};
use super::ship::Fetch;
use crate::event_loop::context::{Context, ReadResult};
use crate::event_loop::host::{Host, Storage};

/// How long a follower should take to store a batch: long enough to keep its disk busy.
const GOAL: Duration = Duration::from_millis(5);
/// The smallest window is this part of the replication window. By default one full batch fills it.
const MIN_WINDOW_DIVISOR: usize = 10;
/// A follower is never held to less than this share of the records that its log takes in.
const MIN_PACE_PERCENT: u64 = 150;

pub(super) struct HeldBatch {
    fetch: Fetch,
    read: ReadBatch,
}

/// The catch-up in flight to one broker.
pub(super) struct CatchUpWindow {
    window: Window,
    /// The ids of the frames, and when each was sent.
    frames: Vec<(u64, Start)>,
    in_flight_bytes: usize,
}

impl CatchUpWindow {
    fn new(replication_window_bytes: u64) -> Self {
        let min_bytes = replication_window_bytes as usize / MIN_WINDOW_DIVISOR;
        Self {
            window: Window::new(min_bytes, min_bytes, GOAL),
            frames: Vec::new(),
            in_flight_bytes: 0,
        }
    }

    fn has_room(&self) -> bool {
        self.in_flight_bytes < self.window.bytes()
    }

    fn on_sent(&mut self, frame: &Outgoing, now: MonoTime) {
        self.frames.push((frame.id, self.window.start(now)));
        self.in_flight_bytes += frame.bytes as usize;
    }

    /// Takes the end of any frame to the broker.
    pub(super) fn on_end(&mut self, id: u64, bytes: usize, is_done: bool, now: MonoTime) {
        let Some(index) = self.frames.iter().position(|(sent, _)| *sent == id) else {
            return;
        };
        let (_, start) = self.frames.swap_remove(index);
        let done_bytes = if is_done { bytes } else { 0 };
        self.window
            .on_end(start, done_bytes, self.in_flight_bytes, now);
        self.in_flight_bytes -= bytes;
    }
}

/// How one follower's catch-up compares with the growth of its log.
#[derive(Default)]
pub(super) struct Pace {
    /// The offsets that were read for it in a row.
    read: Range<u64>,
    /// Where the log ended at the first of those reads.
    first_tail: u64,
}

impl Pace {
    fn on_read(&mut self, offsets: Range<u64>, tail: u64) {
        if self.read.is_empty() || self.read.end != offsets.start {
            self.read.start = offsets.start;
            self.first_tail = tail;
        }
        self.read.end = offsets.end;
    }

    /// Whether the batch that was read last has to go, now that the log ends at `tail`.
    fn is_due(&self, tail: u64) -> bool {
        let appended = tail.saturating_sub(self.first_tail);
        (self.read.end - self.read.start) * 100 <= appended * MIN_PACE_PERCENT
    }
}

impl Leader {
    /// The disk answered a fetch. Returns a request that may be sent now.
    pub(crate) fn handle_fetched<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: u64,
        read: ReadResult,
    ) -> Option<(NodeId, Outgoing)> {
        let fetch = self.shipping.fetches.remove(id)?;
        match (self.pace_of(&fetch), read) {
            (Some(pace), Ok(read)) => {
                let records = read.records.len().min(fetch.max_records) as u64;
                let tail = cx.storage.durable_tail(fetch.log);
                pace.on_read(fetch.from..fetch.from + records, tail);
                let bytes: usize = read.records.iter().map(|record| record.len()).sum();
                self.shipping.held.push(HeldBatch { fetch, read });
                // A large batch leaves later in the turn, behind the new records that publishers wait for.
                if bytes as u64 > MAX_SHARED_BATCH_BYTES {
                    return None;
                }
                self.poll_catch_up(cx)
            }
            (_, read) => self.send_fetched(cx, fetch, read),
        }
    }

    /// `None` unless the fetch is catch-up. Commits and leases wait for a follower without which there is no majority,
    /// and writers for one that a stop, drain or move needs.
    fn pace_of(&mut self, fetch: &Fetch) -> Option<&mut Pace> {
        let origin = &fetch.origin;
        let led = self.shards.get_mut(origin.led)?;
        let machine = led.machine.as_ref().filter(|_| led.epoch == origin.epoch)?;
        let ahead = (0..led.followers.len() as u16)
            .filter_map(|index| machine.cursor(FollowerIdx(index), origin.log))
            .filter(|cursor| cursor.phase() == CursorPhase::Shipping)
            .filter(|cursor| cursor.position() > Some(fetch.from));
        let has_majority = ahead.count() >= led.followers.len().div_ceil(2);
        let is_needed = !has_majority || machine.awaits(origin.follower);
        let follower = &mut led.followers[usize::from(origin.follower.0)];
        (!is_needed && is_main(origin.log)).then_some(&mut follower.pace)
    }

    pub(crate) fn has_held_batches(&self) -> bool {
        !self.shipping.held.is_empty()
    }

    /// Whether a held batch needs nothing but a slice.
    pub(crate) fn has_catch_up_to_resume(&self) -> bool {
        let mut held = self.shipping.held.iter();
        held.any(|batch| self.has_room_for(&batch.fetch))
    }

    fn has_room_for(&self, fetch: &Fetch) -> bool {
        let broker = &self.shipping.brokers[fetch.origin.broker];
        broker.catch_up.as_ref().is_none_or(CatchUpWindow::has_room)
    }

    /// The oldest held batch that may be sent now. The caller ends the slice once it has sent it.
    pub(crate) fn poll_catch_up<H: Host>(
        &mut self,
        cx: &mut Context<H>,
    ) -> Option<(NodeId, Outgoing)> {
        let (tenant, activity) = CATCH_UP;
        let has_slice = cx.start_slice(tenant, activity);
        while let Some(HeldBatch { fetch, read }) = self.pop_held(cx, has_slice) {
            let broker = fetch.origin.broker;
            let Some((node, frame)) = self.send_fetched(cx, fetch, Ok(read)) else {
                continue;
            };
            if has_slice {
                cx.charge_bytes(tenant, activity, frame.bytes.into());
            }
            self.shipping.brokers[broker]
                .catch_up
                .get_or_insert_with(|| CatchUpWindow::new(cx.settings.replication_window_bytes()))
                .on_sent(&frame, cx.mono);
            return Some((node, frame));
        }
        None
    }

    fn pop_held<H: Host>(&mut self, cx: &Context<H>, has_slice: bool) -> Option<HeldBatch> {
        let held = std::mem::take(&mut self.shipping.held);
        let index = held.iter().position(|HeldBatch { fetch, .. }| {
            let is_due = |pace: &mut Pace| pace.is_due(cx.storage.durable_tail(fetch.log));
            (has_slice && self.has_room_for(fetch)) || self.pace_of(fetch).is_none_or(is_due)
        });
        self.shipping.held = held;
        Some(self.shipping.held.remove(index?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_due_more_than_its_log_has_taken_in_since_it_returned() {
        let mut pace = Pace::default();
        pace.on_read(0..30, 1000);
        assert!(!pace.is_due(1019) && pace.is_due(1020));
        pace.on_read(30..60, 1020);
        assert!(!pace.is_due(1039) && pace.is_due(1040));
        pace.on_read(5000..5030, 9000);
        assert!(!pace.is_due(9019) && pace.is_due(9020), "a second outage");
    }
}
