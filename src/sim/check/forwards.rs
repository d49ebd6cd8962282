//! Checks that a client's request ends exactly once, after a bounded number of *attempts* to forward it to the leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Ended, Judge, Watched};
use crate::core::Work;
use crate::env::CoreAt;
use crate::workload::{RecordMark, Request};

/// The most attempts to forward one request.
const SEND_BUDGET: u32 = 5;
/// Extra attempts allowed with etcd, where the ingress looks for a new leader every 25 ms for 3 s.
const FAILOVER_SENDS: u32 = 120;
/// The longest time from a request's start until its last attempt is sent. That attempt begins within 2.25 s of the
/// start, and waits up to 2 s for a connection.
const SEND_BOUND_US: u64 = 5_000_000;
/// How long an attempt waits for its answer by default.
const REQUEST_TIMEOUT_US: u64 = 5_000_000;

impl Judge {
    pub(crate) fn on_start(&mut self, request: &Arc<Request>, at: CoreAt, now_us: u64) {
        let watched = Watched {
            request: Arc::clone(request),
            at,
            started_us: now_us,
            sends: 0,
            written_to: BTreeSet::new(),
            appends: 0,
            durable: Vec::new(),
            ended: None,
            generation: 0,
            sequence: self.requests.len(),
            first_lookup: self.lookups.len(),
        };
        self.requests.insert(request.id, watched);
    }

    /// Counts an attempt, whether or not it reaches the network.
    pub(crate) fn on_send(&mut self, id: u64) {
        let Some(watched) = self.requests.get_mut(&id) else {
            return;
        };
        watched.sends += 1;
        let sends = watched.sends;
        let budget = SEND_BUDGET.max(self.most_attempts);
        if sends > budget + u32::from(self.promises.is_on) * FAILOVER_SENDS {
            self.fail(39, format!("request {id} is attempted {sends} times"));
        }
    }

    /// Records that an attempt was sent to `node`, which the sender took for the leader of
    /// `generation`.
    pub(crate) fn on_transmit(&mut self, id: u64, node: usize, generation: u64) {
        if let Some(watched) = self.requests.get_mut(&id) {
            watched.written_to.insert((node, generation));
        }
    }

    /// Checks how a request ends for its client. It may end only once.
    pub(crate) fn on_end(&mut self, id: u64, now_us: u64, ended: Ended) {
        let Some(watched) = self.requests.get_mut(&id) else {
            return self.fail(40, format!("an answer to request {id}, which nobody sent"));
        };
        if let Some(before) = &watched.ended {
            let seen = format!("request {id} ends {before:?} and then {ended:?}");
            return self.fail(40, seen);
        }
        watched.ended = Some(ended.clone());
        let (at, started_us, appends) = (watched.at, watched.started_us, watched.appends);
        let request = Arc::clone(&watched.request);
        let durable = watched.durable.clone();
        let paused_us = self.paused_us.get(&at.node).copied().unwrap_or(0);
        // A publish has a timeout of its own, however long the broker is set to wait for its peers.
        let answer_us = match request.work {
            Work::Cache(_) => REQUEST_TIMEOUT_US.max(self.longest_request_timeout_us),
            _ => REQUEST_TIMEOUT_US,
        };
        if now_us - started_us > SEND_BOUND_US + answer_us + paused_us {
            let life_ms = (now_us - started_us) / 1000;
            self.fail(40, format!("request {id} took {life_ms} ms to end"));
        }
        match &ended {
            Ended::Stored { node, at } => {
                let is_known = durable.iter().any(|d| *node == Some(d.0) && *at == d.1);
                if !is_known && !request.is_anonymous() {
                    let seen = format!("request {id} is Ok {node:?} {at:?}; durable: {durable:?}");
                    self.fail(38, seen);
                }
                if let Work::Publish(payloads) = &request.work {
                    self.acked_records += payloads.len() as u64;
                }
            }
            Ended::Cached(_) => self.on_cached(id, &request, durable.is_empty()),
            Ended::Refused => {
                self.refused += 1;
                if appends > 0 {
                    self.fail(38, format!("request {id} is refused and was appended"));
                }
            }
            Ended::Indeterminate => self.indeterminate += 1,
            Ended::Gone => self.gone += 1,
        }
    }

    fn on_cached(&mut self, id: u64, request: &Request, nothing_durable: bool) {
        use felix_uring_machines::cache::Operation;
        let Work::Cache(op) = &request.work else {
            return self.fail(
                38,
                format!("publish {id} is answered like a cache operation"),
            );
        };
        let writes_a_record = match &op.operation {
            Operation::Put { value, .. } => RecordMark::read(value).is_some(),
            Operation::CounterAdd { .. } => true,
            _ => false,
        };
        if writes_a_record && nothing_durable {
            let seen = format!("request {id} is Ok and durable nowhere");
            self.fail(38, seen);
        }
        if writes_a_record {
            self.acked_cache_writes += 1;
        }
    }
}
