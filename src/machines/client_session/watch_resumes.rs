//! Tells a client that resumes a cache watch at a new leader that compaction has removed changes that it missed.
//!
//! The published client library's `ClusterClient` resumes such a watch by itself and ignores the answer's `resnapshot`
//! flag ("discard your state"), so its application would keep deleted keys. The broker cannot tell that resume from a
//! request by the application. So the first request gets a *lag error* (`CacheWatchLagged`), which does reach the
//! application, and the next gets the current values.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};

use felix_uring_protocol::ids::{Generation, ShardId};

use crate::cache::watch::WatchFilter;

/// A watch is assumed to come from `ClusterClient` if its QUIC stream has at least this number, as that client opens
/// this many streams first. Other clients get no lag error: one that reconnects for each attempt would always get it.
const CLUSTER_CLIENT_STREAMS: u64 = 40;
const MAX_REMEMBERED: usize = 1024;

/// The watches of one connection that were ended as lagged when they resumed.
#[derive(Debug, Default)]
pub struct WatchResumes {
    lagged: VecDeque<u64>,
}

impl WatchResumes {
    /// Whether a watch from below the log start offset must get a lag error instead of the current values. `stream` is
    /// the number of its QUIC stream. A watch from offset 0 never does: its client holds no outdated keys.
    pub fn must_lag(
        &mut self,
        stream: u64,
        (shard, generation): (&ShardId, Generation),
        filter: &WatchFilter,
        from: u64,
    ) -> bool {
        let may_have_moved = generation > Generation(1);
        if from == 0 || !may_have_moved || stream < CLUSTER_CLIENT_STREAMS {
            return false;
        }
        let mut hasher = DefaultHasher::new();
        (shard, &filter.key, filter.is_prefix, from).hash(&mut hasher);
        let watch = hasher.finish();
        if let Some(at) = self.lagged.iter().position(|it| *it == watch) {
            self.lagged.remove(at);
            return false;
        }
        if self.lagged.len() == MAX_REMEMBERED {
            self.lagged.pop_front();
        }
        self.lagged.push_back(watch);
        true
    }
}
