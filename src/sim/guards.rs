//! The part of a broker's control thread that delays the removal of a group from `keep_for`: each catalog passes the real
//! `Guard` of the broker's data directory. Only brokers with one core can have one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::Catalog;
use felix_uring_catalog::guard::{Grace, Guard, Limits, Stored};
use felix_uring_machines::MonoTime;

use super::core::CoreInput;
use super::env::Env;
use super::world::World;

#[derive(Debug, Default)]
pub(super) struct Guards {
    /// `retention-grace-s`. `None` in a run whose cores get each catalog as it is.
    pub grace: Option<Duration>,
    directories: BTreeMap<usize, Directory>,
    wiped_us: BTreeMap<usize, u64>,
}

#[derive(Debug)]
struct Directory {
    guard: Guard,
    /// The broker's process that has made `guard`.
    incarnation: u32,
    accepted: Arc<Catalog>,
}

impl Guards {
    pub(super) fn on_wiped(&mut self, node: usize, now_us: u64) {
        self.directories.remove(&node);
        self.wiped_us.insert(node, now_us);
    }

    /// The time before which the broker remembers no catalog.
    pub(super) fn wiped_us(&self, node: usize) -> u64 {
        self.wiped_us.get(&node).copied().unwrap_or(0)
    }
}

impl Env {
    /// Lets a running broker accept a catalog. Returns the one that its core is to follow.
    pub(super) fn admit_catalog(&mut self, node: usize, accepted: Arc<Catalog>) -> Arc<Catalog> {
        let Some((period, incarnation)) = self.guards.grace.zip(self.incarnation[node]) else {
            return accepted;
        };
        let mut guard = match self.guards.directories.remove(&node) {
            Some(directory) if directory.incarnation == incarnation => directory.guard,
            earlier => Guard::new(
                self.catalog.nodes[node].as_str(),
                BTreeSet::new(),
                earlier.and_then(|directory| directory.guard.identity().cloned()),
                Stored::new(),
                Grace::new(period, Limits::default()),
            ),
        };
        guard.accept(&accepted, MonoTime::from_micros(self.clock_us(node)));
        let in_force = guard.in_force(&accepted);
        let directory = Directory {
            guard,
            incarnation,
            accepted,
        };
        self.guards.directories.insert(node, directory);
        Arc::new(in_force)
    }

    /// The newest catalog that the broker's running process has accepted.
    pub(super) fn accepted_catalog(&self, node: usize) -> Option<&Arc<Catalog>> {
        let directory = self.guards.directories.get(&node)?;
        (self.incarnation[node] == Some(directory.incarnation)).then_some(&directory.accepted)
    }
}

impl World {
    /// Gives a core its catalog again once a grace period has ended. Call it often.
    pub(super) fn end_grace_periods(&mut self) {
        for node in 0..self.nodes.len() {
            let accepted = self.env.accepted_catalog(node).cloned();
            let Some(accepted) = accepted.filter(|_| self.paused[node].is_none()) else {
                continue;
            };
            let now = MonoTime::from_micros(self.env.clock_us(node));
            let directory = self.env.guards.directories.get_mut(&node);
            let guard = &mut directory.expect("it has accepted a catalog").guard;
            if guard.on_time(now).is_empty() {
                continue;
            }
            self.env.note(|| format!("n{node} ends a grace period"));
            if self.env.etcd.is_on {
                self.publish_catalog(node, accepted);
            } else {
                self.core_input(self.nodes[node][0].at, CoreInput::View(self.files[node]));
            }
        }
    }
}
