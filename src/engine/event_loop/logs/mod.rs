//! The logs of the streams this core leads: publishes here, reads in [`read`], producers and state in
//! [`indexed`] and [`carry`]. The watchers of caches read their logs in [`watch`].
//!
//! Invariant INV-1: a publish is acknowledged only from a storage completion, which exists only
//! after the flush that covers its records.

mod bulk;
mod carry;
mod indexed;
mod read;
mod trim;
mod watch;

use std::sync::Arc;

use felix_uring_catalog::NameMap;
use felix_uring_machines::cache::watch::WatchFilter;
use felix_uring_machines::outcome::Appended;
use felix_uring_protocol::ids::{Generation, Offset, ShardId};
use felix_uring_protocol::wire::internal::Payloads;
use storage_uring::{Completion, LogRef};

use super::context::{
    Context, EventChunks, Failure, Publishers, ReadRequest, Response, Ticket, Writer,
};
use super::host::Host;
use super::replication::Leading;
use crate::throttle::Throttle;

pub use bulk::bulk_queued_bytes;
pub(super) use indexed::{StreamRequest, handle_stream_write};
pub(super) use read::disk_reply;
pub(super) use watch::watch_reply;

pub(crate) struct Logs {
    bulk: bulk::BulkQueue<(Ticket, Publishers)>,
    /// Reads that wait for the next record.
    waiting: NameMap<LogRef, NameMap<Ticket, ReadRequest>>,
    chunks: EventChunks<LogRef>,
    indexes: indexed::Indexes,
    written: carry::Written,
    obstacles: carry::Obstacles,
    held_warning: Throttle,
    watchers: NameMap<LogRef, watch::Watchers>,
    changes: EventChunks<(LogRef, WatchFilter)>,
}

impl Logs {
    pub(super) fn new(cx: &Context<impl Host>) -> Self {
        Self {
            bulk: bulk::BulkQueue::new(cx.limits.bulk_piece_bytes),
            waiting: NameMap::default(),
            chunks: EventChunks::default(),
            indexes: indexed::Indexes::default(),
            written: carry::Written::default(),
            obstacles: carry::Obstacles::default(),
            held_warning: Throttle::default(),
            watchers: NameMap::default(),
            changes: EventChunks::default(),
        }
    }

    #[inline]
    pub(super) fn handle_append(
        &mut self,
        cx: &mut Leading<impl Host>,
        ticket: Ticket,
        shard: &Arc<ShardId>,
        generation: Generation,
        payloads: &Payloads,
        publishers: &Publishers,
    ) -> Result<(), Failure> {
        cx.check_leads(shard, generation)?;
        if payloads.is_empty() {
            cx.reply(ticket, Ok(Response::Appended(Appended::NOTHING)));
            return Ok(());
        }
        let log = cx.main_log(shard)?;
        self.written.add(log, payloads.as_wire().len());
        if self.bulk.must_wait(shard, payloads) {
            let waiter = (ticket, publishers.clone());
            self.bulk.push(shard, generation, payloads.clone(), waiter);
            return Ok(());
        }
        let writer = Writer::Publish(ticket, None);
        let appended = publishers.with_labels(0..payloads.len(), |labels| {
            cx.append(log, generation, payloads.iter(), labels, writer)
        });
        appended.map(drop)
    }
}

/// The completion of a batch, or of the last piece of one that starts at `first`.
pub(super) fn handle_appended(
    cx: &mut Leading<impl Host>,
    ticket: Ticket,
    first: Option<Offset>,
    done: &Completion,
) {
    if let Err(failure) = cx.check_stored(done) {
        return cx.reply(ticket, Err(bulk::batch_failure(first, failure)));
    }
    let response = Response::Appended(Appended {
        first: first.unwrap_or(Offset(done.range.start)),
        last: Offset(done.range.end.saturating_sub(1)),
    });
    cx.acknowledge(done.log, done.range.end, ticket, response, true);
}
