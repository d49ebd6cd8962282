//! Every bound of the broker in one place; their relations are asserted at compile time.
//!
//! Units are in the names. A bound that an operator may change has its default here and its
//! range in `config`. Where tenants share a bound, each may hold only its share: see `machines::shares`.

/// Longest tenant, namespace, stream or cache name, in bytes: the `str` bound of the internal wire.
pub const MAX_NAME_BYTES: usize = 512;

/// Most shards of one stream or cache.
pub const MAX_STREAM_SHARDS: u64 = 16_384;
/// Longest `str` on the internal wire, in bytes.
pub const MAX_STR_BYTES: usize = 512;
/// Longest credential on the internal wire, in bytes.
pub const MAX_CREDENTIAL_BYTES: usize = 16_384;
/// Most payloads in one internal frame.
pub const MAX_PAYLOADS: u32 = 65_536;
/// Longest body of an internal frame, in bytes.
pub const MAX_INTERNAL_BODY_BYTES: u32 = 64 << 20;
/// Longest client frame accepted after authentication, in bytes.
pub const MAX_CLIENT_FRAME_BYTES: u32 = 16 << 20;
/// Longest client frame accepted before authentication, in bytes.
pub const MAX_UNAUTHENTICATED_FRAME_BYTES: u32 = 64 << 10;
/// Largest single record payload accepted, in bytes. A JSON reader sees it as base64 (4/3 of the
/// size) and must still fit in a client frame.
pub const MAX_RECORD_BYTES: u32 = 11 << 20;
/// Longest cache or counter key, in bytes. A key of more than [`MAX_STR_BYTES`] cannot be forwarded
/// and is served by its owner only.
pub const MAX_CACHE_KEY_BYTES: usize = 64 << 10;
/// Memory the keys of one core's caches and counters may take; further new keys are refused.
pub const CACHE_INDEX_BYTES_PER_CORE: usize = 1 << 30;
/// Memory the values of one core's caches may take; older ones are read from the log.
pub const CACHE_VALUE_BYTES_PER_CORE: usize = 64 << 20;
/// Idempotent producers that one core remembers, each once for every shard it writes to; the longest silent
/// are forgotten. One takes up to 1.7 KiB.
pub const MAX_PRODUCERS_PER_CORE: usize = 65_536;

/// Bytes of what earlier leaders wrote to a shard that are searched for a producer's first batch.
pub const FIRST_BATCH_SEARCH_BYTES: u64 = 256 << 20;
/// Records that earlier leaders wrote within this time are searched even beyond `FIRST_BATCH_SEARCH_BYTES`.
#[doc(hidden)]
pub const FIRST_BATCH_SEARCH_TIME: std::time::Duration = std::time::Duration::from_secs(120);
/// How long after its last batch a producer is remembered whatever retention trims.
#[doc(hidden)]
pub const PRODUCER_LIFE: std::time::Duration = std::time::Duration::from_secs(24 * 3600);

/// Memory the keys of one core's stream state may take; commits with further keys are refused.
pub const STATE_INDEX_BYTES_PER_CORE: usize = 1 << 30;

/// Current values that one watch may start with.
pub const MAX_SNAPSHOT_KEYS: usize = 1 << 20;

/// Current values that all watches of one core may still have to be sent, at 16 bytes each.
pub const SNAPSHOT_KEYS_PER_CORE: usize = 8 << 20;

/// Requests of a leader that wait to be decided at one follower's log; more are refused as overload.
pub const FOLLOWER_WAITING_REQUESTS: usize = 64;
/// Bytes of batches that wait to be decided at one follower's log; a single batch may be larger.
pub const FOLLOWER_WAITING_BYTES: usize = 64 << 20;
/// Bytes of batches of one leader's connection read and not answered; a single batch may be larger.
pub const PEER_REPLICATION_BYTES: usize = 64 << 20;
/// Requests decided at one follower's log whose disk work is not durable yet; further ones wait.
pub const FOLLOWER_OWED_ANSWERS: usize = 256;
/// Bytes read at once, after at least one record, when a follower compares a batch with what it holds.
pub const FOLLOWER_COMPARE_READ_BYTES: usize = 256 << 10;
/// Payload bytes of one replicated batch, give or take one record.
pub const SHIP_BATCH_BYTES: u32 = 1 << 20;
/// Records of one replicated batch.
pub const SHIP_BATCH_RECORDS: u32 = 16_384;
/// The most batches of one log in flight to one follower, by default.
pub const SHIP_WINDOW_BATCHES: usize = 8;
/// The most payload bytes of one log in flight to one follower, by default. A single batch may be larger.
pub const SHIP_WINDOW_BYTES: u64 = 4 << 20;
/// The most replication requests in flight from one core to one broker, up to 0.2.0.
pub const SHIP_LANE_REQUESTS: usize = 256;
/// The most replication bytes in flight from one core to one broker, by default. A single request may be larger.
pub const SHIP_LANE_BYTES: u64 = 8 << 20;
/// Reads from the disk for the followers of one broker at once, unless `queue-depth` allows more.
pub const SHIP_LANE_DISK_READS: usize = 4;
/// Largest `retention-bytes` of a shard.
pub const MAX_RETENTION_BYTES: u64 = 1 << 50;
/// Longest `retention-age-s` of a shard: ten years.
pub const MAX_RETENTION_AGE_S: u64 = 10 * 366 * 86_400;
/// Longest name of a consumer group, in bytes.
pub const MAX_GROUP_NAME_BYTES: usize = 512;
/// Longest name of a member of a consumer group, in bytes.
pub const MAX_GROUP_MEMBER_BYTES: usize = 128;
/// The most records that one `felix-uring.group_ack_all` acknowledges.
pub const MAX_ACKS_PER_REQUEST: usize = 4096;
/// Consumer groups of one core held in memory; requests to further ones are refused.
pub const MAX_GROUPS_PER_CORE: usize = 4096;
/// Unsettled records, dead letters and waiting polls of one core's groups, at about 100 bytes
/// each; past it polls are refused.
pub const MAX_GROUP_HELD_PER_CORE: usize = 1_000_000;
/// Consumer groups of one core with a stored position; further ones are refused.
#[doc(hidden)]
pub const MAX_STORED_GROUPS_PER_CORE: usize = 100_000;

