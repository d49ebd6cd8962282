//! The network between brokers: connections with ordered streams, over network paths that can fail.
//!
//! It keeps QUIC's guarantees. The bytes of one stream and direction arrive in order and undamaged,
//! or not at all. Streams may overtake each other. The two ends learn of a close at different
//! times, and until then each may still receive bytes in flight. The network does not parse the
//! bytes.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use felix_uring_machines::handshake::CloseCause;

use super::env::{CoreAt, Env, Event, Fault};
use super::links::Link;

/// An end closes its connection after this long without a packet.
pub(crate) const IDLE_TIMEOUT_US: u64 = 2_000_000;
/// How long the transport retries a dial.
const DIAL_PATIENCE_US: u64 = 3_000_000;
const DIAL_RETRY_US: u64 = 300_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ConnId(pub u32);

/// One end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    Dialler,
    Listener,
}

impl Side {
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Dialler => Self::Listener,
            Self::Listener => Self::Dialler,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EndState {
    /// This end has not completed the handshake yet.
    Pending,
    Open,
    Closed,
}

#[derive(Debug, Clone, Copy)]
struct End {
    at: CoreAt,
    state: EndState,
}

#[derive(Debug, Default)]
struct Flow {
    /// Each with the time at which it leaves its sender.
    chunks: VecDeque<(u64, Bytes)>,
    /// Arrival time of the last chunk sent. Later chunks do not arrive before it.
    last_us: u64,
}

#[derive(Debug)]
struct Conn {
    ends: [End; 2],
    /// If set, bytes sent from now on are lost.
    is_broken: bool,
    flows: BTreeMap<(u8, Side), Flow>,
}

/// An event that the network delivers to one end of a connection.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// The dialler's handshake is complete.
    Connected,
    /// A peer has connected.
    Accepted,
    /// Bytes of a stream, in order.
    Bytes { stream: u8, bytes: Bytes },
    /// The connection is over for this end.
    Closed(CloseCause),
}

/// A scheduled event of the network.
#[derive(Debug)]
pub(crate) enum NetworkEvent {
    DialAttempt {
        conn: ConnId,
        until_us: u64,
    },
    /// The next chunk of a stream's bytes arrives at the end `to`, unless a network partition blocks it.
    Chunk {
        conn: ConnId,
        to: Side,
        stream: u8,
    },
    /// The retransmission of a chunk that a network partition blocked. It arrives only if the sending end is still
    /// open.
    SentAgain {
        conn: ConnId,
        to: Side,
        stream: u8,
    },
    /// `side` learns that the connection is over.
    Notice {
        conn: ConnId,
        side: Side,
        cause: CloseCause,
    },
    Established {
        conn: ConnId,
    },
    /// Times out the connections between two nodes if the network partition that began at `since_us` still lasts.
    Silence {
        from: usize,
        to: usize,
        since_us: u64,
    },
}

/// The connections between brokers, and the *cuts*: one-way network partitions between two nodes.
#[derive(Debug)]
pub(crate) struct Network {
    conns: Vec<Conn>,
    pub(super) is_paused: Vec<bool>,
    /// By sending and receiving node: the time until which packets are blocked, or 0 if there is no cut.
    cut_until_us: Vec<Vec<u64>>,
    cut_since_us: Vec<Vec<u64>>,
    /// By sending and receiving node.
    pub(super) links: Vec<Vec<Link>>,
    /// Number of cores of each node. A random one of them accepts each connection.
    pub(super) cores: Vec<usize>,
    /// Whether followers read frames of several batches.
    pub(super) shares_batches: bool,
    /// Whether each node reads runs of publishes.
    pub(super) reads_runs: Vec<bool>,
}

impl Network {
    pub(crate) fn new(latency_us: Vec<Vec<u64>>, cores: usize) -> Self {
        let nodes = latency_us.len();
        let links_from = |delays: Vec<u64>| delays.into_iter().map(Link::with_delay).collect();
        Self {
            conns: Vec::new(),
            is_paused: vec![false; nodes],
            cut_until_us: vec![vec![0; nodes]; nodes],
            cut_since_us: vec![vec![0; nodes]; nodes],
            links: latency_us.into_iter().map(links_from).collect(),
            cores: vec![cores; nodes],
            shares_batches: false,
            reads_runs: vec![true; nodes],
        }
    }

    fn conn(&mut self, id: ConnId) -> &mut Conn {
        &mut self.conns[id.0 as usize]
    }

    fn end(&mut self, id: ConnId, side: Side) -> &mut End {
        &mut self.conn(id).ends[side as usize]
    }

