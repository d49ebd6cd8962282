//! Members that wait for a group to have work, without claiming any.
//!
//! A member of many shards cannot wait in a poll of each, because all of them might claim a record at once.

use std::time::Duration;

use super::machine::Group;
use super::{GroupRefusal, GroupReply};
use crate::MonoTime;

#[derive(Debug)]
pub(super) struct Wait {
    ticket: u64,
    pub until: MonoTime,
}

impl Group {
    pub(super) fn on_wait(&mut self, now: MonoTime, ticket: u64, wait: Duration) {
        self.has_members = true;
        if self.waits.len() >= self.limits.waiting_polls {
            return self.answer(ticket, Err(GroupRefusal::PollsFull));
        }
        let until = now + wait.min(self.limits.longest_wait);
        self.waits.push(Wait { ticket, until });
    }

    /// Ends the waits that last until `time` or less; all of them without a time.
    pub(super) fn wake_members(&mut self, time: Option<MonoTime>) {
        let mut waits = std::mem::take(&mut self.waits);
        for wait in waits.extract_if(.., |wait| time.is_none_or(|time| wait.until <= time)) {
            self.answer(wait.ticket, Ok(GroupReply::Records(Vec::new())));
        }
        self.waits = waits;
    }
}
