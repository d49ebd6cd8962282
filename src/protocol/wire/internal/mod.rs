//! The frames two brokers exchange: version 1 of the internal protocol, and this broker's own kinds.
//!
//! Duty: bytes to typed messages and back, the incremental reader over a byte stream, and the
//! classification of what cannot be read (close, refuse, wait).
//!
//! What it does not do: decide anything about a readable message. Generations, ownership,
//! credentials, the batch checksum's truth and empty names are judged by the layers above.
//!
//! Invariants:
//! * No input makes it panic, and nothing is allocated in proportion to a number that was read
//!   before the bytes behind that number have arrived.
//! * One encoding per message: what decodes encodes back to the same bytes.
//! * Payloads, text and values are slices of the frame they arrived in, never copies. Whoever
//!   keeps one for longer than the request should copy it, or it keeps the whole frame alive.

mod backup;
mod codes;
mod decode;
mod encode;
mod error;
mod fetch;
mod handles;
mod header;
pub mod hex;
pub mod json;
mod kind;
mod marked_records;
mod marks;
mod message;
mod multi_records;
mod multi_records_writer;
mod payloads;
mod reader;
mod run;
mod shared_run;
mod sides;
mod source;
mod text;

#[cfg(test)]
mod own_kinds_tests;
#[cfg(test)]
mod vector_tests;

pub use backup::{BackupAnswer, BackupOp, BackupRequest};
pub use codes::{AckMode, CacheOpKind, ErrorCode, ReplicaLog, Retry};
pub use decode::{decode_body, decode_frame};
#[doc(hidden)]
pub use encode::put_varint;
pub use encode::{
    encode, encode_into, forward_publish_parts, forward_publish_parts_in, publish_ok_frame,
    records_parts, replicate_ok_frame,
};
pub use error::{BodyError, DecodeError, EncodeError, FatalReason, Handling};
pub use fetch::{FetchAnswer, FetchForm, FetchRequest};
pub use handles::{CredentialHandles, CredentialTable, HandleFault};
pub use header::{CORRELATION_BYTES, HEADER_BYTES, Header, MAGIC, VERSION, correlation_of};
pub use kind::{Family, Kind, Role};
pub use marked_records::MarkedRecords;
pub use marks::{Mark, Marks, MarksView, RecordRole};
pub use message::{
    Bootstrap, CacheOk, CacheOp, ConditionalOk, ForwardPublish, Hello, Message, NotLeader, Rebuild,
    Records, Refusal, ReplicaStatus, ReplicateRefusal, ShardRef,
};
pub use multi_records::{BatchAnswer, BatchHead, BatchInFrame, LogBatch, MAX_SHARED_BATCHES};
pub use multi_records_writer::{BatchEncoder, EncodedBatch, MultiRecordsWriter};
pub use payloads::{Payloads, PayloadsIter, batch_checksum};
pub use reader::{BrokenStream, FrameReader, ReadEvent};
pub use run::{
    EntryAnswer, EntryOutcome, MAX_RUN_ENTRIES, OutgoingSection, RunAnswer, RunEntry, RunSection,
};
pub use shared_run::{RunSender, SharedRun, SharedRunHead};
pub use sides::{
    AnswerFault, Inbound, on_answer_event, on_request_event, refusal, unsupported_kind_refusal,
};
pub use text::{Credential, Text};
