//! The [runs](crate::event_loop::context::Run) that carry a client's batches to this broker's own cores.

use std::sync::Arc;

use felix_uring_protocol::ids::Generation;

use super::auth::Identity;
use super::stream::Stream;
use super::Clients;
use crate::event_loop::context::{
    ClientBatch, Context, EndedEntry, Entry, Run, RunReply, StoredBatch, Waiter, FULL_RUN_BYTES,
};
use crate::event_loop::forwarding::Publish;
use crate::event_loop::host::Host;

/// The batches of a run by the id of their entry, each with its generation. One that has ended is `None`.
pub(super) type RunBatches = Vec<Option<(ClientBatch, Generation)>>;

/// The runs of one read until [`Stream::submit_runs`].
pub(super) struct LocalRuns {
    /// How many batches the read has.
    batches: usize,
    runs: Vec<LocalRun>,
}

struct LocalRun {
    core: u16,
    bytes: usize,
    entries: Vec<Entry>,
    batches: RunBatches,
}

impl LocalRuns {
    pub(super) fn new(batches: usize) -> Self {
        Self {
            batches,
            runs: Vec::new(),
        }
    }

    #[inline]
    pub(super) fn push(&mut self, publish: Publish<'_>) {
        let Publish {
            route,
            payloads,
            batch,
        } = publish;
        let takes_it = |run: &LocalRun| run.core == route.core.0 && run.bytes < FULL_RUN_BYTES;
        let index = self.runs.iter().position(takes_it).unwrap_or_else(|| {
            self.runs.push(LocalRun {
                core: route.core.0,
                bytes: 0,
                entries: Vec::with_capacity(self.batches),
                batches: Vec::with_capacity(self.batches),
            });
            self.runs.len() - 1
        });
        let run = &mut self.runs[index];
        run.bytes += batch.bytes;
        run.entries.push(Entry {
            id: run.batches.len() as u8,
            shard: Arc::clone(&route.shard_id),
            generation: route.generation,
            payloads,
        });
        run.batches.push(Some((batch, route.generation)));
    }
}

impl<H: Host> Stream<'_, H> {
    pub(super) fn submit_runs(&mut self, identity: &Identity, local: LocalRuns) {
        for open in local.runs {
            let run = Run {
                entries: open.entries,
                grant: Arc::clone(&identity.grant),
            };
            let waiter = Waiter::Run(self.shared.runs.insert(open.batches));
            self.cx.request(open.core, run.into_request(), waiter);
        }
    }
}

impl Clients {
    pub(crate) fn handle_run_reply(
        &mut self,
        cx: &mut Context<impl Host>,
        run: u64,
        reply: RunReply,
    ) {
        let mut stored = Vec::with_capacity(reply.ended.len());
        for EndedEntry { id, result } in reply.ended {
            let batches = self.shared.runs.get_mut(run);
            let Some((batch, generation)) =
                batches.and_then(|batches| batches[usize::from(id)].take())
            else {
                continue;
            };
            match result {
                Ok(offsets) => stored.push(StoredBatch {
                    batch,
                    first_offset: offsets.first_written(),
                    generation,
                }),
                Err(failure) => self.handle_failed(cx, &batch, &failure.to_client(true)),
            }
        }
        if reply.is_last {
            self.shared.runs.remove(run);
        }
        self.handle_stored(cx, None, &stored);
    }
}
