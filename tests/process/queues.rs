//! Work queues on running brokers: what retention keeps for a group, the limit of its backlog, and its lag and loss.

mod keeping;

use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{PublishOutcome, RetryClass};
use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::Value;

use crate::etcd::harness::{self, STREAMS};
use crate::manage::{Operator, node};
use crate::support::brokers::Brokers;
use crate::support::client::{Stream, code_and_class};
use crate::support::command::{Ran, felix, run};
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{client, replicated};
use crate::support::{PATIENCE, eventually};

const QUEUE: &str = STREAMS[0];
const QUEUE_PATH: &str = "stream/t1/default/s0";
/// A stream with the same age limit as the queue. Once its records are gone, only a group can have kept the queue's.
const WITNESS: &str = "witness";

/// Three brokers whose streams keep records for a second. The first leads the queue and the witness.
fn start_queue(settings: &str) -> Brokers {
    let brokers = harness::start(3, |spec| {
        spec.streams.truncate(1);
        spec.streams.push(replicated(WITNESS, 3, "quorum"));
        spec.extra_args.push("--retention-age-s=1".into());
    });
    Operator::of(&brokers).change(&format!("set {QUEUE_PATH} {settings}"));
    brokers
}

/// Runs a data command through this broker, and returns its output.
fn command(brokers: &Brokers, node: usize, line: &str, input: &str) -> String {
    let ran = try_command(brokers, node, line, input);
    assert_eq!(ran.code(), 0, "{line}: {}", ran.text());
    ran.stdout
}

fn try_command(brokers: &Brokers, node: usize, line: &str, input: &str) -> Ran {
    let file = brokers.cluster.dir().join("input");
    std::fs::write(&file, input).unwrap();
    let address = brokers.cluster.node(node).client_addr().to_string();
    let actions = ["stream.publish:*", "stream.subscribe:*", "stream.manage:*"];
    let token = brokers.token_of(|request| request.perms = actions.map(String::from).into());
    let mut command = felix(&Vec::from_iter(line.split(' ')));
    command
        .env("FELIX_BROKERS", address)
        .env("FELIX_CA_FILE", brokers.cluster.ca())
        .env("FELIX_SERVER_NAME", "localhost")
        .env("FELIX_AUTH_TOKEN", token)
        .stdin(std::fs::File::open(file).unwrap());
    run(&mut command, PATIENCE)
}

fn base(brokers: &Brokers, node: usize, stream: &str) -> u64 {
    let admin = brokers.cluster.node(node).admin_addr();
    let path = format!("/shards/stream/t1/default/{stream}/0");
    let mut answer = None;
    eventually(&path, || {
        let body = felix_uring_server::admin::get(admin, &path, PATIENCE)
            .unwrap()
            .body;
        answer = body.parse::<Value>().ok();
        answer.is_some()
    });
    answer.unwrap()["log"]["base_offset"].as_u64().unwrap_or(0)
}

/// Waits until retention has gone as far as it may, and checks that all replicas of the queue then start at `offset`.
async fn assert_kept_from(brokers: &Brokers, nodes: &[usize], offset: u64) {
    for &node in nodes {
        eventually("finished records are deleted", || {
            base(brokers, node, QUEUE) >= offset
        });
    }
    let (_client, mut publisher) = client(brokers, nodes[0]).await;
    let before = base(brokers, nodes[0], WITNESS);
    publisher.publish_until_taken(WITNESS).await;
    for &node in nodes {
        eventually("the witness expires", || {
            base(brokers, node, WITNESS) > before
        });
    }
    for &node in nodes {
        assert_eq!(base(brokers, node, QUEUE), offset, "on node {node}");
    }
}

