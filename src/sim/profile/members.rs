//! The brokers' real catalog members, on an etcd that answers at once.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::etcd::import;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::member::{Member, MemberConfig, Output};
use felix_uring_catalog::etcd::notice::{Notice, ProposalId};
use felix_uring_catalog::etcd::store::{Revision, Step, WatchEvent};
use felix_uring_catalog::etcd::values::{Cluster, ClusterState, Id, Node};
use felix_uring_catalog::{Catalog, NodeInfo};
use felix_uring_machines::MonoTime;

use crate::etcd::Store;

/// A member's message to the cores of its broker.
pub(super) enum Update {
    Catalog(Arc<Catalog>),
    Stored(ProposalId),
}

struct Broker {
    member: Member,
    /// The id of its watch, and the next revision that it is sent.
    watch: Option<(u64, Revision)>,
    has_notices: bool,
}

pub(super) struct Members {
    store: Store,
    brokers: Vec<Broker>,
}

impl Broker {
    fn new(number: u64, node: &NodeInfo) -> Self {
        let config = MemberConfig {
            me: node.node_id.clone(),
            storage: Id(number),
            process: Id(number),
            node: Node {
                client: node.client_addr.to_string(),
                internal: node.internal_addr.to_string(),
                weight: 1,
                ..Node::default()
            },
            started_s: 0,
            lease: Duration::from_secs(10),
            confirm_after: Duration::from_millis(500),
            source: "etcd".into(),
        };
        Self {
            member: Member::new(config, None, MonoTime::ZERO),
            watch: None,
            has_notices: false,
        }
    }

    /// Returns whether the watch had changes to pass on.
    fn follow(&mut self, store: &Store, now: MonoTime) -> bool {
        let Some((id, next)) = &mut self.watch else {
            return false;
        };
        let entries = store.changes(*next, store.revision).to_vec();
        if entries.is_empty() {
            return false;
        }
        *next = store.revision + 1;
        self.member
            .handle_watch(*id, WatchEvent::Changed(entries), now);
        true
    }
}

impl Members {
    /// Imports a catalog file, and registers all its brokers.
    pub(super) fn start(file: &Catalog) -> Self {
        let mut steps = import::steps(file);
        let cluster = Cluster::new(Id(1), None, ClusterState::Running);
        steps.push(Step::put(&Key::Cluster, 0, &cluster));
        let mut store = Store::default();
        store.write(&steps).expect("without leases");
        let nodes = (1..).zip(file.nodes());
        let brokers = nodes.map(|(number, node)| Broker::new(number, node));
        let mut members = Self {
            store,
            brokers: brokers.collect(),
        };
        for node in 0..members.brokers.len() {
            members.poll(node, 0);
        }
        members
    }

    pub(super) fn catalog(&self, node: usize) -> Arc<Catalog> {
        self.brokers[node].member.catalog()
    }

    pub(super) fn notify(&mut self, node: usize, notice: Notice, now_us: u64) {
        let broker = &mut self.brokers[node];
        let now = MonoTime::from_micros(now_us);
        broker.member.handle_notice(notice, now);
        broker.has_notices = true;
    }

    /// Runs a broker's member until it waits, and returns its messages to the cores.
    pub(super) fn poll(&mut self, node: usize, now_us: u64) -> Vec<Update> {
        let now = MonoTime::from_micros(now_us);
        let broker = &mut self.brokers[node];
        let mut is_due = std::mem::take(&mut broker.has_notices) || broker.member.wake_at() <= now;
        let mut updates = Vec::new();
        while broker.follow(&self.store, now) || std::mem::take(&mut is_due) {
            while let Some(output) = broker.member.poll(now) {
                match output {
                    Output::Request(task, request) => {
                        let response = self.store.serve(&request, now_us);
                        broker.member.handle_response(task, response, now);
                    }
                    Output::Watch { id, from } => broker.watch = Some((id, from)),
                    Output::Progress => {
                        broker.follow(&self.store, now);
                        let progress = WatchEvent::Progress(self.store.revision);
                        let (id, _) = broker.watch.expect("it watches");
                        broker.member.handle_watch(id, progress, now);
                    }
                    Output::Catalog(catalog) => updates.push(Update::Catalog(catalog)),
                    Output::Stored(id) => updates.push(Update::Stored(id)),
                    Output::Fatal(why) => panic!("n{node} ends: {why}"),
                }
            }
        }
        updates
    }
}
