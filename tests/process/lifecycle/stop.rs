//! A graceful shutdown loses no acknowledged record, and a forced one logs how many requests it left unanswered.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring::tls::CLIENT_ALPN;
use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{PublishOutcome, RetryClass, ToClient};
use tokio::sync::Notify;

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::{Client, Events, Stream, publish_frame};
use crate::support::owner::ScriptedOwner;
use crate::support::udp_relay::{Path, UdpRelay};
use crate::support::{PATIENCE, within};

const ROUNDS: u64 = 3;
const WINDOW: usize = 32;
const FAR: Duration = Duration::from_millis(200);
const NO_DEADLINE: &str = "--shutdown-deadline-ms=600000";

/// A client that publishes until its QUIC stream ends.
struct Load {
    stream: Stream,
    client: u64,
    to: &'static str,
    /// Notified of each acknowledgement.
    progress: Arc<Notify>,
}

/// The outcomes of a client's batches.
#[derive(Default)]
struct Outcomes {
    sent: u64,
    acked: HashMap<u64, u64>,
    refused: Vec<u64>,
    unknown: u64,
    /// Batches that were unanswered when the broker closed the connection.
    cut: u64,
}

impl Load {
    async fn run(mut self) -> Outcomes {
        let mut told = Outcomes::default();
        let mut unanswered = 0;
        loop {
            while unanswered < WINDOW {
                let payload = payload(self.client, told.sent);
                let frame = publish_frame(told.sent, self.to, &[payload]);
                told.sent += 1;
                unanswered += 1;
                self.stream.send(frame).await;
            }
            let next = within(PATIENCE, "an answer or the end", self.stream.answers.next()).await;
            let Ok(frame) = next else { break };
            let ToClient::Ack(ack) = frame else {
                panic!("{frame:?}");
            };
            unanswered -= 1;
            match ack.outcome {
                PublishOutcome::Accepted { offset } => {
                    let doubled = told
                        .acked
                        .insert(ack.request_id, offset.expect("an offset"));
                    assert_eq!(doubled, None, "answered twice");
                    self.progress.notify_one();
                }
                PublishOutcome::Failed(refusal) => match refusal.class() {
                    Some(RetryClass::Retry | RetryClass::RetryAfter) => {
                        told.refused.push(ack.request_id);
                    }
                    Some(RetryClass::OutcomeUnknown) => told.unknown += 1,
                    other => panic!("{other:?}: {refusal:?}"),
                },
            }
        }
        told.cut = told.sent - told.acked.len() as u64 - told.refused.len() as u64 - told.unknown;
        told
    }
}

fn payload(client: u64, batch: u64) -> Vec<u8> {
    format!(
        "client {client} batch {batch} {}",
        "x".repeat((batch % 300) as usize)
    )
    .into_bytes()
}

