//! What an operator sees of a queue's members, and the changes that the commands make only with `--force`.

use felix_uring::wire::client::PublishOutcome;
use serde_json::Value;

use crate::etcd::harness::{self, STREAMS};
use crate::manage::Operator;
use crate::support::brokers::Brokers;
use crate::support::command::{Ran, felix, run};
use crate::support::group_client::GroupClient;
use crate::support::replica_set::client;
use crate::support::{PATIENCE, eventually};

const QUEUE: &str = STREAMS[0];
const QUEUE_PATH: &str = "stream/t1/default/s0";
const MEMBER: &[&str] = &["stream.subscribe:*"];
const ADMIN: &[&str] = &["stream.subscribe:*", "stream.manage:*"];

/// One broker, whose queue has these settings and so many records.
async fn start_queue(settings: &str, records: u64) -> Brokers {
    let brokers = harness::start(1, |spec| spec.streams.truncate(1));
    Operator::of(&brokers).change(&format!("set {QUEUE_PATH} {settings}"));
    let (_client, mut publisher) = client(&brokers, 0).await;
    for offset in 0..records {
        publisher.must_publish(QUEUE, format!("r{offset}")).await;
    }
    brokers
}

/// Each record has 1,000 bytes.
async fn publish(brokers: &Brokers, records: usize) {
    let (_client, mut publisher) = client(brokers, 0).await;
    for _ in 0..records {
        publisher.must_publish(QUEUE, [7; 1000]).await;
    }
}

fn token(brokers: &Brokers, subject: &str, perms: &[&str]) -> String {
    brokers.token_of(|request| {
        request.sub = subject.to_owned();
        request.perms = perms.iter().copied().map(String::from).collect();
    })
}

/// `@` stands for the queue.
fn command_with(brokers: &Brokers, token: String, line: &str) -> Ran {
    let line = line.replace('@', QUEUE_PATH);
    let address = brokers.cluster.node(0).client_addr().to_string();
    let mut command = felix(&Vec::from_iter(line.split(' ')));
    command
        .env("FELIX_BROKERS", address)
        .env("FELIX_CA_FILE", brokers.cluster.ca())
        .env("FELIX_SERVER_NAME", "localhost")
        .env("FELIX_AUTH_TOKEN", token);
    run(&mut command, PATIENCE)
}

fn command(brokers: &Brokers, line: &str) -> Ran {
    command_with(brokers, token(brokers, "operator", ADMIN), line)
}

#[track_caller]
fn assert_ends(ran: &Ran, status: i32, says: &str) {
    assert!(ran.code() == status && ran.text().contains(says), "{ran:?}");
}

