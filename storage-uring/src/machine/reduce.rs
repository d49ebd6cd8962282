//! Reduces a log, damaged or not, to a range of offsets, for the commands that repair a stopped broker's data.

use std::ops::Range;

use super::append::state_name_bytes;
use super::control::{Change, Restated, number_after};
use super::{CommitMachine, LogRef, LogSeed};
use crate::format::body::CRC_BYTES;
use crate::format::extent::EXTENT_HEADER_BYTES;
use crate::format::group::GROUP_HEADER_BYTES;
use crate::name::LogId;

impl CommitMachine {
    /// Adds a log for which recovery found an id but no name.
    pub(crate) fn add_unnamed_log(&mut self, id: LogId, seed: LogSeed) -> LogRef {
        self.logs.add_unnamed(id, seed)
    }

    /// Reduces a log with no pending writes to the offsets `kept`: queues the necessary event, and a state extent with
    /// the result, in one commit group. Unless it is empty, `kept` must begin at the log's base or end at its tail.
    pub(crate) fn reduce(&mut self, log: LogRef, kept: Range<u64>) {
        let state = self.logs.get_mut(log);
        state.damage = None;
        let change = if kept == (state.base..state.tail) {
            None
        } else if kept.is_empty() {
            Some(Change::Place(kept.start))
        } else if kept.start == state.base {
            Some(Change::Truncate(kept.end))
        } else {
            Some(Change::Base(kept.start))
        };
        let mut control = state.control.clone();
        if let Some(change) = &change {
            control.apply(change);
            control.changes = number_after(control.changes);
        }
        let content = Restated {
            base: kept.start,
            tail: kept.end,
            generation: state.generation,
            control,
        }
        .encode();
        let headers = 2 * (EXTENT_HEADER_BYTES + state_name_bytes(self, log));
        self.ensure_room_for_event(0, headers + content.len() + CRC_BYTES);
        if let Some(open) = self.open.as_mut() {
            let bytes = self.writer.tail();
            if let Some(change) = change {
                open.push_change(bytes, &mut self.logs, log, 0, change);
            }
            open.push_state(bytes, &mut self.logs, log, 0, &content);
        }
        self.count_open();
    }

    /// Queues a commit group even if it has no extents, so that its header records where the core log ended before it.
    pub(crate) fn force_group(&mut self) {
        self.ensure_room_for_event(0, GROUP_HEADER_BYTES);
    }
}
