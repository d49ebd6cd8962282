//! The addresses of peers that the catalog gives by name.
//!
//! A lookup can block for seconds, so it has a thread of its own and delays neither a core nor a stop.
//! A name that cannot be resolved keeps the addresses it had.

use std::collections::HashMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use felix_uring_catalog::Catalog;
use felix_uring_engine::throttle::Throttle;
use felix_uring_protocol::ids::NodeId;

use super::identity::origin::DETACHED_HOST;

const PERIOD: Duration = Duration::from_secs(30);
const PERIOD_AFTER_FAILED_DIAL: Duration = Duration::from_secs(1);
const WARNING_PERIOD: Duration = Duration::from_secs(60);
/// Well below what a core's inbox holds.
const MAX_WAITING_CHANGES: usize = 64;

type Change = (NodeId, Vec<SocketAddr>);

/// The control thread's end; the lookup thread ends when it is dropped.
pub(super) struct Resolver {
    requests: Sender<Arc<Catalog>>,
    changes: Receiver<Change>,
    last_request: Option<(Instant, Arc<Catalog>)>,
    period: Duration,
}

impl Resolver {
    pub(super) fn start(me: NodeId) -> std::io::Result<Self> {
        let (requests, catalogs) = bounded(1);
        let (changed, changes) = bounded(MAX_WAITING_CHANGES);
        let thread = std::thread::Builder::new().name("resolver".into());
        thread.spawn(move || look_up(&me, &catalogs, &changed))?;
        Ok(Self {
            requests,
            changes,
            last_request: None,
            period: PERIOD,
        })
    }

    /// A dial has failed: the peer may have moved.
    pub(super) fn look_soon(&mut self) {
        self.period = PERIOD_AFTER_FAILED_DIAL;
    }

    /// Starts the lookups that are due, and returns the peers whose addresses have changed.
    pub(super) fn poll(&mut self, now: Instant, catalog: &Arc<Catalog>) -> Vec<Change> {
        let last = self.last_request.as_ref();
        let is_due =
            last.is_none_or(|(at, of)| now >= *at + self.period || !Arc::ptr_eq(of, catalog));
        if is_due && self.requests.try_send(Arc::clone(catalog)).is_ok() {
            self.last_request = Some((now, Arc::clone(catalog)));
            self.period = PERIOD;
        }
        self.changes.try_iter().take(MAX_WAITING_CHANGES).collect()
    }
}

fn look_up(me: &NodeId, catalogs: &Receiver<Arc<Catalog>>, changed: &Sender<Change>) {
    let mut peers: HashMap<NodeId, (Vec<SocketAddr>, Throttle)> = HashMap::new();
    for catalog in catalogs {
        peers.retain(|peer, _| catalog.node_by_id(peer.as_str()).is_some());
        for node in catalog.nodes() {
            let (peer, addr) = (&node.node_id, &node.internal_addr);
            if addr.as_socket_addr().is_some() || peer == me || addr.host() == DETACHED_HOST {
                continue;
            }
            let (known, warning) = peers.entry(peer.clone()).or_default();
            match (addr.host(), addr.port()).to_socket_addrs() {
                Ok(found) => {
                    if update(known, found.as_slice())
                        && changed.send((peer.clone(), known.clone())).is_err()
                    {
                        return;
                    }
                }
                Err(error) if warning.is_due(Instant::now(), WARNING_PERIOD) => {
                    tracing::warn!(%peer, %addr, %error, "the name cannot be resolved");
                }
                Err(_) => {}
            }
        }
    }
}

/// True when the set changed. Known addresses keep their order and each appears once, so that a link
/// that tries them in turn reaches all, however the name server shuffles them.
fn update(known: &mut Vec<SocketAddr>, found: &[SocketAddr]) -> bool {
    let before = known.clone();
    known.retain(|addr| found.contains(addr));
    for addr in found {
        if !known.contains(addr) {
            known.push(*addr);
        }
    }
    *known != before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shuffled_and_repeated_addresses_are_no_change() {
        let [a, b, c] = [1, 2, 3].map(|host| SocketAddr::from(([127, 0, 0, host], 1)));
        let mut known = vec![a, b];
        assert!(!update(&mut known, &[b, a, b]));
        assert!(update(&mut known, &[c, c, b]));
        assert_eq!(known, [b, c]);
    }
}
