//! Work that grows with a cache, done in slices: the current values of prefix watches, and expiry.
//!
//! Bound: each watch that waits counts against `max-subscriptions`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use felix_uring_machines::cache::{
    CacheReply, CacheRequest, Operation, Prefixes, Staged, WatchStart,
};
use felix_uring_machines::scheduler::Activity;
use storage_uring::LogRef;

use super::{Cache, Caches, Done};
use crate::event_loop::context::{Context, Failure, Ticket};
use crate::event_loop::host::{Decision, Host};
use crate::event_loop::replication::Leading;

/// Waiting watches that are considered for one pass.
const WATCHES_PER_PASS: usize = 1024;
/// Expired keys deleted in one slice.
const EXPIRED_PER_SLICE: usize = 128;

/// What one cache has to do.
#[derive(Default)]
pub(super) struct Chores {
    is_listed: bool,
    /// Watches that wait for a pass, and those of the pass in progress.
    waiting: VecDeque<(Arc<str>, Ticket)>,
    scanning: BTreeMap<Arc<str>, Vec<Ticket>>,
    /// Expired keys that may still be deleted before the next housekeeping.
    to_expire: usize,
}

impl Chores {
    fn has_watches(&self) -> bool {
        !self.waiting.is_empty() || !self.scanning.is_empty()
    }

    pub(super) fn fail_watches(&mut self, cx: &mut Context<impl Host>, failure: Failure) {
        let scanning = std::mem::take(&mut self.scanning).into_values().flatten();
        for ticket in scanning.chain(self.waiting.drain(..).map(|it| it.1)) {
            cx.reply(ticket, Err(failure.clone()));
        }
    }

    fn begin_pass(&mut self) -> Prefixes {
        let mut prefixes = Prefixes::default();
        let count = self.waiting.len().min(WATCHES_PER_PASS);
        for (prefix, ticket) in self.waiting.drain(..count).collect::<Vec<_>>() {
            match prefixes.insert(&prefix) {
                true => self.scanning.entry(prefix).or_default().push(ticket),
                false => self.waiting.push_back((prefix, ticket)),
            }
        }
        prefixes
    }
}

impl Cache {
    /// Takes the request if it is a watch that needs a scan.
    pub(super) fn hold_for_scan(&mut self, ticket: Ticket, request: &CacheRequest) -> bool {
        let (is_prefix, start) = (true, WatchStart::Retained);
        let must_scan = request.operation == Operation::Watch { is_prefix, start }
            && self.index.values().is_some_and(|it| it.must_scan());
        if must_scan {
            self.chores
                .waiting
                .push_back((Arc::clone(&request.key), ticket));
        }
        must_scan
    }
}

impl Caches {
    pub(crate) fn has_chores(&self, cx: &Context<impl Host>) -> bool {
        cx.has_runnable(&self.with_chores)
    }

    /// Once a turn: gives each tenant with such work its slice.
    pub(crate) fn run_chores(&mut self, cx: &mut Leading<impl Host>) {
        while let Some(log) = self
            .with_chores
            .pop(|it| cx.start_slice(it, Activity::Scanning))
        {
            if let Some(cache) = self.caches.get_mut(&log) {
                cache.chores.is_listed = false;
            }
            self.expire(cx, log);
            self.scan(cx, log);
            self.list_chores(log);
        }
        cx.end_slice();
    }

    pub(super) fn list_chores(&mut self, log: LogRef) {
        let Some(Cache { chores, tenant, .. }) = self.caches.get_mut(&log) else {
            return;
        };
        if !chores.is_listed && (chores.to_expire > 0 || chores.has_watches()) {
            chores.is_listed = true;
            self.with_chores.push(*tenant, log);
        }
    }

    pub(super) fn start_expiry(&mut self, cx: &Leading<impl Host>, logs: &[LogRef]) {
        let Some(now_ms) = self.deletion_time_ms(cx) else {
            return;
        };
        let mut due = Vec::new();
        for log in logs {
            let Some(cache) = self.caches.get_mut(log) else {
                continue;
            };
            if cache
                .index
                .values()
                .is_some_and(|it| it.has_expired(now_ms))
            {
                cache.chores.to_expire = cx.limits.expire_quantum;
                due.push(*log);
            }
        }
        due.into_iter().for_each(|log| self.list_chores(log));
    }

    fn expire(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        let now_ms = self.deletion_time_ms(cx).filter(|_| !cx.is_draining);
        let Some(cache) = self.caches.get_mut(&log) else {
            return;
        };
        let (left, generation) = (
            std::mem::take(&mut cache.chores.to_expire),
            cache.writable(cx),
        );
        let (Some(now_ms), Some(generation), Some(index)) =
            (now_ms, generation, cache.index.values_mut())
        else {
            return;
        };
        let deletes = index.stage_expired(now_ms, left.min(EXPIRED_PER_SLICE));
        if deletes.len() == EXPIRED_PER_SLICE {
            cache.chores.to_expire = left - EXPIRED_PER_SLICE;
        }
        let shard = Arc::clone(&cache.shard);
        for staged in deletes.into_iter().map(Staged::Value) {
            cx.host.observe(Decision::CacheExpiry {
                shard: &shard,
                record: staged.record(),
                now_ms,
            });
            self.write(cx, log, generation, staged, None);
        }
    }

    fn scan(&mut self, cx: &mut Leading<impl Host>, log: LogRef) {
        let now_ms = self.now_ms(cx);
        let Some(cache) = self
            .caches
            .get_mut(&log)
            .filter(|it| it.chores.has_watches())
        else {
            return;
        };
        let (is_current, chores) = (
            cache.loading.is_none() && !cache.is_stale,
            &mut cache.chores,
        );
        // An index that was built again has lost its pass.
        let index = cache
            .index
            .values_mut()
            .filter(|it| it.is_scanning() || chores.scanning.is_empty() && it.must_scan());
        let Some(index) = index.filter(|_| is_current) else {
            return chores.fail_watches(cx, Failure::NotReady);
        };
        if chores.scanning.is_empty() {
            index.start_scan(chores.begin_pass(), now_ms);
        }
        let Some((prefix, opened)) = index.scan() else {
            return;
        };
        for ticket in chores.scanning.remove(&prefix).unwrap_or_default() {
            match opened.clone() {
                Ok(opened) => {
                    let done = Done {
                        ticket,
                        log,
                        end: opened.end,
                        is_write: false,
                        version: None,
                    };
                    self.answer(cx, done, CacheReply::Watch(opened));
                }
                Err(failure) => cx.reply(ticket, Err(failure)),
            }
        }
    }
}
