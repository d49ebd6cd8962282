//! The broker's etcd lease and registration, the planner's election, and failure detection.
//!
//! A broker lists unresponsive peers as suspects in its registration. A suspect that is alive sees this and rewrites
//! its own registration. Otherwise the planner deletes that registration, as the expiry of its lease would later. This
//! only speeds up failover; safety does not depend on it.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_protocol::ids::NodeId;
use felix_uring_protocol::time::MonoTime;

use super::{Member, Task};
use crate::etcd::features::FEATURES;
use crate::etcd::key::Key;
use crate::etcd::store::{Change, LeaseId, Request, Revision, Step};
use crate::etcd::values::{Holder, Id, Intent, Live, Node};

/// How long a newly registered broker is not suspected, since its peers may not have connected to it yet.
const START_GRACE: Duration = Duration::from_millis(1500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Life {
    #[default]
    Running,
    Stopping,
    Released,
}

#[derive(Debug, Default)]
pub(super) struct Registration {
    lease: Option<LeaseId>,
    /// The lease's lifetime, as granted by the store.
    pub ttl: Duration,
    life: Life,
    has_registered: bool,
    /// Whether the broker's `node` key in etcd has held this process's id at any time in the catalog's current epoch.
    owns_node: bool,
    claimed_at: Option<MonoTime>,
    /// For each suspect that has not rewritten its registration, when this broker first saw it listed as a suspect in
    /// etcd.
    unanswered: BTreeMap<(NodeId, Revision), MonoTime>,
}

impl Registration {
    pub(super) fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            ..Self::default()
        }
    }

    pub(super) fn on_new_epoch(&mut self) {
        (self.owns_node, self.claimed_at) = (false, None);
    }
}

impl Member {
    /// Whether this process has ever been registered.
    pub fn has_registered(&self) -> bool {
        self.registration.has_registered
    }

    pub fn storage(&self) -> Id {
        self.config.storage
    }

    /// Sets the addresses and other details that this broker writes to etcd
    /// ([`MemberConfig::node`](super::MemberConfig::node)). Call it before the first registration.
    pub fn advertise(&mut self, node: Node) {
        self.config.node = node;
    }

    /// Asks the other brokers to take over this broker's leaderships; see [`is_drained`](Self::is_drained).
    pub fn stop(&mut self) {
        self.registration.life = Life::Stopping;
        self.routes_changed |= self.has_registered();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.registration.life != Life::Running
    }

    /// Ends the registration, once the cores have stopped.
    pub fn release(&mut self) {
        self.registration.life = Life::Released;
        self.pause(Task::Lease, Duration::ZERO);
    }

    pub fn is_released(&self) -> bool {
        self.registration.life == Life::Released && self.registration.lease.is_none()
    }

    pub(super) fn keep_lease(&mut self) {
        let request = match (self.registration.lease, self.registration.life) {
            (Some(lease), Life::Released) => Request::Revoke(lease),
            (Some(lease), _) => Request::KeepAlive(lease),
            (None, Life::Running | Life::Stopping) if self.is_current() => {
                Request::Grant(self.config.lease)
            }
            (None, _) => return,
        };
        if self.is_ready(Task::Lease) {
            self.send(Task::Lease, request);
        }
    }

    pub(super) fn on_lease(&mut self, id: LeaseId, ttl: Duration) {
        (self.registration.lease, self.registration.ttl) = (Some(id), ttl);
        if self.registration.life != Life::Released {
            // Renew the lease often, because a renewal also detects a hung etcd endpoint.
            self.pause(Task::Lease, (ttl / 4).min(Duration::from_secs(1)));
        }
    }

    pub(super) fn on_lease_ended(&mut self) {
        self.registration.lease = None;
        self.pause(Task::Lease, Duration::ZERO);
        self.distrust_absences();
    }

    pub(super) fn check_registration(&mut self) {
        let (me, process) = (&self.config.me, Some(self.config.process));
        let Some(node) = self.view.nodes.get(me) else {
            return;
        };
        let is_rejected = self
            .view
            .live
            .get(me)
            .is_some_and(|live| live.rejects == process);
        if node.process == process {
            self.registration.owns_node = true;
            self.registration.has_registered = true;
        } else if is_rejected || self.registration.owns_node {
            self.fail(format!("another broker runs as {me}, at {}; give each broker its own node-id and data directory", node.internal));
        }
    }

    /// Refuses to join beside a running broker of a release before 0.8.0, whose planner, for one, would never make a
    /// name `quorum` once its new replicas are filled.
    pub(super) fn check_floor(&mut self) {
        if self.has_registered() || !self.is_current() {
            return;
        }
        // This broker's own registration is that of its previous process, which `claim` deals with.
        let others = self
            .view
            .running_below_floor()
            .filter(|id| **id != self.config.me);
        let others = Vec::from_iter(others.map(NodeId::as_str)).join(", ");
        if !others.is_empty() {
            self.fail(format!(
                "this release cannot join beside {others}, whose release is older than 0.8.0; upgrade every broker to 0.8.0 \
                 first, or stop them all. A broker that was killed counts as running for its catalog-lease-s"
            ));
        }
    }

