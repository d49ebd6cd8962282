//! Consumer groups of real brokers: delivery, acks, nacks and dead letters, across kills and on several cores.

use std::time::{Duration, Instant};

use felix_uring::wire::client::messages::{GroupDescribe, StartAt};
use felix_uring::wire::client::{Answer, RetryClass, encode_message};
use felix_uring_server::local_cluster::{NAMESPACE, ShardedSpec, TENANT};

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::Client;
use crate::support::group_client::{GroupClient, Refused};
use crate::support::{PATIENCE, within};

/// A stream whose four shards are spread over the two cores of one node.
const WIDE: &str = "wide";
/// A visibility timeout short enough for a test to wait until the claim expires.
const BRIEF_MS: u64 = 50;

fn refused(code: &str, class: RetryClass) -> Result<(), Refused> {
    Err((code.to_string(), class))
}

/// One broker whose streams redeliver a nacked record at once.
fn start_without_retry_delays() -> Brokers {
    let mut brokers = Brokers::prepare_with(1, |_| {});
    brokers.edit_catalog(|catalog| {
        for stream in catalog["stream"].as_array_mut().unwrap() {
            let stream = stream.as_table_mut().unwrap();
            stream.insert("group_retry_delays".into(), vec!["0s"].into());
        }
    });
    brokers.start_node(0);
    brokers
}

