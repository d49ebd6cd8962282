//! What a publisher is told when a queue is full.

use std::fmt;

use super::{Cause, Unfinished};

/// So much of a group's name leaves room for the remedy in a peer's error detail.
const SHOWN_NAME_BYTES: usize = 128;

/// The shard keeps as many bytes for a group as `max_backlog_bytes` allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FullBacklog {
    pub shard: u32,
    pub first: Unfinished,
}

impl fmt::Display for FullBacklog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, first } = self;
        let Unfinished {
            group,
            offset,
            cause,
        } = first;
        let group = &group[..group.floor_char_boundary(SHOWN_NAME_BYTES)];
        write!(
            f,
            "the backlog of shard {shard} has reached max-backlog-bytes, because "
        )?;
        write!(f, "the group {group:?} ")?;
        match cause {
            Cause::NeverPolled | Cause::NotAcked => write!(
                f,
                "has not finished offset {offset}; start or add workers that poll every shard, raise the limit, or remove the group from keep-for"
            ),
            Cause::AwaitsRetry => write!(
                f,
                "waits to retry offset {offset}; shorten the retry delays, discard the record, or raise the limit"
            ),
            Cause::DeadLetter => write!(
                f,
                "has a dead letter at offset {offset}; redrive or discard it, or raise the limit"
            ),
        }
    }
}
