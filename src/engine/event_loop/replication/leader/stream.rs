//! The short path of a streaming follower: the newest commit's records go straight into a shared frame.
//!
//! They are encoded once for all followers that get them in the same turn. A follower that lags, or is owed anything else,
//! takes the way of [`ship`](super::ship).

use felix_uring_machines::replication::leader::FollowerIdx;
use felix_uring_machines::stream::encode_record;
use felix_uring_protocol::wire::internal::{BatchEncoder, BatchHead, EncodedBatch};
use storage_uring::LogRef;

use super::Leader;
use super::frames::MAX_SHARED_BATCH_BYTES;
use super::ship::{FRAME_HEAD_BYTES, Origin};
use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Storage};

/// How much of the encoder's memory outlasts a turn. Within one, the windows of the followers bound it.
const KEPT_BYTES: usize = 1 << 20;
const MAX_BATCH_BYTES: usize = MAX_SHARED_BATCH_BYTES as usize - FRAME_HEAD_BYTES;

/// The batches that were encoded in this turn.
#[derive(Default)]
pub(super) struct TurnBatches {
    turn: u64,
    encoder: BatchEncoder,
}

/// A shard's newest records, in the [`TurnBatches`] of one turn.
pub(super) struct Streamed {
    turn: u64,
    from: u64,
    end: u64,
    batch: EncodedBatch,
}

impl TurnBatches {
    pub(super) fn end_turn(&mut self) {
        self.turn += 1;
        self.encoder.clear(KEPT_BYTES);
    }

    #[inline]
    fn encode(
        &mut self,
        storage: &impl Storage,
        log: LogRef,
        from: u64,
        max_bytes: usize,
    ) -> Option<Streamed> {
        let encoder = &mut self.encoder;
        encoder.begin();
        let end = storage.visit_newest(log, from, max_bytes, |record| {
            encode_record(record, encoder)
        })?;
        Some(Streamed {
            turn: self.turn,
            from,
            end,
            batch: encoder.finish(),
        })
    }
}

impl Leader {
    /// The most stored bytes that one batch to the broker may have on the short path.
    pub(super) fn max_streamed_bytes<H: Host>(&mut self, cx: &Context<H>, broker: usize) -> usize {
        let broker = &mut self.shipping.brokers[broker];
        let capacity = broker.window(cx).capacity();
        let limit = MAX_BATCH_BYTES.min(cx.settings.ship_limits.batch_bytes as usize);
        limit.min(broker.queue.share_of(capacity))
    }

    /// Adds all that a follower lacks to its tenant's open frame, and returns that frame's index. `None` if the follower
    /// needs the full rule; its machine has not changed then.
    #[inline]
    pub(super) fn try_stream<H: Host>(
        &mut self,
        cx: &Context<H>,
        broker: usize,
        (id, follower): (u64, FollowerIdx),
        max_bytes: usize,
    ) -> Option<usize> {
        let led = self.shards.get_mut(id)?;
        let has_accepted = led.followers[usize::from(follower.0)].has_accepted;
        let machine = led.machine.as_mut().filter(|_| has_accepted)?;
        let from = machine.streams_from(follower)?;
        let (log, stored) = led.logs[0];
        let batches = &mut self.shipping.streamed;
        let is_current = |known: &Streamed| known.turn == batches.turn && known.from == from;
        if !led.streamed.as_ref().is_some_and(is_current) {
            led.streamed = batches.encode(&cx.storage, stored, from, max_bytes);
        }
        // Records that share a stored label repeat it in a batch.
        let fits = |streamed: &&Streamed| streamed.batch.wire_bytes() <= MAX_BATCH_BYTES;
        let Streamed { end, batch, .. } = led.streamed.as_ref().filter(fits)?;

        let (request, commit) =
            machine.on_streamed(follower, from..*end, batch.section_bytes as u64, cx.mono);
        cx.metrics.ship_records.add(end - from);
        cx.metrics.ship_bytes.add(batch.payload_bytes as u64);
        let bytes = (FRAME_HEAD_BYTES + batch.wire_bytes()) as u64;
        let to = &mut self.shipping.brokers[broker];
        to.queue.sent(led.tenant, bytes);
        let origin = Origin {
            led: id,
            tenant: led.tenant,
            epoch: led.epoch,
            follower,
            log,
            id: request,
            broker,
            asked_at: cx.lease_time(),
            start: to.window(cx).start(cx.mono),
        };
        let head = BatchHead {
            log,
            shard: led.shard_ref.shard,
            generation: led.shard_ref.generation,
            first_offset: from,
            checksum: batch.checksum,
            commit,
        };
        let (index, frame) = self.frames.open_for(led.tenant, to.queue.len());
        let names = frame
            .add(origin, bytes, &led.shard)
            .then(|| led.shard.names());
        frame
            .writer
            .push_encoded(names, &head, &self.shipping.streamed.encoder, batch);
        Some(index)
    }
}
