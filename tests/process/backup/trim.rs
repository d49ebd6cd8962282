//! A head trim in a backup.

use serde_json::json;

use super::{call, read, Backups};
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::Client;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_hides_trimmed_records_that_the_backup_still_has() {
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
    backups.run("create");
    let trim = json!({"type": "trim_before", "shard": 0, "before": 2, "expected_offset": 3, "request_id": 1});
    s.send(super::json_request(FIRST, trim)).await;
    assert_eq!(s.answers.answer().await.type_name(), "trim_ok");
    backups.run("create");
    backups.run("restore @first --as @again");
    assert_eq!(call(s, "again", read(1)).await["available"], 2);
    assert_eq!(call(s, "again", read(2)).await["records"][0]["offset"], 2);
}
