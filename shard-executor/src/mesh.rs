//! The lanes between cores: one bounded single-producer, single-consumer queue for every ordered pair.
//!
//! Duty: move owned items from one core to another without locks or waiting. It does not decide
//! what to do with a full lane: the sender gets the item back and must answer for it.
//!
//! Invariants:
//! * Items from one core to another arrive in the order sent, each once.
//! * A lane never holds more than its capacity, and its memory follows the items that it holds.
//! * A core looks only at lanes that hold items: a sender that finds its lane empty announces it, and the
//!   receiver keeps the lane in its rotation until it has emptied it.
//! * Wakes are batched: [`MeshPort::try_queue`] wakes nobody, [`MeshPort::flush_wakes`] sends at
//!   most one wake to each core that got items and sleeps. Call it once at the end of every turn
//!   that sent something.
//!
//! A core also has a lane to itself, so that code which fans out needs no special case; calling a
//! function is cheaper.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use crate::doorbell::Doorbell;
use crate::lane::{Receiver, Sender, lane};

/// How many items one lane may deliver before the next lane gets its turn in a drain.
const LANE_QUANTUM: usize = 32;

/// The item could not be placed; it is handed back.
#[derive(Debug, thiserror::Error)]
#[error("the lane to core {to} is {}", if *.closed { "closed" } else { "full" })]
pub struct LaneFull<T> {
    /// The item that was not sent.
    pub value: T,
    /// The core it was meant for.
    pub to: usize,
    /// The receiving core is gone; a retry is pointless.
    pub closed: bool,
}

/// Keeps what different cores write in different cache lines. Some ARM processors have lines of 128 bytes, and x86
/// fetches its lines in pairs.
#[repr(align(128))]
#[derive(Default)]
struct Padded<T>(T);

/// What one receiving core shares with its senders.
struct Arrivals {
    bell: Doorbell,
    /// Items on the lane from each core.
    queued: Box<[Padded<AtomicUsize>]>,
    /// A bit for each lane that got its first item and is not in the receiver's rotation yet.
    announced: Box<[Padded<AtomicU64>]>,
}

impl Arrivals {
    fn new(cores: usize) -> Self {
        Self {
            bell: Doorbell::default(),
            queued: (0..cores).map(|_| Padded::default()).collect(),
            announced: (0..cores.div_ceil(64)).map(|_| Padded::default()).collect(),
        }
    }

    fn queued(&self, from: usize) -> usize {
        self.queued[from].0.load(Ordering::Acquire)
    }

    /// Counts items that `from` has pushed.
    fn add(&self, from: usize, items: usize) {
        if self.queued[from].0.fetch_add(items, Ordering::AcqRel) == 0 {
            let word = &self.announced[from / 64].0;
            word.fetch_or(1 << (from % 64), Ordering::Release);
        }
    }

    /// Counts items that were popped; true when more wait.
    fn remove(&self, from: usize, count: usize) -> bool {
        self.queued[from].0.fetch_sub(count, Ordering::AcqRel) > count
    }

    fn has_announced(&self) -> bool {
        (self.announced.iter()).any(|word| word.0.load(Ordering::Relaxed) != 0)
    }

    fn take_announced(&self, rotation: &mut VecDeque<usize>) {
        for (index, Padded(word)) in self.announced.iter().enumerate() {
            if word.load(Ordering::Relaxed) == 0 {
                continue;
            }
            let mut bits = word.swap(0, Ordering::Acquire);
            while bits != 0 {
                rotation.push_back(index * 64 + bits.trailing_zeros() as usize);
                bits &= bits - 1;
            }
        }
    }
}

/// The items that a sender has pushed on a lane and not yet counted for the receiver.
#[derive(Clone, Copy, Default)]
struct Batch {
    items: usize,
    /// The lane's depth before the first of them.
    depth: usize,
}

/// Makes the ports of all cores.
pub struct Mesh<T>(std::marker::PhantomData<T>);

impl<T: Send> Mesh<T> {
    /// Lanes between `cores` cores, each holding at most `lane_capacity` items (at least one);
    /// port `i` of the result belongs to core `i` and is moved into its executor.
    #[allow(clippy::new_ret_no_self)]
    pub fn new(cores: usize, lane_capacity: usize) -> Vec<MeshPort<T>> {
        let arrivals: Arc<[Arrivals]> = (0..cores).map(|_| Arrivals::new(cores)).collect();
        let mut senders: Vec<Vec<Sender<T>>> = (0..cores).map(|_| Vec::new()).collect();
        let mut receivers: Vec<Vec<Receiver<T>>> = (0..cores).map(|_| Vec::new()).collect();
        for from in senders.iter_mut() {
            for to in receivers.iter_mut() {
                let (tx, rx) = lane();
                from.push(tx);
                to.push(rx);
            }
        }
        senders
            .into_iter()
            .zip(receivers)
            .enumerate()
            .map(|(core, (to, from))| MeshPort {
                core,
                to,
                from,
                capacity: lane_capacity.max(1),
                arrivals: arrivals.clone(),
                rotation: VecDeque::new(),
                unrung: Vec::new(),
                is_unrung: vec![false; cores],
                batches: vec![Batch::default(); cores],
            })
            .collect()
    }
}

