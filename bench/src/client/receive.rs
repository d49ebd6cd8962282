//! The load generator's receiving side: new connections, answers and closed connections.

use std::time::Instant;

use felix_uring_protocol::wire::client::{ErrorCode, Refusal, WireCode};
use felix_uring_server::quic::{ConnId, PumpEvent, StreamId};

use super::connection::{Pending, Phase, PublishStream};
use super::load::{Load, Retry};
use super::protocol::{Protocol, Response, Verdict, refusal_text, verdict};
use super::spec::LoadError;
use super::token_file::TokenFile;
use crate::net;

/// The most attempts to publish one batch.
const MAX_ATTEMPTS: u32 = 8;
/// How many answers ahead the ledger's entries are prefetched.
const PREFETCH_AHEAD: usize = 2;

impl Load {
    pub(super) fn on_event(&mut self, event: PumpEvent, now: Instant) {
        match event {
            PumpEvent::Connected { conn, .. } => self.on_connected(conn, now),
            PumpEvent::Readable { conn, stream } => self.on_readable(conn, stream, now),
            PumpEvent::Closed { conn, reason } => self.on_ended(conn, &reason.to_string(), now),
            PumpEvent::HandshakeFailed {
                conn: Some(conn),
                reason,
                ..
            } => self.on_ended(conn, &reason.to_string(), now),
            PumpEvent::StreamStopped { conn, stream, code } => {
                // The broker's last answer has the better reason, such as an expired token.
                self.on_readable(conn, stream, now);
                self.close(
                    conn,
                    &format!("the broker stopped a stream with code {code}"),
                    now,
                );
            }
            PumpEvent::HandshakeFailed { conn: None, .. }
            | PumpEvent::StreamOpened { .. }
            | PumpEvent::Drained { .. }
            | PumpEvent::StreamFinished { .. }
            | PumpEvent::StreamsAvailable { .. }
            | PumpEvent::Stray { .. } => {}
        }
    }

    fn on_connected(&mut self, id: ConnId, now: Instant) {
        let Some(&index) = self.by_id.get(&id) else {
            return;
        };
        for _ in 0..self.spec.streams {
            if let Err(why) = self.open_lane(index, id) {
                return self.close(id, &why, now);
            }
        }
        self.check_ready(index);
    }

    /// The protocol with the token of the connection `index`.
    fn protocol_of(&self, index: usize) -> Protocol {
        let mut protocol = self.spec.protocol.clone();
        if let Protocol::Felix(names) | Protocol::Idempotent(names) = &mut protocol {
            if let Some(tokens) = &self.progress.tokens {
                names.token = tokens.of(self.first_connection + index);
            } else if let Some(token) = self.progress.token_file.as_ref().and_then(TokenFile::read)
            {
                names.token = token;
            }
        }
        protocol
    }

    fn open_lane(&mut self, index: usize, id: ConnId) -> Result<(), String> {
        let stream = self.pump.open_bi(id).map_err(|e| e.to_string())?;
        let (decoder, hello) = self.protocol_of(index).open()?;
        if let Some(hello) = hello {
            self.pump
                .send(id, stream, hello)
                .map_err(|e| e.to_string())?;
        }
        let conn = &mut self.conns[index];
        conn.lanes.push(PublishStream {
            stream,
            is_ready: decoder.is_ready_at_once(),
            decoder,
            writer: self.next_writer,
            next_request: 1,
            cursors: vec![Default::default(); self.spec.targets[conn.target].shards.len()],
            // Each QUIC stream starts at a different shard, so that even a few batches are spread evenly.
            next_shard: self.next_writer as usize,
            pending: Default::default(),
            out: Default::default(),
        });
        self.next_writer += self.cores.count;
        Ok(())
    }

    fn check_ready(&mut self, index: usize) {
        let conn = &mut self.conns[index];
        let all = conn.lanes.len() == self.spec.streams && conn.lanes.iter().all(|l| l.is_ready);
        if conn.phase == Phase::Starting && all {
            conn.on_ready();
            let slot = conn.slot(index);
            self.free
                .extend(std::iter::repeat_n(slot, self.spec.in_flight));
        }
    }

    fn on_readable(&mut self, id: ConnId, stream: StreamId, now: Instant) {
        let Some(&index) = self.by_id.get(&id) else {
            return;
        };
        let Some(lane) = self.conns[index].lane_of(stream) else {
            return;
        };
        let decoder = &mut self.conns[index].lanes[lane].decoder;
        let is_open = net::read(&mut self.pump, (id, stream), |chunk| decoder.push(chunk));
        while let Some(response) = self.next_answer(index, lane) {
            self.on_answer(index, lane, response, now);
        }
        if !is_open {
            self.close(id, "the broker ended a publish stream", now);
        }
    }

    /// The next answer on QUIC stream number `lane`. The stream is gone if an earlier answer closed its connection.
    fn next_answer(&mut self, index: usize, lane: usize) -> Option<Response> {
        self.conns[index].lanes.get_mut(lane)?.decoder.decode_next()
    }

    fn on_answer(&mut self, index: usize, lane: usize, response: Response, now: Instant) {
        match response {
            Response::Ready => {
                self.conns[index].lanes[lane].is_ready = true;
                self.check_ready(index);
            }
            Response::Accepted { request_id, offset } => {
                if let Some((writer, pending)) = self.take_pending(index, lane, request_id) {
                    self.on_acked(writer, &pending, offset, now);
                    self.free_slot(index);
                }
            }
            Response::Refused {
                request_id,
                refusal,
            } => {
                if let Some((writer, pending)) = self.take_pending(index, lane, request_id) {
                    self.on_refused(index, writer, &pending, &refusal, now);
                }
            }
            Response::Broken(why) => {
                if self.started.is_none() && !self.progress.is_continuation {
                    self.fatal = Some(LoadError::Refused(why.clone()));
                }
                if let Some(id) = self.conns[index].id {
                    self.close(id, &why, now);
                }
            }
        }
    }