fn describe(brokers: &Brokers, token: String) -> Value {
    let ran = command_with(brokers, token, "group describe @ workers --json");
    assert_eq!(ran.code(), 0, "{ran:?}");
    ran.stdout.parse::<Value>().unwrap()["shards"][0].take()
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn describe_names_the_holder_of_the_oldest_claim_to_those_who_may_know() {
    let settings = "--keep-for workers --max-backlog-bytes 100KiB --group-retry-delays 1h --group-visibility-timeout 1h";
    let brokers = start_queue(settings, 3).await;
    let billing = token(&brokers, "billing", MEMBER);
    let mut first = GroupClient::connect_with(&brokers, 0, QUEUE, billing.clone()).await;
    first.poll_as("pod\n17", 2).await;
    first.nack(0, 1).await.unwrap();
    let mut second = GroupClient::connect(&brokers, 0, QUEUE).await;
    second.poll_as("pod-18", 1).await;
    // The oldest claim now ends last.
    first.extend(1, 1, 7_200_000).await.unwrap();

    let shard = describe(&brokers, token(&brokers, "operator", ADMIN));
    let claim = &shard["oldest_claim"];
    assert_eq!(claim["offset"], 1);
    assert_eq!(claim["member"], "pod\n17");
    assert_eq!(claim["subject"], "billing");
    assert!(claim["address"].as_str().unwrap().starts_with("127."));
    assert_eq!(shard["next_retry"]["offset"], 0);
    assert!(shard["last_poll_ms_ago"].is_u64());
    assert_eq!(shard["max_backlog_bytes"], 100 << 10);

    let table = command(&brokers, "group describe @ workers").stdout;
    assert_eq!(table.lines().count(), 2, "{table}");
    assert!(
        table.contains("/100.0KiB") && table.ends_with("billing  pod\\n17\n"),
        "{table}"
    );

    assert_eq!(
        describe(&brokers, billing)["oldest_claim"]["subject"],
        "billing"
    );
    let claim = &describe(&brokers, token(&brokers, "another", MEMBER))["oldest_claim"];
    assert!(claim["offset"] == 1 && claim["subject"].is_null() && claim["address"].is_null());
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_dead_letter_is_logged_with_its_cause_and_its_queue_is_named() {
    let settings = "--keep-for workers --max-backlog-bytes 1MiB --group-max-attempts 1 --group-visibility-timeout 1h";
    let brokers = start_queue(settings, 303).await;
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    member.poll_as("pod-17", 3).await;
    member.nack(0, 1).await.unwrap();
    member.dead_letter(1).await.unwrap();
    let mut restarted = GroupClient::connect(&brokers, 0, QUEUE).await;
    restarted.poll_as("pod-17", 0).await;
    let mut claimed = 0;
    while claimed < 300 {
        claimed += restarted.poll_for(300, 1).await.len();
    }

    let mut lines = Vec::new();
    eventually("every offset is logged once", || {
        let log = brokers.log(0);
        let found = log
            .lines()
            .filter(|line| line.contains("became dead letters"));
        lines = found.map(str::to_owned).collect();
        let mut offsets = Vec::from_iter(lines.iter().flat_map(|line| offsets_in(line)));
        offsets.sort_unstable();
        offsets.into_iter().eq(0..303)
    });
    assert!(lines.len() < 100, "{} lines", lines.len());
    let line_of = |offset| lines.iter().find(|line| offsets_in(line).contains(&offset));
    for (offset, cause) in [(0, "nacked"), (1, "asked for it"), (2, "reconnected")] {
        let line = line_of(offset).unwrap();
        assert!(line.contains(cause) && line.contains("pod-17"), "{line}");
    }
    assert!(line_of(302).unwrap().contains("expired"));

    let stream = "tenant=\"t1\",namespace=\"default\",stream=\"s0\"";
    eventually("the metrics name the queue", || {
        let text = brokers.cluster.node(0).metrics().unwrap();
        text.contains(&format!(
            "felix_consumer_group_dead_letters{{{stream},group=\"workers\"}} 303\n"
        )) && text.contains(&format!("felix_stream_backlog_percent{{{stream}}} "))
    });
    let admin = brokers.cluster.node(0).admin_addr();
    assert_ends(
        &command(&brokers, &format!("status --lag {admin}")),
        0,
        "1048576",
    );
}

/// The offsets that a line of the log lists.
fn offsets_in(line: &str) -> Vec<u64> {
    let (_, rest) = line.split_once("offsets").unwrap();
    let mut lists = rest.split(|c: char| !c.is_ascii_digit() && c != ',' && c != '-');
    let ranges = lists.find(|list| !list.is_empty()).unwrap().split(',');
    let ends = ranges.map(|range| range.split_once('-').unwrap_or((range, range)));
    ends.flat_map(|(first, last)| first.parse().unwrap()..=last.parse().unwrap())
        .collect()
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_with_members_is_deleted_only_by_force() {
    let brokers = start_queue("--group-visibility-timeout 1h", 1).await;
    let delete = "group delete @ workers --yes";
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    member.poll(1, 0).await;
    assert_ends(&command(&brokers, delete), 1, "is claimed");
    let dry_run = command(&brokers, "group delete @ workers --dry-run");
    assert_ends(&dry_run, 0, "has members");
    member.ack(0).await.unwrap();

    // A client that comes and goes does not hide the one that stays.
    member.poll(1, 0).await;
    assert_ends(&command(&brokers, "consume @ --group workers"), 0, "");
    assert_ends(&command(&brokers, delete), 1, "still be connected");
    assert_eq!(member.describe().await.committed, Some(1));
    assert_ends(&command(&brokers, &format!("{delete} --force")), 0, "done");

    // The broker keeps a poll for no records waiting after its client has gone.
    let mut waiter = GroupClient::connect(&brokers, 0, QUEUE).await;
    waiter.group = "once";
    waiter.poll(1, 0).await;
    waiter.ack(0).await.unwrap();
    let wait = waiter.start_poll(0, 30_000).await;
    eventually("the poll waits", || {
        command(&brokers, "group delete @ once --dry-run")
            .stdout
            .contains("a poll waits")
    });
    drop((wait, waiter));
    eventually("a member that has left does not count", || {
        command(&brokers, "group delete @ once --yes").code() == 0
    });
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_would_stop_the_publishers_is_made_only_by_force() {
    let brokers = start_queue("--keep-for workers", 0).await;
    publish(&brokers, 50).await;
    let operator = Operator::of(&brokers);
    let set = |flags: &str| operator.run(&format!("set {QUEUE_PATH} {flags}"));
    let refused = "would be refused at once";
    assert_ends(&set("--max-backlog-bytes 20000 --yes"), 1, refused);
    assert_ends(
        &command(&brokers, "group seek @ workers --to 45 --yes"),
        0,
        "done",
    );
    operator.change(&format!("set {QUEUE_PATH} --max-backlog-bytes 20000"));
    assert_ends(&set("--max-backlog-bytes 5000 --yes"), 1, refused);

    assert_ends(&set("--keep-for workers,audit --dry-run"), 0, refused);
    assert_ends(&set("--keep-for workers,audit --yes"), 1, "group seek");
    let file = brokers.cluster.dir().join("streams.toml");
    let dump = operator.run("dump").stdout;
    std::fs::write(&file, dump.replace("\"workers\"", "\"workers\", \"audit\"")).unwrap();
    let apply = format!("apply {} --yes", file.display());
    assert_ends(&operator.run(&apply), 1, refused);
    assert_eq!(operator.run("dump").stdout, dump);

    for line in ["group seek @ workers --to 30", "group delete @ workers"] {
        assert_ends(&command(&brokers, &format!("{line} --dry-run")), 0, refused);
        assert_ends(&command(&brokers, &format!("{line} --yes")), 1, refused);
    }
    // The whole segment is larger than the limit, but these records are not.
    assert_ends(
        &command(&brokers, "group seek @ workers --to 32 --yes"),
        0,
        "done",
    );
    assert_ends(
        &command(&brokers, "group seek @ other --to 0 --yes"),
        0,
        "done",
    );
    publish(&brokers, 1).await;

    assert_ends(
        &operator.run(&format!("{apply} --force --wait")),
        0,
        refused,
    );
    let (_client, mut publisher) = client(&brokers, 0).await;
    let outcome = publisher.publish(QUEUE, "job").await;
    assert!(matches!(outcome, PublishOutcome::Failed(_)));
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_says_what_it_replays_and_what_it_could_not_find_out() {
    let mut brokers = start_queue("--keep-for workers", 3).await;
    let mut member = GroupClient::connect(&brokers, 0, QUEUE).await;
    member.poll(3, 0).await;
    for offset in 0..3 {
        member.dead_letter(offset).await.unwrap();
    }
    member.ack(2).await.unwrap();
    let plan = command(&brokers, "group seek @ workers --to 1 --dry-run");
    assert_ends(&plan, 0, "includes 2 dead letters");

    brokers.stop(0);
    let set = format!("set {QUEUE_PATH} --max-backlog-bytes 1000 --dry-run");
    assert_ends(&Operator::of(&brokers).run(&set), 0, "could not find out");
}

#[test_host::needs(etcd)]
#[test]
fn a_replay_from_a_time_skips_no_job_of_a_shard_that_is_behind() {
    let brokers = harness::start(1, |_| {});
    let jobs = "stream/t1/default/jobs";
    Operator::of(&brokers).change(&format!("create {jobs} --shards 2"));
    let run = |line: String| {
        let perms = [ADMIN, &["stream.publish:*"]].concat();
        command_with(&brokers, token(&brokers, "operator", &perms), &line)
    };
    let publish_to_both_shards = || {
        let file = brokers.cluster.ca();
        for key in 0..8 {
            let line = format!("publish {jobs} --key {key} --file {}", file.display());
            assert_ends(&run(line), 0, "");
        }
    };
    let seek = |flags: &str| run(format!("group seek {jobs} workers --yes {flags}"));
    publish_to_both_shards();
    assert_ends(&seek("--to earliest"), 0, "");
    let format = time::format_description::well_known::Rfc3339;
    let deployed = time::OffsetDateTime::now_utc().format(&format).unwrap();
    publish_to_both_shards();
    assert_ends(&seek("--shard 0 --to latest"), 0, "");

    assert_ends(
        &seek(&format!("--to {deployed}")),
        1,
        "in shard 1 the group",
    );
    assert_ends(&seek(&format!("--to {deployed} --shard 0")), 0, "done");
    assert_ends(
        &seek(&format!("--to {deployed} --shard 1")),
        0,
        "would skip",
    );
}
