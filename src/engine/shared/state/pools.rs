//! The addresses of the cluster clients that are alive. The connections of one client may be on several cores.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// By address, the connections on which a client keeps its pool of streams open.
#[derive(Debug, Default, Clone)]
pub(crate) struct ClientPools(Arc<Mutex<HashMap<SocketAddr, usize>>>);

/// Counts a pool until it is dropped.
pub(crate) struct CountedPool {
    pools: ClientPools,
    remote: SocketAddr,
}

impl ClientPools {
    pub(crate) fn add(&self, remote: SocketAddr) -> CountedPool {
        *self.0.lock().entry(remote).or_default() += 1;
        let pools = self.clone();
        CountedPool { pools, remote }
    }

    pub(crate) fn contains(&self, remote: &SocketAddr) -> bool {
        self.0.lock().contains_key(remote)
    }
}

impl Drop for CountedPool {
    fn drop(&mut self) {
        let mut counts = self.pools.0.lock();
        if let Some(others @ 1..) = counts.remove(&self.remote).map(|count| count - 1) {
            counts.insert(self.remote, others);
        }
    }
}
