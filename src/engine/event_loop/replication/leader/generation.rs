//! A log's history names a generation before the first record written under it (I14).
//!
//! The machine of a replicated shard asks for that record and opens once it is durable. Without
//! followers it is queued right before the first write, which cannot be durable without it.

use std::sync::Arc;

use felix_uring_machines::replication::types::log_word;
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::ReplicaLog;
use storage_uring::{AppendError, ControlEvent, LogRef};

use super::Leader;
use super::commit::refusal;
use crate::event_loop::context::{Context, Failure, Writer};
use crate::event_loop::host::{Host, Storage};

impl Leader {
    pub(super) fn record_generation<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: u64,
        kind: ReplicaLog,
    ) {
        let Some(led) = self.shards.get_mut(id) else {
            return;
        };
        let (Some(log), Some(machine)) = (led.log(kind), &mut led.machine) else {
            return;
        };
        let (epoch, generation) = (led.epoch, led.assignment.generation);
        if let Err(error) = write(cx, log, generation, Writer::Leader { led: id, epoch }) {
            machine.on_recorded(false);
            let (shard, word) = (Arc::clone(&led.shard), log_word(kind));
            let error = format!("its generation cannot be recorded in its {word} log: {error}");
            self.refuse_to_lead(cx, &shard, error);
        }
    }

    /// The completion of [`Self::record_generation`].
    pub(crate) fn handle_recorded<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: u64,
        epoch: u64,
        is_durable: bool,
    ) {
        if let Some(led) = self.shards.get(id).filter(|_| is_durable) {
            cx.state
                .note_accepted(&led.shard, led.assignment.generation);
        }
        if let Some(machine) = self.machine(id, epoch) {
            machine.on_recorded(is_durable);
            self.carry_out(cx, id);
        }
    }

    /// Makes sure that what is appended next follows the record of its generation.
    pub(super) fn begin<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        log: LogRef,
        generation: Generation,
    ) -> Result<(), Failure> {
        if self.begun_at(log, generation).is_some() {
            return Ok(());
        }
        let state = cx.storage.state(log);
        let newest = state.history.last();
        let accepted = newest.map_or(0, |it| it.generation).max(state.accepted);
        let recorded = newest.filter(|entry| entry.generation == generation.0);
        let fenced = match recorded.map(|entry| &*entry.leader) {
            Some(leader) if leader != cx.me.as_str() => {
                Some(format!("generation {generation} was led by {leader}"))
            }
            _ if accepted > generation.0 => {
                Some(format!("generation {accepted} was accepted here already"))
            }
            _ => None,
        };
        if let Some(why) = fenced {
            if let Some(shard) = cx.shard_of(log) {
                self.refuse_to_lead(cx, shard, why);
            }
            return Err(Failure::NotReady);
        }
        if recorded.is_none() {
            let queued = write(cx, log, generation, Writer::Generation(generation));
            queued.map_err(|error| refusal(&cx.metrics, &error))?;
        }
        if self.begun.len() <= log.index() {
            self.begun.resize(log.index() + 1, None);
        }
        self.begun[log.index()] = Some((generation, state.tail));
        Ok(())
    }

    /// The log was closed, and its index may be given to another.
    pub(crate) fn forget_log(&mut self, log: LogRef) {
        if let Some(begun) = self.begun.get_mut(log.index()) {
            *begun = None;
        }
    }

    /// The log's tail when this process first appended to it under that generation.
    pub(super) fn begun_at(&mut self, log: LogRef, generation: Generation) -> Option<&mut u64> {
        let (begun, at) = self.begun.get_mut(log.index())?.as_mut()?;
        (*begun == generation).then_some(at)
    }

    /// The completion of [`Self::begin`].
    pub(crate) fn handle_begun<H: Host>(
        &mut self,
        cx: &Context<H>,
        log: LogRef,
        of: Generation,
        is_durable: bool,
    ) {
        if !is_durable {
            self.begun[log.index()].take_if(|begun| begun.0 == of);
        } else if let Some(shard) = cx.shard_of(log) {
            cx.state.note_accepted(shard, of);
        }
    }
}

fn write(
    cx: &mut Context<impl Host>,
    log: LogRef,
    Generation(generation): Generation,
    writer: Writer,
) -> Result<(), AppendError> {
    let me = cx.me.clone();
    let leader = me.as_str();
    cx.write_event(log, ControlEvent::Begin { generation, leader }, writer)
}
