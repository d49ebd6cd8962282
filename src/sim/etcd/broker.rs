//! A simulated broker process in a run with etcd. Its catalog member starts first. Its cores start once the member has
//! registered in etcd, or after a timeout with the catalog saved on disk.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::Catalog;
use felix_uring_catalog::etcd::member::{Member, MemberConfig, Output, Task};
use felix_uring_catalog::etcd::notice::Notice;
use felix_uring_catalog::etcd::store::{Response, StoreError, WatchEvent};
use felix_uring_catalog::etcd::values::{Id, Node};
use felix_uring_engine::event_loop::Control;
use felix_uring_machines::MonoTime;
use felix_uring_protocol::stall::DiskPace;

use super::transport::{Fate, Sent, Watch};
use super::{Due, EtcdEvent};
use crate::core::{CoreInput, MemberMsg};
use crate::env::{Env, Event};
use crate::world::World;

/// How long a broker tries to register in etcd before it starts from the catalog on its disk.
const START_PATIENCE_US: u64 = 1_000_000;
const SHUTDOWN_DEADLINE_US: u64 = 3_000_000;

#[derive(Debug)]
pub(crate) struct Broker {
    pub storage: Id,
    pub zone: Option<String>,
    /// Rate of the broker's monotonic clock in thousandths; 1000 is the true rate.
    pub clock_rate: u64,
    /// Until this time the broker cannot reach etcd.
    pub cut_until_us: u64,
    pub process: Option<Process>,
    pub(super) watch: Option<Watch>,
    /// The catalog that the broker last saved in its data directory.
    pub remembered: Option<Arc<Catalog>>,
}

#[derive(Debug)]
pub(crate) struct Process {
    pub id: Id,
    pub member: Member,
    wake_at_us: u64,
    is_stopping: bool,
}

#[derive(Debug)]
pub(super) enum Input {
    Wake,
    Notice(Notice),
    Paces(Vec<DiskPace>),
    Response(Task, Result<Response, StoreError>),
    Watch(u64, WatchEvent),
    StartUnregistered,
    /// Begins the hand-over of a stop whose further steps a script takes.
    HandOver,
    Stop,
    ShutdownDeadline,
}

impl Broker {
    pub(super) fn new(node: usize) -> Self {
        Self {
            storage: Id(node as u64),
            zone: None,
            clock_rate: 1000,
            cut_until_us: 0,
            process: None,
            watch: None,
            remembered: None,
        }
    }
}

impl Env {
    /// A broker's monotonic clock.
    pub(crate) fn clock_us(&self, node: usize) -> u64 {
        self.now_us * self.etcd.brokers[node].clock_rate / 1000
    }

    /// Virtual time until the broker's monotonic clock shows `at_us`.
    pub(crate) fn until_clock_us(&self, node: usize, at_us: u64) -> u64 {
        (at_us * 1000)
            .div_ceil(self.etcd.brokers[node].clock_rate)
            .saturating_sub(self.now_us)
    }

    fn tell_member(&mut self, after_us: u64, node: usize, input: Input) {
        if let Some(process) = &self.etcd.brokers[node].process {
            self.etcd_in(after_us, Due::Member(node, process.id, input));
        }
    }

    pub(crate) fn notify(&mut self, node: usize, notice: Notice) {
        self.note(|| format!("n{node} notifies: {notice:?}"));
        if let Notice::Proposal(proposal) = &notice {
            self.check_proposal(node, proposal);
        }
        self.tell_member(50, node, Input::Notice(notice));
    }

    pub(crate) fn report_paces(&mut self, node: usize, paces: Vec<DiskPace>) {
        self.note(|| format!("n{node} finds its disks {paces:?}"));
        self.tell_member(50, node, Input::Paces(paces));
    }

    /// Starts a broker's process and its catalog member, unless it is running.
    pub(crate) fn start_member(&mut self, node: usize) {
        let (id, broker) = (Id(self.etcd.choices.number()), &self.etcd.brokers[node]);
        if broker.process.is_some() {
            return;
        }
        let config = MemberConfig {
            me: self.catalog.nodes[node].clone(),
            storage: broker.storage,
            process: id,
            node: Node {
                client: format!("127.0.0.1:{}", 5001 + node),
                internal: format!("127.0.0.1:{}", 6001 + node),
                zone: broker.zone.clone(),
                weight: 1,
                ..Node::default()
            },
            started_s: 0,
            lease: self.etcd.lease(),
            confirm_after: Duration::from_millis(if self.etcd.is_hurried { 200 } else { 500 }),
            source: "etcd".into(),
        };
        let snapshot = broker
            .remembered
            .as_ref()
            .and_then(|it| Some(it.view()?.snapshot()));
        let member = Member::new(
            config,
            snapshot.as_ref(),
            MonoTime::from_micros(self.clock_us(node)),
        );
        self.etcd.brokers[node].process = Some(Process {
            id,
            member,
            wake_at_us: 0,
            is_stopping: false,
        });
        self.silence_watch(node);
        self.tell_member(0, node, Input::Wake);
        if snapshot.is_some() {
            self.tell_member(START_PATIENCE_US, node, Input::StartUnregistered);
        }
    }

