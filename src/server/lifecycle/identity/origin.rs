//! Keeps a copy of a data directory away from the cluster that it came from.
//!
//! A copy has the original's node id, storage id and addresses of peers. Started for a drill, it could take the
//! original's place, or learn of a removal and delete the very records that it was made to keep.
//!
//! The file `origin` says where the directory last ran. Other files at the same address are a restored backup or a
//! new disk, and the same files at another address are a broker that has moved. Only if both differ is it a copy.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use felix_uring_catalog::Catalog;
use felix_uring_catalog::etcd::remembered::Remembered;
use felix_uring_catalog::etcd::values::{Cluster, Id, Node, encode};
use felix_uring_catalog::etcd::view::View;
use serde::{Deserialize, Serialize};
use storage_uring::atomic_file::replace;

use super::files::read_if_present;
use super::membership::{read_remembered, remember};
use crate::config::{Config, IfCopied};
use crate::lifecycle::ServeError;
use crate::lifecycle::serve::start_error;

const ORIGIN: &str = "origin";
/// Stands for the hosts of a detached directory's brokers until they register again. It is never looked up.
pub(in crate::lifecycle) const DETACHED_HOST: &str = "detached.invalid";

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::lifecycle) struct Origin {
    path: String,
    /// The inode and creation time of the directory, which no copy of its files preserves.
    inode: u64,
    created: Option<Duration>,
    host: String,
    listener: SocketAddr,
    /// The internal addresses of the other brokers in a catalog file.
    peers: BTreeSet<String>,
    is_detached: bool,
}

impl Origin {
    fn here(config: &Config, dir: &Path, catalog: &Catalog) -> std::io::Result<Self> {
        let metadata = std::fs::metadata(dir)?;
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let peers = catalog
            .nodes()
            .iter()
            .filter(|it| it.node_id != config.node_id);
        Ok(Self {
            path: dir.canonicalize()?.display().to_string(),
            inode: metadata.ino(),
            created: (metadata.created().ok()).and_then(|it| it.duration_since(UNIX_EPOCH).ok()),
            host: host.trim().to_owned(),
            listener: config.internal_listen,
            peers: peers.map(|it| it.internal_addr.to_string()).collect(),
            is_detached: config.if_copied == IfCopied::Detach,
        })
    }

    /// `None` if an older release last used the directory.
    fn read(dir: &Path) -> Result<Option<Self>, ServeError> {
        let path = dir.join(ORIGIN);
        let decoded = read_if_present(&path)?.map(|bytes| serde_json::from_slice(&bytes));
        decoded.transpose().map_err(|_| {
            ServeError::Damaged(format!(
                "{} is damaged; remove the file: the next start writes it again",
                path.display()
            ))
        })
    }

    /// Call it once the catalog has admitted the broker, so that a copy which was turned away still counts as one.
    pub(crate) fn store(&self, dir: &Path) {
        if Self::read(dir).is_ok_and(|known| known.as_ref() == Some(self)) {
            return;
        }
        // A broker must be able to start on a full disk.
        if let Err(error) = self.write(dir) {
            tracing::warn!(%error, "the file {ORIGIN} cannot be written, so a copy of the data directory may not be recognised");
        }
    }

    fn write(&self, dir: &Path) -> std::io::Result<()> {
        replace(&dir.join(ORIGIN), &serde_json::to_vec(self)?)
    }

    fn has_files_of(&self, other: &Self) -> bool {
        (&self.path, self.inode, self.created) == (&other.path, other.inode, other.created)
    }

    fn has_address_of(&self, other: &Self) -> bool {
        (&self.host, self.listener) == (&other.host, other.listener)
    }
}

/// Judges the directory as a start would, and writes nothing.
pub(super) fn check(config: &Config, dir: &Path, catalog: &Catalog) -> Result<(), ServeError> {
    match super::is_unused(dir) {
        true => Ok(()),
        false => judge(config, dir, catalog).map(drop),
    }
}

