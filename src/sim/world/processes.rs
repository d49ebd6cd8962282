//! Starts, crashes and pauses simulated brokers, and gives them the new catalog file after each edit.

use std::collections::VecDeque;

use super::World;
use crate::core::{Core, CoreInput};
use crate::disk::Journal;
use crate::env::{CoreAt, Event, Fault};
use crate::network::IDLE_TIMEOUT_US;

impl World {
    pub(crate) fn make_cores(&mut self, node: usize, incarnation: u32, mut journals: Vec<Journal>) {
        let cores = self.env.cores(node);
        journals.resize_with(cores, Journal::default);
        let at = |core| CoreAt {
            node,
            core,
            incarnation,
        };
        let start = |(core, journal)| Core::start(&mut self.env, at(core), cores, journal);
        self.nodes[node] = (0..).zip(journals).map(start).collect();
    }

    pub(crate) fn start(&mut self, node: usize, journals: Vec<Journal>) {
        self.env.lives[node] += 1;
        self.env.incarnation[node] = Some(self.env.lives[node]);
        self.make_cores(node, self.env.lives[node], journals);
        if self.env.etcd.is_on {
            return;
        }
        for core in &mut self.nodes[node] {
            core.on_input(&mut self.env, CoreInput::View(self.files[node]));
        }
    }

    /// Sometimes gives a broker that is about to restart an older catalog file; the newest file arrives later.
    pub(super) fn maybe_put_old_file(&mut self, node: usize) {
        if !self.env.injects(Fault::OldFile, 60) {
            return;
        }
        let (newest, oldest) = (self.files[node], self.file_floor[node]);
        self.files[node] = oldest + self.env.random.faults.index(newest - oldest + 1);
        let after_us = self.env.random.faults.below(3_000_000);
        let event = Event::FileArrives {
            node,
            version: newest,
        };
        self.env.schedule(after_us, event);
    }

    /// Sends the catalog version on the broker's disk to each of its cores.
    pub(super) fn read_file(&mut self, node: usize) {
        let version = self.files[node];
        for core in 0..self.env.cores(node) {
            self.write_during_change(node, core, version);
            let after_us = self.env.random.schedule.below(2 * self.env.plan.sync_us);
            self.env.schedule_input(
                after_us,
                self.nodes[node][core].at,
                CoreInput::View(version),
            );
        }
    }

    pub(super) fn read_file_soon(&mut self, node: usize, incarnation: u32) {
        let after_us = self.env.random.schedule.below(250_000);
        self.env
            .schedule(after_us, Event::ReadFile { node, incarnation });
    }

    pub(crate) fn take_journals(&mut self, node: usize) -> Vec<Journal> {
        let cores = self.nodes[node].iter_mut();
        cores
            .map(|core| std::mem::take(&mut core.journal))
            .collect()
    }

    /// Kills the process: its memory is lost, its connections go silent, and unsynced writes may be
    /// lost.
    pub(crate) fn crash(&mut self, node: usize) {
        self.env.note(|| format!("n{node} crashes"));
        self.env.incarnation[node] = None;
        self.env.drop_ends_of(node);
        self.env.judge.on_node_gone(node);
        self.drop_subscribers_of(node);
        self.env.lane_load.retain(|(at, _, _), _| *at != node);
        self.failed[node] = false;
        self.env.disk_crash[node] = None;
        self.env.next_group_fails[node] = None;
        self.paused[node] = None;
        self.env.network.is_paused[node] = false;
        self.env.etcd.brokers[node].process = None;
        let mut journals = self.take_journals(node);
        for journal in &mut journals {
            journal.crash(&mut self.env.random.disk);
        }
        self.maybe_change_cores(node, &mut journals);
        // Replace the cores with fresh ones that keep only the simulated disks (`journals`), so that memory is lost.
        self.make_cores(node, 0, journals);
        let after_us = self.env.random.schedule.between(50_000, 4_000_000);
        self.env.schedule(after_us, Event::Restart { node });
    }

    pub(crate) fn crash_if_up(&mut self, node: usize) {
        if self.is_up(node) {
            self.crash(node);
        }
    }

    /// Pauses the process, as SIGSTOP does. Its inputs queue up until it resumes.
    pub(crate) fn pause(&mut self, node: usize, for_us: u64) {
        if !self.is_up(node) || self.paused[node].is_some() {
            return;
        }
        self.env.count_fault(Fault::Pause);
        self.paused[node] = Some(VecDeque::new());
        self.env.network.is_paused[node] = true;
        *self.env.judge.paused_us.entry(node).or_default() += for_us;
        if for_us > IDLE_TIMEOUT_US {
            self.env.silence_node_later(node);
        }
        self.env.schedule(for_us, Event::Resume { node });
    }

    pub(crate) fn resume(&mut self, node: usize) {
        let Some(backlog) = self.paused[node].take() else {
            return;
        };
        self.env.network.is_paused[node] = false;
        backlog.into_iter().for_each(|event| self.dispatch(event));
    }

    /// Delivers a catalog version to every broker, each after its own random delay.
    pub(crate) fn distribute(&mut self, version: usize) {
        for node in 0..self.env.plan.nodes {
            let most_us = match self
                .env
                .injects(Fault::StaleView, 150 + self.env.plan.stale_view_per_mille)
            {
                true => 3_000_000,
                false => *self.env.random.schedule.pick(&[1_000, 50_000, 300_000]),
            };
            let after_us = self.env.random.schedule.below(most_us);
            self.env
                .schedule(after_us, Event::FileArrives { node, version });
        }
    }
}
