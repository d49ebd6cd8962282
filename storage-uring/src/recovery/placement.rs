//! Which core owns each recovered log, for a caller whose choice depends on more than a log's name.

use super::RecoveredSet;
use crate::name::LogName;

/// Sets a digest apart from a number of cores, which is the id of a placement by name alone.
const DIGEST_BIT: u16 = 0x8000;

/// Identifies a mapping of logs to cores. Segment headers record it, so that recovery can tell whether lost data of one
/// core may belong to a log that another core has now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    cores: u16,
    id: u16,
}

impl Placement {
    /// `digest` is a hash of the number of cores and of everything else that decides a log's core.
    pub fn new(cores: u16, digest: u64) -> Self {
        let id = if cores == 1 {
            1
        } else {
            DIGEST_BIT | digest as u16
        };
        Self { cores, id }
    }
}

impl RecoveredSet {
    /// The logs that were last written under `placement`, in order, each with the core that wrote it.
    pub fn homes(&self, placement: Placement) -> Vec<(LogName, u16)> {
        let logs = self.logs.lock();
        let mut homes = Vec::from_iter(logs.values().filter_map(|log| {
            let is_current =
                |(core, id): &(u16, u16)| *id == placement.id && *core < placement.cores;
            Some((log.name.clone()?, log.seed.home.filter(is_current)?.0))
        }));
        homes.sort();
        homes
    }

    /// Gives each log to the core that `core_of` names. Call it once, before any core opens its storage.
    ///
    /// # Panics
    /// If `core_of` names a core that the placement does not have.
    pub fn assign_logs(&self, placement: Placement, core_of: impl Fn(&LogName) -> u16) {
        let mut by_core = vec![Vec::new(); placement.cores.into()];
        for name in self.log_names() {
            by_core[usize::from(core_of(&name))].push(name);
        }
        self.assigned.get_or_init(|| by_core);
        self.data_dir.placement.get_or_init(|| placement.id);
    }

    /// The logs that [`Self::assign_logs`] gave to `core`, if it was called.
    pub(crate) fn assigned_to(&self, core: u16) -> Option<Vec<LogName>> {
        self.assigned.get()?.get(usize::from(core)).cloned()
    }
}
