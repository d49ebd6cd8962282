//! Tests the Rust client's cache methods: values, conditional writes, counters and watches.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use felix_client::CacheCondition::{Absent, Version};
use felix_client::CacheWatchFilter::{Key, Prefix};
use felix_client::{
    CacheChange, CacheWatchItem, ShardKind, ShardedCacheWatch, ShardedCacheWatchItem,
};

use crate::{ClusterClient, Site, WIDE};

fn change(item: Option<CacheWatchItem>) -> Result<CacheChange> {
    match item {
        Some(CacheWatchItem::Change(change)) => Ok(change),
        other => bail!("no change: {other:?}"),
    }
}

/// Tests the operations on cache values, and leaves the key with the value "last".
macro_rules! values {
    ($client:ident, $c:ident, $k:ident) => {{
        call!($client.cache_put($c, $k, "a".into(), None));
        assert_eq!(call!($client.cache_get($c, $k)), Some("a".into()));
        assert_eq!(call!($client.cache_delete($c, $k)), Some("a".into()));
        assert!(call!($client.cache_get_versioned($c, $k)).is_none());
        let taken = call!($client.cache_put_if($c, $k, "b".into(), Some(60_000), Absent));
        let first = taken.version.filter(|_| taken.applied).context("a lock")?;
        let lost = call!($client.cache_put_if($c, $k, "x".into(), None, Absent));
        assert_eq!((lost.applied, lost.version), (false, Some(first)));
        let renewed = call!($client.cache_put_if($c, $k, "c".into(), None, Version(first)));
        let held = call!($client.cache_get_versioned($c, $k)).context("a value")?;
        assert!(held.value == "c" && Some(held.version) == renewed.version && held.version > first);
        assert!(!call!($client.cache_delete_if($c, $k, first)).applied);
        assert!(call!($client.cache_delete_if($c, $k, held.version)).applied);
        call!($client.cache_put($c, $k, "last".into(), None));
        assert_eq!(call!($client.counter_add($c, $k, -5)), -5);
        assert_eq!(call!($client.counter_get($c, $k)), Some(-5));
    }};
}

/// Checks that the watch delivers each change that `values!` made, and none for a failed conditional write. Returns the
/// first change's offset.
macro_rules! changes {
    ($watch:expr, $k:ident) => {{
        let (watch, mut offsets) = (&mut $watch, Vec::new());
        assert!(!watch.resnapshot() && watch.retained_count().is_none());
        for value in [Some("a"), None, Some("b"), Some("c"), None, Some("last")] {
            let seen = change(watch.recv().await)?;
            assert_eq!((&seen.key, seen.value), ($k, value.map(Into::into)));
            assert_eq!(seen.expires_at_millis > 0, value == Some("b"));
            offsets.push(seen.offset);
        }
        assert!(offsets.is_sorted_by(|a, b| a < b));
        offsets[0]
    }};
}

macro_rules! retained {
    ($watch:expr) => {{
        let mut watch = $watch;
        assert_eq!(watch.retained_count(), Some(1));
        let held = change(watch.recv().await)?;
        assert!(held.value == Some("last".into()) && held.offset < watch.resume_offset());
    }};
}

pub async fn run(site: &Site) -> Result<()> {
    let (c, client) = (&site.cache[..], site.client(site.seed).await?);
    let leader = site.leader(&client, c, ShardKind::Cache).await?;
    let k = &format!("{}/direct", site.run);
    let mut live = call!(leader.watch_cache(c, Key(k.clone()), None));
    values!(client, c, k);
    let first = Some(changes!(live, k));
    assert!(live.refusal().is_none());
    let prefix = || Prefix(site.run.clone());
    changes!(
        call!(leader.watch_cache_shard(c, prefix(), Some(0), first)),
        k
    );
    retained!(call!(leader.watch_cache_retained(c, Key(k.clone()))));
    retained!(call!(leader.watch_cache_shard_retained(
        c,
        prefix(),
        Some(0)
    )));

    let (cluster, k) = (site.cluster().await?, &format!("{}/routed", site.run));
    let mut live = call!(cluster.watch_cache(WIDE, Key(k.clone()), None));
    values!(cluster, WIDE, k);
    let first = changes!(live, k);
    assert!(live.resume_from() > first && live.moves() == 0 && live.client().supports_read());
    retained!(call!(cluster.watch_cache_retained(WIDE, Key(k.clone()))));
    wide(&cluster, &format!("{}/wide/", site.run)).await
}

async fn wide(cluster: &Arc<ClusterClient>, prefix: &str) -> Result<()> {
    let keys: BTreeSet<_> = (0..40).map(|it| format!("{prefix}{it}")).collect();
    let put_all = async |value: &'static str| {
        for key in &keys {
            call!(cluster.cache_put(WIDE, key, value.into(), None));
        }
        anyhow::Ok(())
    };
    let see_all = async |watch: &mut ShardedCacheWatch, value: &'static str| {
        let mut owed = keys.clone();
        while !owed.is_empty() {
            match watch.recv().await {
                Some(ShardedCacheWatchItem::Change { change, .. }) => {
                    assert!(owed.remove(&change.key) && change.value == Some(value.into()));
                }
                other => panic!("no change: {other:?}"),
            }
        }
    };
    let mut live = call!(cluster.watch_cache_sharded(WIDE, prefix, None));
    assert!(live.shards() > 1);
    put_all("1").await?;
    see_all(&mut live, "1").await;
    let offsets = live.resume_offsets();
    drop(live);
    put_all("2").await?;
    let mut resumed = call!(cluster.watch_cache_sharded(WIDE, prefix, Some(offsets)));
    see_all(&mut resumed, "2").await;
    let mut state = call!(cluster.watch_cache_sharded_retained(WIDE, prefix));
    assert_eq!(state.retained_count(), Some(40));
    see_all(&mut state, "2").await;
    let end = state.recv().await;
    assert!(matches!(end, Some(ShardedCacheWatchItem::StateComplete)));
    Ok(())
}
