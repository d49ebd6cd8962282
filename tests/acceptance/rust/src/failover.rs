//! Tests that, on etcd, an idempotent producer, a lock (a conditionally written cache key) and a watch survive a leader
//! kill.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use felix_client::CacheCondition::{Absent, Version};
use felix_client::{CacheWatchFilter, CacheWatchItem, ShardKind};

use crate::{NAMESPACE, Site, TENANT, soon, text};

const BATCHES: u32 = 20_000;

/// Retries `call` every second until it succeeds, which it can once the shard has a leader again.
async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    soon(async {
        loop {
            match call().await {
                Ok(value) => return value,
                Err(error) => println!("   again after: {error:#}"),
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
    .await
}

pub async fn run(site: &Site) -> Result<()> {
    let (s, c, cluster) = (&site.stream[..], &site.cache[..], site.cluster().await?);
    let (lock, seed) = (&site.run, cluster.client().await);
    let leader = call!(seed.shard_owners(s, ShardKind::Stream))
        .remove(0)
        .node_id;
    let of_cache = call!(seed.shard_owners(c, ShardKind::Cache))
        .remove(0)
        .node_id;
    ensure!(of_cache == leader, "the cache has another leader");
    let mut nodes = site.facts["nodes"].as_array().into_iter().flatten();
    let victim = nodes.find(|it| Some(text(&it["node_id"])) == leader);
    let pid = victim.context("the leader")?["pid"].to_string();

    let filter = || CacheWatchFilter::Key(lock.clone());
    let mut watch = call!(cluster.watch_cache(c, filter(), None));
    let taken = call!(cluster.cache_put_if(c, lock, "mine".into(), None, Absent));
    let version = taken.version.context("a lock")?;
    let producer = cluster.idempotent_producer().await?;
    let first = call!(producer.publish(s, b"mark".to_vec())).context("an offset")? + 1;
    let batches = (0..BATCHES).map(|it| vec![it.to_be_bytes().to_vec()]);
    let handed = call!(producer.hand_off_batches(s, batches.collect()));
    let stored = async |at: u64| {
        let page = cluster.read(TENANT, NAMESPACE, s, 0, at, None, 10_000);
        anyhow::Ok(page.await?.records)
    };
    while stored(first).await?.is_empty() {}
    ensure!(Command::new("kill").args(["-9", &pid]).status()?.success());
    soon(handed.done()).await??;

    // Some offsets hold no event, such as that of a checkpoint.
    let (mut next, mut offset) = (0u32, first);
    loop {
        let records = retry(async || stored(offset).await).await?;
        if records.is_empty() {
            break;
        }
        for record in records {
            assert_eq!(record.payload[..], next.to_be_bytes());
            (next, offset) = (next + 1, record.offset + 1);
        }
    }
    assert_eq!(next, BATCHES);

    let theirs = retry(async || {
        Ok(call!(cluster.cache_put_if(
            c,
            lock,
            "theirs".into(),
            None,
            Absent
        )))
    });
    let theirs = theirs.await?;
    assert_eq!((theirs.applied, theirs.version), (false, Some(version)));
    assert!(call!(cluster.cache_put_if(c, lock, "renewed".into(), None, Version(version))).applied);
    let mut seen = Vec::new();
    while seen.len() < 2 {
        match soon(watch.recv()).await? {
            Some(CacheWatchItem::Change(change)) => seen.extend(change.value),
            Some(CacheWatchItem::ShardMoved(_)) => {}
            // Start the watch again: `felix_client` 0.6 does so itself when the shard moves, but not after a lost
            // connection.
            _ => watch = call!(cluster.watch_cache(c, filter(), Some(watch.resume_from()))),
        }
    }
    assert_eq!(seen, ["mine", "renewed"]);
    println!("ok {BATCHES} batches once, a lock and a watch over the death of their leader");
    Ok(())
}
