//! Decides whether a log that may have lost its newest records can be reopened (FIX-2).
//!
//! Damage that hides whose records it destroyed casts this doubt on every log that has written nothing since, and most of
//! those have lost nothing.

use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::FetchAnswer;

#[derive(Debug, Clone, Copy)]
pub enum Role {
    /// `wrote` is the log's newest generation, if this broker led it.
    Leader { wrote: Option<Generation> },
    /// With a catalog file; `leader` is the index of the leader's answer.
    FollowerOf { leader: usize },
    /// A follower that etcd may name as in sync.
    Promotable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndVerdict {
    Reopen {
        tail: u64,
    },
    /// Another replica holds more, or has not answered.
    StayClosed,
}

fn is_ahead(of: &FetchAnswer, other: &FetchAnswer) -> bool {
    other.tail > of.tail || (of.base < of.tail && other.writer > of.writer)
}

/// `others` has an entry for every other replica: its offsets, with the generation of its last record.
pub fn judge_end(role: Role, ours: &FetchAnswer, others: &[Option<FetchAnswer>]) -> EndVerdict {
    let Some(others) = others
        .iter()
        .map(Option::as_ref)
        .collect::<Option<Vec<_>>>()
    else {
        return EndVerdict::StayClosed;
    };
    let ahead = Vec::from_iter(others.iter().filter(|it| is_ahead(ours, it)));
    let tail = match role {
        _ if ahead.is_empty() => Some(ours.tail),
        // A leader ships only what it has stored, so it once held every record of its own generation.
        Role::Leader {
            wrote: wrote @ Some(_),
        } if ahead.iter().all(|it| it.writer == wrote) => ahead.iter().map(|it| it.tail).max(),
        // The leader lacks nothing, and may need this follower in order to open.
        Role::FollowerOf { leader } if !others[leader].is_damaged => {
            let is_best = !others.iter().any(|it| is_ahead(others[leader], it));
            is_best.then_some(ours.tail)
        }
        _ => None,
    };
    tail.map_or(EndVerdict::StayClosed, |tail| EndVerdict::Reopen { tail })
}