/// One core's end of every lane. Movable to its core once, then used there only.
pub struct MeshPort<T> {
    core: usize,
    to: Vec<Sender<T>>,
    from: Vec<Receiver<T>>,
    capacity: usize,
    arrivals: Arc<[Arrivals]>,
    /// Cores whose lanes to this one hold items, in the order in which they are drained.
    rotation: VecDeque<usize>,
    /// Cores that got items since the last `flush_wakes`, as a list and by index.
    unrung: Vec<usize>,
    is_unrung: Vec<bool>,
    batches: Vec<Batch>,
}

impl<T> MeshPort<T> {
    /// Places one item on the lane to core `to`; never blocks and wakes nobody yet. The receiver gets the items in
    /// batches: when 32 are together, and at [`Self::flush_wakes`]. The cache lines that both cores write then move
    /// once for each batch.
    ///
    /// # Panics
    /// When there is no core `to`: that number never comes from outside the process.
    pub fn try_queue(&mut self, to: usize, value: T) -> Result<(), LaneFull<T>> {
        if self.batches[to].items == 0 {
            self.batches[to].depth = self.arrivals[to].queued(self.core);
        }
        let Batch { items, depth } = self.batches[to];
        let closed = self.to[to].is_closed();
        if closed || depth + items >= self.capacity {
            return Err(LaneFull { value, to, closed });
        }
        self.to[to].push(value);
        self.batches[to].items += 1;
        if items + 1 == LANE_QUANTUM {
            self.hand_over(to);
        }
        if !std::mem::replace(&mut self.is_unrung[to], true) {
            self.unrung.push(to);
        }
        Ok(())
    }

    fn hand_over(&mut self, to: usize) {
        if let items @ 1.. = std::mem::take(&mut self.batches[to].items) {
            self.arrivals[to].add(self.core, items);
        }
    }

    /// Wakes the sleeping cores that got items since the last call; returns how many were woken.
    pub fn flush_wakes(&mut self) -> usize {
        let mut woken = 0;
        while let Some(to) = self.unrung.pop() {
            self.hand_over(to);
            self.is_unrung[to] = false;
            woken += usize::from(self.arrivals[to].bell.ring());
        }
        woken
    }

    /// Takes at most `max` items, handing each to `on_item` with the core it came from.
    ///
    /// Lanes take turns of at most 32 items, also from one call to the next, so a busy sender cannot
    /// starve a quiet one.
    pub fn drain(&mut self, max: usize, mut on_item: impl FnMut(usize, T)) -> usize {
        let arrivals = &self.arrivals[self.core];
        arrivals.take_announced(&mut self.rotation);
        let mut taken = 0;
        while taken < max {
            let Some(from) = self.rotation.pop_front() else {
                break;
            };
            let count = arrivals.queued(from).min(LANE_QUANTUM).min(max - taken);
            for _ in 0..count {
                let item = self.from[from].pop();
                on_item(
                    from,
                    item.expect("INV: an item is counted after it is pushed"),
                );
            }
            taken += count;
            if arrivals.remove(from, count) {
                self.rotation.push_back(from);
            }
        }
        taken
    }

    /// Ready while an item waits; otherwise registers the task for the next wake. The polling task
    /// should live as long as the core, and be the only one that polls this port.
    pub fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_readable() {
            return Poll::Ready(());
        }
        let bell = &self.arrivals[self.core].bell;
        bell.park(cx);
        if self.is_readable() {
            bell.unpark();
            return Poll::Ready(());
        }
        Poll::Pending
    }

    /// Whether an item waits for this core.
    pub fn is_readable(&self) -> bool {
        !self.rotation.is_empty() || self.arrivals[self.core].has_announced()
    }
}

impl<T> Drop for MeshPort<T> {
    fn drop(&mut self) {
        // Items already placed must be seen even when the sender ends without a last flush.
        self.flush_wakes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_items_arrive_in_batches_in_order_and_within_the_capacity() {
        let mut ports = Mesh::new(2, 40);
        let (mut receiver, mut sender) = (ports.remove(1), ports.remove(0));
        assert_eq!(
            (0..50)
                .filter(|it| sender.try_queue(1, *it).is_ok())
                .count(),
            40
        );
        let mut items = Vec::new();
        assert_eq!(receiver.drain(100, |_, it| items.push(it)), LANE_QUANTUM);
        assert!(!receiver.is_readable());
        sender.flush_wakes();
        receiver.drain(100, |_, it| items.push(it));
        assert_eq!(items, Vec::from_iter(0..40));
    }
}
