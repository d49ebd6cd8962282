//! Tests the Rust client's consumer group methods, on a single shard and across all shards of a stream.

use std::time::Duration;

use anyhow::{Context, Result};
use felix_client::StartPosition::{Earliest, Latest, Offset};
use felix_client::{AckMode, GroupMember, GroupPollOptions, ShardKind};

use crate::{PRINCIPAL, Site, WIDE, records};

const MINUTE: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(20);

macro_rules! one_shard {
    ($client:ident, $writer:ident, $s:ident, $g:ident) => {{
        let first = call!($client.group_create($s, 0, $g, Latest)).offset;
        call!($writer.publish_batch($s, records(&["a", "b"]), AckMode::PerBatch));
        let a = call!($client.group_poll_wait($s, 0, $g, 1, MINUTE)).remove(0);
        assert_eq!((a.offset, a.attempts), (first, 1));
        assert!(a.publisher.as_deref() == Some(PRINCIPAL) && a.timestamp_micros.is_some());
        assert!(call!($client.group_extend($s, 0, $g, &a, MINUTE)) > MOMENT);
        let b = call!($client.group_poll($s, 0, $g, 1)).remove(0);
        call!($client.group_ack($s, 0, $g, a.offset));
        call!($client.group_nack($s, 0, $g, &b));
        let (consumer, reclaim) = ("one".to_owned(), false);
        let member = Some(GroupMember { consumer, reclaim });
        let b = call!($client.group_poll_as($s, 0, $g, member.as_ref(), 1, MINUTE)).remove(0);
        call!($client.group_nack_after($s, 0, $g, &b, MOMENT));
        let (wait, visibility) = (MINUTE, Some(MINUTE));
        let options = GroupPollOptions {
            member,
            wait,
            visibility,
        };
        let b = call!($client.group_poll_with($s, 0, $g, 1, &options)).remove(0);
        assert_eq!((&b.payload[..], b.attempts), (&b"b"[..], 3));
        call!($client.group_dead_letter($s, 0, $g, b.offset));
        assert_eq!(call!($client.group_dead_letters($s, 0, $g)), [b.offset]);
        call!($client.group_redrive($s, 0, $g, b.offset));
        assert_eq!(
            call!($client.group_poll_wait($s, 0, $g, 1, MINUTE))[0].offset,
            b.offset
        );
        call!($client.group_dead_letter($s, 0, $g, b.offset));
        call!($client.group_discard($s, 0, $g, b.offset));
        assert!(call!($client.group_seek($s, 0, $g, Offset(first))).moved);
        let info = call!($client.group_describe($s, 0, $g));
        assert_eq!((info.lag(), info.dead_letters), (2, 0));
        assert!(call!($client.group_delete($s, 0, $g)));
    }};
}

pub async fn run(site: &Site) -> Result<()> {
    let (s, g, cluster) = (&site.stream[..], &site.run[..], site.cluster().await?);
    let seed = cluster.client().await;
    let leader = site.leader(&seed, s, ShardKind::Stream).await?;
    one_shard!(leader, cluster, s, g);
    one_shard!(cluster, cluster, s, g);

    let width = call!(cluster.group_create_stream(WIDE, g, Latest)).len();
    let group = call!(cluster.group_sharded(WIDE, g));
    assert_eq!(group.shards() as usize, width);
    let next = async || loop {
        if let Some(claim) = group.poll(1).await?.pop() {
            return anyhow::Ok(claim);
        }
    };
    call!(cluster.publish_on_shard(WIDE, 1, b"a".to_vec(), AckMode::PerMessage));
    group.nack(&next().await?).await?;
    group.nack_after(&next().await?, MOMENT).await?;
    let claim = next().await?;
    assert_eq!((claim.shard, claim.record.attempts), (1, 3));
    assert!(group.extend(&claim, MINUTE).await? > MOMENT);
    group.dead_letter(&claim).await?;
    call!(cluster.publish_on_shard(WIDE, 0, b"b".to_vec(), AckMode::PerMessage));
    group.ack(&next().await?).await?;
    let infos = call!(cluster.group_describe_stream(WIDE, g));
    assert!(infos.iter().all(|it| it.in_flight + it.owed == 0));
    assert_eq!(infos.get(1).context("shard 1")?.dead_letters, 1);
    let positions = call!(cluster.group_seek_stream(WIDE, g, Earliest));
    assert!(positions.iter().all(|it| it.offset == 0));
    assert!(call!(cluster.group_delete_stream(WIDE, g)));
    Ok(())
}
