//! The load generator's sending side: which batches go out, and when.

use std::time::Instant;

use bytes::BytesMut;

use super::connection::{Op, Pending, Phase, Slot};
use super::load::{Load, Retry};
use super::spec::LoadError;

/// Small requests on one QUIC stream share a send buffer of up to this size.
const BUFFER_BYTES: usize = 32 << 10;

impl Load {
    pub(super) fn issue(&mut self, now: Instant) {
        let now_ns = self.at_ns(now);
        while self.retries.front().is_some_and(|r| r.at_ns <= now_ns) {
            let Some(Retry { slot, op, .. }) = self.retries.pop_front() else {
                break;
            };
            if self.schedule.is_over(now_ns) {
                self.tally.failed += 1;
            } else if self.is_current(slot) {
                self.retry(slot, op, now_ns);
            } else if self.conns.iter().any(|conn| conn.phase == Phase::Ready) {
                self.displaced.push_back(op);
            } else {
                self.tally.failed += 1;
            }
        }
        loop {
            let Some(slot) = self.free.pop_front() else {
                self.schedule.on_full();
                break;
            };
            if !self.is_current(slot) {
                continue;
            }
            if let Some(op) = self.displaced.pop_front() {
                self.retry(slot, op, now_ns);
                continue;
            }
            let Some(due_ns) = self.schedule.take(now_ns) else {
                self.free.push_front(slot);
                break;
            };
            self.publish(slot, due_ns, 1, now_ns);
        }
        for (conn, lane) in self.unflushed.drain(..) {
            let conn = &mut self.conns[conn];
            if let Some(id) = conn.id {
                conn.lanes[lane].flush(&mut self.pump, id);
            }
        }
    }

    fn retry(&mut self, slot: Slot, op: Op, now_ns: u64) {
        self.tally.retried += 1;
        self.publish(slot, op.due_ns, op.attempts + 1, now_ns);
    }

    fn is_current(&self, slot: Slot) -> bool {
        let conn = &self.conns[slot.conn];
        conn.life == slot.life && conn.phase == Phase::Ready
    }

    fn publish(&mut self, slot: Slot, due_ns: u64, attempts: u32, now_ns: u64) {
        let conn = &mut self.conns[slot.conn];
        let Some(id) = conn.id else { return };
        let lane_index = conn.next_lane % conn.lanes.len().max(1);
        conn.next_lane = lane_index + 1;
        let shards = &self.spec.targets[conn.target].shards;
        let Some(lane) = conn.lanes.get_mut(lane_index) else {
            return;
        };
        let place = match self.draws.get_mut(conn.target) {
            Some(shards) => shards.draw(),
            None => lane.next_shard % shards.len(),
        };
        lane.next_shard = place + 1;
        let shard = shards[place];
        let first_sequence = lane.cursors[place].next_sequence;
        if lane.out.is_empty() {
            self.unflushed.push((slot.conn, lane_index));
        }
        let bytes = self.encoder.frame_bytes(shard);
        if lane.out.capacity() - lane.out.len() < bytes {
            lane.flush(&mut self.pump, id);
            let frames = (BUFFER_BYTES / bytes).clamp(1, 8 * self.spec.in_flight);
            lane.out = BytesMut::with_capacity(frames * bytes);
        }
        let request = lane.next_request;
        if let Err(why) =
            self.encoder
                .put(&mut lane.out, request, lane.writer, shard, first_sequence)
        {
            self.fatal = Some(LoadError::Setup(why));
            return;
        }
        lane.next_request += 1;
        let cursor = &mut lane.cursors[place];
        cursor.next_sequence += u64::from(self.spec.batch);
        let entry = *cursor
            .entry
            .get_or_insert_with(|| self.ledger.entry_id(shard, lane.writer));
        self.ledger.entry_mut(entry).sent_to = cursor.next_sequence;
        lane.pending.push_back(Pending {
            request,
            op: Op { due_ns, attempts },
            shard,
            entry,
            first_sequence,
            sent_ns: now_ns,
        });
    }
}
