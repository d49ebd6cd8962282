//! Subscriptions that a client may have closed in silence are reclaimed before a limit refuses anything, and the checks
//! fail while connections are refused.

use felix_uring::wire::client::Answer;
use felix_uring::wire::client::messages::StartAt;

use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{Answers, Client, Events, Stream, subscribe_frame};
use crate::support::command::{felix, run};
use crate::support::{PATIENCE, eventually, within};

const RECLAIMED: &str = "felix_subscriptions_reclaimed_total";

/// A connection with the streams that a published cluster client keeps open.
async fn pooled(brokers: &Brokers) -> (Client, Vec<Stream>) {
    let (client, token) = (Client::connect(brokers, 0).await, brokers.token());
    let mut pool = Vec::new();
    for _ in 0..40 {
        pool.push(client.stream(&token).await);
    }
    (client, pool)
}

/// Like the published clients, reads each closed subscription to its end and does not resume it.
async fn subscribe_and_close(client: &Client, token: &str, count: usize) {
    for _ in 0..count {
        let mut request = client.stream(token).await;
        request.send(subscribe_frame(FIRST, StartAt::Latest)).await;
        let answer = request.answers.answer().await;
        assert!(matches!(answer, Answer::Subscribed(_)), "{answer:?}");
        let events = within(PATIENCE, "an event stream", client.conn.accept_uni()).await;
        let mut events = Answers::new(events.expect("an event stream"));
        tokio::spawn(async move { while events.next().await.is_ok() {} });
    }
}

async fn resume_offset(events: &mut Events) -> u64 {
    match events.last_words().await {
        Ok(Answer::ShardMoved(moved)) => moved.resume_from.expect("an offset"),
        other => panic!("not moved: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_grants_no_more_event_streams_gets_its_quietest_back() {
    let brokers = Brokers::start(1);
    let (token, (client, mut pool)) = (brokers.token(), pooled(&brokers).await);
    client.conn.set_max_concurrent_uni_streams(200u32.into());
    pool[0].must_publish(FIRST, b"before").await;
    let mut open = client.subscribe(&token, FIRST, StartAt::Earliest).await;
    assert_eq!(open.take(1).await[0].0, 0);
    subscribe_and_close(&client, &token, 250).await;
    assert_eq!(resume_offset(&mut open).await, 1);
}

/// A cluster client dials an entry broker that has restarted again, and opens no pool on that connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_without_a_pool_gets_its_event_streams_back_too() {
    let brokers = Brokers::start(1);
    let client = Client::connect(&brokers, 0).await;
    client.conn.set_max_concurrent_uni_streams(200u32.into());
    subscribe_and_close(&client, &brokers.token(), 250).await;
    assert!(brokers.metric(0, RECLAIMED) > 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_subscriptions_reclaims_from_cluster_clients_and_lets_them_resume() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.extra_args.push("--max-subscriptions=3".into())
    });
    let (token, (cluster_client, mut pool)) = (brokers.token(), pooled(&brokers).await);
    let plain = Client::connect(&brokers, 0).await;
    let mut held = vec![plain.subscribe(&token, FIRST, StartAt::Latest).await];
    let mut quiet = cluster_client
        .subscribe(&token, FIRST, StartAt::Latest)
        .await;
    for _ in 0..2 {
        held.push(plain.subscribe(&token, FIRST, StartAt::Latest).await);
    }
    let start = StartAt::Offset(resume_offset(&mut quiet).await);
    assert_eq!(brokers.metric(0, RECLAIMED), 1.0);

    let mut refused = plain.stream(&token).await;
    refused.send(subscribe_frame(FIRST, start)).await;
    assert_eq!(refused.answers.json().await["code"], "limit_exceeded");

    pool[0].must_publish(FIRST, b"meanwhile").await;
    held.push(cluster_client.subscribe(&token, FIRST, start).await);
    for events in &mut held {
        assert_eq!(events.take(1).await[0].1, "meanwhile");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_subscriptions_of_a_dropped_cluster_client_end_on_all_its_connections() {
    let brokers = Brokers::start(1);
    let (token, (mut client, pool)) = (brokers.token(), pooled(&brokers).await);
    let mut first = client.subscribe(&token, FIRST, StartAt::Latest).await;
    // A cluster client with many open subscriptions adds a connection without a pool.
    client.redial().await;
    let mut further = client.subscribe(&token, FIRST, StartAt::Latest).await;
    drop(pool);
    assert_eq!(resume_offset(&mut first).await, 0);
    assert_eq!(resume_offset(&mut further).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_check_fails_while_max_connections_refuses_clients() {
    let brokers = Brokers::start_with(1, |spec| spec.extra_args.push("--max-connections=1".into()));
    let node = brokers.cluster.node(0);
    let admin = node.admin_addr().to_string();
    let check = || run(&mut felix(&["status", "--check", &admin]), PATIENCE);
    let client = Client::connect(&brokers, 0).await;
    let _authenticated = client.stream(&brokers.token()).await;
    let refused = Client::dial(node.client_addr(), brokers.cluster.ca(), None).await;
    assert!(refused.is_err());
    eventually("a failed check", || {
        let ran = check();
        ran.code() == 1 && ran.text().contains("refuse clients at max-connections")
    });
    client.conn.close(0u32.into(), b"done");
    eventually("a check that passes", || check().code() == 0);
}
