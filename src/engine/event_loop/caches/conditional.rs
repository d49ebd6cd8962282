//! Makes the check and the write of a conditional request one step.
//!
//! A condition is judged by what is durable, so the request waits while a write to its key is in flight.
//! Later writes to the key wait behind it, or it might wait forever.
//!
//! Bound: each request that waits is one of those that its client stream or peer may have unanswered.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use felix_uring_machines::cache::CacheRequest;
use storage_uring::LogRef;

use super::{Admitted, Cache, Caches, Done};
use crate::event_loop::host::Host;
use crate::event_loop::replication::Leading;

/// By key. A key has a queue only while a write to it is in flight.
pub(super) type KeyQueues = HashMap<Arc<str>, VecDeque<Admitted>>;

impl Cache {
    fn is_undecided(&self, request: &CacheRequest) -> bool {
        request.condition().is_some()
            && self
                .index
                .values()
                .is_some_and(|it| it.is_staged(&request.key))
    }

    pub(super) fn must_queue(&self, request: &CacheRequest) -> bool {
        let has_queue = !self.queues.is_empty() && self.queues.contains_key(&request.key);
        has_queue && request.forward_op().is_write() || self.is_undecided(request)
    }
}

impl Caches {
    /// The end of the conditional writes that an answer rests on: itself if it is one, and for a read all
    /// before it. Whoever reads a lock after a write of unknown outcome must be able to rely on it.
    pub(super) fn conditional_end(&mut self, done: &Done) -> u64 {
        if done.is_write && done.version.is_none() {
            return 0;
        }
        let Some(cache) = self.caches.get_mut(&done.log) else {
            return done.end;
        };
        if done.is_write {
            cache.conditional_end = done.end;
        }
        cache.conditional_end.min(done.end)
    }

    /// A write to the key has ended: serves what waited, up to the next condition that cannot be judged.
    pub(super) fn release(&mut self, cx: &mut Leading<impl Host>, log: LogRef, key: &Arc<str>) {
        let cache = self.caches.get_mut(&log).filter(|it| !it.queues.is_empty());
        let Some(cache) = cache.filter(|it| it.queues.contains_key(key)) else {
            return;
        };
        let of = (Arc::clone(&cache.shard), cache.kind);
        let mut queue = cache.queues.remove(key).unwrap_or_default();
        while let Some(admitted) = queue.pop_front() {
            if let Some(cache) = self
                .caches
                .get_mut(&log)
                .filter(|it| it.is_undecided(&admitted.request))
            {
                queue.push_front(admitted);
                cache.queues.insert(Arc::clone(key), queue);
                return;
            }
            let ticket = admitted.ticket;
            if let Err(failure) = self.handle_request(cx, &of, admitted) {
                cx.reply(ticket, Err(failure));
            }
        }
    }
}
