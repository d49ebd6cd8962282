//! Holds the catalog on etcd against this broker's data directory and settings.

use std::net::SocketAddr;
use std::sync::Arc;

use felix_uring_catalog::etcd::member::Member;
use felix_uring_catalog::etcd::remembered::{Listeners, Remembered};
use felix_uring_catalog::etcd::values::Node;
use felix_uring_catalog::guard::{Guard, Stored};
use felix_uring_catalog::{Catalog, CatalogErrors, HostPort, check_accepted};
use felix_uring_machines::MonoTime;
use storage_uring::RecoveredSet;

use super::Checkpoint;
use crate::admin::SharedState;
use crate::config::Config;
use crate::lifecycle::ServeError;
use crate::lifecycle::identity::origin::DETACHED_HOST;
use crate::lifecycle::identity::{check_node, open_guard, tick_retention, warn_lowered};

pub(super) struct Admission {
    pub config: Config,
    guard: Guard,
    /// The directory has followed a cluster on etcd, whose id the member checks.
    is_member: bool,
    listeners: Option<Listeners>,
    /// The generations that the logs had accepted at the start.
    floor: Stored,
    /// Why shards are not led.
    pub objection: Option<String>,
}

impl Admission {
    pub(super) fn new(
        config: &Config,
        remembered: Option<&Remembered>,
        recovered: &RecoveredSet,
        state: &SharedState,
    ) -> Result<Self, ServeError> {
        let (guard, saved) = open_guard(config, recovered, state)?;
        check_node(config, saved.as_ref())?;
        Ok(Self {
            config: config.clone(),
            guard,
            is_member: remembered.is_some(),
            listeners: remembered.and_then(|remembered| remembered.listeners),
            floor: state.all_accepted().into_iter().collect(),
            objection: None,
        })
    }

    /// Judges what the member has read, before it writes anything. Returns what it is to register.
    pub(super) fn admit(&mut self, member: &Member) -> Result<Node, String> {
        if !self.is_member {
            let catalog = member.catalog();
            CatalogErrors::unless_empty(self.guard.judge_first_view(&catalog))
                .and_then(|()| check_accepted(&catalog, &|shard| self.floor.get(shard).copied()))
                .map_err(|errors| errors.to_string())?;
            self.is_member = true;
        }
        let (config, own) = (&self.config, &self.config.member);
        let known = member.view().nodes.get(&config.node_id);
        let is_imported = known.is_some_and(|node| node.process.is_none());
        let address = |side, given: &Option<HostPort>, listener, known: Option<&String>| {
            let is_unchanged =
                is_imported || self.listeners.is_some_and(|last| last.contains(&listener));
            let known = known.and_then(|text| HostPort::parse(text).ok());
            let known = known.filter(|it| it.host() != DETACHED_HOST);
            let found = given
                .clone()
                .or_else(|| reachable(listener, known, is_unchanged));
            found.ok_or_else(|| format!("{side}-listen = {listener} is no address that others can dial; set {side}-advertise"))
        };
        let client = address(
            "client",
            &own.client_advertise,
            config.client_listen,
            known.map(|node| &node.client),
        )?;
        let internal = address(
            "internal",
            &own.internal_advertise,
            config.internal_listen,
            known.map(|node| &node.internal),
        )?;
        let admin = own
            .admin_advertise
            .clone()
            .or_else(|| reachable(config.admin_listen, Some(internal.clone()), false));
        Ok(Node {
            client: client.to_string(),
            internal: internal.to_string(),
            admin: admin.as_ref().map(HostPort::to_string),
            rack: own.rack.clone(),
            zone: own.zone.clone(),
            weight: own.weight,
            cores: Some(config.executor.cores.count() as u16),
            ..Node::default()
        })
    }

    /// The catalog as the cores are to follow it.
    pub(super) fn in_force(&mut self, catalog: &Catalog, now: MonoTime) -> Arc<Catalog> {
        warn_lowered(
            self.guard.accept(catalog, now),
            self.config.core.retention_grace,
        );
        let mut in_force = self.guard.in_force(catalog);
        self.objection = in_force.withhold_below(&self.floor).map(|shard| {
            format!("the catalog has {shard} below a generation that this broker has accepted; if etcd was restored, run `felix-uring cluster recover`")
        });
        Arc::new(in_force)
    }

    /// True when the cores need the catalog again.
    pub(super) fn tick(&mut self, now: MonoTime) -> bool {
        tick_retention(&mut self.guard, now)
    }

    pub(super) fn checkpoint(&self, member: &Member) -> Checkpoint {
        let listeners = [self.config.client_listen, self.config.internal_listen];
        Checkpoint {
            view: member.view().shared(),
            listeners: member
                .has_registered()
                .then_some(listeners)
                .or(self.listeners),
            identity: self.guard.identity().cloned(),
        }
    }
}

/// The catalog's address may be a name or lead through a NAT, so it stays until the listener changes.
fn reachable(
    listener: SocketAddr,
    known: Option<HostPort>,
    is_unchanged: bool,
) -> Option<HostPort> {
    let text = match known {
        Some(known) if is_unchanged => return Some(known),
        Some(known) if listener.ip().is_unspecified() => format!(
            "{}:{}",
            known.to_string().rsplit_once(':')?.0,
            listener.port()
        ),
        _ => listener.to_string(),
    };
    HostPort::parse(&text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_stays_until_its_listener_changes() {
        for (listener, known, is_unchanged, expected) in [
            ("127.0.0.1:1", "nat:2", true, "nat:2"),
            ("127.0.0.1:1", "nat:2", false, "127.0.0.1:1"),
            ("[::]:1", "[::1]:2", false, "[::1]:1"),
            ("0.0.0.0:1", "", true, ""),
        ] {
            let found = reachable(
                listener.parse().unwrap(),
                HostPort::parse(known).ok(),
                is_unchanged,
            );
            assert_eq!(found, HostPort::parse(expected).ok());
        }
    }
}