async fn publish_records(publisher: &mut Stream, offsets: std::ops::Range<u64>) {
    for offset in offsets {
        assert_eq!(
            publisher.must_publish(QUEUE, format!("r{offset}")).await,
            offset
        );
    }
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_keeps_what_a_named_group_has_not_finished() {
    let mut brokers = start_queue("--keep-for workers,audit");
    let (_client, mut publisher) = client(&brokers, 0).await;
    publish_records(&mut publisher, 0..20).await;
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    member.poll(10, 0).await;
    member.dead_letter(4).await.unwrap();
    for offset in (0..10).filter(|offset| *offset != 4) {
        member.ack(offset).await.unwrap();
    }
    // The other group has never polled.
    assert_kept_from(&brokers, &[0, 1, 2], 0).await;
    member.group = "audit";
    member.seek(StartAt::Latest, false).await.unwrap();
    assert_kept_from(&brokers, &[0, 1, 2], 4).await;

    member.group = "workers";
    member.redrive(4).await.unwrap();
    brokers.stop(0);
    let leader = brokers.shard(QUEUE).leader;
    assert_kept_from(&brokers, &[1, 2], 4).await;

    // A deleted group begins again at the oldest record, so all that is left stays.
    let mut member = GroupClient::connect(&brokers, leader, QUEUE).await;
    for (group, is_kept) in [("another", false), ("workers", true)] {
        member.group = group;
        member.poll(1, 0).await;
        let line = format!("group delete {QUEUE_PATH} {group} --yes --force");
        let output = command(&brokers, leader, &line, "");
        assert_eq!(output.contains("keep-for"), is_kept, "{output}");
    }
    assert_kept_from(&brokers, &[1, 2], 4).await;
    member.seek(StartAt::Offset(15), false).await.unwrap();
    assert_kept_from(&brokers, &[1, 2], 15).await;
    assert_eq!(
        brokers.metric(leader, "felix_group_lost_records_total"),
        0.0
    );
}

/// That is the state of an older release, which refuses a catalog file with `keep_for`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_catalog_lacks_the_setting_deletes_nothing() {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.streams = vec![
            replicated(QUEUE, 2, "leader"),
            replicated(WITNESS, 2, "leader"),
        ];
        spec.extra_args.push("--retention-age-s=1".into());
    });
    let outdated = brokers.cluster.catalog().with_extension("old");
    std::fs::copy(brokers.cluster.catalog(), &outdated).unwrap();
    let leader = brokers.cluster.node_mut(0);
    leader.set_flag("--catalog", outdated.display().to_string());
    brokers.edit_catalog(|catalog| {
        let mut streams = catalog["stream"].as_array_mut().unwrap().iter_mut();
        let queue = streams.find(|stream| stream["name"] == QUEUE.into());
        let queue = queue.unwrap().as_table_mut().unwrap();
        queue.insert("keep_for".into(), vec!["workers"].into());
    });
    brokers.start_node(1);
    brokers.start_node(0);
    let (_client, mut publisher) = client(&brokers, 0).await;
    publisher.publish_until_taken(QUEUE).await;
    assert_kept_from(&brokers, &[0, 1], 0).await;
}