/// Payload bytes reserved for an answer whose size is not known yet. A larger one is requested again with its size.
#[doc(hidden)]
pub const USUAL_ANSWER_BYTES: usize = 16 << 10;

/// QUIC declares a packet lost once one that was sent this many packets later is acknowledged. With the 3 of RFC 9002,
/// slight reordering counts as loss, and quinn never undoes the cut of its window. A quinn receiver drops a packet that
/// is this late, so waiting longer gains nothing.
#[doc(hidden)]
pub const LOSS_PACKET_THRESHOLD: u32 = 129;
/// QUIC also declares an overtaken packet lost this many round trips after it was sent. TCP widens its tolerance up to
/// the same bound when it sees reordering (RFC 8985, section 6.2); quinn's is fixed.
#[doc(hidden)]
pub const LOSS_TIME_THRESHOLD: f32 = 2.0;

/// A limit that tenants share. A request is refused when its tenant holds its share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[doc(hidden)]
pub enum Limit {
    Groups,
    StoredGroups,
    GroupRecords,
    StateKeys,
    Snapshots,
    Subscriptions,
    QueuedBytes,
    BufferedBytes,
    CoreQueue,
    PeerRequests,
    WaitingTime,
}

impl Limit {
    /// The cause and the remedy, for the client.
    #[doc(hidden)]
    pub fn text(self) -> &'static str {
        match self {
            Self::Groups => {
                "the tenant holds its share of the 4096 active consumer groups of a core; an unused group leaves after ten minutes"
            }
            Self::StoredGroups => {
                "the tenant holds its share of the 100,000 stored consumer groups of a core; delete unused ones"
            }
            Self::GroupRecords => {
                "the tenant holds its share of the 1,000,000 unsettled records and dead letters of a core; settle or discard some"
            }
            Self::StateKeys => {
                "the tenant holds its share of the 1 GiB for state keys of a core; delete keys"
            }
            Self::Snapshots => {
                "the tenant holds its share of the watches that are still being sent their current values; try again"
            }
            Self::Subscriptions => {
                "too many subscriptions: the tenant holds its share of max-subscriptions on this core"
            }
            Self::QueuedBytes => {
                "unread answers fill the connection's or the tenant's share of client-queued-bytes; read them"
            }
            Self::BufferedBytes => {
                "unfinished frames fill the connection's or the tenant's share of client-buffered-bytes"
            }
            Self::CoreQueue => "the queue to the shard's core is full (lane-capacity)",
            Self::PeerRequests => {
                "the tenant holds its share of the owner's peer-inbound-in-flight"
            }
            Self::WaitingTime => {
                "the shard's core, disk or followers are too busy to answer in time; send less, or add shards and brokers"
            }
        }
    }
}

const _: () = assert!(MAX_CLIENT_FRAME_BYTES < MAX_INTERNAL_BODY_BYTES);
const _: () = assert!((MAX_RECORD_BYTES as u64) * 4 / 3 + 4096 < MAX_CLIENT_FRAME_BYTES as u64);
const _: () = assert!(MAX_NAME_BYTES <= MAX_STR_BYTES);
const _: () = assert!((MAX_CREDENTIAL_BYTES as u32) < MAX_UNAUTHENTICATED_FRAME_BYTES);
// An answer repeats the key, whose every byte may need six in JSON, beside the value in base64.
const _: () = assert!(
    (MAX_RECORD_BYTES as u64) * 4 / 3 + (MAX_CACHE_KEY_BYTES as u64) * 6 + 4096
        < MAX_CLIENT_FRAME_BYTES as u64
);
// A batch over its target by one record of the largest size, prefixes and names included.
const _: () = assert!(
    SHIP_BATCH_BYTES as u64
        + MAX_RECORD_BYTES as u64
        + SHIP_BATCH_RECORDS as u64 * 4
        + 3 * MAX_NAME_BYTES as u64
        + 4096
        < MAX_INTERNAL_BODY_BYTES as u64
);
const _: () = assert!(SHIP_BATCH_RECORDS <= MAX_PAYLOADS);
const _: () = assert!(CACHE_VALUE_BYTES_PER_CORE > MAX_RECORD_BYTES as usize);
// The batches that a leader has in flight for one log fit in the follower's queue.
const _: () = assert!(SHIP_WINDOW_BATCHES < FOLLOWER_WAITING_REQUESTS);
const _: () = assert!(
    SHIP_WINDOW_BYTES as usize + SHIP_BATCH_BYTES as usize + MAX_RECORD_BYTES as usize
        <= FOLLOWER_WAITING_BYTES
);
