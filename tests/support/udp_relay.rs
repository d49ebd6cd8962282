//! Injects network faults between two brokers: a relay for UDP datagrams that loses, delays, reorders, duplicates,
//! throttles and blocks them, and changes the port they come from.
//!
//! The relay forwards to one listener. Like a NAT, it uses a separate source socket for each dialler.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A narrow path drops a datagram that would have to queue for longer.
const MAX_QUEUEING: Duration = Duration::from_millis(100);

/// The faults that the relay applies to datagrams.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Path {
    /// Datagrams lost, per thousand.
    pub loss_per_mille: u64,
    /// Datagrams duplicated, per thousand.
    pub doubled_per_mille: u64,
    /// Datagrams delayed by ten more milliseconds, so that later ones overtake, per thousand.
    pub late_per_mille: u64,
    /// Added to every datagram, each way.
    pub delay: Duration,
    /// The rate of each direction of each dialler.
    pub bytes_per_s: Option<u32>,
    /// Larger datagrams vanish.
    pub max_bytes: Option<usize>,
    /// Nothing gets through to the listener.
    pub cut_forth: bool,
    /// Nothing gets back to the dialler.
    pub cut_back: bool,
}

struct Shared {
    path: Mutex<Path>,
    stop: AtomicBool,
    change_ports: AtomicBool,
    cut_flows: AtomicBool,
    relayed: AtomicU64,
    dropped: AtomicU64,
    largest_bytes: AtomicU64,
}

/// The relay; it ends when it is dropped.
pub struct UdpRelay {
    addr: SocketAddr,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl UdpRelay {
    /// Starts a relay to `target`. `seed` determines which datagrams it loses, delays or duplicates.
    pub fn start(target: SocketAddr, seed: u64) -> Self {
        let front = socket();
        let addr = front.local_addr().expect("a bound socket");
        let shared = Arc::new(Shared {
            path: Mutex::default(),
            stop: AtomicBool::default(),
            change_ports: AtomicBool::default(),
            cut_flows: AtomicBool::default(),
            relayed: AtomicU64::default(),
            dropped: AtomicU64::default(),
            largest_bytes: AtomicU64::default(),
        });
        let relay = Relay {
            front,
            target,
            shared: shared.clone(),
            diallers: HashMap::new(),
            cut_diallers: HashSet::new(),
            busy_until: HashMap::new(),
            waiting: BinaryHeap::new(),
            order: 0,
            random: seed | 1,
        };
        let thread = std::thread::spawn(move || relay.run());
        Self {
            addr,
            shared,
            thread: Some(thread),
        }
    }

    /// The relay's address, which diallers use in place of the listener's.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Sets the faults to apply to the datagrams that arrive from now on.
    pub fn set(&self, path: Path) {
        *self.shared.path.lock().expect("no panic") = path;
    }

    /// Makes the relay send to the listener from new source ports, as in a NAT rebinding.
    pub fn change_ports(&self) {
        self.shared.change_ports.store(true, Ordering::Release);
    }

    /// Drops all further datagrams from the source ports that have been seen so far.
    pub fn cut_flows(&self) {
        let is_pending = &self.shared.cut_flows;
        is_pending.store(true, Ordering::Release);
        super::eventually("cut flows", || !is_pending.load(Ordering::Acquire));
    }

    /// The numbers of datagrams relayed and dropped so far.
    pub fn counts(&self) -> (u64, u64) {
        let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
        (of(&self.shared.relayed), of(&self.shared.dropped))
    }

    /// The size in bytes of the largest datagram relayed since the last call.
    pub fn take_largest(&self) -> u64 {
        self.shared.largest_bytes.swap(0, Ordering::Relaxed)
    }
}

impl Drop for UdpRelay {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn socket() -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    socket.set_nonblocking(true).expect("a socket option");
    let of = socket2::SockRef::from(&socket);
    // Large buffers, so that the relay loses only the datagrams that the test asks it to.
    let _ = of.set_recv_buffer_size(4 << 20);
    let _ = of.set_send_buffer_size(4 << 20);
    socket
}

/// A datagram's direction: from one dialler to the listener, or back to that dialler.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Way {
    Forth(SocketAddr),
    Back(SocketAddr),
}

/// A queued datagram, ordered by its due time and then by arrival.
type Waiting = (Instant, u64, Way, Vec<u8>);

