//! The in-memory state of one cache shard, built from its two logs.
//!
//! A cache shard has a log of puts and deletes ([`CacheIndex`]) and a log of counter deltas
//! ([`CounterIndex`]). The state of each is the result of replaying its log, so it can be rebuilt at any
//! time. A write is *staged* (its record is encoded), appended by the driver, and *applied* once durable,
//! in log order. Reads never see a staged write. This module does no I/O: records, offsets and the time
//! are passed in.
//!
//! Invariants:
//! * CACHE-1: records are applied in offset order without a gap, and only once durable. A get never
//!   returns a value that a power cut could take back.
//! * CACHE-2: the state after applying records equals the state after replaying them.
//! * CACHE-3: when a staged write is abandoned, so is every later one, because the overflow checks of later counter
//!   adds included it.
//! * CACHE-4: a time to live becomes one absolute time when the owner stages the put. An expired entry is a miss for
//!   get and delete, even before the leader has written a delete record for it.
//! * CACHE-5: compaction changes no value: a copied record holds the key's value as of its new offset, and the log is
//!   not trimmed while a key's current record lies below the new base ([`LogUse`] counts such records).
//!
//! Memory: about 75 bytes for a short key, and 90 plus its length for a longer one, without the value (see
//! `key_map`). Values stay in memory up to a bound that the driver enforces; beyond it the oldest are read
//! from the log.

mod compact;
#[cfg(test)]
mod compaction_tests;
mod counters;
mod cursors;
mod index;
#[cfg(test)]
mod index_tests;
mod key_map;
mod letters;
pub mod record;
mod scan;
mod values;
pub mod watch;
mod write;

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use felix_uring_protocol::wire::client::messages::CacheCondition;
use felix_uring_protocol::wire::internal::{CacheOp, CacheOpKind};

use super::Failure;
use super::forward::ForwardOp;

pub use compact::{Compaction, CompactionLimits, CompactionStep, Copy, LogUse};
pub use counters::{CounterIndex, Overflow, StagedAdd};
pub use index::{LogIndex, Served, Staged, Written};
pub(crate) use key_map::KeyMap;
pub use record::RecordFault;
pub use scan::Prefixes;
pub use values::{CacheIndex, NO_OP_KEY};
pub use watch::{WatchOpened, WatchStart};
pub use write::{Applied, Lookup, StagedWrite};

/// The logs whose state is kept in memory. A cache shard has `Values` and `Counters`. A stream shard has `Cursors` and
/// `DeadLetters` for its consumer groups, in the same record format as `Values`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum CacheLog {
    Values,
    Counters,
    Cursors,
    DeadLetters,
}

/// One operation on one key, parsed and checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheRequest {
    pub key: Arc<str>,
    pub operation: Operation,
}

/// What is done to a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Put {
        value: Bytes,
        /// `None` never expires.
        ttl_ms: Option<NonZeroU64>,
    },
    Get,
    Delete,
    CounterAdd {
        delta: i64,
    },
    CounterGet,
    /// A get that also returns the key's version, which conditional writes compare.
    GetVersioned,
    /// A put that is applied only if the condition holds.
    PutIf {
        value: Bytes,
        ttl_ms: Option<NonZeroU64>,
        condition: CacheCondition,
    },
    /// A delete that is applied only if the key has this version.
    DeleteIf {
        version: u64,
    },
    /// Opens a watch: a subscription to changes of the key or, with `is_prefix`, of all keys that start with it. A
    /// watch request is never forwarded to another broker.
    Watch {
        is_prefix: bool,
        start: WatchStart,
    },
}

/// The result of a versioned get or a conditional write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned {
    /// False if the write's condition did not hold.
    pub applied: bool,
    /// The key's version after the operation; `None` if the key is missing or has expired.
    pub version: Option<u64>,
    /// What a get found.
    pub value: Option<Bytes>,
}

/// The result of a cache operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheReply {
    /// The put is durable.
    Stored,
    /// The value that a get found or a delete removed, which may be empty; `None` if the key had no value.
    Value(Option<Bytes>),
    /// A counter's sum; `None` if it was never written.
    Sum(Option<i64>),
    Versioned(Versioned),
    Watch(WatchOpened),
}

impl CacheRequest {
    /// Parses a request that a peer forwarded. Fails if the value of a counter add is not 8 bytes long.
    pub fn of_forward(op: &CacheOp) -> Result<Self, Failure> {
        let operation = match op.op {
            CacheOpKind::Put => Operation::Put {
                value: op.value.clone(),
                ttl_ms: NonZeroU64::new(op.ttl_ms),
            },
            CacheOpKind::Get => Operation::Get,
            CacheOpKind::Delete => Operation::Delete,
            CacheOpKind::CounterAdd => match <[u8; 8]>::try_from(op.value.as_ref()) {
                Ok(delta) => Operation::CounterAdd {
                    delta: i64::from_be_bytes(delta),
                },
                Err(_) => return Err(Failure::BadDelta),
            },
            CacheOpKind::CounterGet => Operation::CounterGet,
        };
        Ok(Self {
            key: Arc::from(op.key.as_str()),
            operation,
        })
    }

