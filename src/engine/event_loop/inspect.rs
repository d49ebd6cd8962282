//! A core's part of the answer to an operator's question.

use std::sync::Arc;

use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::client::messages::ShardInspection;

use super::EventLoop;
use super::context::{Inspection, log_name};
use super::host::{Host, Storage};
use super::replication::log_kind;

impl<H: Host> EventLoop<H> {
    pub(super) fn inspect(&self, shard: &Arc<ShardId>, inspection: &mut Inspection) {
        let listing = match inspection {
            Inspection::Shard(view) => return self.inspect_shard(shard, view),
            Inspection::Subscriptions(listing) => listing,
            // The groups fill it in.
            Inspection::Group(_) => return,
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
        if let Some(state) = self.stored_state(shard) {
            (view.tail, view.accepted_generation) =
                (Some(state.durable_tail), Some(state.accepted));
        } else if (self.cx.routes.shard(shard)).is_some_and(|it| it.is_local || it.is_follower) {
            // A log is made at its first use.
            view.tail = Some(0);
        }
        self.leader.inspect(&self.cx, shard, view);
    }

    /// The state of the shard's main log, if this core's storage holds it.
    pub(super) fn stored_state(&self, shard: &ShardId) -> Option<storage_uring::LogView> {
        let name = log_name(shard, log_kind(logs_of(shard.kind)[0]));
        let storage = Some(&self.cx.storage).filter(|it| it.holds(&name))?;
        Some(storage.state(storage.open_log(&name).ok()?))
    }
}