    pub(super) fn register(&mut self) {
        let Some(lease) = self.registration.lease else {
            return;
        };
        if self.registration.life == Life::Released || !self.is_ready(Task::Register) {
            return;
        }
        let mut steps = self.withdrawals();
        match self.view.live.get(&self.config.me).cloned() {
            _ if !steps.is_empty() => {}
            Some(live) if live.process != self.config.process => {
                steps.extend(self.claim(&live, lease))
            }
            Some(live) if self.registration.owns_node => {
                steps.extend(self.refresh(&live, live.revision, lease));
                if self.view.planner().is_none() {
                    steps.push(self.hold(&Key::Planner, lease));
                }
                steps.extend(self.confirm_suspicions(&live));
            }
            Some(_) | None => steps.push(self.enter(lease)),
        }
        self.write(Task::Register, steps);
    }

    fn leased(&self, key: &Key, value: &impl serde::Serialize, lease: LeaseId) -> Step {
        Step::new(
            key,
            self.view.revision_of(key),
            Change::put(key, value, Some(lease)),
        )
    }

    fn hold(&self, key: &Key, lease: LeaseId) -> Step {
        self.leased(
            key,
            &Holder {
                node: self.config.me.clone(),
                process: self.config.process,
            },
            lease,
        )
    }

    fn live(&self) -> Live {
        let mut disks = self.disks.clone().at_paces(&self.paces);
        if disks.cores > 0 && self.has_outdated_cores {
            disks = disks.on_every_core();
        }
        Live {
            storage: self.config.storage,
            process: self.config.process,
            started_s: self.config.started_s,
            stopping: self.is_stopping(),
            suspects: BTreeMap::new(),
            rejects: None,
            disks,
        }
    }

    fn enter(&mut self, lease: LeaseId) -> Step {
        self.distrust_absences();
        let me = &self.config.me;
        let known = self.view.nodes.get(me);
        let node = Node {
            storage: Some(self.config.storage),
            process: Some(self.config.process),
            intent: match known.map(|node| node.intent) {
                Some(Intent::Draining) if !self.has_registered() => Intent::Active,
                intent => intent.unwrap_or_default(),
            },
            features: FEATURES.iter().map(|&name| name.to_owned()).collect(),
            unknown: known.map(|node| node.unknown.clone()).unwrap_or_default(),
            ..self.config.node.clone()
        };
        let key = Key::Node(me.clone());
        let mut step = self.leased(&Key::Live(me.clone()), &self.live(), lease);
        step.changes.push(Change::put(&key, &node, None));
        step.changes
            .push(Change::Delete(Key::Claim(me.clone()).to_string()));
        step.if_unchanged(&key, self.view.revision_of(&key))
    }

    /// Asks, by writing a `claim` key, to take over this node id from the registered process `other`. If alive, `other`
    /// rejects the claim. If not, this process registers when the old lease expires, or after `confirm_after` if both
    /// processes have the same storage id and address.
    fn claim(&mut self, other: &Live, lease: LeaseId) -> Option<Step> {
        let me = &self.config.me;
        if self
            .view
            .claims
            .get(me)
            .is_none_or(|claim| claim.process != self.config.process)
        {
            self.registration.claimed_at = None;
            return Some(self.hold(&Key::Claim(me.clone()), lease));
        }
        let is_restart = other.storage == self.config.storage
            && self.view.nodes.get(me)?.internal == self.config.node.internal;
        if !is_restart && self.registration.claimed_at.is_none() {
            tracing::warn!(
                "this node id is still registered with another address or data directory; waiting for that registration to expire, up to catalog-lease-s"
            );
        }
        let since = *self.registration.claimed_at.get_or_insert(self.now);
        (is_restart && self.is_due(since + self.config.confirm_after)).then(|| self.enter(lease))
    }

    fn refresh(&mut self, stored: &Live, revision: Revision, lease: LeaseId) -> Option<Step> {
        let mut live = self.live();
        for node in self.presence.silent.clone() {
            let since = self.presence.registered_at(&node);
            if since.is_some_and(|since| self.is_due(since + START_GRACE)) {
                let current = self.view.revision_of(&Key::Live(node.clone()));
                let suspected_at = stored.suspects.get(&node).copied().unwrap_or(current);
                live.suspects.insert(node, suspected_at);
            }
        }
        let me = &self.config.me;
        live.rejects = self
            .view
            .claims
            .get(me)
            .map(|claim| claim.process)
            .or(stored.rejects);
        let is_suspected = self
            .view
            .live
            .values()
            .any(|other| other.suspects.get(me) == Some(&revision));
        (is_suspected || live != *stored).then(|| self.leased(&Key::Live(me.clone()), &live, lease))
    }

