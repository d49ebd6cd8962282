//! A head trim in a backup.

use serde_json::json;

use super::{Backups, next_second, read, warns};
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{Client, call, json_request};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_hides_trimmed_records_and_says_which_backup_has_them() {
    let brokers = Brokers::start(1);
    let (backups, client) = (Backups::of(&brokers), Client::connect(&brokers, 0).await);
    let token = brokers.token_of(|it| {
        it.perms
            .extend(["stream.trim:*".into(), "stream.subscribe:*".into()])
    });
    let s = &mut client.stream(&token).await;
    for payload in ["a", "b", "c"] {
        s.must_publish(FIRST, payload).await;
    }
    let whole = backups.create("");
    let before_trim = next_second().await;
    let trim = json!({"type": "trim_before", "shard": 0, "before": 2, "expected_offset": 3, "request_id": 1});
    s.send(json_request(FIRST, trim)).await;
    assert_eq!(s.answers.answer().await.type_name(), "trim_ok");
    backups.run("create");
    let first = backups.restore("@first --as @again") + 2;
    assert_eq!(call(s, "again", read(first - 1)).await["available"], first);
    assert_eq!(
        call(s, "again", read(first)).await["records"][0]["offset"],
        first
    );

    brokers.wait_log(0, "trim has deleted records");
    backups.run("create");
    let report = backups.run(&format!("restore @first --as @then --until {before_trim}"));
    warns(&report, &[&format!("--backup {whole} has 2 of")]);
    warns(
        &backups.run("prune --keep 1 --yes"),
        &["no later backup that stays"],
    );
    let report = backups.run(&format!("restore @first --as @late --until {before_trim}"));
    warns(&report, &["perhaps after --until"]);
}
