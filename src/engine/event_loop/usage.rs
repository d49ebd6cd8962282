//! Once a second a core enters what its tenants use in the broker's ledger, and takes their new allowances.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use felix_uring_protocol::ids::ShardId;
use storage_uring::LogRef;

use crate::event_loop::host::{Host, Storage};
use crate::shared::usage::Sample;

use super::EventLoop;
use super::caches::Caches;
use super::context::{Context, Slice};
use super::logs::Logs;

/// Sweeps between two sums of the stored bytes while no quota depends on them.
const SWEEPS_BETWEEN_WEIGHINGS: u32 = 4;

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
    }

    /// Adds up the bytes of the shards that this core leads, for their tenants' quotas and for an operator's question.
    pub(super) fn weigh_shards(&mut self, slice: &Slice) {
        if slice.is_first {
            self.begin_weighing();
        }
        if self.cx.meters.weights.is_some() || self.cx.meters.sample.is_some() {
            for shard in &slice.shards {
                self.weigh_shard(shard);
            }
        }
        let is_weighing = self.cx.meters.weights.is_some();
        if slice.is_last {
            self.finish_weighing();
            self.sample_streams();
        }
        if is_weighing {
            self.load_full_tenants(&slice.shards);
        }
    }

    fn begin_weighing(&mut self) {
        let cx = &mut self.cx;
        let mut quotas = cx.routes.tenants_with_quotas();
        let is_needed = quotas.any(|(_, it)| it.stored_bytes.is_some());
        if is_needed || cx.meters.sweeps_to_weighing == 0 {
            cx.meters.sweeps_to_weighing = SWEEPS_BETWEEN_WEIGHINGS;
            cx.meters.weights = Some(BTreeMap::new());
        } else {
            cx.meters.sweeps_to_weighing -= 1;
        }
    }

    fn weigh_shard(&mut self, shard: &ShardId) {
        let cx = &mut self.cx;
        if !cx.is_leader(shard) {
            return;
        }
        let logs = cx.held_logs(shard).iter();
        let bytes = logs
            .map(|log| counted_bytes(cx, &self.caches, &self.logs, *log))
            .sum();
        if let Some(weights) = &mut cx.meters.weights {
            *weights.entry(shard.tenant.clone()).or_insert(0) += bytes;
        }
        if let Some(sample) = &mut cx.meters.sample {
            sample.add_stored(shard, bytes);
        }
    }

    fn finish_weighing(&mut self) {
        let cx = &mut self.cx;
        let Some(weights) = cx.meters.weights.take() else {
            return;
        };
        for meter in cx.meters.by_tenant.values() {
            meter.stored_bytes.set(0);
        }
        for (tenant, bytes) in weights {
            cx.meter(&tenant).stored_bytes.set(bytes);
        }
    }

    /// A log counts whole until it is loaded, and a full quota refuses the writes that would load it.
    fn load_full_tenants(&mut self, shards: &[Arc<ShardId>]) {
        for shard in shards {
            let meter = self.cx.meters.by_tenant.get(&shard.tenant);
            if meter.is_some_and(|meter| meter.is_full()) {
                self.caches
                    .load_stored(&mut self.leader.with(&mut self.cx), shard);
            }
        }
    }

    /// An operator's question is answered with the traffic between the ends of two sweeps.
    fn sample_streams(&mut self) {
        let cx = &mut self.cx;
        if let Some(mut sample) = cx.meters.sample.take() {
            sample.end(cx.mono);
            cx.state.usage.samples().answer(cx.index, sample);
        } else if cx.state.usage.samples().awaits(cx.index, cx.now) {
            cx.meters.sample = Some(Sample::begin(cx.mono));
        }
    }
}
