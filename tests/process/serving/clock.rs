//! The wall clock is set back under a running broker.

use std::process::Command;
use std::time::Duration;

use crate::support::brokers::{scratch, Brokers};
use crate::support::cache_client::{CacheClient, CACHE};
use felix_uring::cluster::ShardedSpec;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_set_back_prolongs_no_ttl() {
    let args = ["-m", "-f", "+0", "printenv", "LD_PRELOAD"];
    let Ok(library) = Command::new("faketime").args(args).output() else {
        assert!(std::env::var_os("CI").is_none(), "CI needs faketime");
        return eprintln!("SKIPPED: faketime is missing");
    };
    let library = String::from_utf8(library.stdout).unwrap();
    let dir = scratch();
    let (offset, next) = (dir.path().join("offset"), dir.path().join("next"));
    std::fs::write(&offset, "+0").unwrap();
    let brokers = Brokers::start_with(1, |spec| {
        spec.caches = vec![ShardedSpec::new(CACHE, 1)];
        let env = [
            ("LD_PRELOAD", library.trim()),
            ("FAKETIME_TIMESTAMP_FILE", offset.to_str().unwrap()),
            ("FAKETIME_NO_CACHE", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        spec.env
            .extend(env.map(|(name, value)| (name.into(), value.into())));
    });
    let mut client = CacheClient::connect(&brokers, 0).await;
    client.put_for("before", b"v", Some(1_000)).await.unwrap();
    std::fs::write(&next, "-30").unwrap();
    std::fs::rename(next, offset).unwrap();
    client.put_for("after", b"v", Some(1_000)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(client.get("before").await, None);
    assert_eq!(client.get("after").await, None);
    assert_eq!(brokers.log(0).matches("clock was set back").count(), 1);
}
