//! The wall clock is set back under a running broker.

use std::time::Duration;

use crate::support::brokers::Brokers;
use crate::support::cache_client::{CacheClient, CACHE};
use crate::support::faults::WallClock;
use felix_uring::cluster::ShardedSpec;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_set_back_prolongs_no_ttl() {
    let Some(clock) = WallClock::or_skip() else {
        return;
    };
    let brokers = Brokers::start_with(1, |spec| {
        spec.caches = vec![ShardedSpec::new(CACHE, 1)];
        spec.env.extend(clock.env());
        spec.env.push(("FAKETIME_NO_CACHE".into(), "1".into()));
    });
    let mut client = CacheClient::connect(&brokers, 0).await;
    client.put_for("before", b"v", Some(1_000)).await.unwrap();
    clock.set_offset(-30);
    client.put_for("after", b"v", Some(1_000)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(client.get("before").await, None);
    assert_eq!(client.get("after").await, None);
    assert_eq!(brokers.log(0).matches("clock was set back").count(), 1);
}
