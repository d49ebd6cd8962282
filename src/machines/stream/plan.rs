//! The batches of one request of an idempotent producer, and what the leader does with each.

use felix_uring_protocol::wire::client::messages::RefusedReason;
use felix_uring_protocol::wire::internal::Payloads;

use super::label::Labels;
use super::producers::Verdict;

/// Non-empty batches of one producer, with consecutive sequence numbers.
#[derive(Debug)]
pub struct Sequenced {
    pub producer: u64,
    pub first_sequence: u64,
    pub batches: Vec<Payloads>,
}

/// The first offset of a producer's batch, or why it was refused. The offset is `None` if a resend completed a partly
/// stored batch and other records lie between the parts.
pub type Produced = Result<Option<u64>, RefusedReason>;

/// For each of the [`Sequenced`] batches, whether to append it; and the labels of the records to append.
pub struct Plan {
    pub(super) verdicts: Vec<Verdict>,
    pub labels: Labels,
    /// The number of records to append.
    pub records: usize,
    /// The stored originals of duplicate batches lie below this offset.
    pub duplicates_end: u64,
}

impl Sequenced {
    pub(super) fn numbered(&self) -> impl Iterator<Item = (u64, &Payloads)> {
        let sequences = (0..).map(|later| self.first_sequence.saturating_add(later));
        sequences.zip(&self.batches)
    }
}

impl Plan {
    pub fn payloads<'a>(&self, of: &'a Sequenced) -> Vec<&'a [u8]> {
        let mut payloads = Vec::with_capacity(self.records);
        for (verdict, batch) in self.verdicts.iter().zip(&of.batches) {
            if let Verdict::Append { skip, .. } = verdict {
                payloads.extend(batch.iter().skip(*skip));
            }
        }
        payloads
    }

    /// The outcome of each batch if the records are appended at offset `at`.
    pub fn outcomes(&self, of: &Sequenced, mut at: u64) -> Vec<Produced> {
        let outcome = |(verdict, batch): (&Verdict, &Payloads)| match *verdict {
            Verdict::Append { skip, begun_at } => {
                let first = at - skip as u64;
                at += (batch.len() - skip) as u64;
                Ok((skip == 0 || begun_at == Some(first)).then_some(first))
            }
            Verdict::Duplicate { offset, .. } => Ok(offset),
            Verdict::Refuse(ref reason) => Err(reason.clone()),
        };
        self.verdicts.iter().zip(&of.batches).map(outcome).collect()
    }

    /// How many batches precede the first one of which nothing is stored, and that would be appended.
    pub fn resent_batches(&self) -> usize {
        let is_new = |verdict: &Verdict| matches!(verdict, Verdict::Append { skip: 0, .. });
        let first_new = self.verdicts.iter().position(is_new);
        first_new.unwrap_or(self.verdicts.len())
    }

    pub fn duplicates(&self) -> usize {
        let verdicts = self.verdicts.iter();
        verdicts
            .filter(|it| matches!(it, Verdict::Duplicate { .. }))
            .count()
    }
}
