//! The end of the forwarded publishes that one read of a link reports as stored.
//!
//! They are passed on together and by client stream, so that each stream is looked up and written once.

use std::vec::Drain;

use felix_uring_protocol::ids::Offset;
use felix_uring_protocol::machines::outcome::{Appended, IndeterminateCause, Target, UnknownCause};
use felix_uring_protocol::machines::prefetch;

use super::{Applied, ForwardFailure, ForwardWork, Forwards};
use crate::event_loop::context::{ClientBatch, Context};
use crate::event_loop::host::Host;
use crate::event_loop::internal_fault::internal_fault;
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
    order: Vec<SortKey>,
    stored: Vec<Stored>,
}

/// Sorts answers by client stream, and then by their index. It is one word, which sorts fastest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey(u64);

impl SortKey {
    fn new((conn, stream): (ConnId, StreamId), index: u32) -> Self {
        // Two streams rarely get the same number, and their answers are then only passed on in more parts.
        let origin = conn.index.rotate_left(12) ^ stream.index() as u32;
        Self(u64::from(origin) << 32 | u64::from(index))
    }

    fn index(self) -> usize {
        self.0 as u32 as usize
    }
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
                // A round trip has passed since these were used, so they have left the CPU's cache.
                prefetch(pending);
                prefetch(&*pending.body.shard_id);
                if let Some(chain) = pending.chain {
                    self.orders.prefetch(chain);
                }
                order.push(SortKey::new(pending.body.origin, index));
            }
        }
        order.sort_unstable();
        for at in 0..self.stored.order.len() {
            let (id, offsets) = self.stored.answers[self.stored.order[at].index()];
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
        let Some(pending) = self.remove(cx, id, Applied::Yes) else {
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
            work @ ForwardWork::Cache(..) => {
                internal_fault(&cx.metrics, "a cache operation was answered like a publish");
                let cause = IndeterminateCause::Unknown(UnknownCause::ProtocolViolation);
                self.finished
                    .push_back((work, Err(ForwardFailure::Indeterminate(cause))));
            }
        }
    }
}
