//! Which broker leads each shard, and to which brokers a load therefore goes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::address::HostAddr;
use super::spec::Target;

/// Where the shards of a stream or cache are.
pub(crate) struct Layout {
    /// The client address that each node advertises.
    pub brokers: BTreeMap<String, Option<SocketAddr>>,
    /// The node id of each shard's owner.
    pub owners: Vec<Option<String>>,
    /// The addresses of `brokers`, with their host names.
    pub advertised: Vec<HostAddr>,
}

impl Layout {
    pub(crate) fn owner_addrs(&self) -> impl Iterator<Item = Option<SocketAddr>> + '_ {
        self.owners
            .iter()
            .map(|owner| *self.brokers.get(owner.as_ref()?)?)
    }

    /// For each shard of each target (an address that the load is sent to), the node at that address and whether it
    /// forwards. `None` if no node advertises the address, as behind a load balancer.
    fn paths(&self, targets: &[Target]) -> Option<Vec<(&str, bool)>> {
        let mut paths = Vec::new();
        for target in targets {
            let (node, _) = self
                .brokers
                .iter()
                .find(|(_, addr)| **addr == Some(target.addr))?;
            for shard in &target.shards {
                paths.push((
                    node.as_str(),
                    self.owners.get(*shard as usize)?.as_ref()? != node,
                ));
            }
        }
        Some(paths)
    }

    /// Targets among at most `most` of `addrs`, each with the shards that it has to forward. A shard goes to its owner
    /// only if there is no other address.
    pub(crate) fn forwarding(&self, addrs: &[SocketAddr], most: usize) -> Vec<Target> {
        let foreign = |&addr| {
            let shards = (0..)
                .zip(self.owner_addrs())
                .filter(|it| it.1 != Some(addr));
            Target {
                addr,
                shards: shards.map(|it| it.0).collect(),
            }
        };
        let mut targets = Vec::from_iter(addrs.iter().map(foreign));
        targets.retain(|it| !it.shards.is_empty());
        let targets = connected(&targets, most);
        let addr = targets.first().map_or(addrs[0], |it| it.addr);
        match targets.iter().all(|it| it.addr == addr) {
            true => vec![Target {
                addr,
                shards: (0..self.owners.len() as u32).collect(),
            }],
            false => targets.to_vec(),
        }
    }

    /// The share of the publishes that are forwarded, if each target gets equally many for each of its shards.
    pub(crate) fn forwarded_share(&self, targets: &[Target]) -> Option<f64> {
        let paths = self.paths(targets)?;
        Some(paths.iter().filter(|it| it.1).count() as f64 / paths.len() as f64)
    }

    pub(crate) fn mode(&self, targets: &[Target]) -> &'static str {
        match self.paths(targets) {
            None => "unknown",
            Some(paths) if paths.iter().all(|(_, forwards)| *forwards) => "forward",
            Some(paths) if paths.iter().any(|(_, forwards)| *forwards) => "mixed",
            Some(_) => "direct",
        }
    }

    pub(crate) fn role(&self, node: &str, targets: &[Target]) -> &'static str {
        let owns = self.owners.iter().flatten().any(|owner| owner == node);
        match (
            owns,
            self.paths(targets)
                .map(|paths| paths.contains(&(node, true))),
        ) {
            (true, Some(true)) => "both",
            (true, _) => "owner",
            (false, Some(true)) => "ingress",
            (false, Some(false)) => "idle",
            (false, None) => "unknown",
        }
    }
}

/// The first `connections` targets, since each needs a connection of its own. Warns if that leaves some out.
pub(crate) fn connected(targets: &[Target], connections: usize) -> &[Target] {
    if connections < targets.len() {
        eprintln!(
            "felix-bench: warning: --connections {connections} reaches only that many of {} brokers",
            targets.len()
        );
    }
    &targets[..connections.min(targets.len())]
}

/// One target for each owner, with its shards. `owners` has the owner's address for each shard.
pub(crate) fn direct_targets(owners: impl IntoIterator<Item = SocketAddr>) -> Vec<Target> {
    let mut targets: Vec<Target> = Vec::new();
    for (shard, addr) in (0..).zip(owners) {
        match targets.iter_mut().find(|target| target.addr == addr) {
            Some(target) => target.shards.push(shard),
            None => targets.push(Target {
                addr,
                shards: vec![shard],
            }),
        }
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_no_broker_advertises_is_not_guessed_at() {
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let layout = Layout {
            brokers: [("a".into(), Some(addr(1))), ("b".into(), Some(addr(2)))].into(),
            owners: vec![Some("a".into())],
            advertised: Vec::new(),
        };
        for (port, mode, role) in [
            (1, "direct", "idle"),
            (2, "forward", "ingress"),
            (3, "unknown", "unknown"),
        ] {
            let targets = [Target {
                addr: addr(port),
                shards: vec![0],
            }];
            assert_eq!(
                (layout.mode(&targets), layout.role("b", &targets)),
                (mode, role)
            );
        }
    }

    #[test]
    fn every_shard_is_reached_and_through_its_owner_only_if_there_is_no_other_address() {
        let [a, b, c] = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let layout = Layout {
            brokers: [("a", a), ("b", b), ("c", c)]
                .map(|(name, addr)| (name.into(), Some(addr)))
                .into(),
            owners: ["a", "b", "c", "a"].map(|it| Some(it.into())).into(),
            advertised: Vec::new(),
        };
        for (addrs, most, shards, share) in [
            (&[a, b, c][..], 9, "[[1, 2], [0, 2, 3], [0, 1, 3]]", 1.0),
            (&[a, b, c], 2, "[[1, 2], [0, 2, 3]]", 1.0),
            (&[b, c], 1, "[[0, 1, 2, 3]]", 0.75),
            (&[a, a], 9, "[[0, 1, 2, 3]]", 0.5),
        ] {
            let targets = layout.forwarding(addrs, most);
            assert_eq!(
                format!("{:?}", Vec::from_iter(targets.iter().map(|it| &it.shards))),
                shards
            );
            assert_eq!(layout.forwarded_share(&targets), Some(share));
        }
    }

    #[test]
    fn direct_targets_cover_every_shard_once() {
        let owner_of = [1, 2, 3, 1];
        let port = |owner: usize| SocketAddr::from(([127, 0, 0, 1], owner as u16));
        let targets = direct_targets(owner_of.map(port));
        assert_eq!(targets.len(), 3);
        assert_eq!(targets[0].shards, [0, 3]);
        assert_eq!(targets[2].addr.port(), 3);
        assert_eq!(direct_targets([port(1)]).len(), 1);
    }
}
