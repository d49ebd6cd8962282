//! Tests that `felix_connections_closed_total` counts every closed connection once, under the right reason: outgoing
//! and incoming peer connections, and those of clients.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::support::brokers::{Brokers, SECOND};
use crate::support::client::{Client, Stream};
use crate::support::dialler::{PeerClient, hello};
use crate::support::owner::ScriptedOwner;
use crate::support::udp_relay::{Path, UdpRelay};
use crate::support::{PATIENCE, eventually, within};

const CLOSED: &str = "felix_connections_closed_total{";
const OPENED: &str = "felix_connections_opened_total{";

/// One broker runs; the other is played by the test.
fn one_of_two() -> Brokers {
    Brokers::one_of_two(&["--client-idle-timeout-ms=6000"])
}

/// How the connection ends on which an owner announces its data directory after each start.
const ANNOUNCEMENT_END: &str = "peer_closed";

/// Two brokers, of which only the second leads a shard.
fn ingress_and_owner(flag: &str) -> Brokers {
    Brokers::start_with(2, |spec| {
        spec.extra_args.push(flag.into());
        spec.streams.retain(|stream| stream.name == SECOND);
    })
}

/// The non-zero values of a metric family, by label.
fn family(brokers: &Brokers, name: &str) -> BTreeMap<String, u64> {
    let text = brokers.cluster.node(0).metrics();
    let text = text.unwrap_or_else(|e| panic!("{e}"));
    let mut values = BTreeMap::new();
    for line in text.lines().filter(|line| line.starts_with(name)) {
        let (labels, value) = line.rsplit_once(' ').expect("a value");
        let label = labels.split('"').nth(1).expect("a label");
        let value: f64 = value.parse().expect("a number");
        if value > 0.0 {
            *values.entry(label.to_string()).or_default() += value as u64;
        }
    }
    values
}

/// The expected counts of closed connections, by reason.
struct Ends<'a> {
    brokers: &'a Brokers,
    expected: BTreeMap<String, u64>,
}

impl Ends<'_> {
    /// Checks that the count for `reason` rises by one, and that no other count changes.
    async fn one_more(&mut self, reason: &str) {
        *self.expected.entry(reason.to_string()).or_default() += 1;
        let deadline = Instant::now() + PATIENCE;
        loop {
            let counted = family(self.brokers, CLOSED);
            if counted == self.expected {
                break;
            }
            assert!(
                Instant::now() < deadline,
                "{reason}: {counted:?}, not {:?}",
                self.expected
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        self.none().await;
    }

    /// Checks that no count changes within a short wait.
    async fn none(&self) {
        // QUIC emits another event when a closed connection has drained, three probe timeouts later. It must not be
        // counted.
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(family(self.brokers, CLOSED), self.expected);
    }
}

fn ends(brokers: &Brokers) -> Ends<'_> {
    Ends {
        brokers,
        expected: BTreeMap::new(),
    }
}

