//! A work queue in a backup.

use serde_json::json;

use super::{next_second, on_etcd, poll, warns, Backups};
use crate::manage::Operator;
use crate::support::client::{call, Client};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_queue_keeps_its_settings_and_its_expired_jobs() {
    let Some(brokers) = on_etcd() else {
        return;
    };
    let operator = Operator::of(&brokers);
    operator.change("create stream/t1/default/jobs --keep-for g --retention-age 1s");
    let client = Client::connect(&brokers, 0).await;
    let token = brokers.token_of(|spec| spec.perms.push("stream.subscribe:*".into()));
    let stream = &mut client.stream(&token).await;
    for payload in ["a", "b", "c"] {
        stream.must_publish("jobs", payload).await;
    }
    operator.change("set stream/t1/default/jobs --max-backlog-bytes 1 --group-order shard");
    next_second().await;
    next_second().await;

    let backups = Backups::of(&brokers);
    backups.create("");
    let report = backups.run("restore @jobs --as @again");
    warns(&report, &["the groups of keep_for have finished"]);
    let dump = operator.run("dump").stdout;
    for line in [
        "retention_age = \"1s\"",
        "keep_for = [\"g\"]",
        "max_backlog_bytes = 1",
    ] {
        assert_eq!(dump.matches(line).count(), 2, "{line}: {dump}");
    }
    let records = call(stream, "again", poll()).await["records"].take();
    let offsets = records.as_array().unwrap().iter();
    let offsets = Vec::from_iter(offsets.map(|record| &record["offset"]));
    assert_eq!(json!(offsets), json!([0, 1, 2]));
}