    pub(super) fn next_conn(&self) -> ConnId {
        ConnId(self.conns.len() as u32)
    }

    /// The broker and core at one end.
    pub(crate) fn place(&self, id: ConnId, side: Side) -> CoreAt {
        self.conns[id.0 as usize].ends[side as usize].at
    }

    /// The broker at `side` of a connection, and the one at its other end.
    fn nodes(&self, id: ConnId, side: Side) -> (usize, usize) {
        (self.place(id, side).node, self.place(id, side.other()).node)
    }

    fn ends_at(&self, node: usize) -> Vec<(ConnId, Side)> {
        let ids = (0..self.next_conn().0).map(ConnId);
        let ends = ids.flat_map(|id| [(id, Side::Dialler), (id, Side::Listener)]);
        Vec::from_iter(ends.filter(|&(id, side)| self.place(id, side).node == node))
    }

    pub(crate) fn is_cut(&self, from: usize, to: usize, now_us: u64) -> bool {
        self.cut_until_us[from][to] > now_us
    }

    /// Whether a ping sent by the dialler would get an acknowledgement from the listener.
    pub(super) fn answers_ping(&self, id: ConnId, now_us: u64) -> bool {
        let conn = &self.conns[id.0 as usize];
        let [from, to] = conn.ends.map(|end| end.at.node);
        conn.ends[1].state == EndState::Open
            && !self.is_paused[to]
            && !self.is_cut(from, to, now_us)
            && !self.is_cut(to, from, now_us)
    }

    /// The connections with both ends open; fault injection picks one of them to break.
    pub(crate) fn open_conns(&self) -> Vec<ConnId> {
        let open = |conn: &Conn| conn.ends.iter().all(|end| end.state == EndState::Open);
        (0..self.conns.len())
            .filter(|&i| open(&self.conns[i]))
            .map(|i| ConnId(i as u32))
            .collect()
    }
}

impl Env {
    fn one_way_us(&mut self, from: usize, to: usize) -> u64 {
        let base = self.network.links[from][to].delay_us;
        let jitter = self.random.network.below(base / 2 + 20);
        let slow = self.slow_factor[from].max(self.slow_factor[to]);
        (base + jitter) * slow
    }

    /// Opens a connection to a random core of broker `to`, as an older release takes it on any core.
    pub(crate) fn dial(&mut self, from: CoreAt, to: usize) -> ConnId {
        let cores = self.cores(to);
        let target = CoreAt {
            node: to,
            core: self.random.network.index(cores),
            incarnation: 0,
        };
        let pending = |at| End {
            at,
            state: EndState::Pending,
        };
        let id = self.network.next_conn();
        self.network.conns.push(Conn {
            ends: [pending(from), pending(target)],
            is_broken: false,
            flows: BTreeMap::new(),
        });
        let at_us = self.now_us + self.one_way_us(from.node, to);
        let until_us = self.now_us + DIAL_PATIENCE_US;
        let event = NetworkEvent::DialAttempt { conn: id, until_us };
        self.queue.push(at_us, Event::Network(event));
        id
    }

    /// Sends bytes on a stream. Returns false if this end is not open.
    pub(crate) fn send(&mut self, id: ConnId, from: Side, stream: u8, bytes: Bytes) -> bool {
        let to = from.other();
        if self.network.end(id, from).state != EndState::Open {
            return false;
        }
        if self.network.conn(id).is_broken {
            return true;
        }
        for chunk in self.cut_into_chunks(bytes) {
            let (a, b) = self.network.nodes(id, from);
            let leaves_us = self.network.links[a][b].transmit(chunk.len(), self.now_us);
            let mut at_us = leaves_us + self.one_way_us(a, b);
            if self.may_inject && self.random.network.chance(self.plan.stall_per_mille) {
                self.count_fault(Fault::Stall);
                at_us += self.random.network.between(50_000, 6_000_000);
            }
            let flow = self.network.conn(id).flows.entry((stream, to)).or_default();
            flow.last_us = flow.last_us.max(at_us);
            let earlier_us = flow.chunks.back().map_or(0, |(leaves_us, _)| *leaves_us);
            flow.chunks.push_back((leaves_us.max(earlier_us), chunk));
            let at_us = flow.last_us;
            let event = NetworkEvent::Chunk {
                conn: id,
                to,
                stream,
            };
            self.queue.push(at_us, Event::Network(event));
        }
        true
    }

    fn cut_into_chunks(&mut self, bytes: Bytes) -> Vec<Bytes> {
        if bytes.len() < 2 || !self.random.network.chance(50) {
            return vec![bytes];
        }
        self.count_fault(Fault::SplitFrame);
        let at = 1 + self.random.network.index(bytes.len() - 1);
        vec![bytes.slice(..at), bytes.slice(at..)]
    }