/// Checks that every connection that was opened has been closed.
async fn assert_none_left(brokers: &Brokers) {
    let sum = |name| family(brokers, name).values().sum::<u64>();
    assert_eq!(sum(OPENED), sum(CLOSED));
    for gauge in ["felix_client_connections", "felix_peer_connections"] {
        eventually(gauge, || brokers.metric(0, gauge) == 0.0);
    }
    assert_eq!(brokers.metric(0, "felix_internal_faults_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_other_brokers_made_are_counted_once_by_the_reason_they_ended_for() {
    let brokers = one_of_two();
    let mut ends = ends(&brokers);

    let peer = PeerClient::connect(&brokers, 1, 0).await;
    peer.greeted("node-2").await;
    peer.conn.close(0u32.into(), b"done");
    ends.one_more("peer_closed").await;

    // The peer sends bytes that are not a valid frame.
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let mut stream = peer.greeted("node-2").await;
    stream.send(b"GET / HTTP/1.1\r\n\r\n").await;
    within(PATIENCE, "the close", peer.conn.closed()).await;
    ends.one_more("peer_protocol_fault").await;

    // Invalid bytes on two streams at once close the connection only once.
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let mut first = peer.greeted("node-2").await;
    let mut second = peer.open().await;
    tokio::join!(
        first.send(b"GET / HTTP/1.1\r\n\r\n"),
        second.send(b"GET / HTTP/1.1\r\n\r\n")
    );
    within(PATIENCE, "the close", peer.conn.closed()).await;
    ends.one_more("peer_protocol_fault").await;

    // A `Hello` with a name that the certificate lacks is refused, and the broker closes the connection a moment later.
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let mut stream = peer.open().await;
    stream.send(hello(1, "node-1")).await;
    within(PATIENCE, "the close", peer.conn.closed()).await;
    ends.one_more("peer_protocol_fault").await;

    // The other end falls silent.
    let relay = UdpRelay::start(brokers.cluster.node(0).internal_addr(), 1);
    let peer = PeerClient::connect_at(&brokers, 1, 0, relay.addr()).await;
    peer.greeted("node-2").await;
    relay.set(Path {
        cut_forth: true,
        cut_back: true,
        ..Path::default()
    });
    ends.one_more("peer_idle").await;
    drop(peer);

    // A failed handshake is not counted, since the connection was never established.
    let identity = brokers.peer_identity(1);
    let refused = PeerClient::dial(&brokers, 0, Some(&identity), Some(b"h3")).await;
    assert!(refused.is_err());
    ends.none().await;
    assert_none_left(&brokers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_this_broker_dialled_are_counted_once_by_the_reason_they_ended_for() {
    let mut brokers = one_of_two();
    let token = brokers.token();
    let identity = brokers.peer_identity(1);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let mut ends = ends(&brokers);
    let (mut owner, addr) = ScriptedOwner::start_anywhere(&brokers, &identity, "node-2");
    let relay = UdpRelay::start(addr, 2);
    brokers.set_internal_addr("node-2", relay.addr());
    brokers.wait_reloads(0, 1.0);

    use_link(&mut owner, &mut stream).await;
    owner.close_connections();
    ends.one_more("peer_closed").await;

    // The scripted owner answers a forwarded publish with bytes that cannot be decoded.
    stream.start_publish(SECOND, &[b"one"]).await;
    let request = owner.next().await;
    request.write(b"GET / HTTP/1.1\r\n\r\n").await;
    stream.answers.ack().await;
    ends.one_more("peer_protocol_fault").await;

    // The relay starts dropping all packets, so the link to the scripted owner hits the idle timeout.
    use_link(&mut owner, &mut stream).await;
    relay.set(Path {
        cut_forth: true,
        cut_back: true,
        ..Path::default()
    });
    ends.one_more("peer_idle").await;
    relay.set(Path::default());

    client.conn.close(0u32.into(), b"done");
    ends.one_more("client_closed").await;
    brokers.assert_alive(0);
    assert_none_left(&brokers).await;
}

/// Publishes until a forward to `owner` succeeds, which reconnects the link if it was closed.
async fn use_link(owner: &mut ScriptedOwner, stream: &mut Stream) {
    let answering = async { owner.next().await.stored_at(0).await };
    tokio::join!(stream.publish_until_taken(SECOND), answering);
}

/// A restarted peer does not know the connection, and answers with a QUIC stateless reset.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_whose_other_end_forgot_it_is_counted_as_reset() {
    let mut brokers = ingress_and_owner("--peer-idle-timeout-ms=120000");
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    stream.must_publish(SECOND, b"warm").await;
    brokers.kill_and_restart(1);
    let mut ends = ends(&brokers);
    ends.expected.insert(ANNOUNCEMENT_END.into(), 2);
    ends.one_more("peer_reset").await;
    stream.publish_until_taken(SECOND).await;
}

/// An unused link is closed, and both ends count that once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_that_is_not_used_is_counted_once_at_both_ends() {
    let brokers = ingress_and_owner("--peer-unused-close-ms=1000");
    let mut ends = ends(&brokers);
    ends.one_more(ANNOUNCEMENT_END).await;
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    client
        .stream(&token)
        .await
        .must_publish(SECOND, b"once")
        .await;
    ends.one_more("peer_idle").await;
    brokers.wait_metric(
        1,
        "felix_connections_closed_total{reason=\"peer_closed\"}",
        1.0,
    );
    assert_eq!(brokers.metric(1, "felix_connections_closed_total"), 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_of_clients_are_counted_once_by_the_reason_they_ended_for() {
    let brokers = one_of_two();
    let token = brokers.token();
    let mut ends = ends(&brokers);

    let client = Client::connect(&brokers, 0).await;
    client.stream(&token).await;
    client.conn.close(0u32.into(), b"done");
    ends.one_more("client_closed").await;

    // The relay starts dropping all packets, so the client's connection hits the idle timeout.
    let relay = UdpRelay::start(brokers.cluster.node(0).client_addr(), 3);
    let ca = brokers.cluster.ca();
    let client = Client::dial(relay.addr(), ca, Some(felix_uring::tls::CLIENT_ALPN)).await;
    let client = client.unwrap_or_else(|e| panic!("{e}"));
    client.stream(&token).await;
    relay.set(Path {
        cut_forth: true,
        cut_back: true,
        ..Path::default()
    });
    ends.one_more("client_idle").await;
    drop(client);
    ends.none().await;
    assert_none_left(&brokers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_never_authenticates_is_closed_and_counted_once() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.extra_args.push("--auth-timeout-ms=1000".into())
    });
    let client = Client::connect(&brokers, 0).await;
    match within(PATIENCE, "the close", client.conn.closed()).await {
        quinn::ConnectionError::ApplicationClosed(close) => {
            assert_eq!(close.error_code, 1u32.into());
            assert_eq!(&close.reason[..], b"authentication timeout");
        }
        other => panic!("{other}"),
    }
    ends(&brokers).one_more("client_auth_timeout").await;
    assert_none_left(&brokers).await;
}
