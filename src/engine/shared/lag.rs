//! `/lag`: followers, consumer groups and subscribers by name. The cores list them only when asked.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::auth::Grant;
use felix_uring_protocol::ids::{NodeId, ShardId};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

/// Followers, and groups, in one answer; the worst come first.
pub(crate) const MAX_ROWS: usize = 20_000;
const MAX_SUBSCRIBERS: usize = 20;
/// How long an answer waits to be fetched, and how long it is repeated afterwards.
const KEPT_FOR: Duration = Duration::from_secs(15);
const REPEATED_FOR: Duration = Duration::from_millis(500);

/// From the worst to the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FollowerState {
    Unreachable,
    Halted,
    Rebuilding,
    /// It has not said what it holds.
    Unconfirmed,
    /// It lacks what the leader had at its previous report.
    Lagging,
    CaughtUp,
}

#[derive(Debug, Clone, Serialize)]
pub struct FollowerLag {
    #[serde(serialize_with = "by_name")]
    pub shard: Arc<ShardId>,
    pub node: NodeId,
    pub state: FollowerState,
    /// The end of its main log, as last heard.
    pub offset: Option<u64>,
    /// Over all logs of the shard.
    pub lag_records: u64,
}

impl FollowerLag {
    pub fn rank(&self) -> impl Ord + use<> {
        (self.state, Reverse(self.lag_records))
    }
}

#[derive(Debug, Serialize)]
pub struct GroupLag {
    #[serde(serialize_with = "by_name")]
    pub shard: Arc<ShardId>,
    pub group: String,
    /// The stored position.
    pub offset: Option<u64>,
    /// With the redriven records that the position has passed.
    pub lag_records: u64,
    pub dead_letters: u64,
    /// The shard's backlog and its limit, if the stream has one and keeps its records for this group.
    pub backlog_bytes: Option<u64>,
    pub max_backlog_bytes: Option<u64>,
}

#[derive(Debug)]
pub struct SubscriberCursor {
    pub shard: Arc<ShardId>,
    pub grant: Option<Arc<Grant>>,
    pub address: SocketAddr,
    pub offset: u64,
    pub queued_bytes: usize,
}

/// One core's part of an answer.
#[derive(Debug, Default)]
pub struct CoreLag {
    pub followers: Vec<FollowerLag>,
    pub groups: Vec<GroupLag>,
    /// Shards whose groups are missing, because their positions are being read.
    pub shards_loading: usize,
    pub subscribers: Vec<SubscriberCursor>,
    /// The readable end of each stream led: its subscribers may be on any core.
    pub ends: Vec<(Arc<ShardId>, u64)>,
}

fn by_name<S: Serializer>(shard: &ShardId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{shard:#}"))
}

pub type LagInquiry = Inquiry<CoreLag>;

/// The bytes of each shard that a core stores.
pub type CoreSizes = Vec<(Arc<ShardId>, u64)>;

/// A question that every core answers with its next report.
#[derive(Debug, Default)]
pub struct Inquiry<T> {
    until: Option<Instant>,
    parts: BTreeMap<u16, Arc<T>>,
}

impl<T: Default> Inquiry<T> {
    /// `None` until all `cores` have answered.
    pub fn ask(&mut self, cores: usize, now: Instant) -> Option<Vec<Arc<T>>> {
        self.expire(now);
        let until = self.until.get_or_insert(now + KEPT_FOR);
        (self.parts.len() == cores).then(|| {
            *until = (now + REPEATED_FOR).min(*until);
            self.parts.values().cloned().collect()
        })
    }

    pub fn awaits(&mut self, core: u16, now: Instant) -> bool {
        self.expire(now);
        self.until.is_some() && !self.parts.contains_key(&core)
    }

    pub fn answer(&mut self, core: u16, part: T) {
        self.parts.insert(core, Arc::new(part));
    }

    fn expire(&mut self, now: Instant) {
        if self.until.is_none_or(|until| until <= now) {
            *self = Self::default();
        }
    }
}

pub fn merge(node_id: &str, parts: &[Arc<CoreLag>]) -> Value {
    let ends: HashMap<_, _> = parts
        .iter()
        .flat_map(|part| part.ends.iter().cloned())
        .collect();
    let lag_of =
        |it: &SubscriberCursor| ends.get(&it.shard).map(|end| end.saturating_sub(it.offset));
    let mut followers: Vec<_> = parts.iter().flat_map(|part| &part.followers).collect();
    let mut groups: Vec<_> = parts.iter().flat_map(|part| &part.groups).collect();
    let mut subscribers: Vec<_> = parts.iter().flat_map(|part| &part.subscribers).collect();
    followers.sort_by_key(|it| (it.rank(), &it.shard));
    groups.sort_by_key(|it| (Reverse((it.lag_records, it.dead_letters)), &it.shard));
    subscribers.sort_by_cached_key(|it| Reverse((lag_of(it), it.queued_bytes)));
    let slowest = subscribers.iter().take(MAX_SUBSCRIBERS).map(|it| json!({
            "shard": format!("{:#}", it.shard), "subject": it.grant.as_ref().map(|grant| &grant.sub),
            "address": it.address, "offset": it.offset, "lag_records": lag_of(it), "queued_bytes": it.queued_bytes,
        }));
    json!({
        "node_id": node_id,
        "followers": followers[..followers.len().min(MAX_ROWS)],
        "groups": groups[..groups.len().min(MAX_ROWS)],
        "subscribers": slowest.collect::<Value>(),
        "totals": { "followers": followers.len(), "groups": groups.len(), "subscribers": subscribers.len() },
        "shards_loading": parts.iter().map(|part| part.shards_loading).sum::<usize>(),
    })
}