    pub(crate) fn begin_hand_over(&mut self, node: usize) {
        self.tell_member(0, node, Input::HandOver);
    }

    /// Begins an orderly stop, as SIGTERM does.
    pub(crate) fn stop_in_order(&mut self, node: usize) {
        self.tell_member(0, node, Input::Stop);
        self.tell_member(SHUTDOWN_DEADLINE_US, node, Input::ShutdownDeadline);
    }
}

impl World {
    pub(super) fn member_input(&mut self, node: usize, id: Id, input: Input) {
        if let Some(backlog) = &mut self.paused[node] {
            return backlog.push_back(Event::Etcd(EtcdEvent(Due::Member(node, id, input))));
        }
        let (is_up, env) = (self.is_up(node), &mut self.env);
        let now = MonoTime::from_micros(env.clock_us(node));
        let Some(process) = env.etcd.brokers[node]
            .process
            .as_mut()
            .filter(|it| it.id == id)
        else {
            return;
        };
        let (member, mut starts, mut ends) = (&mut process.member, false, false);
        match input {
            Input::Wake if now.as_micros() < process.wake_at_us => return,
            Input::Wake => process.wake_at_us = u64::MAX,
            Input::Notice(notice) => member.handle_notice(notice, now),
            Input::Response(task, result) => member.handle_response(task, result, now),
            Input::Watch(id, event) => member.handle_watch(id, event, now),
            Input::Paces(paces) => member.set_paces(paces),
            Input::StartUnregistered => starts = true,
            Input::HandOver => member.stop(),
            Input::Stop => {
                process.is_stopping = true;
                member.stop();
            }
            Input::ShutdownDeadline => ends = true,
        }
        env.trace.mix(&[env.now_us, id.0]);
        ends |= process.is_stopping && member.is_drained();
        if ends {
            member.release();
        }
        let outputs = Vec::from_iter(std::iter::from_fn(|| member.poll(now)));
        let first = (!is_up && (starts || member.has_registered())).then(|| member.catalog());
        let wake_at_us = member.wake_at().as_micros();
        if wake_at_us < process.wake_at_us {
            process.wake_at_us = wake_at_us;
            env.tell_member(env.until_clock_us(node, wake_at_us), node, Input::Wake);
        }
        outputs
            .into_iter()
            .for_each(|output| self.carry_out(node, id, output));
        if ends {
            self.crash(node);
        } else if let Some(catalog) = first {
            let mut journals = self.take_journals(node);
            self.maybe_rot(node, &mut journals);
            self.start(node, journals);
            self.publish_catalog(node, catalog);
        }
    }

    /// Ends a broker's registration and its process, and keeps it stopped.
    pub(crate) fn end_process(&mut self, node: usize) {
        self.held[node] = true;
        let process = self.env.etcd.brokers[node].process.as_ref();
        self.member_input(node, process.expect("it runs").id, Input::ShutdownDeadline);
    }

    pub(crate) fn member(&self, node: usize) -> &Member {
        &self.env.etcd.brokers[node]
            .process
            .as_ref()
            .expect("it runs")
            .member
    }

    fn carry_out(&mut self, node: usize, process: Id, output: Output) {
        match output {
            Output::Request(task, request) => {
                let (view, shards) = (self.member(node).view(), 0..self.env.catalog.shards.len());
                let read_at = shards
                    .map(|shard| view.revision_of(&self.env.shard_key(shard)))
                    .collect();
                self.env.send_to_store(Sent {
                    node,
                    process,
                    task,
                    request,
                    read_at,
                    fate: Fate::Answered,
                });
            }
            Output::Watch { id, from } => {
                self.env.etcd.brokers[node].watch = Some(Watch {
                    id,
                    next: from,
                    ready_us: 0,
                });
                self.env.feed_watch(node, false);
            }
            Output::Progress => self.env.feed_watch(node, true),
            Output::Catalog(catalog) => self.publish_catalog(node, catalog),
            Output::Stored(id) => {
                let core = self.env.core_of(node, self.env.catalog.index_of(&id.shard));
                self.tell_core(node, core, MemberMsg(None, Control::Stored(id)));
            }
            Output::Fatal(why) => panic!("n{node} ends: {why}"),
        }
    }

    pub(crate) fn publish_catalog(&mut self, node: usize, catalog: Arc<Catalog>) {
        let view = catalog.view().expect("a member's catalog");
        self.env.check_followed(node, view);
        let version = self
            .env
            .etcd
            .versions
            .range(..=view.revision)
            .next_back()
            .map(|it| *it.1);
        let in_force = self.env.admit_catalog(node, Arc::clone(&catalog));
        for core in 0..self.env.cores(node) {
            if let Some(version) = version.filter(|_| self.is_up(node)) {
                self.write_during_change(node, core, version);
            }
            self.tell_core(
                node,
                core,
                MemberMsg(version, Control::Catalog(Arc::clone(&in_force))),
            );
        }
        self.env.etcd.brokers[node].remembered = Some(catalog);
    }

    fn tell_core(&mut self, node: usize, core: usize, message: MemberMsg) {
        if let Some(at) = self.core_at(node, core) {
            self.env.schedule_input(0, at, CoreInput::Member(message));
        }
    }
}