    /// Closes one end. The other end is notified, or times out if a network partition is between them.
    pub(crate) fn close(&mut self, id: ConnId, side: Side) {
        let end = self.network.end(id, side);
        if end.state == EndState::Closed {
            return;
        }
        end.state = EndState::Closed;
        let other = side.other();
        let (from, to) = self.network.nodes(id, side);
        let (after_us, cause) = match self.network.is_cut(from, to, self.now_us) {
            true => (IDLE_TIMEOUT_US, CloseCause::TimedOut),
            false => (self.one_way_us(from, to), CloseCause::ClosedByPeer),
        };
        self.notice_later(id, other, after_us, cause);
    }

    fn notice_later(&mut self, conn: ConnId, side: Side, after_us: u64, cause: CloseCause) {
        let event = NetworkEvent::Notice { conn, side, cause };
        self.schedule(after_us, Event::Network(event));
    }

    /// Drops the connections of a dead process without a close frame, so its peers time out.
    pub(crate) fn drop_ends_of(&mut self, node: usize) {
        self.network.links[node].iter_mut().for_each(Link::clear);
        for (id, side) in self.network.ends_at(node) {
            // What still queues for a narrow link dies with the process.
            for ((_, to), flow) in &mut self.network.conn(id).flows {
                flow.chunks
                    .retain(|(leaves_us, _)| *to == side || *leaves_us <= self.now_us);
            }
            let state = &mut self.network.end(id, side).state;
            if std::mem::replace(state, EndState::Closed) != EndState::Closed {
                let after_us = IDLE_TIMEOUT_US + self.random.network.below(200_000);
                self.notice_later(id, side.other(), after_us, CloseCause::TimedOut);
            }
        }
    }

    /// Packets from `from` do not reach `to` for a while.
    pub(crate) fn cut(&mut self, from: usize, to: usize, for_us: u64) {
        if !self.network.is_cut(from, to, self.now_us) {
            self.network.cut_since_us[from][to] = self.now_us;
        }
        let until_us = self.now_us + for_us;
        self.network.cut_until_us[from][to] = until_us;
        let event = NetworkEvent::Silence {
            from,
            to,
            since_us: self.network.cut_since_us[from][to],
        };
        self.schedule(IDLE_TIMEOUT_US, Event::Network(event));
    }

    pub(super) fn cut_both_ways(&mut self, one: usize, other: usize, for_us: u64) {
        self.cut(one, other, for_us);
        self.cut(other, one, for_us);
    }

    pub(crate) fn heal_cuts(&mut self) {
        for row in &mut self.network.cut_until_us {
            row.fill(0);
        }
    }

    /// Times out the connections between two nodes, after a cut from `from` to `to`. `to` usually notices first,
    /// because it receives nothing.
    pub(crate) fn silence(&mut self, from: usize, to: usize) {
        for (id, side) in self.network.ends_at(to) {
            if self.network.nodes(id, side) == (to, from) {
                let soon = self.random.network.below(200_000);
                self.notice_later(id, side, soon, CloseCause::TimedOut);
                let later = self.random.network.below(IDLE_TIMEOUT_US);
                self.notice_later(id, side.other(), later, CloseCause::TimedOut);
            }
        }
    }

    /// Breaks a connection. Each end notices after its own random delay.
    pub(crate) fn drop_connection(&mut self, id: ConnId) {
        for side in [Side::Dialler, Side::Listener] {
            let most_us = *self.random.network.pick(&[5_000, 500_000]);
            let after_us = self.random.network.below(most_us);
            self.notice_later(id, side, after_us, CloseCause::Transport);
        }
    }

    /// Times out all connections of a broker that is paused for longer than the idle timeout.
    pub(crate) fn silence_node_later(&mut self, node: usize) {
        for (id, side) in self.network.ends_at(node) {
            let after_us = IDLE_TIMEOUT_US + self.random.network.below(200_000);
            self.notice_later(id, side, after_us, CloseCause::TimedOut);
            self.notice_later(id, side.other(), after_us, CloseCause::TimedOut);
        }
    }

    /// Breaks a connection in the middle of a broker's message: part of the bytes in flight arrive, then both ends
    /// close.
    pub(crate) fn reset_inside_frame(&mut self, id: ConnId) {
        self.count_fault(Fault::ResetMidFrame);
        let cut = self.random.network.number();
        self.network.conn(id).is_broken = true;
        for flow in self.network.conn(id).flows.values_mut() {
            if let Some((_, first)) = flow.chunks.front_mut() {
                let keep = (cut % (first.len() as u64 + 1)) as usize;
                first.truncate(keep);
                flow.chunks.truncate(1);
            }
        }
        for side in [Side::Dialler, Side::Listener] {
            let after_us = self.random.network.below(20_000);
            self.notice_later(id, side, after_us, CloseCause::Transport);
        }
    }

