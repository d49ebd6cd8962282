//! What a stream's log stores besides payloads: publishers, timestamps, idempotent producers, and the
//! key-value state that atomic commits build. `docs/streams.md` describes it for users.
//!
//! Invariants:
//! * STREAM-1: the log is the only source of truth. A new leader detects duplicate batches and looks up keys just as
//!   the leader that wrote the log would, within the bounds of [`IndexLimits`].
//! * STREAM-2: each record of a producer's batch is appended once.
//! * STREAM-3: retention trims a key's current value, or the state of a producer that the leader still tracks, only
//!   after the copy record that preserves it is replicated.
//! * STREAM-4: a checkpoint or a skip hint describes only records below its own, so no truncation makes it false.
//! * STREAM-5: a trim hides records exactly from when its record is committed, whoever leads.

mod carry;
mod checkpoint;
mod commit;
mod copy;
mod floor;
mod hint;
mod index;
mod keys;
mod label;
mod limits;
mod plan;
mod producers;
mod scan;
mod time_search;

#[cfg(test)]
mod tests;

pub use carry::{Carry, CarryStep, CarryView, Obstacle};
pub use commit::{COMMIT_VERSION, CommitRecord};
pub use copy::{COPY_MARK, empty_copy, is_valid_commit};
pub(crate) use copy::{copy_of_trimmed_state, shifted_copy};
pub use floor::{Floor, HeadTrim, MAX_TRIM_NOTE_BYTES, TrimSearch};
pub use hint::PlainTail;
pub use index::{StateAt, StreamIndex};
pub use label::{
    Label, Labels, PLAIN_LABEL_BYTES, encode_record, into_events, marks_bytes, marks_in, marks_of,
    plain_label,
};
pub use limits::IndexLimits;
pub use plan::{Produced, Sequenced};
pub use time_search::TimeSearch;
