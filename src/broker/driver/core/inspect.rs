//! A core's part of the answer to an operator's question.

use std::sync::Arc;

use storage_uring::LogKind;

use super::context::{log_name, Inspection};
use super::host::{Host, Storage};
use super::EventLoop;
use crate::ids::{ShardId, ShardKind};
use crate::wire::client::messages::ShardInspection;

impl<H: Host> EventLoop<H> {
    pub(super) fn inspect(&self, shard: &Arc<ShardId>, inspection: &mut Inspection) {
        let listing = match inspection {
            Inspection::Shard(view) => return self.inspect_shard(shard, view),
            Inspection::Subscriptions(listing) => listing,
        };
        if listing.is_collecting(self.cx.settings.cores) {
            self.clients.subscriptions().list(&self.cx, listing);
        } else {
            for (shard, row) in &mut listing.rows {
                if let Some(log) = self.cx.find_main_log(shard) {
                    row.tail = self.leader.readable(&self.cx, log).end();
                }
            }
        }
        listing.visits += 1;
    }

    fn inspect_shard(&self, shard: &ShardId, view: &mut ShardInspection) {
        let kind = match shard.kind {
            ShardKind::Stream => LogKind::Stream,
            ShardKind::Cache => LogKind::Cache,
        };
        let (storage, name) = (&self.cx.storage, log_name(shard, kind));
        if let Some(Ok(log)) = storage.holds(&name).then(|| storage.open_log(&name)) {
            let state = storage.state(log);
            (view.tail, view.accepted_generation) =
                (Some(state.durable_tail), Some(state.accepted));
        } else if (self.cx.routes.shard(shard)).is_some_and(|it| it.is_local || it.is_follower) {
            // A log is made at its first use.
            view.tail = Some(0);
        }
        self.leader.inspect(&self.cx, shard, view);
    }
}
