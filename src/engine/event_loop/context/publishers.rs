//! Who has published the records of an append. Each record is stored with its publisher's name as its label.

use std::ops::Range;
use std::sync::Arc;

use felix_uring_catalog::auth::Grant;
use felix_uring_machines::stream::{Labels, PLAIN_LABEL_BYTES, plain_label};
use felix_uring_protocol::wire::internal::{Mark, RecordRole};

#[derive(Clone)]
pub enum Publishers {
    One(Arc<Grant>),
    /// The labels of batches that were joined, of which the first starts at record 0.
    Several(Arc<Labels>),
}

/// Labels the records from `index` on as published by the holder of `grant`.
pub(super) fn push_label(labels: &mut Labels, index: usize, grant: &Grant) {
    let mark = Mark {
        role: RecordRole::Plain,
        publisher: Some(grant.sub.as_bytes()),
    };
    labels.push(index, mark, None);
}

impl Publishers {
    /// Calls `then` with the labels of these records, in the form that storage takes.
    #[inline]
    pub(crate) fn with_labels<T>(
        &self,
        records: Range<usize>,
        then: impl FnOnce(&[(usize, &[u8])]) -> T,
    ) -> T {
        let mut room = [0; PLAIN_LABEL_BYTES];
        let (one, several);
        let labels = match self {
            Self::One(grant) => {
                one = [(0, plain_label(&grant.sub, &mut room))];
                &one[..]
            }
            Self::Several(labels) => {
                several = labels_within(labels, records);
                &several[..]
            }
        };
        then(labels)
    }
}

/// The labels that apply to `records`, with indexes from the first of those.
fn labels_within(labels: &Labels, records: Range<usize>) -> Vec<(usize, &[u8])> {
    let mut labels = labels.runs();
    labels.truncate(labels.partition_point(|(index, _)| *index < records.end));
    let begun = labels.partition_point(|(index, _)| *index <= records.start);
    labels.drain(..begun.saturating_sub(1));
    for (index, _) in &mut labels {
        *index = index.saturating_sub(records.start);
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_of_joined_batches_has_the_labels_of_its_records() {
        let mut labels = Labels::default();
        for (index, name) in [(0, "a"), (2, "b"), (5, "c")] {
            let mark = Mark {
                role: RecordRole::Plain,
                publisher: Some(name.as_bytes()),
            };
            labels.push(index, mark, None);
        }
        let within = |records| {
            let found = labels_within(&labels, records).into_iter();
            Vec::from_iter(found.map(|(index, label)| (index, char::from(label[label.len() - 1]))))
        };
        assert_eq!(within(0..6), [(0, 'a'), (2, 'b'), (5, 'c')]);
        assert_eq!(within(0..2), [(0, 'a')]);
        assert_eq!(within(2..5), [(0, 'b')]);
        assert_eq!(within(3..6), [(0, 'b'), (2, 'c')]);
    }
}
