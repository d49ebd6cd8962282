//! The event loop on glommio: real sockets, disk and clock, sleeping between turns, and stopping.

mod busy;
pub mod catalog_outbox;
pub mod dial_sockets;
mod launch;
mod network;
mod shared_cpu;
mod storage;

use std::future::poll_fn;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::task::Poll;
use std::time::{Duration, Instant};

use felix_uring_catalog::Catalog;
use felix_uring_catalog::etcd::notice::Notice;
use felix_uring_engine::event_loop::host::{CLIENT_ENDPOINT, Host, Limits, Mesh};
use felix_uring_engine::event_loop::{Control, CoreMessage, CoreSettings, EventLoop, Setup};
use felix_uring_engine::metrics::CoreMetrics;
use felix_uring_engine::shared::SharedState;
use shard_executor::rt::{self, Alarm};
use shard_executor::{Inbox, MeshPort, Signal};
use storage_uring::Storage;

use crate::quic::{
    EndpointSpec, Pump, PumpConfig, ServerSetup, ServerTls, SetupError, SharedKeys, Spread, UdpIo,
    client_config, initial_id_for,
};
use crate::tls::PeerTls;
use dial_sockets::DialSockets;
pub(crate) use launch::CoreThread;
use network::Quic;
use storage::Disk;

/// How long the last answers of a core that is cut get to be acknowledged.
const CLOSE_SETTLE: Duration = Duration::from_millis(20);
/// How long closes may take to leave when the core stops.
const CLOSE_LINGER: Duration = Duration::from_millis(200);

/// How a core ended.
#[derive(Debug, Clone, Default)]
pub struct CoreEnd {
    /// Why the storage could not be closed, if it could not.
    pub storage_error: Option<String>,
}

/// Everything one core starts from. Made on the main thread, moved into the executor.
pub(crate) struct CoreParts {
    pub index: u16,
    pub settings: Arc<CoreSettings>,
    pub catalog: Arc<Catalog>,
    pub client_tls: ServerTls,
    pub peer_tls: Arc<PeerTls>,
    pub keys: SharedKeys,
    pub client_socket: UdpSocket,
    pub internal_socket: UdpSocket,
    /// Where peers are dialled from; the port is the system's choice.
    pub dial_from: SocketAddr,
    pub port: MeshPort<CoreMessage>,
    pub inbox: Inbox<Control>,
    pub metrics: Arc<CoreMetrics>,
    pub state: Arc<SharedState>,
    /// Takes what is cut off unfinished, a line a part.
    pub cut: Sender<String>,
}

/// One core.
pub struct Core {
    inner: EventLoop<System>,
    signal: Signal,
    cut: Sender<String>,
}

