//! Tests the Rust client's ways to connect, and its queries of topology, features, shards and subscriptions.

use std::sync::Arc;

use anyhow::Result;
use felix_client::{RefreshingToken, Seed, ShardKind, SubscriptionFilter, TokenProvider};

use crate::{Client, ClusterClient, PRINCIPAL, SERVER, Site, TENANT, WIDE, text};

pub async fn run(site: &Site) -> Result<()> {
    let (seed, token) = (site.seed, text(&site.facts["token"]));
    let nodes = site.facts["nodes"].as_array().map_or(0, Vec::len);
    let fetched = token.clone();
    let tokens: Arc<dyn TokenProvider> = Arc::new(RefreshingToken::new(move || {
        std::future::ready(Ok(fetched.clone()))
    }));

    let client = site.client(seed).await?;
    let width = call!(client.stream_shards(WIDE));
    assert!(width > 1);
    for other in [
        Client::connect_any(&[seed], SERVER, site.config()?).await?,
        Client::connect_with_transport(seed, SERVER, site.config()?, Default::default()).await?,
        Client::connect_any_with_transport(&[seed], SERVER, site.config()?, Default::default())
            .await?,
        client.with_identity(TENANT, tokens.clone()).await?,
        client.with_identity_token(TENANT, &token).await?,
    ] {
        assert_eq!(other.topology().await?.len(), nodes);
        assert_eq!(other.dialled(), seed);
    }
    assert!(client.with_identity_token(TENANT, "wrong").await.is_err());
    assert_eq!(client.listeners_in_use(), [seed]);
    assert!(client.connection_count() > 0 && !client.cache_conn_counts().is_empty());
    assert!(
        client.supports_topology()
            && client.supports_ack_on_commit()
            && client.supports_stream_shards()
            && client.supports_cache_shards()
            && client.supports_shard_owners()
            && client.supports_group_claim_control()
            && client.supports_group_admin()
            && client.supports_inspect()
            && client.supports_offset_for_time()
            && client.supports_read()
    );
    let (shards, routing) = call!(client.stream_routing(WIDE));
    assert!(shards == width && routing.is_modulo());
    assert_eq!(call!(client.cache_shards(WIDE)), width);

    let (cluster, seeds) = (site.cluster().await?, [Seed::Addr(seed)]);
    for other in [
        ClusterClient::connect_with_policy(&[seed], SERVER, site.config()?, Default::default())
            .await?,
        ClusterClient::connect_seeds(&seeds, SERVER, site.config()?, Default::default()).await?,
        cluster.with_identity(TENANT, tokens).await?,
        cluster.with_identity_token(TENANT, &token).await?,
    ] {
        assert_eq!(call!(other.stream_shards(WIDE)), width);
        other.refresh_topology().await?;
        assert_eq!(other.endpoints().await.len(), nodes);
        assert!(other.client().await.supports_topology());
        assert!(!other.connections_per_node().await.is_empty());
    }
    inspect(site, &client).await
}

async fn inspect(site: &Site, client: &Client) -> Result<()> {
    let (tenant, namespace) = (crate::TENANT, crate::NAMESPACE);
    for (kind, name) in [
        (ShardKind::Stream, &site.stream),
        (ShardKind::Cache, &site.cache),
    ] {
        let leader = site.leader(client, name, kind).await?;
        let here = client.inspect_shard(kind, tenant, namespace, name, 0);
        let there = leader.inspect_shard(kind, tenant, namespace, name, 0);
        let (here, there) = (here.await?, there.await?);
        assert!(there.role == "leader" && there.serving && there.tail.is_some());
        assert_eq!(here.serving, here.node_id == there.node_id);
        assert_eq!(here.assignment.map(|it| it.leader), Some(there.node_id));
        let is_replicated = site.facts["catalog"].is_string();
        assert_eq!(there.replicas.len(), if is_replicated { 2 } else { 0 });
    }

    let leader = site.leader(client, &site.stream, ShardKind::Stream).await?;
    let _open = [
        call!(leader.subscribe(&site.stream)),
        call!(leader.subscribe(&site.stream)),
    ];
    let filter = || SubscriptionFilter {
        stream: Some(site.stream.clone()),
        principal: Some(PRINCIPAL.into()),
        ..Default::default()
    };
    let first = leader.list_subscriptions(filter(), Some(1), None).await?;
    assert!(first.subscriptions.len() == 1 && first.next_cursor.is_some());
    let rest = leader.list_subscriptions(filter(), None, first.next_cursor);
    let last = rest.await?.subscriptions.pop().expect("a second page");
    assert!(last.subscriber_id > first.subscriptions[0].subscriber_id);
    assert_eq!((last.position, last.dropped), (Some(last.tail), 0));
    Ok(())
}
