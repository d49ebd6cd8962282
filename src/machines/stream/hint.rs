//! Skip hints, which let the backward scan pass over plain records without reading them.
//!
//! Every replica adds a hint to the label of a plain record now and then: the offset from which it has appended only
//! plain records. A hint describes records below its own, so it stays true for as long as its record exists. Hints are
//! not replicated.

use felix_uring_protocol::wire::internal::RecordRole;

use super::label::{Label, with_hint};

/// The storage overhead of a record, beyond its payload.
pub(super) const RECORD_OVERHEAD_BYTES: u64 = 16;

/// Where a log ends, and how often its storage has undone writes.
pub(crate) type LogEnd = (u64, u64);

/// The plain records at the end of one log, as far as this process has appended them.
#[derive(Debug, Clone, Default)]
pub struct PlainTail {
    /// The log's end after the last append. If it ends elsewhere now, it was truncated, emptied or reopened.
    end: LogEnd,
    from: u64,
    bytes: u64,
    /// The part of `bytes` that follows the last hint.
    unhinted: u64,
    backlog: u64,
}

impl PlainTail {
    /// Calls `append` with `labels`, to which it may have added a hint. Hints lie about `hint_bytes` apart.
    #[inline]
    pub fn append<'a, T, E>(
        &mut self,
        end @ (tail, undos): LogEnd,
        hint_bytes: u64,
        mut records: impl ExactSizeIterator<Item = &'a [u8]>,
        labels: &[(usize, &[u8])],
        append: impl FnOnce(&[(usize, &[u8])]) -> Result<T, E>,
    ) -> Result<T, E> {
        if end != self.end {
            (self.end, self.from, self.bytes, self.unhinted) = (end, tail, 0, 0);
        }
        let count = records.len() as u64;
        let size = |record: &[u8]| RECORD_OVERHEAD_BYTES + record.len() as u64;
        let is_indexed = |it: &(usize, &[u8])| Label::role_of(it.1) != RecordRole::Plain;
        let appended;
        if let Some(last) = labels.iter().rposition(is_indexed) {
            appended = append(labels)?;
            self.backlog += self.bytes.min(hint_bytes) + records.map(size).sum::<u64>();
            self.from = tail + labels.get(last + 1).map_or(count, |it| it.0 as u64);
            (self.bytes, self.unhinted) = (0, 0);
        } else {
            // An estimate, which spares a plain publish one pass over its records.
            let bytes = count * records.next().map_or(0, size);
            let is_due = self.unhinted + bytes >= hint_bytes;
            appended = match labels.split_last().filter(|_| is_due) {
                Some((&(index, label), earlier)) => {
                    let label = with_hint(label, self.from);
                    append(&[earlier, &[(index, &label)]].concat())?
                }
                None => append(labels)?,
            };
            self.bytes += bytes;
            self.unhinted = if is_due { 0 } else { self.unhinted + bytes };
        }
        self.end = (tail + count, undos);
        Ok(appended)
    }

    /// The bytes by which the appends since the last call have lengthened a new leader's scan.
    pub fn take_backlog(&mut self) -> u64 {
        std::mem::take(&mut self.backlog)
    }
}