async fn publish(brokers: &Brokers, node: usize, stream: &str, offsets: std::ops::Range<u64>) {
    let client = Client::connect(brokers, node).await;
    let mut publisher = client.stream(&brokers.token()).await;
    for offset in offsets {
        let at = publisher.must_publish(stream, format!("r{offset}")).await;
        assert_eq!(at, offset);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settled_records_stay_settled_and_the_others_come_again() {
    let mut brokers = Brokers::start(1);
    publish(&brokers, 0, FIRST, 0..6).await;
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(member.poll(2, 0).await, [(0, 1), (1, 1)]);
    assert_eq!(member.poll(10, 0).await, [(2, 1), (3, 1), (4, 1), (5, 1)]);
    assert_eq!(member.poll(10, 0).await, [], "everything is claimed");
    // An ack out of order does not advance the group's position past the unacknowledged offset 0.
    assert_eq!(member.ack(1).await, Ok(()));
    assert_eq!(member.describe().await.committed.unwrap_or(0), 0);
    assert_eq!(member.ack(0).await, Ok(()));
    assert_eq!(member.describe().await.committed, Some(2));
    assert_eq!(member.ack(0).await, Ok(()), "a repeated ack is harmless");
    assert_eq!(member.ack(4).await, Ok(()));
    assert_eq!(
        member.ack(6).await,
        refused("invalid_request", RetryClass::Fatal)
    );
    // A nack makes the record deliverable at once. Nacking or extending that same delivery attempt is then refused.
    assert_eq!(member.nack(3, 1).await, Ok(()));
    assert_eq!(
        member.nack(3, 1).await,
        refused("stale_claim", RetryClass::Fatal)
    );
    assert_eq!(member.poll(10, 0).await, [(3, 2)]);
    assert_eq!(member.extend(3, 2, 60_000).await, Ok(60_000));
    assert_eq!(
        member.extend(3, 1, 60_000).await.map(|_| ()),
        refused("stale_claim", RetryClass::Fatal)
    );
    // Another group of the same stream is unaffected.
    member.group = "others";
    assert_eq!(member.poll(1, 0).await, [(0, 1)]);

    brokers.kill_and_restart(0);
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(
        member.ack(3).await,
        refused("stale_claim", RetryClass::Retry)
    );
    // Two results are valid: the ack of offset 4 and the nack of 3 may or may not have been stored before the kill.
    let again = member.poll(10, 0).await;
    assert!(
        matches!(
            again[..],
            [(2, 1), (3, 1), (4, 1), (5, 1)] | [(2, 1), (3, 1 | 2), (5, 1)]
        ),
        "{again:?}"
    );
    let info = member.describe().await;
    assert_eq!((info.committed, info.tail), (Some(2), 6));
    assert_eq!(info.in_flight, again.len() as u64);
    for offset in 2..6 {
        assert_eq!(member.ack(offset).await, Ok(()));
    }
    brokers.kill_and_restart(0);
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(member.poll(10, 0).await, []);
    assert_eq!(member.ack(5).await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_acks_of_one_request_outlast_a_kill_and_take_only_claimed_records() {
    let mut brokers = Brokers::start(1);
    publish(&brokers, 0, FIRST, 0..6).await;
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(member.poll(4, 0).await.len(), 4);
    assert_eq!(
        member.ack_all(vec![0; 4097]).await.map(|_| ()),
        refused("limit_exceeded", RetryClass::Fatal)
    );
    assert_eq!(member.ack_all(vec![]).await, Ok(vec![]));
    assert_eq!(member.ack_all(vec![2, 9, 0, 5, 1]).await, Ok(vec![5, 9]));

    brokers.kill_and_restart(0);
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(member.ack_all(vec![0, 1, 2]).await, Ok(vec![]));
    let again = member.poll(10, 0).await;
    assert_eq!(Vec::from_iter(again.iter().map(|it| it.0)), [3, 4, 5]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_fails_too_often_is_a_dead_letter_until_somebody_decides() {
    let mut brokers = start_without_retry_delays();
    publish(&brokers, 0, FIRST, 0..4).await;
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    for attempt in 1..=5 {
        assert_eq!(member.poll(1, 0).await, [(0, attempt)]);
        assert_eq!(member.nack(0, attempt).await, Ok(()));
    }
    // After the fifth failure the record is a dead letter, and the group continues after it.
    assert_eq!(member.poll(2, 0).await, [(1, 1), (2, 1)]);
    while member.dead_letters().await != [0] {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(member.dead_letter(2).await, Ok(()));
    assert_eq!(member.ack(1).await, Ok(()));
    // A claim that is neither acked nor extended expires.
    for attempt in 1..=5 {
        assert_eq!(member.poll_for(1, BRIEF_MS).await, [(3, attempt)]);
    }
    while member.dead_letters().await != [0, 2, 3] {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(
        member.redrive(1).await,
        refused("invalid_request", RetryClass::Fatal)
    );
    assert_eq!(member.redrive(2).await, Ok(()));
    assert_eq!(member.discard(3).await, Ok(()));
    assert_eq!(member.dead_letters().await, [0]);

    brokers.kill_and_restart(0);
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    // The redriven offset 2 is delivered after the restart, although the group's position has passed it.
    assert_eq!(member.describe().await.committed, Some(4));
    assert_eq!(member.dead_letters().await, [0]);
    assert_eq!(member.poll(9, 0).await, [(2, 1)]);
    assert_eq!(member.ack(2).await, Ok(()));
    brokers.kill_and_restart(0);
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(member.poll(9, 0).await, []);

    assert_eq!(member.seek(StartAt::Latest, true).await, Ok((4, false)));
    // The replay leaves out the discarded offset 3.
    assert_eq!(member.seek(StartAt::Offset(2), false).await, Ok((2, true)));
    assert_eq!(member.poll(9, 0).await, [(2, 1)]);
    assert_eq!(
        member.seek(StartAt::Offset(5), false).await.map(|_| ()),
        refused("invalid_request", RetryClass::Fatal)
    );
    assert_eq!(member.delete().await, Ok(true));
    assert_eq!(member.delete().await, Ok(false));
    assert!(member.dead_letters().await.is_empty());
    assert_eq!(member.seek(StartAt::Latest, true).await, Ok((4, true)));
    assert_eq!(member.poll(9, 0).await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_owner_serves_groups_and_only_to_authorised_clients() {
    let brokers = Brokers::start(2);
    publish(&brokers, 0, SECOND, 0..2).await;
    let mut wrong = GroupClient::connect(&brokers, 0, SECOND).await;
    let owner = refused("not_leader node-2", RetryClass::Redirect);
    assert_eq!(wrong.try_poll(1, 0).await.map(|_| ()), owner);
    assert_eq!(wrong.ack(0).await, owner);
    let perms = |perms: &[&str]| {
        let perms: Vec<String> = perms.iter().map(|perm| perm.to_string()).collect();
        brokers.token_of(|claims| claims.perms = perms)
    };
    let forbidden = refused("forbidden", RetryClass::Fatal);
    // Permission to subscribe includes consuming in a group, but not administering one.
    let reader = perms(&["stream.subscribe:stream:*"]);
    let mut reader = GroupClient::connect_with(&brokers, 1, SECOND, reader).await;
    assert_eq!(reader.poll(1, 0).await, [(0, 1)]);
    assert_eq!(reader.dead_letter(0).await, Ok(()));
    assert_eq!(reader.redrive(0).await, forbidden);
    assert_eq!(reader.skip(1).await, forbidden);
    assert_eq!(reader.delete().await.map(|_| ()), forbidden);
    let publisher = perms(&["stream.publish:*"]);
    let mut publisher = GroupClient::connect_with(&brokers, 1, SECOND, publisher).await;
    assert_eq!(publisher.ack(0).await, forbidden);
    assert_eq!(publisher.ack_all(vec![0]).await.map(|_| ()), forbidden);
    // A permission for one group limits the token to that group, although `stream.subscribe` alone would allow every
    // group.
    let narrowed = perms(&["stream.subscribe:stream:*", "group.consume:group:*/mine"]);
    let mut narrowed = GroupClient::connect_with(&brokers, 1, SECOND, narrowed).await;
    assert_eq!(narrowed.try_poll(1, 0).await.map(|_| ()), forbidden);
    narrowed.group = "mine";
    assert_eq!(narrowed.poll(1, 0).await, [(0, 1)]);
    narrowed.stream = "absent";
    let absent = refused("not_found", RetryClass::RetryAfter);
    assert_eq!(narrowed.try_poll(1, 0).await.map(|_| ()), absent);
    narrowed.stream = SECOND;
    narrowed.shard = 1;
    let invalid = refused("invalid_request", RetryClass::Fatal);
    assert_eq!(narrowed.try_poll(1, 0).await.map(|_| ()), invalid);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn polls_wait_on_any_core_and_are_not_missed_by_those_who_left() {
    let mut brokers = Brokers::start_with(1, |spec| {
        spec.cores_per_node = 2;
        spec.streams.push(ShardedSpec::new(WIDE, 4).led_by(&[0; 4]));
    });
    let mut shards = Vec::new();
    for shard in 0..4 {
        let mut member = GroupClient::connect(&brokers, 0, WIDE).await;
        member.shard = shard;
        let waiting = member.start_poll(10, 30_000).await;
        shards.push((member, waiting));
    }
    // A poll whose client has disconnected must not claim the record that is published next.
    let mut gone = GroupClient::connect(&brokers, 0, FIRST).await;
    let left = gone.start_poll(10, 30_000).await;
    let asked = || brokers.metric(0, "felix_group_requests_total") >= 5.0;
    while !asked() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    gone.client.conn.close(0u32.into(), b"gone");
    drop(left);
    while brokers.metric(0, "felix_client_connections") > 4.0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    publish(&brokers, 0, FIRST, 0..1).await;
    let mut stays = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(stays.poll_as("one", 1).await, [(0, 1)]);
    // Polling under the same member name on a new connection takes over that member's claim; another name does not.
    let mut again = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(again.poll_as("two", 1).await, []);
    assert_eq!(again.poll_as("one", 1).await, [(0, 2)]);

    publish(&brokers, 0, WIDE, 0..1).await;
    let (_, first) = &mut shards[0];
    let answer = within(PATIENCE, "the poll", first.answers.answer()).await;
    let records = GroupClient::records(answer).expect("records");
    assert_eq!(records[0].offset, 0);
    // The other polls are still waiting, which must not delay the broker's shutdown.
    brokers.stop(0);
    for (_, waiting) in &mut shards[1..] {
        let answer = within(PATIENCE, "an end", waiting.answers.answer()).await;
        assert_eq!(GroupClient::records(answer).expect("no records").len(), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attempts_and_acks_are_kept_across_restarts() {
    let mut brokers = start_without_retry_delays();
    publish(&brokers, 0, FIRST, 0..7).await;
    for attempt in 1..=5 {
        let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
        let other = u64::from(attempt);
        assert_eq!(member.poll(1, 0).await, [(0, attempt)]);
        assert_eq!(member.poll(1, 0).await, [(other, 1)]);
        assert_eq!(member.ack(other).await, Ok(()));
        assert_eq!(member.nack(0, attempt).await, Ok(()));
        drop(member);
        brokers.cluster.stop().expect("stopped");
        brokers.start_node(0);
    }
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(member.dead_letters().await, [0]);
    assert_eq!(member.poll(1, 0).await, [(6, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_and_deferred_acks_outlast_an_orderly_restart() {
    let mut brokers = Brokers::start_with(1, |spec| {
        spec.extra_args.push("--group-deferred-acks".into());
    });
    publish(&brokers, 0, FIRST, 0..4).await;
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(member.poll_for(3, 3_600_000).await.len(), 3);
    assert_eq!(member.ack(0).await, Ok(()));
    brokers.stop(0);
    brokers.start_node(0);
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    assert_eq!(member.ack(2).await, Ok(()));
    assert_eq!(member.extend(1, 1, 60_000).await, Ok(60_000));
    assert_eq!(member.poll(10, 0).await, [(3, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_pipelined_past_the_bound_of_a_stream_are_all_answered() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.cores_per_node = 2;
        spec.streams = vec![ShardedSpec::new(WIDE, 4)];
    });
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    let frames = (0..1000).flat_map(|request_id| {
        let request = GroupDescribe {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            stream: WIDE.into(),
            shard: request_id as u32 % 4,
            group: "g".into(),
            request_id,
        };
        encode_message(&request).unwrap()
    });
    stream.send(frames.collect::<Vec<u8>>()).await;
    for _ in 0..1000 {
        let answer = stream.answers.answer().await;
        assert!(matches!(answer, Answer::GroupInfo(_)), "{answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_retry_waits_by_default_after_a_nack_and_after_a_restart_of_the_member() {
    let brokers = Brokers::start(1);
    publish(&brokers, 0, FIRST, 0..1).await;
    for group in ["nacking", "restarting"] {
        let join = async || {
            let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
            member.group = group;
            member
        };
        let mut member = join().await;
        let mut failed_at = Instant::now();
        for attempt in 1..=3 {
            let mut records = member.poll_as("one", 1).await;
            if records.is_empty() && attempt == 3 {
                records = member.poll(1, 30_000).await;
            }
            assert_eq!(records, [(0, attempt)], "{group}");
            let has_waited = failed_at.elapsed() >= Duration::from_secs(1);
            assert!(attempt < 3 || has_waited, "{group}");
            failed_at = Instant::now();
            if group == "nacking" {
                assert_eq!(member.nack(0, attempt).await, Ok(()));
            } else {
                member = join().await;
            }
        }
    }
}
