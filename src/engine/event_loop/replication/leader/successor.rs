//! Asks the successor of a large cache's leader whether it has loaded the cache, which the hand-over waits for.
//!
//! Bound: one request for each shard that is being handed over.

use felix_uring_machines::replication::leader::FollowerIdx;
use felix_uring_protocol::ids::{CorrelationId, NodeId, ShardKind};
use felix_uring_protocol::wire::internal::{FetchForm, FetchRequest, ReplicaLog};
use storage_uring::LogRef;

use super::{Leader, LedShard};
use crate::event_loop::context::{Context, Slots};
use crate::event_loop::host::{Host, Storage};

/// A smaller log is loaded sooner than its successor could be asked.
const LARGE_LOG_BYTES: u64 = 256 << 10;

/// Whether a hand-over waits for the load of this log of a cache.
pub(crate) fn is_slow_to_load(cx: &Context<impl Host>, log: LogRef) -> bool {
    cx.storage.stored_bytes(log) >= LARGE_LOG_BYTES
}

#[derive(Default)]
pub(super) struct LoadRequests {
    unsent: Vec<LoadRequest>,
    in_flight: Slots<LoadRequest>,
}

struct LoadRequest {
    led: u64,
    epoch: u64,
    successor: FollowerIdx,
}

impl LoadRequests {
    pub(super) fn push(&mut self, led: u64, epoch: u64, successor: FollowerIdx) {
        self.unsent.push(LoadRequest {
            led,
            epoch,
            successor,
        });
    }
}

impl LedShard {
    pub(super) fn is_large_cache(&self, cx: &Context<impl Host>) -> bool {
        self.shard.kind == ShardKind::Cache
            && self.logs.iter().any(|(_, log)| is_slow_to_load(cx, *log))
    }
}

impl Leader {
    pub(crate) fn has_load_requests(&self) -> bool {
        !self.load_requests.unsent.is_empty()
    }

    /// The next request, with its broker and its token for [`Self::handle_load_answer`].
    pub(crate) fn poll_load_request(&mut self) -> Option<(NodeId, u64, FetchRequest)> {
        loop {
            let asked = self.load_requests.unsent.pop()?;
            let led = self.shards.get(asked.led);
            let Some(led) = led.filter(|led| led.epoch == asked.epoch && led.machine.is_some())
            else {
                continue;
            };
            let node = led.assignment.followers[usize::from(asked.successor.0)].clone();
            let request = FetchRequest::new(
                CorrelationId(0),
                led.shard_ref.clone(),
                ReplicaLog::Cache,
                FetchForm::Unloaded,
                0..0,
            );
            return Some((node, self.load_requests.in_flight.insert(asked), request));
        }
    }

    /// `is_over` says that the successor has loaded the cache, or never will.
    pub(crate) fn handle_load_answer(
        &mut self,
        cx: &mut Context<impl Host>,
        token: u64,
        is_over: bool,
    ) {
        let Some(asked) = self.load_requests.in_flight.remove(token) else {
            return;
        };
        if let Some(machine) = self.machine(asked.led, asked.epoch) {
            machine.on_load_answer(asked.successor, is_over, cx.mono);
            self.carry_out(cx, asked.led);
        }
    }
}
