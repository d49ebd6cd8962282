//! Retention by age in the newest segment, which the sweep leaves out and an idle broker never finishes.

use super::CommitMachine;

impl CommitMachine {
    /// Trims logs whose newest record has expired; looks at a bounded number of them per call.
    pub(crate) fn expire_newest_segment(&mut self, wall_us: u64, now_us: u64) {
        let seq = self.durable_segment;
        let Some(segment) = self.segments.get_mut(seq) else {
            return;
        };
        let (count, segment_time_us) = (segment.logs.len(), segment.newest_time_us);
        for _ in 0..count.min(self.step_entries) {
            let at = self.newest_entry % count;
            self.newest_entry = at + 1;
            let Some(entry) = self.entry(seq, at) else {
                return;
            };
            let Some(log) = self.logs.by_id(entry.log) else {
                continue;
            };
            let state = self.logs.get_mut(log);
            let time_us = match state.newest_time_us {
                0 => segment_time_us,
                own => own,
            };
            if !state.retention.is_expired(time_us, wall_us) {
                continue;
            }
            if entry.end > state.base {
                self.trim_to(log, entry.end, wall_us, now_us);
            } else {
                state.held_bytes = state.held_bytes.saturating_sub(entry.bytes);
                self.segments.set_bytes(seq, at, 0);
            }
        }
    }
}