async fn records_of(events: &mut Events, upto: u64) -> HashMap<u64, Vec<u8>> {
    let records = events.take(upto as usize + 1).await;
    records.into_iter().map(|(o, r)| (o, r.to_vec())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_under_load_loses_nothing() {
    let mut brokers = Brokers::start_with(2, |spec| spec.extra_args.push(NO_DEADLINE.into()));
    let token = brokers.token();
    let mut acked: HashMap<&str, HashMap<u64, Vec<u8>>> = HashMap::new();
    let mut refused: Vec<Vec<u8>> = Vec::new();
    for round in 0..ROUNDS {
        // The stopping broker has two clients: one publishes to a shard that the broker leads, and the other's
        // publishes are forwarded.
        let client = Client::connect(&brokers, 0).await;
        let events = client.subscribe(&token, FIRST, StartAt::Latest).await;
        let loads = [(FIRST, 2 * round), (SECOND, 2 * round + 1)];
        let mut tasks = Vec::new();
        for (to, number) in loads {
            let stream = client.stream(&token).await;
            let progress = Arc::new(Notify::new());
            let load = Load {
                stream,
                client: number,
                to,
                progress: progress.clone(),
            };
            tasks.push((to, number, tokio::spawn(load.run())));
            within(PATIENCE, "an ack", progress.notified()).await;
        }
        tokio::time::sleep(Duration::from_millis(40 + 53 * round % 300)).await;
        let exit = brokers.stop(0);
        assert!(exit.is_clean(), "{exit}: {}", brokers.log(0));
        for (to, number, task) in tasks {
            let told = task.await.expect("the load ran");
            assert_eq!(
                told.unknown, 0,
                "round {round}: an orderly stop left outcomes unknown"
            );
            for (batch, offset) in told.acked {
                let doubled = acked
                    .entry(to)
                    .or_default()
                    .insert(offset, payload(number, batch));
                assert_eq!(doubled, None, "offset {offset} of {to} was given twice");
            }
            refused.extend(told.refused.iter().map(|batch| payload(number, *batch)));
        }
        drop(events);
        let log = brokers.log(0);
        assert!(log.contains("stopped in order"), "{log}");
        brokers.start_node(0);
    }
    for (node, stream) in [(0, FIRST), (1, SECOND)] {
        let client = Client::connect(&brokers, node).await;
        let last = client
            .stream(&token)
            .await
            .must_publish(stream, b"last")
            .await;
        let mut events = client.subscribe(&token, stream, StartAt::Earliest).await;
        let records = records_of(&mut events, last).await;
        for (offset, payload) in &acked[stream] {
            assert_eq!(records.get(offset), Some(payload), "{stream} at {offset}");
        }
        let stored = HashSet::<_>::from_iter(records.values());
        for payload in &refused {
            assert!(!stored.contains(payload), "a refused record was written");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_answers_the_publishes_in_transit() {
    check_publishes_in_transit(FAR).await;
}

/// As when its process is paused, the client's round trips so far say nothing of how long it is silent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_waits_for_a_client_that_has_just_become_slow() {
    check_publishes_in_transit(Duration::ZERO).await;
}

/// The client is `FAR` away during the stop, and `earlier_delay` before it.
async fn check_publishes_in_transit(earlier_delay: Duration) {
    let mut brokers = Brokers::start_with(1, |spec| spec.extra_args.push(NO_DEADLINE.into()));
    let relay = UdpRelay::start(brokers.cluster.node(0).client_addr(), 7);
    let path = |delay| Path {
        delay,
        ..Path::default()
    };
    relay.set(path(earlier_delay));
    let client = Client::dial(relay.addr(), brokers.cluster.ca(), Some(CLIENT_ALPN));
    let client = client.await.expect("a connection");
    let mut stream = client.stream(&brokers.token()).await;
    relay.set(path(FAR));
    for _ in 0..WINDOW {
        stream.start_publish(FIRST, &[b"first"]).await;
    }
    let node = brokers.cluster.node_mut(0);
    node.signal(libc::SIGTERM).expect("it runs");
    // Each acknowledgement is followed by a publish, so only `draining` empties the window.
    let mut refused = 0;
    while refused < WINDOW {
        match stream.answers.ack().await.outcome {
            PublishOutcome::Accepted { .. } => _ = stream.start_publish(FIRST, &[b"next"]).await,
            failed => {
                assert_eq!(crate::support::client::refusal(failed).0, "draining");
                refused += 1;
            }
        }
    }
    brokers.wait_log(0, "stopped in order");
}

/// Node 0 stops between two bursts, which reach it directly or by way of node 1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_waits_for_the_next_burst() {
    let mut brokers = Brokers::prepare_with(2, |spec| spec.extra_args.push(NO_DEADLINE.into()));
    brokers.start_node(1);
    for entry in [1, 0] {
        brokers.start_node(0);
        let client = Client::connect(&brokers, entry).await;
        let mut stream = client.stream(&brokers.token()).await;
        stream.publish_until_taken(FIRST).await;
        let sent_at = Instant::now();
        stream.must_publish(FIRST, b"the last of a burst").await;
        assert!(brokers.stop(0).is_clean());
        // A slow host only makes the stop longer.
        assert!(sent_at.elapsed() >= Duration::from_millis(1500), "{entry}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_core_ends_while_another_still_works() {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.cores_per_node = 2;
        spec.extra_args.push(NO_DEADLINE.into());
    });
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    // A new connection goes to the core that has fewest.
    let mut clients = Vec::new();
    for _ in 0..4 {
        let client = Client::connect(&brokers, 0).await;
        let stream = client.stream_without_window(&brokers.token()).await;
        clients.push((client, stream));
    }
    let mut forwarded = clients[0].0.stream(&brokers.token()).await;
    forwarded.start_publish(SECOND, &[b"held"]).await;
    let held = owner.next().await;
    let node = brokers.cluster.node_mut(0);
    node.signal(libc::SIGTERM).expect("it runs");
    brokers.wait_log(0, "stop signal");
    // Long enough for the idle core to end, if it did so by itself.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for (_, stream) in &mut clients {
        while matches!(
            stream.publish(FIRST, b"late").await,
            PublishOutcome::Accepted { .. }
        ) {}
    }
    held.stored_at(7).await;
    brokers.wait_log(0, "stopped in order");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_turns_first_and_a_stop_waits_for_what_was_accepted() {
    let mut brokers = Brokers::prepare_with(2, |spec| spec.extra_args.push(NO_DEADLINE.into()));
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream_without_window(&token).await;
    stream.start_publish(SECOND, &[b"held"]).await;
    let held = owner.next().await;
    brokers
        .cluster
        .node_mut(0)
        .signal(libc::SIGTERM)
        .unwrap_or_else(|e| panic!("{e}"));
    let admin = brokers.cluster.node(0).admin_addr();
    let deadline = Instant::now() + PATIENCE;
    loop {
        let answer = felix_uring_server::admin::get(admin, "/ready", PATIENCE);
        let answer = answer.unwrap_or_else(|e| panic!("{e}"));
        if answer.status == 503 {
            assert!(answer.body.contains("drain"), "{}", answer.body);
            break;
        }
        assert!(Instant::now() < deadline, "still ready");
        std::thread::sleep(Duration::from_millis(5));
    }
    // New publishes are refused. The broker reports "not ready" before its cores stop, so that load balancers react
    // first; publishes that arrive in between are accepted and stored.
    let mut taken = 0;
    let said = loop {
        let id = stream.start_publish(FIRST, &[b"too late"]).await;
        let ack = stream.answers.ack().await;
        assert_eq!(ack.request_id, id);
        match ack.outcome {
            PublishOutcome::Accepted { offset } => {
                assert_eq!(
                    offset,
                    Some(taken),
                    "taken before the stop reached the core"
                );
                taken += 1;
            }
            refused => break crate::support::client::refusal(refused),
        }
        assert!(Instant::now() < deadline, "work is still taken");
    };
    assert_eq!(said, ("draining".to_string(), RetryClass::Retry));
    // The broker completes the accepted forward and then exits.
    held.stored_at(7).await;
    let ack = stream.answers.ack().await;
    assert_eq!(ack.outcome, PublishOutcome::Accepted { offset: Some(7) });
    let closed = within(PATIENCE, "the close", client.conn.closed()).await;
    match closed {
        quinn::ConnectionError::ApplicationClosed(close) => {
            assert_eq!(close.error_code, 0u32.into());
        }
        other => panic!("{other}"),
    }
    let exit = brokers.stop(0);
    assert!(exit.is_clean(), "{exit}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_signal_forces_the_stop_and_logs_what_was_abandoned() {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.extra_args.push(NO_DEADLINE.into());
    });
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    stream.start_publish(SECOND, &[b"hung"]).await;
    let hung = owner.next().await;
    let node = brokers.cluster.node_mut(0);
    node.signal(libc::SIGTERM).unwrap_or_else(|e| panic!("{e}"));
    // Two signals that are pending together count as one.
    let is_ready = || {
        felix_uring_server::admin::get(node.admin_addr(), "/ready", PATIENCE)
            .expect("an answer")
            .status
            == 200
    };
    let noticed = async {
        while is_ready() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within(PATIENCE, "the start of the stop", noticed).await;
    node.check_alive()
        .unwrap_or_else(|e| panic!("it did not wait: {e}"));
    // `stop` sends the second signal.
    let exit = node.stop().unwrap_or_else(|e| panic!("{e}"));
    let status = exit.status.expect("it ran");
    assert_eq!(status.code(), Some(1), "{exit}");
    let log = brokers.log(0);
    assert!(
        log.contains("1 forwarded requests without an answer"),
        "{log}"
    );
    assert!(log.contains("a second stop signal"), "{log}");
    assert!(!log.contains("panicked"), "{log}");
    // The client learned of the stop, from an answer or from the end of its connection.
    match within(PATIENCE, "an answer or the end", stream.answers.next()).await {
        Ok(ToClient::Ack(ack)) => {
            let (_, class) = crate::support::client::refusal(ack.outcome);
            assert_eq!(class, RetryClass::OutcomeUnknown);
        }
        Ok(other) => panic!("{other:?}"),
        Err(_) => {}
    }
    drop(hung);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_deadline_forces_the_stop_as_a_second_signal_does() {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.extra_args.push("--shutdown-deadline-ms=700".into());
    });
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    for _ in 0..3 {
        stream.start_publish(SECOND, &[b"hung"]).await;
        owner.next().await;
    }
    let started = Instant::now();
    let exit = brokers.stop(0);
    let took = started.elapsed();
    assert!(took >= Duration::from_millis(700), "{took:?}");
    assert_eq!(exit.status.expect("it ran").code(), Some(1), "{exit}");
    let log = brokers.log(0);
    assert!(
        log.contains("3 forwarded requests without an answer"),
        "{log}"
    );
    for _ in 0..3 {
        let (_, class) = crate::support::client::refusal(stream.answers.ack().await.outcome);
        assert_eq!(class, RetryClass::OutcomeUnknown);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signals_that_mean_nothing_here_end_nothing() {
    let mut brokers = Brokers::start(1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    for signal in [libc::SIGUSR1, libc::SIGUSR2, libc::SIGALRM, libc::SIGHUP] {
        let sent = brokers.cluster.node_mut(0).signal(signal);
        sent.unwrap_or_else(|e| panic!("{e}"));
    }
    let log = brokers.wait_log(0, "SIGHUP is ignored");
    assert!(log.contains("read again by themselves"), "{log}");
    brokers.assert_alive(0);
    assert_eq!(stream.must_publish(FIRST, b"goes on").await, 0);
    let exit = brokers.stop(0);
    assert!(exit.is_clean(), "{exit}: {}", brokers.log(0));
}
