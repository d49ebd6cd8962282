//! Resets a damaged log to an empty one, so that its leader can rebuild it.
//!
//! None of the old records are kept: the leader will resend them, and names the offset at which the new log starts. The
//! old bytes stay until their segments are freed. A segment with damaged metadata is never freed, because it is unknown
//! which logs have data in it.
//!
//! Invariant INV-S11: the *place* event that empties a damaged log, and the state extent that replaces the events lost
//! in the damage, are in one commit group. Recovery finds both and the log is healthy, or neither and it is still
//! refused.

use super::CommitMachine;
use super::append::state_name_bytes;
use super::control::{Change, Control, Restated};
use super::logs::LogRef;
use crate::error::AppendError;
use crate::format::body::CRC_BYTES;
use crate::format::extent::EXTENT_HEADER_BYTES;
use crate::machine::control::number_after;

impl CommitMachine {
    /// Queues the reset of the damaged `log` to an empty log at `base`. The highest generation found anywhere in the
    /// old log stays the accepted one.
    pub(super) fn reset_log(
        &mut self,
        log: LogRef,
        base: u64,
        time_us: u64,
        now_us: u64,
    ) -> Result<(), AppendError> {
        let state = self.logs.get(log);
        let restated = Restated {
            base,
            tail: base,
            generation: state.generation,
            control: Control {
                accepted: state.accepted,
                commit: 0,
                changes: number_after(state.changes),
                history: Vec::new(),
            },
        };
        let content = restated.encode();
        let name = state_name_bytes(self, log);
        let len = 2 * (EXTENT_HEADER_BYTES + name) + content.len() + CRC_BYTES;
        self.check_queue(len)?;
        self.check_space_for_event(len)?;
        self.ensure_room_for_event(now_us, len);
        if let Some(open) = self.open.as_mut() {
            let (bytes, change) = (self.writer.tail(), Change::Place(base));
            open.push_change(bytes, &mut self.logs, log, time_us, change);
            open.push_state(bytes, &mut self.logs, log, time_us, &content);
            let state = self.logs.get_mut(log);
            state.restating = true;
            if let Some(pending) = open.lists.changes.last_mut() {
                pending.damage_before = state.damage.take();
            }
        }
        self.count_open();
        Ok(())
    }
}
