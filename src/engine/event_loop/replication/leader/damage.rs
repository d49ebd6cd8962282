//! What repairs need of the shards that this broker leads.

use std::sync::Arc;

use felix_uring_machines::MonoTime;
use felix_uring_machines::replication::leader::{ShardLeader, Stuck};
use felix_uring_protocol::ids::ShardId;

use super::Leader;
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;

impl Leader {
    pub(crate) fn stuck_replicas(
        &self,
        shards: &[Arc<ShardId>],
        now: MonoTime,
    ) -> Vec<(Arc<ShardId>, Stuck)> {
        let all = self.led_among(shards).flat_map(|led| {
            let stuck = led.machine.iter().flat_map(|it| it.stuck(now));
            stuck.map(|it| (Arc::clone(&led.shard), it))
        });
        all.collect()
    }

    /// Gives an input to the machine of a shard, if this broker leads it.
    pub(crate) fn drive_shard<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        shard: &ShardId,
        input: impl FnOnce(&mut ShardLeader),
    ) {
        if let Some(&id) = self.by_shard.get(shard) {
            self.drive(cx, id, input);
        }
    }

    /// With etcd: asks an in-sync replica to take over a shard that cannot be repaired here.
    pub(crate) fn give_up<H: Host>(&mut self, cx: &mut Context<H>, shard: &Arc<ShardId>) {
        if self.by_shard.contains_key(shard) {
            self.beyond_repair.insert(ShardId::clone(shard));
        } else if cx.is_leader(shard) && !self.refused.contains_key(shard) {
            self.decline(
                cx,
                shard,
                "one of its logs is damaged, and may have lost its end".to_owned(),
            );
        }
    }
}
