//! Records in a core directory that its damage is repaired, so that it closes no log at a later start.

use crate::machine::CommitMachine;
use crate::recovery::RecoveredSet;
use crate::segment_index::scrub::{Notice, Scrubber};

pub(super) struct RepairRecorder {
    /// The directory, which may be that of a former core.
    core: u16,
    core_count: u16,
    /// See [`Storage::on_known_logs_opened`](super::Storage::on_known_logs_opened).
    pub has_all_known_logs: bool,
    /// The damage that recovery found is recorded as dealt with.
    is_accepted: bool,
    /// The number of verifications of the directory's segments for which its logs were restated.
    rounds: u64,
}

impl RepairRecorder {
    pub(super) fn new(core: u16, core_count: u16) -> Self {
        Self {
            core,
            core_count,
            has_all_known_logs: core >= core_count,
            is_accepted: false,
            rounds: 0,
        }
    }

    pub(super) fn on_tick(
        &mut self,
        machine: &mut CommitMachine,
        recovered: &RecoveredSet,
        scrubber: &Scrubber,
    ) {
        let (newest, rounds) = recovered.damage.rounds_in(self.core);
        if std::mem::replace(&mut self.rounds, rounds) != rounds {
            machine.restate_after(newest, u64::MAX);
        }
        if !self.is_accepted && self.has_all_known_logs && machine.is_repaired() {
            recovered.damage.on_whole(self.core);
            self.accept(machine, recovered, scrubber);
        }
        if self.is_accepted
            && recovered.damage.were_whole(self.core_count)
            && let Some(group) = machine.poll_restated()
        {
            scrubber.notify(Notice::Restated(group));
        }
    }

    fn accept(
        &mut self,
        machine: &mut CommitMachine,
        recovered: &RecoveredSet,
        scrubber: &Scrubber,
    ) {
        let Some(places) = recovered.take_damage(self.core, self.core_count) else {
            return;
        };
        self.is_accepted = true;
        if recovered
            .report()
            .damages
            .iter()
            .any(|damage| damage.core == self.core)
        {
            scrubber.notify(Notice::Repaired(places));
            machine.on_damage_accepted();
            // A lost end has no position until a group follows it, so `places` does not cover it.
            if !machine.is_closed() {
                machine.force_group();
            }
            machine.restate_after(u64::MAX, 0);
        }
    }
}