    /// Parses a conditional write or versioned get that a peer forwarded.
    pub fn of_conditional(
        op: &CacheOp,
        condition: Option<CacheCondition>,
    ) -> Result<Self, Failure> {
        let Self { key, operation } = Self::of_forward(op)?;
        let operation = match (operation, condition) {
            (Operation::Get, None) => Operation::GetVersioned,
            (Operation::Put { value, ttl_ms }, Some(condition)) => Operation::PutIf {
                value,
                ttl_ms,
                condition,
            },
            (Operation::Delete, Some(CacheCondition::Version(version))) => {
                Operation::DeleteIf { version }
            }
            (operation, None) => operation,
            (_, Some(_)) => return Err(Failure::BadCondition),
        };
        Ok(Self { key, operation })
    }

    /// The condition of a conditional write.
    pub fn condition(&self) -> Option<CacheCondition> {
        match self.operation {
            Operation::PutIf { condition, .. } => Some(condition),
            Operation::DeleteIf { version } => Some(CacheCondition::Version(version)),
            _ => None,
        }
    }

    /// If this is a watch from an offset below `base`, makes it start with a snapshot of the current values instead.
    pub fn limit_to_log(&mut self, base: impl Fn() -> u64) {
        if let Operation::Watch { start, .. } = &mut self.operation
            && matches!(*start, WatchStart::At(offset) if offset < base())
        {
            *start = WatchStart::Retained;
        }
    }

    /// Whether the reply to this request may carry a stored value.
    pub fn returns_value(&self) -> bool {
        matches!(
            self.operation,
            Operation::Get | Operation::GetVersioned | Operation::Delete
        )
    }

    /// Whether the reply to this request is [`CacheReply::Versioned`].
    pub fn is_versioned(&self) -> bool {
        self.operation == Operation::GetVersioned || self.condition().is_some()
    }

    /// The operation's class for forwarding, which decides whether it may be retried after a lost answer.
    pub fn forward_op(&self) -> ForwardOp {
        match self.operation {
            // A conditional write is classed as a put, since its answer carries no value.
            Operation::Put { .. } | Operation::PutIf { .. } | Operation::DeleteIf { .. } => {
                ForwardOp::CachePut
            }
            Operation::Get | Operation::GetVersioned | Operation::Watch { .. } => {
                ForwardOp::CacheGet
            }
            Operation::Delete => ForwardOp::CacheDelete,
            Operation::CounterAdd { .. } => ForwardOp::CounterAdd,
            Operation::CounterGet => ForwardOp::CounterGet,
        }
    }

    /// The operation as it is forwarded: kind, time to live (0 is none), value.
    pub fn wire_parts(&self) -> (CacheOpKind, u64, Bytes) {
        match &self.operation {
            Operation::Put { value, ttl_ms } | Operation::PutIf { value, ttl_ms, .. } => {
                let ttl_ms = ttl_ms.map_or(0, NonZeroU64::get);
                (CacheOpKind::Put, ttl_ms, value.clone())
            }
            Operation::Get | Operation::GetVersioned | Operation::Watch { .. } => {
                (CacheOpKind::Get, 0, Bytes::new())
            }
            Operation::Delete | Operation::DeleteIf { .. } => {
                (CacheOpKind::Delete, 0, Bytes::new())
            }
            Operation::CounterAdd { delta } => {
                let delta = Bytes::copy_from_slice(&delta.to_be_bytes());
                (CacheOpKind::CounterAdd, 0, delta)
            }
            Operation::CounterGet => (CacheOpKind::CounterGet, 0, Bytes::new()),
        }
    }

    /// The log that holds the key.
    pub fn log(&self) -> CacheLog {
        match self.operation {
            Operation::CounterAdd { .. } | Operation::CounterGet => CacheLog::Counters,
            _ => CacheLog::Values,
        }
    }

    /// The bytes of memory that the request's key and value take.
    pub fn held_bytes(&self) -> usize {
        let value = match &self.operation {
            Operation::Put { value, .. } | Operation::PutIf { value, .. } => value.len(),
            _ => 0,
        };
        self.key.len() + value
    }
}

impl CacheReply {
    /// The optional value in `ForwardCacheOk`, the leader's answer to a forwarded cache request.
    pub fn to_wire(&self) -> Option<Bytes> {
        match self {
            Self::Stored | Self::Watch(_) => None,
            Self::Versioned(it) => it.value.clone(),
            Self::Value(value) => value.clone(),
            Self::Sum(sum) => sum.map(|sum| Bytes::copy_from_slice(&sum.to_be_bytes())),
        }
    }

    /// Decodes the leader's answer to a forwarded `op`; `None` if `value` is not a possible result of `op`.
    pub fn of_wire(op: ForwardOp, value: Option<Bytes>) -> Option<Self> {
        match (op, value) {
            (ForwardOp::CachePut, None) => Some(Self::Stored),
            (ForwardOp::CacheGet | ForwardOp::CacheDelete, value) => Some(Self::Value(value)),
            (ForwardOp::CounterGet, None) => Some(Self::Sum(None)),
            (ForwardOp::CounterGet | ForwardOp::CounterAdd, Some(sum)) => {
                let sum = <[u8; 8]>::try_from(sum.as_ref()).ok()?;
                Some(Self::Sum(Some(i64::from_be_bytes(sum))))
            }
            (ForwardOp::CounterAdd, None)
            | (ForwardOp::CachePut, Some(_))
            | (ForwardOp::Publish, _) => None,
        }
    }
}