impl Core {
    /// Builds a core on its executor, sockets and storage included.
    fn open(parts: CoreParts, storage: Storage) -> Result<Self, SetupError> {
        let settings = parts.settings;
        let mut pump = Pump::new(PumpConfig::new(parts.index, settings.cores, parts.keys))?;
        let client_transport = settings.client_transport.build()?;
        let peer_transport = settings.peer_transport.build_for_peers()?;
        let client = pump.add_endpoint(EndpointSpec {
            role: 0,
            io: Box::new(UdpIo::new(parts.client_socket)?),
            server: Some(ServerSetup {
                tls: parts.client_tls,
                transport: client_transport,
            }),
            shared_port: settings.cores > 1,
            max_connections: settings.max_client_connections,
            max_handshakes: 1024,
        })?;
        let tls = ServerTls::Strict(Arc::clone(parts.peer_tls.server_config()));
        let internal = pump.add_endpoint(EndpointSpec {
            role: 1,
            io: Box::new(UdpIo::new(parts.internal_socket)?),
            server: Some(ServerSetup {
                tls,
                transport: Arc::clone(&peer_transport),
            }),
            shared_port: settings.cores > 1,
            max_connections: settings.max_peer_connections,
            max_handshakes: 256,
        })?;
        let dial = DialSockets::open(&mut pump, parts.dial_from)?;
        let client_tls = Arc::clone(parts.peer_tls.client_config());
        let mut peer_client_config = client_config(client_tls, peer_transport)?;
        // On a peer with equally many cores, the core with this index has the same shards.
        let core = parts.index as u8;
        peer_client_config.initial_dst_cid_provider(Arc::new(move || initial_id_for(core)));
        pump.spread = Some(Spread::new(Arc::clone(&parts.state.client_counts)));
        debug_assert_eq!(client, CLIENT_ENDPOINT);
        let network = Quic {
            pump,
            listeners: [client, internal],
            dial,
            peer_client_config,
            authenticates_peers: parts.peer_tls.is_authenticated(),
        };
        let setup = Setup {
            index: parts.index,
            settings,
            catalog: parts.catalog,
            metrics: parts.metrics,
            agreement: Arc::clone(&parts.state.agreement),
            state: parts.state,
        };
        let disk = Disk::new(storage);
        let host = System {
            inbox: parts.inbox,
            state: Arc::clone(&setup.state),
        };
        Ok(Self {
            signal: disk.logs.signal(),
            inner: EventLoop::new(setup, host, network, disk, Lanes(parts.port)),
            cut: parts.cut,
        })
    }

    /// Runs until the control threads stop it.
    pub async fn run(mut self) -> CoreEnd {
        self.inner.cx.pump.pump.client_endpoint =
            Some(felix_uring_engine::event_loop::host::CLIENT_ENDPOINT);
        self.inner.start();
        let mut alarm = Alarm::new();
        let mut cpu = shared_cpu::SharedCpu::of_this_thread(self.inner.cx.now);
        let cx = &self.inner.cx;
        let mut busy = busy::CoreBusy::new(
            cx.host.state.metrics().clone(),
            cx.index.into(),
            cx.now,
            rt::time_asleep(),
        );
        let mut hindrances = busy::Hindrances::new(cx.now);
        loop {
            let is_busy = self.inner.turn();
            let cx = &mut self.inner.cx;
            busy.publish(cx.now, rt::time_asleep());
            hindrances.publish(&busy, cx.now, &mut cx.pump.pump, &cpu);
            if self.inner.is_finished() {
                break;
            }
            if is_busy {
                // Lets the storage's tasks submit and the reactor look for completions.
                rt::yield_now().await;
                continue;
            }
            if self.finds_work_soon(cpu.is_shared(self.inner.cx.now), &mut busy.polled) {
                rt::yield_if_needed().await;
                continue;
            }
            self.wait(&mut alarm).await;
            // Under load the wait may end at once, time after time.
            rt::yield_if_needed().await;
        }
        self.stop().await
    }

    /// Looks for work for as long as the operator allows before the core sleeps: being woken costs
    /// more than a short look, when there is something to come. Adds the time that it looked in vain to `polled`.
    fn finds_work_soon(&mut self, is_cpu_shared: bool, polled: &mut Duration) -> bool {
        let cx = &mut self.inner.cx;
        let budget = match is_cpu_shared {
            true => Duration::ZERO,
            false => cx.settings.spin,
        };
        let mut last_poll = None;
        let found = cx.pump.pump.spin(budget, || {
            let now = Instant::now();
            *polled += now - last_poll.replace(now).unwrap_or(now);
            cx.storage.logs.kick();
            self.signal.is_set() || cx.port.0.is_readable()
        });
        if found {
            // The turn that follows looks at everything the signal may stand for.
            self.signal.take();
        }
        found
    }

