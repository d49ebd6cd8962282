//! Tests that subscriptions which were closed on a quiet stream make room, and that open ones are none the worse.

use anyhow::{Context, Result, bail};
use felix_client::AckMode::PerMessage;
use felix_client::CacheWatchFilter::Key;
use felix_client::{CacheWatchItem, ShardKind};

use crate::{NAMESPACE, Site, TENANT};

/// More than the event streams that the client grants.
const CLOSED: usize = 1100;

pub async fn run(site: &Site) -> Result<()> {
    let (stream, cache) = (&site.stream[..], &site.cache[..]);
    let key = &format!("{}/closed", site.run);
    let cluster = site.cluster().await?;
    let mut followed = call!(cluster.subscribe(stream));
    let mut watch = call!(cluster.watch_cache(cache, Key(key.clone()), None));

    // The single-broker client does not resume. With so many requests at once, and then dropped, it must still not be
    // taken for a cluster client.
    let asked = site.client(site.seed).await?;
    let leader = site.leader(&asked, stream, ShardKind::Stream).await?;
    let mut requests = tokio::task::JoinSet::new();
    for _ in 0..400 {
        let (leader, stream) = (leader.clone(), site.stream.clone());
        requests.spawn(async move { leader.subscribe(TENANT, NAMESPACE, &stream).await });
    }
    let mut direct = Result::<Vec<_>>::from_iter(requests.join_all().await)?;
    drop(leader);

    for _ in 0..CLOSED {
        drop(call!(cluster.subscribe(stream)));
        drop(call!(cluster.watch_cache(cache, Key(key.clone()), None)));
    }
    for _ in 0..3 {
        let offset = call!(cluster.publish(stream, b"late".to_vec(), PerMessage));
        assert_eq!(
            followed.next_event().await?.context("an event")?.offset,
            offset
        );
        for events in &mut direct {
            assert_eq!(
                events.next_event().await?.context("an event")?.offset,
                offset
            );
        }
    }
    assert_eq!((followed.moves(), followed.reconnects()), (1, 0));
    call!(cluster.cache_put(cache, key, "late".into(), None));
    match watch.recv().await {
        Some(CacheWatchItem::Change(change)) if change.value == Some("late".into()) => Ok(()),
        other => bail!("no change: {other:?}"),
    }
}
