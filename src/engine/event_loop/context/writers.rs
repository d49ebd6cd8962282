//! Lets writes wait for each other while [many clients](crate::shared::WriterCount) write to this broker.

use super::Context;
use crate::event_loop::host::{Host, Storage};

/// What a core knows of the count in this turn.
#[derive(Default)]
pub(super) struct Writers {
    period: u64,
    are_many: bool,
}

/// The last period in which a connection was counted.
#[derive(Default)]
pub(crate) struct LastWrite(u64);

impl<H: Host> Context<H> {
    /// Reads the count for this turn, and lets the storage share commits while it is high.
    pub(super) fn tick_writers(&mut self) {
        let count = &self.settings.writers;
        let period = count.period_at(self.now);
        let are_many = count.has_many(period);
        self.writers.period = period;
        if std::mem::replace(&mut self.writers.are_many, are_many) != are_many {
            let interval_us = self.settings.commit_interval_us * u32::from(are_many);
            self.storage.set_commit_interval_us(interval_us);
            self.metrics.commit_interval_us.set(interval_us.into());
        }
    }

    /// Call it for each write of a client's connection.
    #[inline]
    pub(crate) fn count_writer(&self, last: &mut LastWrite) {
        let period = self.writers.period;
        if std::mem::replace(&mut last.0, period) != period {
            self.settings.writers.add(period, self.limits.few_clients);
        }
    }

    /// What runs tell other brokers. It leaves out what they have told this one, which would echo without end.
    pub(crate) fn has_many_own_writers(&self) -> bool {
        self.settings.writers.has_many_own(self.writers.period)
    }

    /// Another broker has forwarded for many clients.
    pub(crate) fn note_many_forwarded_writers(&self) {
        self.settings
            .writers
            .note_many_forwarded(self.writers.period);
    }
}
