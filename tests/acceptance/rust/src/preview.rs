//! Support for the Rust client's 0.7 preview: aliases its types to their 0.6 names, and tests the methods that 0.6
//! lacks.

use anyhow::{Context, Result};
use felix_client::AckMode::PerMessage;
use felix_client::{CacheWatchFilter, CacheWatchItem, ShardKind};
pub use felix_client::{Client as ClusterClient, Connection as Client};

use crate::{NAMESPACE, Site, TENANT};

/// Trims on a direct connection and on a cluster client. The other tests need the records, so this one comes last.
pub async fn trim(site: &Site) -> Result<()> {
    let (s, cluster) = (&site.stream[..], site.cluster().await?);
    let seed = cluster.client().await;
    let leader = site.leader(&seed, s, ShardKind::Stream).await?;
    let publish = async || {
        let (key, payload) = ("key".into(), b"kept".to_vec());
        call!(cluster.publish_keyed_at_least_once(s, key, payload, PerMessage)).context("an offset")
    };
    let last = publish().await?;
    call!(leader.trim_before(s, 0, last, last + 1, Some(b"note")));
    // The trim record has moved the tail, so this one must leave the last event.
    let stale = cluster.trim_before(TENANT, NAMESPACE, s, 0, last + 1, last + 1, None);
    assert!(format!("{:?}", stale.await?).starts_with("Refused"));
    let trimmed = leader.read(TENANT, NAMESPACE, s, 0, last - 1, None, 1);
    assert!(trimmed.await.is_err());
    let page = call!(leader.read(s, 0, last, None, 1));
    assert_eq!(page.records[0].payload, "kept");
    assert!(publish().await? >= last + 2);
    Ok(())
}

pub async fn watch_status(site: &Site) -> Result<()> {
    let (c, cluster) = (&site.cache[..], site.cluster().await?);
    let (key, seed) = (format!("{}/status", site.run), cluster.client().await);
    let leader = site.leader(&seed, c, ShardKind::Cache).await?;
    call!(cluster.cache_put(c, &key, "held".into(), None));
    let filter = || CacheWatchFilter::Key(key.clone());
    let mut direct = call!(leader.watch_cache_retained(c, filter()));
    let mut routed = call!(cluster.watch_cache_retained(c, filter()));
    assert!(routed.in_state_phase());
    for item in [direct.recv().await, routed.recv().await] {
        assert!(matches!(item, Some(CacheWatchItem::Change(it)) if it.key == key));
    }
    assert!(!routed.in_state_phase());
    assert!(direct.lost().is_none() && routed.error().is_none() && routed.reconnects() == 0);
    Ok(())
}
