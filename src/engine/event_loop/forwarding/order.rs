//! The order chains of all client streams of a core: which one a forward belongs to, and what they release.
//!
//! A chain exists only while it has forwards. Its place is used again at once, while the CPU still has it in its cache.

use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, BuildHasherDefault};

use felix_uring_catalog::{NameHasher, NameMap};
use felix_uring_machines::forward_order::{OrderChain, Turn};
use felix_uring_machines::peer::StreamSlot;
use felix_uring_protocol::ids::{NodeId, ShardId};

use crate::transport::{ConnId, StreamId};

/// A client stream and a shard: what is forwarded for it stays in order.
///
/// It is only their hash, which keeps the table of chains small. Two that collide share a chain, which keeps the order of each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct OrderKey(u64);

impl OrderKey {
    #[inline]
    pub(super) fn new(origin: (ConnId, StreamId), shard: &ShardId) -> Self {
        Self(BuildHasherDefault::<NameHasher>::new().hash_one((origin, shard)))
    }
}

/// A chain's place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChainId(u32);

/// Where an entry of a run stands in its chain.
#[derive(Debug, Clone, Copy)]
pub(super) struct EntryPlace {
    chain: ChainId,
    /// Tells it from the other entries in flight.
    serial: u32,
}

impl EntryPlace {
    fn token(self) -> u64 {
        token_of_entry(self.serial)
    }
}

/// No forward has such a token, whose lower half would be the index of its slot.
fn token_of_entry(serial: u32) -> u64 {
    u64::from(serial) << u32::BITS | u64::from(u32::MAX)
}

/// The first attempt of a forward that is alone in its chain.
#[derive(Debug, Clone, Copy)]
struct Lone {
    token: u64,
    way: u64,
}

#[derive(Debug)]
struct Chain {
    key: OrderKey,
    /// Over many shards most forwards are alone, and never touch `order`, which is empty meanwhile.
    lone: Option<Lone>,
    order: Box<OrderChain>,
    /// Of the peer link: the stream of what is in flight, written or waiting for its connection.
    slot: Option<StreamSlot>,
}

impl Chain {
    /// The machine, with all forwards of the chain in it.
    fn order(&mut self) -> &mut OrderChain {
        if let Some(Lone { token, way }) = self.lone.take() {
            self.order.begin(token, way);
        }
        &mut self.order
    }
}

/// All chains of a core.
#[derive(Debug, Default)]
pub(super) struct ForwardOrders {
    by_key: NameMap<OrderKey, ChainId>,
    chains: Vec<Chain>,
    free: Vec<ChainId>,
    /// Chains that may have something to release.
    changed: Vec<ChainId>,
    next_serial: u32,
}

impl ForwardOrders {
    /// A new forward at the end of the chain of its client stream and shard.
    #[inline]
    pub(super) fn begin(&mut self, key: OrderKey, token: u64, to: &NodeId) -> (ChainId, Turn) {
        let way = to.digest();
        let (id, is_new) = self.find_or_start(key, Lone { token, way });
        if is_new {
            return (id, Turn::Send);
        }
        (id, self.chain(id).order().begin(token, way))
    }

    /// The same for an entry of a run, which cannot be held: `None` if it would have to be. It has to travel on the
    /// returned stream, which is `usual` unless others of its chain are in flight on another.
    #[inline]
    pub(super) fn try_begin_entry(
        &mut self,
        key: OrderKey,
        to: &NodeId,
        usual: StreamSlot,
    ) -> Option<(EntryPlace, StreamSlot)> {
        let serial = self.next_serial;
        self.next_serial = serial.wrapping_add(1);
        let token = token_of_entry(serial);
        let way = to.digest();
        let (chain, is_new) = self.find_or_start(key, Lone { token, way });
        if !is_new {
            let order = self.chain(chain).order();
            if !order.is_open_to(way) {
                return None;
            }
            order.begin(token, way);
        }
        let stream = self.pin(chain, token).unwrap_or(usual);
        self.note_slot(chain, stream);
        Some((EntryPlace { chain, serial }, stream))
    }

