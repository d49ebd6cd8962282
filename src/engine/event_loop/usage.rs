//! Once a second a core enters what its tenants use in the broker's ledger, and takes their new allowances.

use std::rc::Rc;
use std::sync::Arc;

use storage_uring::LogRef;

use crate::event_loop::host::{Host, Storage};
use crate::shared::usage::Sample;

use super::caches::Caches;
use super::context::Context;
use super::logs::Logs;
use super::EventLoop;

/// Rounds between two sums of the stored bytes while no quota depends on them.
const ROUNDS_BETWEEN_WEIGHINGS: u32 = 4;

/// What a log counts for in its tenant's quota. Bytes that only wait for compaction or retention do not count: both are
/// driven by further writes, which a full quota would refuse for good.
fn counted_bytes(cx: &Context<impl Host>, caches: &Caches, logs: &Logs, log: LogRef) -> u64 {
    let stored = cx.storage.stored_bytes(log);
    let kept = caches
        .live_bytes(log)
        .or_else(|| logs.retained_bytes(cx, log));
    kept.map_or(stored, |kept| kept.min(stored))
}

impl<H: Host> EventLoop<H> {
    pub(super) fn account_for_tenants(&mut self) {
        self.weigh_tenants();
        let cx = &mut self.cx;
        let mut meters = Vec::from_iter(cx.meters.by_tenant.values().cloned());
        // The order of a hash table must not decide what the simulator does.
        meters.sort_by(|a, b| a.tenant.cmp(&b.tenant));
        for meter in meters {
            meter.retain(|waiter| self.clients.is_throttled(*waiter));
            for waiter in cx.renew_allowance(&meter) {
                self.clients.release(cx, waiter);
            }
        }
        let exists =
            |tenant: &felix_uring_protocol::ids::TenantId| cx.routes.tenant_exists(tenant.as_str());
        let meters = &mut cx.meters.by_tenant;
        meters.retain(|tenant, meter| Rc::strong_count(meter) > 1 || exists(tenant));
        if cx.index == 0 {
            cx.state.usage.ledger().end_round(cx.agreed.now, exists);
            self.links.ask_for_usage(cx);
        }
        self.sample_streams();
    }

    /// Adds up the bytes of the shards that this core leads.
    fn weigh_tenants(&mut self) {
        let cx = &mut self.cx;
        let mut quotas = cx.routes.tenants_with_quotas();
        let is_needed = quotas.any(|(_, it)| it.stored_bytes.is_some());
        drop(quotas);
        if !is_needed && cx.meters.rounds_to_weighing > 0 {
            cx.meters.rounds_to_weighing -= 1;
            return;
        }
        cx.meters.rounds_to_weighing = ROUNDS_BETWEEN_WEIGHINGS;
        let mut sums = std::collections::BTreeMap::new();
        for (shard, logs) in cx.held_shards().filter(|(shard, _)| cx.is_leader(shard)) {
            let bytes = logs
                .iter()
                .map(|log| counted_bytes(cx, &self.caches, &self.logs, *log));
            *sums.entry(&shard.tenant).or_insert(0) += bytes.sum::<u64>();
        }
        let sums = Vec::from_iter(sums.into_iter().map(|(it, sum)| (it.clone(), sum)));
        for meter in cx.meters.by_tenant.values() {
            meter.stored_bytes.set(0);
        }
        for (tenant, bytes) in sums {
            cx.meter(&tenant).stored_bytes.set(bytes);
        }
        // A log counts whole until it is loaded, and the writes that would load it are refused.
        let is_full = |tenant| {
            cx.meters
                .by_tenant
                .get(tenant)
                .is_some_and(|it| it.is_full())
        };
        let shards = cx.held_shards().filter(|(it, _)| is_full(&it.tenant));
        for shard in Vec::from_iter(shards.map(|(it, _)| Arc::clone(it))) {
            self.caches.load_stored(&mut self.leader.with(cx), &shard);
        }
    }

    /// An operator's question is answered with the traffic between two rounds.
    fn sample_streams(&mut self) {
        let cx = &mut self.cx;
        if let Some(mut sample) = cx.meters.sample.take() {
            for (shard, logs) in cx.held_shards().filter(|(shard, _)| cx.is_leader(shard)) {
                let bytes = logs
                    .iter()
                    .map(|log| counted_bytes(cx, &self.caches, &self.logs, *log));
                sample.add_stored(shard, bytes.sum());
            }
            sample.end(cx.mono);
            cx.state.usage.samples().answer(cx.index, sample);
        } else if cx.state.usage.samples().awaits(cx.index, cx.now) {
            cx.meters.sample = Some(Sample::begin(cx.mono));
        }
    }
}
