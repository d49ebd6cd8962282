//! Support for the Rust client's 0.7 preview: aliases its types to their 0.6 names, and tests the methods that 0.6
//! lacks.

use anyhow::{Context, Result};
use felix_client::AckMode::PerMessage;
use felix_client::{CacheWatchFilter, CacheWatchItem, ShardKind, TrimError};
pub use felix_client::{Client as ClusterClient, Connection as Client};

use crate::{Site, NAMESPACE, TENANT};

pub async fn run(site: &Site) -> Result<()> {
    trim_is_refused(site).await?;
    watch_status(site).await
}

/// Checks, on a direct connection and on a cluster client, that `trim_before` fails with `TrimError::Unsupported`,
/// removes no record, and leaves the client usable.
async fn trim_is_refused(site: &Site) -> Result<()> {
    let (s, cluster) = (&site.stream[..], site.cluster().await?);
    let seed = cluster.client().await;
    let leader = site.leader(&seed, s, ShardKind::Stream).await?;
    let publish = async || {
        let (key, payload) = ("key".into(), b"kept".to_vec());
        call!(cluster.publish_keyed_at_least_once(s, key, payload, PerMessage)).context("an offset")
    };
    let last = publish().await?;
    let direct = leader.trim_before(TENANT, NAMESPACE, s, 0, last, last + 1, None);
    let routed = cluster.trim_before(TENANT, NAMESPACE, s, 0, last, last + 1, None);
    for outcome in [direct.await, routed.await] {
        let refusal = outcome.err().context("a refusal")?.downcast()?;
        assert!(matches!(refusal, TrimError::Unsupported));
    }
    assert_eq!(call!(leader.read(s, 0, 0, None, 1)).records[0].offset, 0);
    let page = call!(leader.read(s, 0, last, None, 1));
    assert_eq!(page.records[0].payload, "kept");
    assert_eq!(publish().await?, last + 1);
    Ok(())
}

async fn watch_status(site: &Site) -> Result<()> {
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