    fn take_pending(&mut self, index: usize, lane: usize, request: u64) -> Option<(u32, Pending)> {
        let lane = &mut self.conns[index].lanes[lane];
        let pending = lane.take(request);
        // Answers mostly come in the order of their requests.
        if let Some(later) = lane.pending.get(PREFETCH_AHEAD) {
            self.ledger.prefetch_for_ack(later.entry, later.shard);
        }
        if pending.is_none() {
            self.tally.late_answers += 1;
        }
        Some((lane.writer, pending?))
    }

    fn on_acked(&mut self, writer: u32, pending: &Pending, offset: Option<u64>, now: Instant) {
        let records = u64::from(self.spec.batch);
        let now_ns = self.at_ns(now);
        self.encoder
            .on_acked(writer, pending.first_sequence, offset);
        self.ledger.on_entry_acked(
            pending.entry,
            writer,
            pending.shard,
            pending.first_sequence,
            offset,
        );
        self.meter
            .on_acked(now_ns, pending.op.due_ns, records, self.spec.batch_bytes());
        self.tally.acked += 1;
        self.acked_records += records;
        self.per_shard[pending.shard as usize] += records;
        if let Some(gaps) = &self.progress.gaps {
            gaps.note(pending.shard, now);
        }
        if let Some(tap) = &self.progress.tap {
            let latency_ns = now_ns.saturating_sub(pending.op.due_ns);
            tap.on_acked(records, latency_ns);
        }
    }

    fn on_refused(
        &mut self,
        index: usize,
        writer: u32,
        pending: &Pending,
        refusal: &Refusal,
        now: Instant,
    ) {
        self.tally.note(&refusal_text(refusal));
        let verdict = verdict(refusal);
        if verdict == Verdict::Unknown {
            self.tally.unknown += 1;
            return self.free_slot(index);
        }
        if refusal.code == Some(WireCode::Known(ErrorCode::Draining)) {
            self.conns[index].phase = Phase::Leaving;
        }
        self.tally.refusals += 1;
        self.ledger
            .on_refused(writer, pending.shard, pending.first_sequence);
        let now_ns = self.at_ns(now);
        let op = pending.op;
        match verdict {
            Verdict::Retry { after_ms }
                if op.attempts < MAX_ATTEMPTS && !self.schedule.is_over(now_ns) =>
            {
                let at_ns = now_ns + after_ms.max(1) * 1_000_000;
                let slot = self.conns[index].slot(index);
                let behind = self.retries.partition_point(|r| r.at_ns <= at_ns);
                self.retries.insert(behind, Retry { at_ns, slot, op });
            }
            Verdict::Retry { .. } | Verdict::Failed | Verdict::Unknown => {
                self.tally.failed += 1;
                self.free_slot(index);
            }
        }
        let has_results = self.tally.acked > 0 || self.progress.is_continuation;
        if !has_results && is_hopeless(refusal) && self.progress.records() == 0 {
            self.fatal = Some(LoadError::Refused(refusal_text(refusal)));
        }
    }

    fn free_slot(&mut self, index: usize) {
        self.free.push_back(self.conns[index].slot(index));
    }

    fn close(&mut self, id: ConnId, why: &str, now: Instant) {
        self.pump.close(id, 0, b"", now);
        self.on_ended(id, why, now);
    }

    pub(super) fn leave_draining_brokers(&mut self, now: Instant) {
        for index in 0..self.conns.len() {
            let conn = &self.conns[index];
            let is_done = conn.phase == Phase::Leaving && conn.outstanding() == 0;
            if let Some(id) = conn.id.filter(|_| is_done) {
                self.close(id, "the broker is draining", now);
            }
        }
    }

    fn on_ended(&mut self, id: ConnId, why: &str, now: Instant) {
        let Some(index) = self.by_id.remove(&id) else {
            return;
        };
        let now_ns = self.at_ns(now);
        let lost = self.conns[index].on_end(now_ns, why.to_string());
        self.tally.unknown += lost as u64;
        if self.started.is_some() {
            self.tally.connections_lost += 1;
            self.tally.note(why);
        }
    }

    pub(super) fn time_out(&mut self, now_ns: u64) {
        let timeout_ns = self.spec.request_timeout.as_nanos() as u64;
        for index in 0..self.conns.len() {
            let conn = &mut self.conns[index];
            let slot = conn.slot(index);
            for lane in &mut conn.lanes {
                while let Some(oldest) = lane.pending.front() {
                    if oldest.sent_ns + timeout_ns > now_ns {
                        break;
                    }
                    lane.pending.pop_front();
                    self.tally.unknown += 1;
                    self.tally.note("no answer in time");
                    self.free.push_back(slot);
                }
            }
        }
    }
}

/// Whether every later batch would be refused for the same reason.
fn is_hopeless(refusal: &Refusal) -> bool {
    matches!(
        refusal.code,
        Some(WireCode::Known(
            ErrorCode::Unauthenticated
                | ErrorCode::Forbidden
                | ErrorCode::NotFound
                | ErrorCode::InvalidRequest
                | ErrorCode::LimitExceeded
                | ErrorCode::Revoked
        ))
    )
}