/// Refuses or detaches a copy, before anything is sent to etcd or a peer. The caller holds the directory's lock.
pub(in crate::lifecycle) fn admit(
    config: &Config,
    catalog: &Catalog,
) -> Result<Origin, ServeError> {
    let dir = &config.data_dir;
    let (here, detached) = judge(config, dir, catalog)?;
    if let Some(detached) = detached {
        remember(dir, &detached)
            .and_then(|()| here.write(dir))
            .map_err(|error| start_error("cannot write to the data directory", &error))?;
        tracing::warn!(
            "this copy is detached from its cluster; give it an empty etcd, and run `felix-uring cluster recover` with the admin addresses of all copies"
        );
    }
    Ok(here)
}

/// Also returns the catalog to store if the directory is to be detached now.
fn judge(
    config: &Config,
    dir: &Path,
    catalog: &Catalog,
) -> Result<(Origin, Option<Remembered>), ServeError> {
    let mut here = Origin::here(config, dir, catalog)
        .map_err(|error| start_error("cannot look at the data directory", &error))?;
    if let Some(last) = Origin::read(dir)? {
        let (has_files, has_address) = (here.has_files_of(&last), here.has_address_of(&last));
        let shared_peer = here.peers.intersection(&last.peers).next();
        let may_reach = config.etcd.is_some() || shared_peer.is_some();
        match (config.if_copied, shared_peer) {
            (IfCopied::Refuse, _) if !has_files && !has_address && may_reach => {
                return Err(refusal(format!(
                    "the data directory is a copy of {}, which ran on {} at {}; for a drill start it with --if-copied detach, or if it replaces the original start it once with --if-copied rejoin",
                    last.path, last.host, last.listener
                )));
            }
            _ if last.is_detached && (has_files || has_address) => {
                here.is_detached = true;
                return Ok((here, None));
            }
            (IfCopied::Detach, _) if has_files && has_address => {
                return Err(refusal(
                    "the data directory is the original and not a copy; correct data-dir, or unset if-copied",
                ));
            }
            (IfCopied::Detach, _) if has_address => {
                return Err(refusal(
                    "this copy has the address of its original, where the other brokers would reach it; change internal-listen",
                ));
            }
            (IfCopied::Detach, Some(peer)) => {
                return Err(refusal(format!(
                    "the catalog names {peer}, a broker of the cluster that this copy came from; give every node a new address"
                )));
            }
            _ => {}
        }
    }
    let must_detach = here.is_detached && config.etcd.is_some();
    let detached = must_detach.then(|| detach(config, dir)).transpose()?;
    Ok((here, detached))
}

fn refusal(why: impl Into<String>) -> ServeError {
    ServeError::CatalogTooOld(why.into())
}

/// The stored catalog without addresses and under another cluster id, for which the original etcd is refused.
fn detach(config: &Config, dir: &Path) -> Result<Remembered, ServeError> {
    let stored = read_remembered(dir)?.ok_or_else(|| {
        refusal("the data directory has no catalog from etcd, so it cannot be detached; correct data-dir, or unset if-copied")
    })?;
    let (mut view, nowhere) = (View::of(&stored.snapshot), format!("{DETACHED_HOST}:1"));
    if view.nodes.values().all(|node| node.internal == nowhere) {
        return Ok(stored);
    }
    let own = &config.member;
    let advertised = [
        &own.client_advertise,
        &own.internal_advertise,
        &own.admin_advertise,
    ];
    let advertised = Vec::from_iter(advertised.into_iter().flatten().map(ToString::to_string));
    for (id, node) in &mut view.nodes {
        let addresses = [
            Some(&node.client),
            Some(&node.internal),
            node.admin.as_ref(),
        ];
        if let Some(address) = advertised.iter().find(|it| addresses.contains(&Some(it))) {
            return Err(refusal(format!(
                "this copy would advertise {address}, the address of the original {id}; change client-advertise, internal-advertise and admin-advertise"
            )));
        }
        node.text = encode(&Node {
            client: nowhere.clone(),
            internal: nowhere.clone(),
            admin: None,
            ..Node::clone(node)
        });
    }
    if let Some(cluster) = &mut view.cluster {
        // Not random, because the copies of all brokers must arrive at the same id.
        let id = Id(cluster.id.0.wrapping_add(0x9e37_79b9_7f4a_7c15));
        cluster.text = encode(&Cluster {
            id,
            ..Cluster::clone(cluster)
        });
    }
    Ok(Remembered {
        listeners: None,
        snapshot: view.snapshot(),
    })
}
