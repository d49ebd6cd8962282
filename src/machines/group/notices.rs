//! What an operator should learn from the broker's log, because no answer to a request says it.

use std::time::Duration;

use super::machine::Group;
use crate::MonoTime;

/// A group repeats a notice of a lasting state once in this period.
const NOTICE_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Notice {
    #[error(
        "a consumer group gets no new records, because {0} of its records are claimed; its workers must ack or nack them"
    )]
    ClaimsFull(usize),
    #[error(
        "a consumer group gets no new records, because its list of dead letters is full and {0} more records are unsettled; redrive or discard dead letters"
    )]
    DeadLettersFull(usize),
    #[error(
        "a consumer group gets no new records, because {0} of its records are unsettled and the groups of its core are near their limit; fix the failing jobs, shorten the retry delays, or discard jobs"
    )]
    CoreCrowded(usize),
    #[error(
        "the polls of a consumer group are refused, because the groups of its core hold too many unsettled records and dead letters; settle or discard some"
    )]
    CoreFull,
    #[error(
        "a consumer group has no room to remember all its discarded records; a seek to before offset {0} will deliver some of them again"
    )]
    DiscardsForgotten(u64),
    #[error(
        "a consumer group replays discarded records below offset {0}, because it had no room to remember them"
    )]
    DiscardsReplayed(u64),
}

#[derive(Debug, Default)]
pub(super) struct Notices {
    /// The driver takes them after each input.
    pub pending: Vec<Notice>,
    held_back_at: Option<MonoTime>,
    forgot_at: Option<MonoTime>,
}

impl Group {
    pub(super) fn notify(&mut self, now: MonoTime, notice: Notice) {
        let last = match notice {
            Notice::ClaimsFull(_)
            | Notice::DeadLettersFull(_)
            | Notice::CoreCrowded(_)
            | Notice::CoreFull => &mut self.notices.held_back_at,
            Notice::DiscardsForgotten(_) => &mut self.notices.forgot_at,
            Notice::DiscardsReplayed(_) => &mut None,
        };
        if last.is_none_or(|last| now.since(last) >= NOTICE_PERIOD) {
            *last = Some(now);
            self.notices.pending.push(notice);
        }
    }
}
