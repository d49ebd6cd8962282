//! Notices that a broker runs on another data directory than before, as when its disk is not mounted (CAT-5).
//!
//! A replicated shard is protected by its followers. An unreplicated one would open empty, so a broker that leads any
//! tells its peers the storage id of its directory. They remember it, and object to a directory with another id, until
//! an operator accepts that one.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_protocol::ids::ShardId;
use serde::{Deserialize, Serialize};

use super::{Guard, Identity};
use crate::etcd::values::Id;
use crate::layout::{Layout, Shape};
use crate::{Catalog, NodeInfo, ShardedSpec};

/// Whether a data directory is the one that has its broker's unreplicated shards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Standing {
    /// No peer has objected to it.
    #[default]
    Established,
    /// It was empty at its first start, and some peers have yet to answer.
    New,
    /// It takes the place of any other directory, which some peers have yet to learn.
    Accepted,
    /// A peer remembers another directory of this broker.
    Replacement,
}

/// The storage id that each peer has announced.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerDirectories(BTreeMap<String, Id>);

impl PeerDirectories {
    /// Returns false if `peer` had another directory. That one stays remembered until the new one is accepted.
    pub fn on_announced(&mut self, peer: &str, storage: Id, is_accepted: bool) -> bool {
        let known = self.0.entry(peer.to_owned()).or_insert(storage);
        if is_accepted {
            *known = storage;
        }
        *known == storage
    }

    /// A node id that is used again after its removal is a new broker.
    pub fn retain_nodes_of(&mut self, catalog: &Catalog) {
        self.0.retain(|peer, _| catalog.node_by_id(peer).is_some());
    }
}

/// What a peer has said to the announcement of this broker's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryAnswer {
    Remembered,
    KnowsAnother,
    /// The peer takes no announcement, for example because it is of another implementation.
    Refused,
    Silent,
}

/// The last answer of each peer since the broker's start.
#[derive(Debug, Default)]
pub(super) struct Announcement {
    answers: BTreeMap<String, DirectoryAnswer>,
    /// Until then a new directory waits for the first answers.
    is_wait_over: bool,
}

impl Identity {
    /// Remembers the names that the layout `before` gave to this broker alone, while their records may be in another
    /// directory. More replicas would only copy the empty logs.
    pub(super) fn note_unreplicated(&mut self, before: &Layout) {
        if self.standing != Standing::Replacement {
            self.missing.clear();
            return;
        }
        let is_alone = |shape: &Shape| {
            let mut shards = shape.shards.iter();
            shards.any(|shard| shard.replicas.len() == 1 && shard.holds(&self.node))
        };
        let alone = before.names.iter().filter(|(_, shape)| is_alone(shape));
        let titles = BTreeSet::from_iter(alone.map(|(title, _)| title.clone()));
        self.missing.extend(titles);
    }
}

impl Guard {
    pub(super) fn standing(&self) -> Standing {
        let known = self.identity.as_ref();
        known.map_or(Standing::New, |known| known.standing)
    }

    /// Whether the peers are to remember this directory in place of any other.
    pub fn is_accepted(&self) -> bool {
        self.standing() == Standing::Accepted
    }

    /// Whether unreplicated shards stay closed for the moment, because the peers may yet object to this directory.
    pub fn awaits_objections(&self) -> bool {
        self.standing() == Standing::New
            && self.stored.is_empty()
            && !self.announcement.is_wait_over
    }

    /// Lets a new directory open its shards, although some peers have not answered. They close again if one objects.
    pub fn stop_awaiting_objections(&mut self) {
        self.announcement.is_wait_over = true;
    }

    /// The peers that have yet to be told this directory's storage id.
    pub fn untold<'a>(&self, accepted: &'a Catalog) -> Vec<&'a NodeInfo> {
        if self.unreplicated(accepted).is_empty() {
            return Vec::new();
        }
        let is_untold = |peer: &&NodeInfo| {
            let answer = self.announcement.answers.get(peer.node_id.as_str());
            peer.node_id.as_str() != self.node && answer != Some(&DirectoryAnswer::Remembered)
        };
        accepted.nodes.iter().filter(is_untold).collect()
    }

    pub fn on_directory_answer(&mut self, accepted: &Catalog, peer: &str, answer: DirectoryAnswer) {
        self.announcement.answers.insert(peer.to_owned(), answer);
        if !self.is_accepted() && answer == DirectoryAnswer::KnowsAnother {
            self.identity.get_or_insert_default().standing = Standing::Replacement;
        } else if self.is_accepted() && self.untold(accepted).is_empty() {
            self.identity.get_or_insert_default().standing = Standing::Established;
        }
        self.establish_if_unopposed(accepted);
    }

    pub(super) fn establish_if_unopposed(&mut self, accepted: &Catalog) {
        if self.standing() != Standing::New {
            return;
        }
        if self.unreplicated(accepted).is_empty() {
            // No earlier directory has records that only this broker could serve.
            return self.accept_directory();
        }
        let untold = self.untold(accepted).into_iter();
        let answers = untold.map(|peer| {
            self.announcement
                .answers
                .get(peer.node_id.as_str())
                .copied()
        });
        let answers = Vec::from_iter(answers);
        self.announcement.is_wait_over |= !answers.contains(&None);
        if answers
            .iter()
            .all(|answer| *answer == Some(DirectoryAnswer::Refused))
        {
            self.identity.get_or_insert_default().standing = Standing::Established;
        }
    }

    /// The peers must learn that this directory replaces any other.
    pub(super) fn accept_directory(&mut self) {
        self.identity.get_or_insert_default().standing = Standing::Accepted;
        self.announcement.answers.clear();
    }

    fn unreplicated(&self, accepted: &Catalog) -> Vec<ShardId> {
        self.led_where(accepted, |_, _, assignment| assignment.replicas.len() == 1)
    }

    /// The shards whose records may be in another directory of this broker.
    pub(super) fn maybe_elsewhere(&self, accepted: &Catalog) -> Vec<ShardId> {
        if self.standing() != Standing::Replacement && !self.awaits_objections() {
            return Vec::new();
        }
        let known = self.identity.as_ref();
        let is_missing =
            |spec: &ShardedSpec| known.is_some_and(|known| known.missing.contains(&spec.title()));
        let names = Vec::from_iter(accepted.sharded.iter().map(is_missing));
        self.led_where(accepted, |at, _, assignment| {
            assignment.replicas.len() == 1 || names[at]
        })
    }

    pub(super) fn replacement_refusal(&self, accepted: &Catalog) -> Option<String> {
        let shards = self.maybe_elsewhere(accepted);
        let first = shards
            .first()
            .filter(|_| self.standing() == Standing::Replacement)?;
        Some(format!(
            "the other brokers know {} by another data directory, so its {} unreplicated shards, such as {first}, \
             stay closed; restart the broker on that directory, or give its records up and serve this one with \
             `felix-uring catalog accept`",
            self.node,
            shards.len()
        ))
    }

    pub fn peer_directories(&self) -> PeerDirectories {
        let known = self.identity.as_ref();
        known.map(|known| known.peers.clone()).unwrap_or_default()
    }

    /// Returns whether that changes the identity.
    pub fn remember_directories(&mut self, peers: &PeerDirectories) -> bool {
        let known = self.identity.get_or_insert_default();
        let is_changed = known.peers != *peers;
        if is_changed {
            known.peers.clone_from(peers);
        }
        is_changed
    }
}
