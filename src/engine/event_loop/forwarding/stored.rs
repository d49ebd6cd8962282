//! The end of the forwarded publishes that one read of a link reports as stored.
//!
//! They are passed on together and by client stream, so that each stream is looked up and written once.

use std::vec::Drain;

use felix_uring_protocol::ids::Offset;
use felix_uring_protocol::machines::outcome::{Appended, Target};
use felix_uring_protocol::machines::prefetch;

use super::{ForwardWork, Forwards};
use crate::event_loop::context::{ClientBatch, Context};
use crate::event_loop::host::Host;
use crate::event_loop::links::Links;
use crate::transport::{ConnId, StreamId};

/// A forwarded batch that its owner has stored.
pub(crate) struct Stored {
    pub batch: ClientBatch,
    pub first_offset: Option<Offset>,
    pub owner: Target,
}

/// Empty between reads.
#[derive(Default)]
pub(super) struct Buffers {
    answers: Vec<(u64, Appended)>,
    /// For each answer a key to sort by, whose low half is the answer's index.
    order: Vec<u64>,
    stored: Vec<Stored>,
}

/// Equal for the forwards of one client stream, and rarely for others.
fn sort_key((conn, stream): (ConnId, StreamId)) -> u32 {
    conn.index.rotate_left(12) ^ stream.index() as u32
}

impl Forwards {
    /// Reads a stream of a link, and ends the publishes that were stored. [`Self::run`] handles the other answers.
    pub(crate) fn read_answers(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        conn: ConnId,
        stream: StreamId,
    ) -> Drain<'_, Stored> {
        let Buffers { answers, order, .. } = &mut self.stored;
        links.handle_readable(cx, conn, stream, answers);
        for (index, (id, _)) in (0..).zip(answers.iter()) {
            if let Some(pending) = self.pending.get(*id) {
                prefetch(pending);
                prefetch(&*pending.body.shard_id);
                if let Some(chain) = pending.chain {
                    self.orders.prefetch(chain);
                }
                order.push(u64::from(sort_key(pending.body.origin)) << 32 | index);
            }
        }
        order.sort_unstable();
        for at in 0..self.stored.order.len() {
            let (id, offsets) = self.stored.answers[self.stored.order[at] as u32 as usize];
            self.finish_stored(cx, links, id, offsets);
        }
        self.stored.answers.clear();
        self.stored.order.clear();
        self.stored.stored.drain(..)
    }

    #[inline]
    fn finish_stored(
        &mut self,
        cx: &Context<impl Host>,
        links: &mut Links,
        id: u64,
        offsets: Appended,
    ) {
        let Some(pending) = self.remove(cx, id, true, true) else {
            return;
        };
        if let Some(place) = pending.place {
            links.release_place(place);
        }
        let took_us = cx.micros_since(pending.sent_at);
        cx.metrics.forward_round_trip_us.record_us(took_us);
        cx.metrics.forwards_acked.add(pending.body.requests());
        match pending.body.work {
            ForwardWork::Publish(_, batch) => self.stored.stored.push(Stored {
                batch,
                first_offset: offsets.first_written(),
                owner: pending.target,
            }),
            ForwardWork::Cache(..) => cx.metrics.internal_faults.inc(),
        }
    }
}
