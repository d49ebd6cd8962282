//! Converts the answers that clients get into the outcomes that the checkers know.

use felix_uring_machines::Failure;
use felix_uring_machines::cache::CacheReply;
use felix_uring_machines::group::{Delivered, GroupInfo, GroupRefusal, GroupReply};
use felix_uring_protocol::wire::client::{Answer, ErrorCode, Refusal, RetryClass};

use crate::check::Ended;

pub(super) fn failed(refusal: &Refusal) -> Ended {
    match refusal.class() {
        Some(RetryClass::OutcomeUnknown) => Ended::Indeterminate,
        _ => Ended::Refused,
    }
}

pub(super) fn is_draining(answer: &Answer) -> bool {
    matches!(answer, Answer::ErrorAnswer(error) if error.code == Some(ErrorCode::Draining.into()))
}

pub(super) fn cache_outcome(answer: Answer) -> Ended {
    Ended::Cached(match answer {
        Answer::CacheOk(_) => CacheReply::Stored,
        Answer::CacheValue(it) => CacheReply::Value(it.value.map(|blob| blob.0)),
        Answer::CounterValue(it) => CacheReply::Sum(it.value),
        Answer::ErrorAnswer(error) => return failed(&error.into()),
        other => panic!("I40: {other:?} answers a cache request"),
    })
}

/// Converts the answer to a consumer group request. Records, dead-letter lists, positions and descriptions keep
/// their content; any other success becomes `GroupReply::Settled`, which has none.
pub(super) fn group_outcome(answer: Answer) -> Result<GroupReply, GroupRefusal> {
    Ok(match answer {
        Answer::GroupRecords(it) => {
            let records = it.records.into_iter().map(|it| Delivered {
                offset: it.offset,
                payload: it.payload.0,
                attempts: it.attempts,
                skipped_before: it.skipped_before,
                time_us: it.timestamp_micros,
                publisher: it.publisher,
            });
            GroupReply::Records(records.collect())
        }
        Answer::GroupAcked(acked) => GroupReply::Acked {
            refused: acked.refused,
        },
        Answer::GroupDeadLetterList(it) => GroupReply::DeadLetters(it.offsets),
        Answer::GroupInfo(it) => GroupReply::Info(GroupInfo {
            committed: it.committed,
            tail: it.tail,
            in_flight: it.in_flight,
            owed: it.owed,
            dead_letters: it.dead_letters,
        }),
        Answer::GroupPosition(position) => GroupReply::Position {
            offset: position.offset,
            moved: position.moved,
        },
        Answer::ErrorAnswer(_) => return Err(GroupRefusal::Busy),
        Answer::NotLeader(_) => return Err(GroupRefusal::Log(Failure::Moved)),
        _ => GroupReply::Settled,
    })
}

/// The result of each of `acks`, if the request had many, and otherwise just `result`.
pub(super) fn single_results(
    result: Result<GroupReply, GroupRefusal>,
    acks: &[u64],
) -> Vec<Result<GroupReply, GroupRefusal>> {
    let Ok(GroupReply::Acked { refused }) = &result else {
        return vec![result; acks.len().max(1)];
    };
    let result_of = |offset| {
        if refused.contains(offset) {
            Err(GroupRefusal::ClaimGone)
        } else {
            Ok(GroupReply::Settled)
        }
    };
    acks.iter().map(result_of).collect()
}
