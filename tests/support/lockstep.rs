//! Counts the round trips of a command, whatever the speed of the host.
//!
//! Proxies end the command's QUIC connections, and hold back what it sends on their streams. Once every earlier request
//! has been answered and the command has nothing left to do, all that is held passes at once: that is one round trip.
//! QUIC's handshakes are not counted. Run it on a runtime of one thread.

use std::fs;
use std::io::{Read, Seek};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use felix_uring::tls::{CLIENT_ALPN, INTERNAL_ALPN};
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use tokio::sync::Notify;

use super::PATIENCE;
use super::brokers::Brokers;
use super::transport::{Dial, Identity, dial, listen_as_peer, listen_for_clients};

/// How many consecutive polls must find the connections idle, since a datagram may be in flight during one.
const IDLE_POLLS: u32 = 5;
const POLL_PERIOD: Duration = Duration::from_millis(5);

#[derive(Default)]
pub struct Lockstep {
    released: Notify,
    has_held: AtomicBool,
    has_moved: AtomicBool,
    /// Streams on which a request has passed and nothing has come back.
    unanswered: AtomicUsize,
}

/// A port of a broker, and how to connect to it.
struct Target {
    addr: SocketAddr,
    server_name: String,
    ca: PathBuf,
    alpn: &'static [u8],
    identity: Option<Identity>,
}

impl Lockstep {
    /// Returns the address of a proxy for the client port of `node`.
    pub fn client_port(self: &Arc<Self>, brokers: &Brokers, node: usize) -> SocketAddr {
        let cert = brokers.file(node, "client-cert.pem");
        let identity = Identity::read(&cert, &brokers.file(node, "client-key.pem"));
        let target = Target {
            addr: brokers.cluster.node(node).client_addr(),
            server_name: "localhost".into(),
            ca: brokers.cluster.ca().to_owned(),
            alpn: CLIENT_ALPN,
            identity: None,
        };
        self.serve(listen_for_clients(any_port(), &identity), target)
    }

    /// The same for the internal port, and a command with the certificate of the first broker.
    pub fn internal_port(self: &Arc<Self>, brokers: &Brokers, node: usize) -> SocketAddr {
        let target = Target {
            addr: brokers.cluster.node(node).internal_addr(),
            server_name: brokers.cluster.node(node).node_id().into(),
            ca: brokers.cluster.ca().to_owned(),
            alpn: INTERNAL_ALPN,
            identity: Some(brokers.peer_identity(0)),
        };
        let endpoint = listen_as_peer(any_port(), &brokers.peer_identity(node), &target.ca);
        self.serve(endpoint, target)
    }

    /// Runs a command that must succeed. Returns its round trips and its output.
    pub async fn count(&self, command: &mut Command) -> (u32, String) {
        let mut output = tempfile::tempfile().unwrap();
        let mut child = command.stdout(output.try_clone().unwrap()).spawn().unwrap();
        let deadline = Instant::now() + PATIENCE;
        let mut round_trips = 0;
        let mut idle_polls = 0;
        while child.try_wait().unwrap().is_none() {
            if Instant::now() > deadline {
                child.kill().unwrap();
            }
            tokio::time::sleep(POLL_PERIOD).await;
            let is_idle = !self.has_moved.swap(false, SeqCst)
                && self.unanswered.load(SeqCst) == 0
                && is_asleep(child.id());
            idle_polls = if is_idle { idle_polls + 1 } else { 0 };
            if idle_polls >= IDLE_POLLS && self.has_held.swap(false, SeqCst) {
                round_trips += 1;
                self.released.notify_waiters();
            }
        }
        assert!(child.wait().unwrap().success(), "{command:?}");
        let mut text = String::new();
        output.rewind().unwrap();
        output.read_to_string(&mut text).unwrap();
        (round_trips, text)
    }

    fn serve(self: &Arc<Self>, endpoint: Endpoint, target: Target) -> SocketAddr {
        let addr = endpoint.local_addr().unwrap();
        let (lockstep, target) = (Arc::clone(self), Arc::new(target));
        tokio::spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                tokio::spawn(Arc::clone(&lockstep).connect(incoming, Arc::clone(&target)));
            }
        });
        addr
    }

    async fn connect(self: Arc<Self>, incoming: quinn::Incoming, to: Arc<Target>) -> Option<()> {
        let dialled = dial(Dial {
            addr: to.addr,
            server_name: &to.server_name,
            ca: &to.ca,
            alpn: Some(to.alpn),
            identity: to.identity.as_ref(),
        });
        let (_endpoint, broker) = dialled.await.ok()?;
        let command = incoming.await.ok()?;
        tokio::select! {
            _ = self.pass_requests(&command, &broker) => {}
            _ = self.pass_events(&broker, &command) => {}
        }
        broker.close(0u32.into(), b"");
        Some(())
    }

    async fn pass_requests(self: &Arc<Self>, from: &Connection, to: &Connection) -> Option<()> {
        loop {
            let near = from.accept_bi().await.ok()?;
            let far = to.open_bi().await.ok()?;
            tokio::spawn(Arc::clone(self).exchange(near, far));
        }
    }

    async fn pass_events(self: &Arc<Self>, from: &Connection, to: &Connection) -> Option<()> {
        loop {
            let events = from.accept_uni().await.ok()?;
            let onward = to.open_uni().await.ok()?;
            let lockstep = Arc::clone(self);
            tokio::spawn(async move { lockstep.pass_freely(events, onward, || {}).await });
        }
    }

    async fn exchange(
        self: Arc<Self>,
        (to_command, from_command): (SendStream, RecvStream),
        (to_broker, from_broker): (SendStream, RecvStream),
    ) {
        let is_unanswered = AtomicBool::new(false);
        let on_request = || {
            let is_first = !is_unanswered.swap(true, SeqCst);
            self.unanswered.fetch_add(is_first.into(), SeqCst);
        };
        let on_answer = || {
            let is_first = is_unanswered.swap(false, SeqCst);
            self.unanswered.fetch_sub(is_first.into(), SeqCst);
        };
        tokio::select! {
            _ = self.pass_in_rounds(from_command, to_broker, on_request) => {}
            _ = self.pass_freely(from_broker, to_command, on_answer) => {}
        }
        on_answer();
    }

    async fn pass_in_rounds(
        &self,
        mut from: RecvStream,
        mut to: SendStream,
        on_passed: impl Fn(),
    ) -> Option<()> {
        loop {
            let mut held = self.read(&mut from).await?;
            self.has_held.store(true, SeqCst);
            let mut released = std::pin::pin!(self.released.notified());
            loop {
                tokio::select! {
                    () = &mut released => break,
                    more = self.read(&mut from) => held.extend(more?),
                }
            }
            on_passed();
            to.write_all(&held).await.ok()?;
        }
    }

    async fn pass_freely(
        &self,
        mut from: RecvStream,
        mut to: SendStream,
        on_passed: impl Fn(),
    ) -> Option<()> {
        loop {
            let bytes = self.read(&mut from).await?;
            to.write_all(&bytes).await.ok()?;
            on_passed();
        }
    }

    async fn read(&self, from: &mut RecvStream) -> Option<Vec<u8>> {
        let chunk = from.read_chunk(usize::MAX, true).await.ok()??;
        self.has_moved.store(true, SeqCst);
        Some(chunk.bytes.into())
    }
}

fn any_port() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Whether no thread of the process runs, or waits for a CPU or a disk.
fn is_asleep(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    threads.flatten().flatten().all(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat"));
        stat.is_ok_and(|stat| stat.contains(") S "))
    })
}