struct Relay {
    front: UdpSocket,
    target: SocketAddr,
    shared: Arc<Shared>,
    diallers: HashMap<SocketAddr, UdpSocket>,
    cut_diallers: HashSet<SocketAddr>,
    /// When the queue of each direction of a narrow path will be empty.
    busy_until: HashMap<Way, Instant>,
    waiting: BinaryHeap<Reverse<Waiting>>,
    order: u64,
    random: u64,
}

impl Relay {
    fn run(mut self) {
        let mut buffer = vec![0; 65_536];
        while !self.shared.stop.load(Ordering::Acquire) {
            if self.shared.change_ports.swap(false, Ordering::AcqRel) {
                self.diallers.values_mut().for_each(|s| *s = socket());
            }
            if self.shared.cut_flows.swap(false, Ordering::AcqRel) {
                self.cut_diallers.extend(self.diallers.keys());
            }
            let moved = self.receive(&mut buffer) | self.send_due();
            if !moved {
                std::thread::sleep(Duration::from_micros(200));
            }
        }
    }

    fn receive(&mut self, buffer: &mut [u8]) -> bool {
        let mut arrived = Vec::new();
        for _ in 0..64 {
            match self.front.recv_from(buffer) {
                Ok((n, from)) => arrived.push((Way::Forth(from), buffer[..n].to_vec())),
                Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                // Ignore the error, which reports an ICMP "port unreachable" for an earlier datagram.
                Err(_) => {}
            }
        }
        for (dialler, socket) in &self.diallers {
            for _ in 0..64 {
                match socket.recv_from(buffer) {
                    Ok((n, _)) => arrived.push((Way::Back(*dialler), buffer[..n].to_vec())),
                    Err(e) if e.kind() == ErrorKind::WouldBlock => break,
                    Err(_) => {}
                }
            }
        }
        let any = !arrived.is_empty();
        let path = *self.shared.path.lock().expect("no panic");
        for (way, bytes) in arrived {
            self.pass(&path, way, bytes);
        }
        any
    }

    fn pass(&mut self, path: &Path, way: Way, bytes: Vec<u8>) {
        let is_cut = match way {
            Way::Forth(dialler) => path.cut_forth || self.cut_diallers.contains(&dialler),
            Way::Back(_) => path.cut_back,
        };
        let is_too_large = path.max_bytes.is_some_and(|max| bytes.len() > max);
        let is_lost = is_cut || is_too_large || self.chance(path.loss_per_mille);
        let departure = (!is_lost).then(|| self.departure(path, way, bytes.len()));
        let Some(departure) = departure.flatten() else {
            self.shared.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let mut due = departure + path.delay;
        if self.chance(path.late_per_mille) {
            due += Duration::from_millis(10);
        }
        if self.chance(path.doubled_per_mille) {
            self.wait(due, way, bytes.clone());
        }
        self.wait(due, way, bytes);
    }

    /// When a datagram leaves the path's queue; `None` if that is full.
    fn departure(&mut self, path: &Path, way: Way, bytes: usize) -> Option<Instant> {
        let now = Instant::now();
        let Some(bytes_per_s) = path.bytes_per_s else {
            return Some(now);
        };
        let busy_until = self.busy_until.entry(way).or_insert(now);
        if *busy_until > now + MAX_QUEUEING {
            return None;
        }
        *busy_until = now.max(*busy_until) + Duration::from_secs(bytes as u64) / bytes_per_s;
        Some(*busy_until)
    }

    fn wait(&mut self, due: Instant, way: Way, bytes: Vec<u8>) {
        self.order += 1;
        self.waiting.push(Reverse((due, self.order, way, bytes)));
    }

    fn send_due(&mut self) -> bool {
        let mut any = false;
        while let Some(Reverse((due, ..))) = self.waiting.peek() {
            if *due > Instant::now() {
                break;
            }
            let Some(Reverse((_, _, way, bytes))) = self.waiting.pop() else {
                break;
            };
            any = true;
            self.shared.relayed.fetch_add(1, Ordering::Relaxed);
            let largest = &self.shared.largest_bytes;
            largest.fetch_max(bytes.len() as u64, Ordering::Relaxed);
            // Ignore send errors (a full buffer, an unreachable port): to the brokers they look like packet loss.
            let _ = match way {
                Way::Forth(dialler) => {
                    let socket = self.diallers.entry(dialler).or_insert_with(socket);
                    socket.send_to(&bytes, self.target)
                }
                Way::Back(dialler) => self.front.send_to(&bytes, dialler),
            };
        }
        any
    }

    fn chance(&mut self, per_mille: u64) -> bool {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % 1000 < per_mille
    }
}