    async fn wait(&mut self, alarm: &mut Alarm) {
        alarm.set(Some(self.inner.next_deadline()));
        let core = &mut self.inner.cx;
        poll_fn(|cx| {
            let mut ready = core.pump.pump.poll_wait(cx, Instant::now()).is_ready();
            ready |= core.port.0.poll_readable(cx).is_ready();
            ready |= core.host.inbox.poll_readable(cx).is_ready();
            ready |= self.signal.poll_wait(cx).is_ready();
            ready |= alarm.poll_expired(cx).is_ready();
            match ready {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
        self.signal.take();
    }

    async fn stop(mut self) -> CoreEnd {
        let index = self.inner.cx.index;
        // Reported first: a disk that does not answer may keep the core from ending.
        for what in self.inner.unfinished() {
            // Fails only when the control thread has given up already.
            let _ = self.cut.send(format!("core {index}: {what}"));
        }
        let pump = &mut self.inner.cx.pump.pump;
        pump.flush(Instant::now());
        if self.inner.must_cut {
            // Answers already queued get out before the close that would drop them.
            let settled = Instant::now() + CLOSE_SETTLE;
            linger(pump, |pump| !pump.has_work() && Instant::now() >= settled).await;
        }
        // Clients reconnect as soon as they are closed, so connections are closed until none is left.
        let close_all = |pump: &mut Pump| {
            pump.close_all(0, b"shutting down", Instant::now());
            pump.is_quiet()
        };
        linger(pump, close_all).await;
        let closed = self.inner.cx.storage.logs.close().await;
        self.inner.cx.tick();
        self.inner.report();
        CoreEnd {
            storage_error: closed.err().map(|error| format!("core {index}: {error}")),
        }
    }
}

/// Runs only the transport until it is done, for a bounded time.
async fn linger(pump: &mut Pump, is_done: impl Fn(&mut Pump) -> bool) {
    let deadline = Instant::now() + CLOSE_LINGER;
    while !is_done(pump) && Instant::now() < deadline {
        pump.poll_io(Instant::now());
        while pump.next_event().is_some() {}
        pump.flush(Instant::now());
        rt::sleep(Duration::from_millis(1)).await;
    }
}

pub fn read_clock(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is to a live value.
    unsafe { libc::clock_gettime(clock, &mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The host of a real broker.
struct System {
    state: Arc<SharedState>,
    inbox: Inbox<Control>,
}

impl Host for System {
    type Network = Quic;
    type Storage = Disk;
    type Mesh = Lanes;

    fn publishes_status(&self) -> bool {
        true
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn suspended(&self) -> Duration {
        // In this order a delay between the two readings counts as no suspension.
        let boot = read_clock(libc::CLOCK_BOOTTIME);
        boot.saturating_sub(read_clock(libc::CLOCK_MONOTONIC))
    }

    fn wall_us(&self) -> u64 {
        wall_us()
    }

    fn random_u64(&mut self) -> u64 {
        rand::random()
    }

    fn next_connection_serial(&mut self) -> u64 {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        NEXT.fetch_add(1, Ordering::Relaxed)
    }

    fn poll_control(&mut self) -> Option<Control> {
        self.inbox.try_recv()
    }

    fn notify(&mut self, notice: Notice) {
        self.state.notices.push(notice);
    }

    #[inline]
    fn limits(&self) -> Limits {
        Limits::default()
    }
}

/// A core's queues to and from the other cores.
struct Lanes(MeshPort<CoreMessage>);

impl Mesh for Lanes {
    fn try_send(&mut self, to: usize, message: CoreMessage) -> Result<(), CoreMessage> {
        self.0.try_queue(to, message).map_err(|full| full.value)
    }

    fn drain(&mut self, max: usize, each: impl FnMut(usize, CoreMessage)) -> usize {
        self.0.drain(max, each)
    }

    fn flush_wakes(&mut self) {
        self.0.flush_wakes();
    }
}

/// Seconds since the epoch.
pub(crate) fn wall_s() -> u64 {
    wall_us() / 1_000_000
}

/// Microseconds since the epoch.
pub fn wall_us() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_micros() as u64)
}