    /// Handles a network event. Returns what it delivers to a core, if anything.
    pub(crate) fn on_network(
        &mut self,
        event: NetworkEvent,
    ) -> Option<(CoreAt, ConnId, Side, Arrival)> {
        match event {
            NetworkEvent::DialAttempt { conn, until_us } => self.on_dial(conn, until_us),
            NetworkEvent::Established { conn } => {
                let end = self.network.end(conn, Side::Dialler);
                if end.state != EndState::Pending {
                    return None;
                }
                end.state = EndState::Open;
                Some((end.at, conn, Side::Dialler, Arrival::Connected))
            }
            NetworkEvent::Chunk { conn, to, stream } => self.on_chunk(conn, to, stream, false),
            NetworkEvent::SentAgain { conn, to, stream } => self.on_chunk(conn, to, stream, true),
            NetworkEvent::Notice { conn, side, cause } => {
                let end = self.network.end(conn, side);
                match (std::mem::replace(&mut end.state, EndState::Closed), side) {
                    (EndState::Closed, _) | (EndState::Pending, Side::Listener) => None,
                    _ => Some((end.at, conn, side, Arrival::Closed(cause))),
                }
            }
            NetworkEvent::Silence { from, to, since_us } => {
                let still = self.network.is_cut(from, to, self.now_us)
                    && self.network.cut_since_us[from][to] == since_us;
                if still {
                    self.silence(from, to);
                }
                None
            }
        }
    }

    fn on_dial(&mut self, conn: ConnId, until_us: u64) -> Option<(CoreAt, ConnId, Side, Arrival)> {
        let from = self.network.place(conn, Side::Dialler);
        // The listener may have restarted with fewer cores.
        let cores = self.cores(self.network.place(conn, Side::Listener).node);
        self.network.end(conn, Side::Listener).at.core %= cores;
        let to = self.network.place(conn, Side::Listener);
        if self.network.end(conn, Side::Dialler).state != EndState::Pending {
            return None;
        }
        if self.may_inject && self.random.network.chance(self.plan.dial_fails_per_mille) {
            self.count_fault(Fault::DialFailed);
            self.notice_later(conn, Side::Dialler, 1000, CloseCause::Transport);
            return None;
        }
        let reaches = !self.network.is_cut(from.node, to.node, self.now_us)
            && !self.network.is_cut(to.node, from.node, self.now_us);
        let Some(incarnation) = self.incarnation[to.node].filter(|_| reaches) else {
            if self.now_us < until_us {
                let event = NetworkEvent::DialAttempt { conn, until_us };
                self.schedule(DIAL_RETRY_US, Event::Network(event));
            }
            return None;
        };
        let back_us = self.one_way_us(to.node, from.node);
        let event = NetworkEvent::Established { conn };
        self.schedule(back_us, Event::Network(event));
        let end = self.network.end(conn, Side::Listener);
        end.state = EndState::Open;
        end.at.incarnation = incarnation;
        Some((end.at, conn, Side::Listener, Arrival::Accepted))
    }

    fn on_chunk(
        &mut self,
        conn: ConnId,
        to: Side,
        stream: u8,
        is_sent_again: bool,
    ) -> Option<(CoreAt, ConnId, Side, Arrival)> {
        let target = self.network.place(conn, to);
        let source = self.network.place(conn, to.other());
        let cut_until_us = self.network.cut_until_us[source.node][target.node];
        if is_sent_again && self.network.end(conn, to.other()).state == EndState::Closed {
            // The sender has closed, so nobody retransmits the bytes that the cut blocked.
            let flow = self.network.conn(conn).flows.get_mut(&(stream, to))?;
            flow.chunks.clear();
            return None;
        }
        if cut_until_us > self.now_us {
            let event = NetworkEvent::SentAgain { conn, to, stream };
            let again_us = cut_until_us + self.one_way_us(source.node, target.node);
            self.queue.push(again_us, Event::Network(event));
            return None;
        }
        let state = self.network.end(conn, to).state;
        let flow = self.network.conn(conn).flows.get_mut(&(stream, to))?;
        let (_, bytes) = flow.chunks.pop_front()?;
        match state {
            EndState::Open => Some((target, conn, to, Arrival::Bytes { stream, bytes })),
            EndState::Pending | EndState::Closed => None,
        }
    }
}
