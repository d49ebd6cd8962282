//! The simulated network between brokers and etcd. It delivers watches, and loses, delays or repeats messages.

use std::collections::BTreeMap;

use felix_uring_catalog::etcd::member::Task;
use felix_uring_catalog::etcd::store::{Request, Revision, StoreError, WatchEvent};
use felix_uring_catalog::etcd::values::Id;

use super::Due;
use super::broker::Input;
use crate::env::{Env, Fault};

/// What happens to a request. Unless it is `Answered`, its sender gets an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Answered,
    Lost,
    Unheard,
    Late,
    /// Stays in flight until a scripted scenario delivers it.
    Held,
}

#[derive(Debug, Clone)]
pub(crate) struct Sent {
    pub node: usize,
    pub process: Id,
    pub task: Task,
    pub request: Request,
    /// The revision of each shard state in the sender's view.
    pub read_at: Vec<Revision>,
    pub fate: Fate,
}

#[derive(Debug, Default)]
pub(crate) struct Transport {
    pub in_flight: BTreeMap<u64, Sent>,
    /// The fates that a scripted scenario has fixed, by sending broker and purpose of the request.
    pub fates: BTreeMap<(usize, Task), Fate>,
    pub(super) faults_per_mille: u64,
    sent: u64,
}

#[derive(Debug)]
pub(super) struct Watch {
    pub id: u64,
    pub next: Revision,
    /// When the last event sent on this watch reaches the broker.
    pub ready_us: u64,
}

impl Env {
    fn reaches_store(&self, node: usize) -> bool {
        self.now_us
            >= self
                .etcd
                .down_until_us
                .max(self.etcd.brokers[node].cut_until_us)
    }

    fn store_latency_us(&mut self) -> u64 {
        let is_slow = self.may_inject
            && self
                .etcd
                .choices
                .chance(self.etcd.transport.faults_per_mille);
        self.etcd
            .choices
            .between(200, if is_slow { 400_000 } else { 3_000 })
    }

    fn draw_fate(&mut self, sent: &Sent) -> Fate {
        let per_mille = self.etcd.transport.faults_per_mille
            / match sent.task {
                Task::Propose | Task::Plan => 1,
                _ => 8,
            };
        if let Some(fate) = self.etcd.transport.fates.get(&(sent.node, sent.task)) {
            *fate
        } else if !self.reaches_store(sent.node) {
            Fate::Lost
        } else if self.injects(Fault::LateStoreRequest, per_mille) {
            Fate::Late
        } else if self.injects(Fault::StoreAnswerLost, per_mille) {
            Fate::Unheard
        } else {
            if self.injects(Fault::RepeatedStoreRequest, per_mille) {
                self.launch(Sent {
                    fate: Fate::Late,
                    ..sent.clone()
                });
            }
            Fate::Answered
        }
    }

    pub(super) fn send_to_store(&mut self, mut sent: Sent) {
        sent.fate = self.draw_fate(&sent);
        if sent.fate != Fate::Answered {
            self.note(|| format!("etcd: {:?} of n{} is {:?}", sent.task, sent.node, sent.fate));
            // Sometimes fail the request before its timeout, as a broken connection does.
            let is_early = self.may_inject && self.etcd.choices.chance(600);
            let after_us = if is_early {
                1_000
            } else {
                sent.request.timeout().as_micros() as u64
            };
            let input =
                Input::Response(sent.task, Err(StoreError::Unavailable("simulated".into())));
            self.etcd_in(after_us, Due::Member(sent.node, sent.process, input));
        }
        self.launch(sent);
    }

    fn launch(&mut self, sent: Sent) {
        let after_us = match sent.fate {
            Fate::Lost => return,
            Fate::Held => u64::MAX / 2,
            Fate::Late => self.etcd.choices.between(50_000, 125_000) << self.etcd.choices.below(7),
            Fate::Answered | Fate::Unheard => self.store_latency_us(),
        };
        self.etcd.transport.sent += 1;
        let number = self.etcd.transport.sent;
        self.etcd.transport.in_flight.insert(number, sent);
        self.etcd_in(after_us, Due::Request(number));
    }

    /// Applies a request to etcd. Returns whether it changed anything.
    pub(crate) fn deliver(&mut self, number: u64) -> bool {
        let sent = self
            .etcd
            .transport
            .in_flight
            .remove(&number)
            .expect("it arrives once");
        let result = self.etcd.store.serve(&sent.request, self.now_us);
        let has_written = self.etcd.store.revision > self.etcd.view.revision;
        if has_written {
            self.check_write(&sent);
            self.follow_store();
        }
        if sent.fate == Fate::Answered {
            let after_us = self.store_latency_us();
            self.etcd_in(
                after_us,
                Due::Member(sent.node, sent.process, Input::Response(sent.task, result)),
            );
        }
        has_written
    }

    pub(super) fn feed_watches(&mut self) {
        (0..self.plan.nodes).for_each(|node| self.feed_watch(node, false));
    }

    pub(super) fn feed_watch(&mut self, node: usize, wants_progress: bool) {
        let (reaches, latency_us) = (self.reaches_store(node), self.store_latency_us());
        let (store, broker) = (&self.etcd.store, &mut self.etcd.brokers[node]);
        let (Some(process), Some(watch), true) = (&broker.process, &mut broker.watch, reaches)
        else {
            return;
        };
        let event = match store.changes(watch.next, store.revision) {
            _ if watch.next < store.compacted => WatchEvent::Ended(StoreError::Compacted),
            [] if wants_progress => WatchEvent::Progress(store.revision),
            [] => return,
            entries => WatchEvent::Changed(entries.to_vec()),
        };
        watch.next = watch.next.max(store.revision + 1);
        watch.ready_us = watch.ready_us.max(self.now_us + latency_us);
        let (after_us, due) = (
            watch.ready_us - self.now_us,
            Due::Member(node, process.id, Input::Watch(watch.id, event)),
        );
        self.etcd_in(after_us, due);
    }

    /// Lets no further change reach a broker for `ms`. What its watch has sent already arrives as usual.
    pub(crate) fn delay_watch(&mut self, node: usize, ms: u64) {
        if let Some(watch) = &mut self.etcd.brokers[node].watch {
            watch.ready_us = self.now_us + ms * 1000;
        }
    }

    /// Stops delivering a broker's watch, without telling the broker that it has ended.
    pub(crate) fn silence_watch(&mut self, node: usize) {
        self.etcd.brokers[node].watch = None;
    }
}
