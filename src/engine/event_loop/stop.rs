//! The end of a core: when nothing is owed or in transit any more, or all that is left is cut and named.

use std::time::Duration;

use felix_uring_machines::MonoTime;
use felix_uring_machines::replication::types::log_word;
use felix_uring_machines::stop::Probe;

use super::EventLoop;
use crate::event_loop::host::{Host, Network, Storage};
use crate::transport::ConnId;

/// How often a stopping core looks at its forwards, at the silence of its connections and at the other cores.
pub(super) const REVIEW_PERIOD: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Ending {
    review_at: MonoTime,
    /// The clients that were connected when the drain began, and when they were last probed.
    probes: Vec<(ConnId, Probe)>,
    probed_at: MonoTime,
    /// What the other cores were last told.
    is_awaiting_peers: bool,
    has_finished: bool,
    /// A sender is likely to be between two bursts of writes.
    awaits_burst: bool,
    /// In this turn the core owes nothing, and its connections are silent.
    may_close: bool,
}

impl<H: Host> EventLoop<H> {
    /// From now on no new work is taken.
    pub(super) fn begin_drain(&mut self) {
        let cx = &mut self.cx;
        let conns = self.clients.conn_ids().chain(self.peers.conn_ids());
        let round_trip = conns
            .map(|conn| {
                cx.pump
                    .conn_stats(conn)
                    .map_or(Duration::ZERO, |path| path.rtt)
            })
            .max();
        let patience = cx.settings.drain_patience;
        let probes = self.clients.conn_ids().map(|conn| (conn, Probe::default()));
        self.ending.probes = probes.collect();
        cx.is_draining = true;
        cx.stop.begin_drain(cx.mono, patience, round_trip);
        self.clients.drain(cx, patience);
        self.groups.drain(cx);
        self.forwards
            .refuse_unsent(cx, &mut self.links, &mut self.leader);
        self.review_bursts();
    }

    /// Call it at the end of each turn of a stop, before the flush.
    #[cold]
    pub(super) fn review_stop(&mut self) {
        if self.cx.mono >= self.ending.review_at {
            self.ending.review_at = self.cx.mono + REVIEW_PERIOD;
            self.end_hopeless_waits();
            self.probe_clients();
            self.review_bursts();
        }
        if !self.cx.is_draining {
            return;
        }
        let is_replicated = self.leader.unreplicated().next().is_none();
        let waiting = self.leader.uncommitted() + self.leader.held_requests() + self.forwards.len();
        let is_awaiting_peers = waiting > 0 || !is_replicated;
        self.ending.may_close = is_replicated
            && !self.ending.awaits_burst
            && self.is_idle()
            && self.cx.stop.on_idle(self.cx.mono);
        let cores = &self.cx.state.stopping_cores;
        if is_awaiting_peers != self.ending.is_awaiting_peers {
            self.ending.is_awaiting_peers = is_awaiting_peers;
            cores.note_awaiting_peers(is_awaiting_peers);
        }
        if self.ending.may_close && !self.ending.has_finished {
            self.ending.has_finished = true;
            cores.note_finished();
        }
    }

    fn review_bursts(&mut self) {
        let cx = &self.cx;
        let mut senders = self.clients.next_writes().chain(self.peers.next_writes());
        self.ending.awaits_burst = senders.any(|next| next.is_awaited(&cx.stop, cx.mono));
    }

    /// A client that has not answered its ping may have requests to send, and so counts as if it had sent one.
    fn probe_clients(&mut self) {
        let Self { cx, ending, .. } = self;
        let Some(last_request_at) = cx.stop.last_request_once_idle() else {
            return;
        };
        let has_new_requests = last_request_at > ending.probed_at;
        ending.probed_at = cx.mono;
        let mut are_settled = true;
        for (conn, probe) in &mut ending.probes {
            let Some(path) = cx.pump.conn_stats(*conn) else {
                continue;
            };
            if has_new_requests {
                probe.restart();
            }
            are_settled &= probe.is_settled(path.sent_bytes, || cx.pump.ping(*conn));
        }
        if !are_settled {
            cx.stop.on_request(cx.mono);
        }
    }

    fn end_hopeless_waits(&mut self) {
        let cx = &mut self.cx;
        if !cx.is_draining {
            self.forwards
                .find_late_owners(cx, &mut self.links, &mut self.leader);
        } else if !cx.stop.is_starting_to_drain(cx.mono) {
            // Not earlier: a link that has just been dialled gets the time to come up.
            self.leader
                .end_waits_without_majority(cx, |node| self.links.is_up_to(node));
        }
        self.dispatch();
    }

    /// Nothing accepted is unanswered.
    pub fn is_idle(&self) -> bool {
        self.pending().iter().all(|(count, _)| *count == 0) && !self.cx.has_backlog()
    }

    fn pending(&self) -> [(usize, &'static str); 9] {
        [
            (self.cx.pending_writes(), "appends not durable yet"),
            (
                self.logs.pending_batches(),
                "large batches not appended whole",
            ),
            (
                self.cx.pending_requests() + self.cx.due_runs() + self.clients.unsent_answers(),
                "requests to shards without an answer",
            ),
            (self.caches.pending_reads(), "cache reads not finished"),
            (
                self.groups.pending_requests(),
                "group requests without an answer",
            ),
            (self.forwards.len(), "forwarded requests without an answer"),
            (
                self.follower.pending_requests(),
                "batches of leaders without an answer",
            ),
            (
                self.leader.held_requests()
                    + self.logs.waiting_stream_requests()
                    + self.cx.deferred_requests(),
                "requests that wait for their shard",
            ),
            (self.leader.uncommitted(), "writes without a majority"),
        ]
    }

    /// The core was cut, or all cores have drained and left their in-sync replicas with all that they have acknowledged.
    pub fn is_finished(&self) -> bool {
        let cores = usize::from(self.cx.settings.cores);
        self.must_cut || (self.ending.may_close && self.cx.state.stopping_cores.finished() >= cores)
    }

    /// What would be cut if the core stopped now, one line for each kind.
    pub fn unfinished(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (count, what) in self.pending() {
            if count > 0 {
                lines.push(format!("{count} {what}"));
            }
        }
        for (shard, log) in self.cx.main_logs() {
            let (from, end) = (self.cx.storage.durable_tail(log), self.cx.storage.tail(log));
            if from < end {
                let to = end - 1;
                lines.push(format!("{shard}: records {from} to {to} not durable"));
            }
        }
        for (shard, log, offsets) in self.leader.unreplicated() {
            let (log, first, last) = (log_word(log), offsets.start, offsets.end - 1);
            lines.push(format!(
                "{shard}: acknowledged records {first} to {last} of its {log} log have not reached an in-sync replica, \
                 and are lost if another replica takes over; save them with `felix-uring log dump` before this broker starts again"
            ));
        }
        lines
    }
}
