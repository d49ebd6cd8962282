//! Answers the backup commands' questions about this broker.

use felix_uring_catalog::etcd::import::tenant_keys;
use felix_uring_machines::backup::{BrokerFacts, ShardRoom, access_digest};
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::limits::CACHE_INDEX_BYTES_PER_CORE;

use super::restore::sole_writer;
use crate::event_loop::context::{Context, log_name};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::replication::log_kind;

/// Half as much again as the free space at which publishes are refused.
pub(super) fn kept_free_bytes(cx: &Context<impl Host>) -> u64 {
    let disks = cx.state.disks.get();
    disks.map_or(0, |it| {
        it.min_free_bytes.saturating_add(it.min_free_bytes / 2)
    })
}

pub(super) fn facts(cx: &Context<impl Host>) -> BrokerFacts {
    let (catalog, mut facts) = (cx.routes.catalog(), BrokerFacts::default());
    facts.now_s = cx.agreed.steady_us() / 1_000_000;
    facts.revision = catalog.view().map(|it| it.revision);
    let names = catalog.sharded().iter().map(|it| Name::of(&it.shard_id(0)));
    facts.names = names.map(|it| it.to_string()).collect();
    for tenant in catalog.tenants() {
        let digest = access_digest(
            &tenant_keys(&tenant.keys),
            catalog.policy(tenant.id.as_str()),
        );
        facts.access.insert(tenant.id.to_string(), digest);
    }
    for (tenant, used, _) in cx.state.usage.ledger().tenants() {
        facts
            .stored_bytes
            .insert(tenant.to_string(), used.stored_bytes);
    }
    facts.retention_age_s = cx.settings.retention.age_us / 1_000_000;
    facts.retention_bytes = cx.settings.retention.bytes;
    let dirs = cx.state.disks.get().into_iter().flat_map(|it| &it.dirs);
    facts.data_dirs = dirs.map(|it| it.0.display().to_string()).collect();
    facts.kept_free_bytes = kept_free_bytes(cx);
    facts
}

pub(super) fn room(cx: &Context<impl Host>, shard: &ShardId, disk_bytes: u64) -> ShardRoom {
    let mut room = ShardRoom::default();
    let mut dirs = cx.state.disks.get().into_iter().flat_map(|it| &it.dirs);
    room.disk = dirs
        .position(|it| it.1.contains(&cx.index.into()))
        .unwrap_or(0);
    (room.core, room.disk_bytes) = (cx.index, disk_bytes);
    room.key_bytes =
        (CACHE_INDEX_BYTES_PER_CORE as u64).saturating_sub(cx.metrics.cache_index_bytes.get());
    room.stored_bytes = logs_of(shard.kind)
        .iter()
        .map(|it| log_name(shard, log_kind(*it)))
        .filter(|it| cx.storage.holds(it))
        .filter_map(|it| cx.storage.open_log(&it).ok())
        .map(|it| cx.storage.stored_bytes(it))
        .sum();
    let main = log_name(shard, log_kind(logs_of(shard.kind)[0]));
    if let Some(Ok(log)) = cx.storage.holds(&main).then(|| cx.storage.open_log(&main)) {
        let state = cx.storage.state(log);
        room.offsets = state.base..state.tail;
        room.restore = sole_writer(&state).map(|entry| entry.leader.to_string());
    }
    room
}
