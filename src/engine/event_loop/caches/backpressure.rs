//! Slows the writers of logs that outgrow their compaction.
//!
//! While compaction lags, writes to a log far over its bound wait for credit: one byte for every two that passes read.
//!
//! Bound: each write that waits is one of those that its client stream or peer may have unanswered. It waits until the
//! next round of housekeeping at most.

use std::collections::BTreeSet;

use felix_uring_machines::cache::record::HEAD_BYTES;
use storage_uring::LogRef;

use super::{Admitted, CacheKey, Caches};
use crate::event_loop::context::Failure;
use crate::event_loop::host::Host;
use crate::event_loop::replication::Leading;

#[derive(Default)]
pub(super) struct HeldWrites {
    writes: Vec<(CacheKey, Admitted)>,
    /// The logs of `writes`. Their later writes wait too, to stay in order.
    logs: BTreeSet<LogRef>,
    credit_bytes: i64,
}

impl HeldWrites {
    pub(super) fn on_compaction_read(&mut self, bytes: usize) {
        self.credit_bytes = self.credit_bytes.min(0) + bytes as i64 / 2;
    }
}

impl Caches {
    /// Serves a client's request, or holds it.
    pub(crate) fn submit(
        &mut self,
        cx: &mut Leading<impl Host>,
        key: &CacheKey,
        admitted: Admitted,
    ) -> Result<(), Failure> {
        let may_hold = !self.held.logs.is_empty() || self.compactions.is_catching_up(cx);
        let is_write = admitted.request.forward_op().is_write();
        if !may_hold || !is_write {
            return self.handle_request(cx, key, admitted);
        }
        let Some(log) = self.slowed_log(cx, key) else {
            return self.handle_request(cx, key, admitted);
        };
        let must_wait = self.held.credit_bytes < 0 || self.held.logs.contains(&log);
        self.held.credit_bytes -= (HEAD_BYTES + admitted.request.held_bytes()) as i64;
        if !must_wait {
            return self.handle_request(cx, key, admitted);
        }
        cx.metrics.cache_writes_held.inc();
        self.held.logs.insert(log);
        self.held.writes.push((key.clone(), admitted));
        Ok(())
    }

    /// The cache's log, if writes to it need credit.
    fn slowed_log(&self, cx: &Leading<impl Host>, key: &CacheKey) -> Option<LogRef> {
        let log = *self.by_key.get(key)?;
        let usage = self.caches.get(&log)?.index.log_use();
        if self.held.logs.contains(&log) {
            return Some(log);
        }
        let (_, kind) = key;
        let excess_bytes = usage.excess_bytes(&cx.limits.compaction(*kind));
        let is_far_over = excess_bytes > usage.log_bytes() / 3;
        (is_far_over && self.compactions.is_counted(log)).then_some(log)
    }

    /// Serves the held writes if they are paid for, if waiting would not help, or if they are `is_late`.
    pub(super) fn release_writes(&mut self, cx: &mut Leading<impl Host>, is_late: bool) {
        if is_late || !self.compactions.is_catching_up(cx) {
            self.held.credit_bytes = 0;
        }
        if self.held.credit_bytes < 0 {
            return;
        }
        self.held.logs.clear();
        for (key, admitted) in std::mem::take(&mut self.held.writes) {
            let ticket = admitted.ticket;
            if let Err(failure) = self.handle_request(cx, &key, admitted) {
                cx.reply(ticket, Err(failure));
            }
        }
    }
}