    /// Deletes the registrations of suspects that have not reacted. The planner does this, or any broker if the
    /// planner is itself a suspect.
    fn confirm_suspicions(&mut self, mine: &Live) -> Vec<Step> {
        let earlier = std::mem::take(&mut self.registration.unanswered);
        let may_confirm = self.is_planner()
            || self
                .view
                .planner()
                .is_none_or(|holder| mine.suspects.contains_key(&holder.node));
        let mut steps = Vec::new();
        for node in mine.suspects.keys() {
            let key = Key::Live(node.clone());
            let revision = self.view.revision_of(&key);
            let accusers = || {
                self.view
                    .live
                    .values()
                    .filter_map(|live| live.suspects.get(node))
            };
            if !self.presence.silent.contains(node) || !accusers().any(|at| *at == revision) {
                continue;
            }
            // With three or more registered brokers, two must suspect the peer: a single accuser may itself be cut off.
            let is_seconded = accusers().count() >= 2 || self.view.live.len() <= 2;
            let suspicion = (node.clone(), revision);
            let since = earlier.get(&suspicion).copied().unwrap_or(self.now);
            self.registration.unanswered.insert(suspicion, since);
            if may_confirm && is_seconded && self.is_due(since + self.config.confirm_after) {
                tracing::warn!(%node, "a broker answers neither its peers nor etcd; its registration is ended");
                steps.push(Step::delete(&key, revision));
            }
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::member::{MemberConfig, Output};
    use crate::etcd::store::{Body, Entry, Response};
    use crate::etcd::values::{Cluster, ClusterState, encode};
    use felix_uring_protocol::stall::DiskPace;
    use serde_json::json;

    fn member() -> Member {
        let config = MemberConfig {
            me: NodeId::new("a").unwrap(),
            storage: Id(1),
            process: Id(1),
            node: Node::default(),
            started_s: 0,
            lease: Duration::from_secs(10),
            confirm_after: Duration::from_secs(1),
            source: "etcd".into(),
        };
        Member::new(config, None, MonoTime::ZERO)
    }

    /// Lets the broker `a` read a cluster in which `node` last registered these features. Returns why it stops, if it does.
    fn refusal(node: &str, features: &[&str], is_live: bool) -> Option<String> {
        // Has the fields of both the `node` and the `live` key.
        let broker = json!({
            "client": "h:1", "internal": "h:2", "weight": 1, "intent": "active", "features": features,
            "storage": Id(2), "process": Id(2), "started_s": 0, "stopping": false, "suspects": {},
        });
        let entry = |key, value| Entry {
            key,
            value: Some(value),
            revision: 1,
        };
        let cluster = Cluster::new(Id(1), None, ClusterState::Running);
        let mut entries = vec![
            entry("cluster".to_owned(), encode(&cluster)),
            entry(format!("node/{node}"), encode(&broker)),
        ];
        entries.extend(is_live.then(|| entry(format!("live/{node}"), encode(&broker))));
        let mut member = member();
        loop {
            match member.poll(MonoTime::ZERO).expect("it joins or stops") {
                Output::Request(Task::Read, _) => {
                    let body = Body::Entries {
                        entries: entries.clone(),
                        has_more: false,
                    };
                    member.handle_response(
                        Task::Read,
                        Ok(Response { revision: 1, body }),
                        MonoTime::ZERO,
                    );
                }
                Output::Request(Task::Lease, _) => return None,
                Output::Fatal(why) => return Some(why),
                _ => {}
            }
        }
    }

    #[test]
    fn a_broker_refuses_to_join_only_beside_a_running_release_before_0_8() {
        let of_0_7 = &FEATURES[..12];
        let of_0_8 = &FEATURES[..13];
        let why = refusal("old", of_0_7, true).unwrap();
        assert!(
            why.contains("beside old") && why.contains("to 0.8.0"),
            "{why}"
        );
        assert_eq!(refusal("old", of_0_7, false), None);
        assert_eq!(refusal("a", of_0_7, true), None);
        assert_eq!(refusal("previous", of_0_8, true), None);
    }

    #[test]
    fn a_stalled_core_counts_for_all_while_the_catalog_names_other_cores() {
        let mut member = member();
        member.set_paces(vec![DiskPace::Normal, DiskPace::Stalled]);
        assert_eq!(member.live().disks.stalled_cores, [1].into());
        member.set_outdated_cores(true);
        assert_eq!(member.live().disks.stalled_cores, [0, 1].into());
    }
}