/// Publishes records of 1,000 bytes until one is refused. Returns how many were taken, and the refusal's text.
async fn fill(publisher: &mut Stream) -> (u64, String) {
    for taken in 0..1000 {
        if let PublishOutcome::Failed(refusal) = publisher.publish(QUEUE, [7; 1000]).await {
            let expected = ("overloaded".to_owned(), RetryClass::RetryAfter);
            assert_eq!(code_and_class(&refusal), expected);
            return (taken, refusal.message.into_owned());
        }
    }
    panic!("no publish was refused");
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_backlog_refuses_publishes_until_the_workers_have_made_room() {
    let brokers = start_queue("--keep-for workers --max-backlog-bytes 20000");
    let (_leader, mut direct) = client(&brokers, 0).await;
    let (_other, mut forwarded) = client(&brokers, 1).await;
    let (taken, text) = fill(&mut direct).await;
    assert_eq!(taken, 20);
    assert!(
        ["shard 0", "\"workers\"", "add workers"]
            .iter()
            .all(|part| text.contains(part)),
        "{text}"
    );
    assert!(fill(&mut forwarded).await.1.ends_with(&text));
    brokers.wait_metric(0, "felix_queue_backlog_percent", 100.0);

    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    assert_eq!(member.try_poll(10, 0).await.unwrap().len(), 10);
    member.dead_letter(3).await.unwrap();
    for offset in (0..10).filter(|offset| *offset != 3) {
        member.ack(offset).await.unwrap();
    }
    let (taken, text) = fill(&mut forwarded).await;
    assert_eq!(taken, 3);
    assert!(text.contains("dead letter at offset 3"), "{text}");
    member.discard(3).await.unwrap();
    assert_eq!(fill(&mut direct).await.0, 7);

    // A new leader measures the backlog that it inherits.
    let operator = Operator::of(&brokers);
    operator.change(&format!("move {QUEUE_PATH}/0 --leader {}", node(1)));
    brokers.wait_metric(1, "felix_queue_backlog_percent", 90.0);
    assert_eq!(fill(&mut forwarded).await.0, 0);
    operator.change(&format!("set {QUEUE_PATH} --max-backlog-bytes 0"));
    forwarded.publish_until_taken(QUEUE).await;
    eventually("the gauge falls", || {
        brokers.metric(1, "felix_queue_backlog_percent") == 0.0
    });
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_long_retry_delay_lets_an_ordered_group_go_on_also_under_a_new_leader() {
    let brokers = start_queue("--keep-for workers --group-order shard --group-retry-delays 12h");
    let (_client, mut publisher) = client(&brokers, 0).await;
    publish_records(&mut publisher, 0..2).await;
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    assert_eq!(member.poll(2, 0).await, [(0, 1), (1, 1)]);
    member.nack(0, 1).await.unwrap();
    let operator = Operator::of(&brokers);
    operator.change(&format!("move {QUEUE_PATH}/0 --leader {}", node(1)));

    let mut member = GroupClient::connect(&brokers, 1, QUEUE).await;
    assert_eq!(member.poll(2, 200).await, []);
    operator.change(&format!("set {QUEUE_PATH} --group-retry-delays="));
    assert_eq!(member.poll(2, 20_000).await, [(0, 2)]);
}

/// The command publishes as an idempotent producer, whose state the leader copies to the end of the log before it
/// deletes the job.
#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_queue_has_no_age_although_a_copy_record_follows_its_last_job() {
    const AGE: &str = "felix_consumer_group_oldest_age_seconds";
    let brokers = start_queue("--keep-for workers");
    command(&brokers, 0, &format!("publish {QUEUE_PATH}"), "r0\n");
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    assert_eq!(member.poll(1, 0).await, [(0, 1)]);
    member.ack(0).await.unwrap();
    eventually("the copy record counts as lag", || {
        base(&brokers, 0, QUEUE) == 1 && brokers.metric(0, "felix_group_lag_records") > 0.0
    });
    // Each call lets more than a second pass.
    for _ in 0..2 {
        assert_kept_from(&brokers, &[0], 1).await;
    }
    assert_eq!(brokers.metric(0, AGE), 0.0);

    command(&brokers, 0, &format!("publish {QUEUE_PATH}"), "r2\n");
    brokers.wait_metric(0, AGE, 1.0);
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_job_is_all_of_the_lag_until_it_is_discarded() {
    let brokers = start_queue("--keep-for workers --group-retry-delays 12h");
    let (_client, mut publisher) = client(&brokers, 0).await;
    publish_records(&mut publisher, 0..20).await;
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    assert_eq!(member.poll(20, 0).await.len(), 20);
    member.nack(0, 1).await.unwrap();
    for offset in 1..20 {
        member.ack(offset).await.unwrap();
    }
    let json = |line: &str| -> Value { command(&brokers, 0, line, "").parse().unwrap() };
    let describe = format!("group describe {QUEUE_PATH} workers --json");
    let lag = || json(&describe)["shards"][0]["lag"].as_u64().unwrap();
    eventually("finished jobs are no lag", || lag() == 1);
    let listed = json(&format!("group list {QUEUE_PATH} --json"));
    assert_eq!(listed["groups"][0]["lag"], 1);
    eventually("the gauge agrees", || {
        brokers.metric(0, "felix_group_lag_records") == 1.0
    });

    let discard = format!("group discard {QUEUE_PATH} workers --offset 0");
    let plan = command(&brokers, 1, &format!("{discard} --dry-run"), "");
    assert!(plan.contains("1 record") && plan.contains("r0"), "{plan}");
    assert_eq!(lag(), 1);
    command(&brokers, 1, &format!("{discard} --yes"), "");
    assert_eq!(lag(), 0);
    Operator::of(&brokers).change(&format!("move {QUEUE_PATH}/0 --leader {}", node(1)));
    let mut member = GroupClient::connect(&brokers, 1, QUEUE).await;
    assert_eq!(member.poll(20, 0).await, []);
}

#[test_host::needs(etcd)]
#[test]
fn a_worker_that_waits_for_a_retry_follows_a_shortened_delay() {
    let brokers = start_queue("--keep-for workers --group-retry-delays 12h");
    command(&brokers, 0, &format!("publish {QUEUE_PATH}"), "r0\n");
    // The words of the job are joined by tabs, because `command` splits its line at spaces.
    let job = "test\t$FELIX_RECORD_ATTEMPT\t=\t2";
    let consume = format!("consume {QUEUE_PATH} --group workers --exec {job}");
    std::thread::scope(|scope| {
        scope.spawn(|| command(&brokers, 0, &consume, ""));
        let describe = format!("group describe {QUEUE_PATH} workers --json");
        eventually("the job waits for its retry", || {
            let described: Value = command(&brokers, 0, &describe, "").parse().unwrap();
            described["shards"][0]["owed"] == 1
        });
        Operator::of(&brokers).change(&format!("set {QUEUE_PATH} --group-retry-delays 1s"));
    });
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_an_emptied_queue_catches_up_under_a_new_leader() {
    let mut brokers = start_queue("--keep-for workers");
    let (_client, mut publisher) = client(&brokers, 0).await;
    publish_records(&mut publisher, 0..2).await;
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    assert_eq!(member.poll(2, 0).await.len(), 2);
    for offset in 0..2 {
        member.ack(offset).await.unwrap();
    }
    assert_kept_from(&brokers, &[0, 1, 2], 2).await;
    Operator::of(&brokers).change(&format!("move {QUEUE_PATH}/0 --leader {}", node(1)));
    brokers.stop(2);
    brokers.start_node(2);
    let admin = brokers.cluster.node(2).admin_addr();
    eventually("the follower has caught up", || {
        felix_uring_server::admin::get(admin, "/caught-up", PATIENCE)
            .is_ok_and(|page| page.status == 200)
    });
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_of_several_pages_has_each_group_once() {
    // The two kept groups have no position, and sort into the first page and after the last stored group.
    let brokers = start_queue("--keep-for g098x,later");
    let mut names = vec!["g098x", "later"];
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    for number in 0..250 {
        member.group = format!("g{number:03}").leak();
        member.seek(StartAt::Earliest, false).await.unwrap();
        if number % 50 == 7 {
            member.delete().await.unwrap();
        } else {
            names.push(member.group);
        }
    }
    names.sort_unstable();
    for leader in 0..2 {
        Operator::of(&brokers).change(&format!("move {QUEUE_PATH}/0 --leader {}", node(leader)));
        let line = format!("group list {QUEUE_PATH} --json");
        let listed: Value = command(&brokers, leader, &line, "").parse().unwrap();
        let groups = listed["groups"].as_array().unwrap();
        let listed_names = groups.iter().map(|row| row["group"].as_str().unwrap());
        assert_eq!(Vec::from_iter(listed_names), names);
        assert!(groups.iter().all(|row| row["shards"] == 1));
    }
}

const JOBS_PATH: &str = "stream/t1/default/jobs";

/// Two brokers with a catalog file, each of which leads one shard of `jobs`.
fn start_two_shards(flags: &[&str]) -> Brokers {
    Brokers::start_with(2, |spec| {
        spec.streams = vec![ShardedSpec::new("jobs", 2).led_by(&[0, 1])];
        spec.extra_args
            .extend(flags.iter().map(|flag| flag.to_string()));
    })
}

fn publish_jobs(brokers: &Brokers, count: usize) {
    let lines = String::from_iter((0..count).map(|key| format!("{key},job\n")));
    command(
        brokers,
        0,
        &format!("publish {JOBS_PATH} --key-delimiter ,"),
        &lines,
    );
}

fn describe(brokers: &Brokers, field: &str) -> Vec<f64> {
    let line = format!("group describe {JOBS_PATH} workers --json");
    let described: Value = command(brokers, 0, &line, "").parse().unwrap();
    let shards = described["shards"].as_array().unwrap().iter();
    shards.map(|shard| shard[field].as_f64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_exists_from_its_first_poll_and_lags_on_the_shards_of_other_brokers() {
    let mut brokers = start_two_shards(&[]);
    let mut member = GroupClient::connect(&brokers, 0, "jobs").await;
    assert!(member.poll(1, 0).await.is_empty());
    brokers.stop(0);
    brokers.start_node(0);
    publish_jobs(&brokers, 100);
    let lags = describe(&brokers, "lag");
    assert_eq!(lags.iter().sum::<f64>(), 100.0);
    for (node, lag) in lags.into_iter().enumerate() {
        eventually("the gauge shows the lag", || {
            brokers.metric(node, "felix_group_lag_records") == lag
        });
        let series = "felix_consumer_group_lag_records{stream=\"jobs\",group=\"workers\"}";
        eventually("the group is named", || {
            let text = brokers.cluster.node(node).metrics().unwrap();
            text.contains("felix_consumer_group_oldest_age_seconds{")
        });
        assert_eq!(brokers.metric(node, series), lag);
    }
    // After a restart the oldest record is read from the disk.
    brokers.kill_and_restart(1);
    eventually("the age is known", || {
        let text = brokers.cluster.node(1).metrics().unwrap();
        text.contains("felix_consumer_group_oldest_age_seconds{")
    });
    assert!(brokers.metric(1, "felix_consumer_group_oldest_age_seconds") >= 1.0);

    command(
        &brokers,
        0,
        &format!("group delete {JOBS_PATH} workers --yes --force"),
        "",
    );
    for node in 0..2 {
        eventually("a deleted group has no lag", || {
            let text = brokers.cluster.node(node).metrics().unwrap();
            !text.contains("group=\"workers\"")
                && brokers.metric(node, "felix_group_lag_records") == 0.0
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_that_retention_takes_from_a_group_are_counted_in_all_its_shards() {
    let mut brokers = start_two_shards(&["--retention-age-s=1"]);
    let mut member = GroupClient::connect(&brokers, 0, "jobs").await;
    assert!(member.poll(1, 0).await.is_empty());
    assert_eq!(describe(&brokers, "lost"), [0.0, 0.0]);
    eventually("the other broker knows the group", || {
        let text = brokers.cluster.node(1).metrics().unwrap();
        text.contains("group=\"workers\"")
    });
    publish_jobs(&brokers, 100);
    let mut lost = Vec::new();
    eventually("the jobs expire", || {
        lost = describe(&brokers, "lost");
        lost.iter().sum::<f64>() >= 100.0
    });
    assert_eq!(lost.iter().sum::<f64>(), 100.0);
    for (node, lost) in lost.iter().enumerate() {
        brokers.wait_metric(node, "felix_group_lost_records_total", *lost);
        let warning = brokers.wait_log(node, "before a consumer group had finished them");
        assert!(warning.contains("workers"), "{warning}");
    }
    // A poll moves the position past the loss, which must neither hide it nor count it again.
    for node in 0..2 {
        let mut member = GroupClient::connect(&brokers, node, "jobs").await;
        member.shard = node as u32;
        assert!(member.poll(1, 0).await.is_empty());
        assert_eq!(describe(&brokers, "lost"), lost);
        assert_eq!(
            brokers.metric(node, "felix_group_lost_records_total"),
            lost[node]
        );
        brokers.stop(node);
        brokers.start_node(node);
    }
    assert_eq!(describe(&brokers, "lost"), lost);
}

/// The other broker hears of the group only some seconds after its start, and a trim does not wait for that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loss_right_after_a_restart_is_counted_in_a_shard_that_was_never_polled() {
    let mut brokers = start_two_shards(&[]);
    let mut member = GroupClient::connect(&brokers, 0, "jobs").await;
    assert!(member.poll(1, 0).await.is_empty());
    publish_jobs(&brokers, 100);
    let lag = describe(&brokers, "lag")[1];
    brokers.stop(1);
    brokers.start_node(1);
    let trim = format!("trim {JOBS_PATH} --shard 1 --all --yes");
    command(&brokers, 0, &trim, "");
    brokers.wait_metric(1, "felix_group_lost_records_total", lag);
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_counts_what_a_trim_takes_from_a_group_that_never_polled_the_shard() {
    let brokers = harness::start(3, |_| {});
    let operator = Operator::of(&brokers);
    let lead = |shard, leader| {
        operator.change(&format!(
            "move {JOBS_PATH}/{shard} --leader {}",
            node(leader)
        ))
    };
    operator.change(&format!("create {JOBS_PATH} --shards 2 --replicas 3"));
    lead(0, 0);
    lead(1, 1);
    let mut member = GroupClient::connect(&brokers, 0, "jobs").await;
    assert!(member.poll(1, 0).await.is_empty());
    publish_jobs(&brokers, 100);
    let lag = describe(&brokers, "lag")[1];
    brokers.wait_metric(1, "felix_group_lag_records", lag);
    lead(1, 2);
    let trim = format!("trim {JOBS_PATH} --shard 1 --all --yes");
    command(&brokers, 2, &trim, "");
    brokers.wait_metric(2, "felix_group_lost_records_total", lag);
}