    #[inline]
    pub(super) fn on_entry_stored(&mut self, entry: EntryPlace) {
        self.on_finished(entry.chain, entry.token(), true);
    }

    /// Gives the place of an entry to the forward with this token.
    pub(super) fn rename_entry(&mut self, entry: EntryPlace, token: u64) -> ChainId {
        self.chain(entry.chain).order().rename(entry.token(), token);
        entry.chain
    }

    /// The chain of `key`, and whether it is new. A new one has `first` in it.
    #[inline(always)]
    fn find_or_start(&mut self, key: OrderKey, first: Lone) -> (ChainId, bool) {
        let vacant = match self.by_key.entry(key) {
            Entry::Vacant(vacant) => vacant,
            Entry::Occupied(known) => return (*known.get(), false),
        };
        let id = *vacant.insert(self.free.pop().unwrap_or(ChainId(self.chains.len() as u32)));
        let lone = Some(first);
        match self.chains.get_mut(id.0 as usize) {
            Some(chain) => {
                chain.key = key;
                chain.lone = lone;
            }
            None => self.chains.push(Chain {
                key,
                lone,
                order: Box::default(),
                slot: None,
            }),
        }
        (id, true)
    }

    #[inline]
    fn chain(&mut self, id: ChainId) -> &mut Chain {
        &mut self.chains[id.0 as usize]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// See [`OrderChain::try_bypass`].
    pub(super) fn try_bypass(&mut self, key: &OrderKey, to: &NodeId) -> bool {
        let chain = self.by_key.get(key).copied();
        chain.is_none_or(|chain| self.chain(chain).order().try_bypass(to.digest()))
    }

    /// The peer stream a forward has to travel on, because others of its chain are in flight there.
    #[inline]
    pub(super) fn pin(&mut self, chain: ChainId, token: u64) -> Option<StreamSlot> {
        let of = self.chain(chain);
        if of.lone.is_some() || !of.order.follows_another(token) {
            // What is known is of requests that are over, maybe on another connection.
            of.slot = None;
        }
        of.slot
    }

    /// The peer stream a forward of the chain is written on, or will be once there is a connection.
    #[inline]
    pub(super) fn note_slot(&mut self, chain: ChainId, slot: StreamSlot) {
        self.chain(chain).slot = Some(slot);
    }

    /// An attempt was surely not applied.
    pub(super) fn on_refused(&mut self, chain: ChainId, token: u64) {
        self.chain(chain).order().on_refused(token);
        self.changed.push(chain);
    }

    /// A refused forward is to be sent again.
    pub(super) fn on_retry(&mut self, chain: ChainId, token: u64, to: &NodeId) -> Turn {
        let of = self.chain(chain).order();
        let turn = of.on_retry(token, to.digest());
        // What waited for it to be sent again need not wait for its answer.
        if turn == Turn::Send && of.has_unsent() {
            self.changed.push(chain);
        }
        turn
    }

    /// Call it once for each forward.
    #[inline]
    pub(super) fn on_finished(&mut self, chain: ChainId, token: u64, may_be_applied: bool) {
        let Chain {
            key, lone, order, ..
        } = &mut self.chains[chain.0 as usize];
        if lone.take().is_none() {
            order.on_finished(token, may_be_applied);
            if order.has_unsent() {
                self.changed.push(chain);
            }
            if !order.is_empty() {
                return;
            }
        }
        self.by_key.remove(key);
        self.free.push(chain);
    }

    /// Whether [`Self::next_release`] may have something.
    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The next held forward that need not wait any longer.
    pub(super) fn next_release(&mut self) -> Option<(u64, Turn)> {
        while let Some(&chain) = self.changed.last() {
            if let Some(release) = self.chain(chain).order.next_release() {
                return Some(release);
            }
            self.changed.pop();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use felix_uring_protocol::ids::{Namespace, ShardKind, StreamName, TenantId};

    use super::*;

    fn key() -> OrderKey {
        let shard = ShardId {
            kind: ShardKind::Stream,
            tenant: TenantId::new("t").unwrap(),
            namespace: Namespace::new("n").unwrap(),
            name: StreamName::new("s").unwrap(),
            shard: 0,
        };
        let stream = StreamId::new(quinn_proto::Side::Client, quinn_proto::Dir::Bi, 0);
        OrderKey::new((ConnId::default(), stream), &shard)
    }

    /// What the streams of a former connection were used for says nothing about the next one.
    #[test]
    fn a_stream_is_followed_only_while_something_is_in_flight_there() {
        let mut orders = ForwardOrders::default();
        let to = NodeId::new("node-2").unwrap();
        let (chain, turn) = orders.begin(key(), 1, &to);
        assert_eq!(turn, Turn::Send);
        assert_eq!(orders.pin(chain, 1), None);
        orders.note_slot(chain, StreamSlot(3));
        orders.begin(key(), 2, &to);
        assert_eq!(orders.pin(chain, 2), Some(StreamSlot(3)));
        // The connection is lost, and with it both.
        for token in [1, 2] {
            orders.on_finished(chain, token, true);
        }
        assert!(orders.by_key.is_empty());
        // The next ones wait for a connection; the first of them is given a stream by its client stream.
        let (chain, _) = orders.begin(key(), 4, &to);
        assert_eq!(orders.pin(chain, 4), None);
        orders.begin(key(), 5, &to);
        assert_eq!(
            orders.pin(chain, 5),
            None,
            "4 does not wait for that stream"
        );
        orders.note_slot(chain, StreamSlot(1));
        orders.begin(key(), 6, &to);
        assert_eq!(orders.pin(chain, 6), Some(StreamSlot(1)));
    }

    #[test]
    fn an_entry_follows_its_chain_to_another_stream_only_while_that_has_forwards() {
        let mut orders = ForwardOrders::default();
        let to = NodeId::new("node-2").unwrap();
        let usual = StreamSlot(0);
        let (chain, _) = orders.begin(key(), 1, &to);
        orders.note_slot(chain, StreamSlot(3));
        let (entry, stream) = orders.try_begin_entry(key(), &to, usual).unwrap();
        assert_eq!(stream, StreamSlot(3));
        orders.on_finished(chain, 1, true);
        orders.on_entry_stored(entry);
        assert_eq!(orders.try_begin_entry(key(), &to, usual).unwrap().1, usual);
        // A forward that comes later follows the entry.
        let (chain, _) = orders.begin(key(), 2, &to);
        assert_eq!(orders.pin(chain, 2), Some(usual));
    }

    #[test]
    fn a_refused_entry_is_not_sent_again_behind_one_that_is_stored() {
        let mut orders = ForwardOrders::default();
        let to = NodeId::new("node-2").unwrap();
        let mut begin = || orders.try_begin_entry(key(), &to, StreamSlot(0)).unwrap().0;
        let [earlier, later] = [begin(), begin()];
        orders.on_entry_stored(later);
        let chain = orders.rename_entry(earlier, 1);
        orders.on_refused(chain, 1);
        assert_eq!(orders.on_retry(chain, 1, &to), Turn::GiveUp);
    }

    #[test]
    fn what_waits_for_a_retry_goes_with_it_and_not_after_its_answer() {
        let mut orders = ForwardOrders::default();
        let to = NodeId::new("node-2").unwrap();
        let (chain, _) = orders.begin(key(), 1, &to);
        orders.on_refused(chain, 1);
        for token in [2, 3] {
            assert_eq!(orders.begin(key(), token, &to), (chain, Turn::Hold));
        }
        assert_eq!(orders.next_release(), None);
        assert_eq!(orders.on_retry(chain, 1, &to), Turn::Send);
        for token in [2, 3] {
            assert_eq!(orders.next_release(), Some((token, Turn::Send)));
        }
        assert_eq!(orders.next_release(), None);
    }
}
