//! Gives each new client connection to the core that has fewest.
//!
//! The kernel picks a socket by a hash of the addresses, which leaves a third of 16 cores without any of 16 connections.
//! So the core that receives a client's first packets passes them on. All later packets name their core.
//!
//! Bounds: [`MAX_CHOICES`] in [`MEMORY`], of [`MAX_PACKETS`] each. Others stay where the kernel put them, so a flood
//! cannot fill the lanes.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use quinn_proto::ConnectionId;

const MAX_CHOICES: usize = 128;
const MAX_PACKETS: u32 = 16;
/// For how long a client may repeat its first packets.
const MEMORY: Duration = Duration::from_secs(10);

pub(crate) struct Spread {
    /// By core: its connections when it last reported, and those that it was given since.
    counts: Arc<[AtomicU32]>,
    /// The core of each recent connection, and the packets passed on.
    chosen: HashMap<ConnectionId, (u16, u32)>,
    expiries: VecDeque<(Instant, ConnectionId)>,
}

impl Spread {
    pub(crate) fn new(counts: Arc<[AtomicU32]>) -> Self {
        Self {
            counts,
            chosen: HashMap::new(),
            expiries: VecDeque::new(),
        }
    }

    /// The core for a packet with an id that its client chose; `None` beyond the bounds.
    pub(super) fn core_for(&mut self, id: ConnectionId, now: Instant) -> Option<u16> {
        let expired = self.expiries.partition_point(|it| it.0 <= now);
        for (_, id) in self.expiries.drain(..expired) {
            self.chosen.remove(&id);
        }
        if !self.chosen.contains_key(&id) && self.chosen.len() < MAX_CHOICES {
            self.chosen.insert(id, (self.take_least_loaded()?, 0));
            self.expiries.push_back((now + MEMORY, id));
        }
        let (core, packets) = self.chosen.get_mut(&id).filter(|it| it.1 < MAX_PACKETS)?;
        *packets += 1;
        Some(*core)
    }

    fn take_least_loaded(&self) -> Option<u16> {
        loop {
            let (count, core) = self
                .counts
                .iter()
                .map(|it| it.load(Relaxed))
                .zip(0u16..)
                .min()?;
            let counter = &self.counts[usize::from(core)];
            if counter
                .compare_exchange(count, count.saturating_add(1), Relaxed, Relaxed)
                .is_ok()
            {
                return Some(core);
            }
        }
    }

    /// Replaces the estimate of a core's connections.
    pub(super) fn correct(&self, core: u16, connections: usize) {
        if let Some(count) = self.counts.get(usize::from(core)) {
            count.store(connections as u32, Relaxed);
        }
    }
}

impl super::Pump {
    /// Tells the other cores how many clients this one has. Call it about once a second.
    pub(crate) fn publish_client_count(&self) {
        if let Some((spread, clients)) = self.spread.as_ref().zip(self.client_endpoint) {
            spread.correct(self.config.core, self.endpoints[clients.index()].open);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: usize) -> ConnectionId {
        ConnectionId::new(&number.to_be_bytes())
    }

    #[test]
    fn connections_fill_the_emptiest_cores_whichever_core_receives_them() {
        let (counts, now) = (Arc::from([2, 0, 1].map(AtomicU32::new)), Instant::now());
        let mut cores = [(); 2].map(|()| Spread::new(Arc::clone(&counts)));
        let mut choose = |number: usize| cores[number % 2].core_for(id(number), now).unwrap();
        assert_eq!(
            [0, 1, 2, 0, 3, 4, 5].map(&mut choose),
            [1, 1, 2, 1, 0, 1, 2]
        );
        cores[0].correct(2, 0);
        assert_eq!(cores[1].core_for(id(6), now), Some(2));
    }

    #[test]
    fn a_flood_is_passed_on_only_up_to_the_bounds() {
        let (mut spread, now) = (
            Spread::new(Arc::from([0, 0].map(AtomicU32::new))),
            Instant::now(),
        );
        let passed = (0..100_000).filter_map(|it| spread.core_for(id(it % 1000), now));
        assert_eq!(passed.count(), MAX_CHOICES * MAX_PACKETS as usize);
        assert!(spread.core_for(id(999), now + MEMORY).is_some());
    }
}
