//! The entries of a [*run*](super::shared_run), which is many publishes under one correlation id, and its answers (0x4616).
//!
//! Each *entry* of a run is a batch for one shard, and means the same as a publish of kind 22. An answer holds the
//! outcomes of some entries, so that a shard that stalls holds up no other. The last answer ends the run.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use super::codes::ErrorCode;
use super::decode::Fields;
use super::encode::{put_prefixed, put_varint};
use super::error::BodyError;
use super::payloads::{COUNT_BYTES, PREFIX_BYTES, Payloads};
use super::source::FieldSource;
use super::text::Text;
use crate::ids::{CorrelationId, Generation, Offset, ShardId};

/// An entry's id is one byte.
pub const MAX_RUN_ENTRIES: usize = 1 << u8::BITS;
/// An entry's id, shard and generation, unless those numbers are unusually large.
const ENTRY_HEAD_BYTES: usize = 8;
/// An entry's id, the code of its outcome, and its offset.
const STORED_ANSWER_BYTES: usize = 10;

const STORED: u8 = 0;
const REFUSED: u8 = 1;
const REDIRECTED: u8 = 2;

/// Consecutive entries for one stream; at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunSection {
    pub namespace: Text,
    pub stream: Text,
    pub entries: Vec<RunEntry>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunEntry {
    /// Names the entry in answers. Ids rise within a run.
    pub id: u8,
    pub shard: u32,
    pub generation: Generation,
    /// Never empty.
    pub payloads: Payloads,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunAnswer {
    pub correlation: CorrelationId,
    pub is_last: bool,
    pub entries: Vec<EntryAnswer>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryAnswer {
    pub id: u8,
    pub outcome: EntryOutcome,
}

/// What kinds 2, 3 and 4 say of a lone publish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryOutcome {
    Stored {
        first_offset: Offset,
    },
    Refused {
        code: ErrorCode,
        detail: Text,
    },
    Redirected {
        node_id: Text,
        generation: Generation,
    },
}

pub(super) fn read_id<S: FieldSource>(from: &mut S, field: &'static str) -> Result<u8, S::Error> {
    from.code(field, Some, |_| BodyError::BadValue { field })
}

impl RunEntry {
    #[inline]
    pub(super) fn read<S: FieldSource>(from: &mut S) -> Result<Self, S::Error> {
        Ok(Self {
            id: read_id(from, "id")?,
            shard: from.varint("shard")?,
            generation: Generation(from.varint("generation")?),
            payloads: from.payloads()?,
        })
    }
}

impl RunSection {
    /// The sections that fill the rest of a body.
    pub(super) fn decode_all(fields: &mut Fields) -> Result<Vec<Self>, BodyError> {
        let mut sections = Vec::new();
        while !fields.rest().is_empty() && sections.len() < MAX_RUN_ENTRIES {
            sections.push(Self::decode(fields)?);
        }
        Ok(sections)
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        let names = [self.namespace.as_str(), self.stream.as_str()];
        put_section(names, &self.entries, out);
    }

    fn decode(fields: &mut Fields) -> Result<Self, BodyError> {
        let namespace = fields.text("namespace")?;
        let stream = fields.text("stream")?;
        let count = fields.u32("count")? as usize;
        if !(1..=MAX_RUN_ENTRIES).contains(&count) {
            return Err(BodyError::BadValue { field: "count" });
        }
        let mut entries = Vec::with_capacity(count.min(fields.rest().len() / ENTRY_HEAD_BYTES));
        for _ in 0..count {
            entries.push(RunEntry::read(fields)?);
        }
        Ok(Self {
            namespace,
            stream,
            entries,
        })
    }
}

/// The field that breaks a rule of entries, if one does.
pub(super) fn invalid_entry_field(sections: &[RunSection]) -> Option<&'static str> {
    let mut previous_id = None;
    for entry in sections.iter().flat_map(|section| &section.entries) {
        if previous_id >= Some(entry.id) {
            return Some("id");
        }
        if entry.payloads.is_empty() {
            return Some("payloads");
        }
        previous_id = Some(entry.id);
    }
    None
}

pub(super) fn put_section(names: [&str; 2], entries: &[RunEntry], out: &mut Vec<u8>) {
    for name in names {
        put_prefixed(name.as_bytes(), out);
    }
    out.put_u32(entries.len() as u32);
    for entry in entries {
        out.push(entry.id);
        put_varint(entry.shard.into(), out);
        put_varint(entry.generation.0, out);
        out.extend_from_slice(entry.payloads.as_wire());
    }
}

/// A [`RunSection`] at its sender.
#[derive(Debug)]
pub struct OutgoingSection {
    /// Any shard of the section's stream.
    pub stream: Arc<ShardId>,
    pub entries: Vec<RunEntry>,
}

impl OutgoingSection {
    pub(super) fn names(&self) -> [&str; 2] {
        [self.stream.namespace.as_str(), self.stream.name.as_str()]
    }

    /// About its size in a frame.
    pub fn wire_bytes(&self) -> usize {
        let names: usize = self
            .names()
            .iter()
            .map(|name| PREFIX_BYTES + name.len())
            .sum();
        let payloads: usize = self
            .entries
            .iter()
            .map(|entry| entry.payloads.as_wire().len())
            .sum();
        names + COUNT_BYTES + self.entries.len() * ENTRY_HEAD_BYTES + payloads
    }
}

impl EntryAnswer {
    #[inline]
    pub(super) fn read<S: FieldSource>(from: &mut S) -> Result<Self, S::Error> {
        let id = read_id(from, "id")?;
        let is_known = |code| (code <= REDIRECTED).then_some(code);
        let unknown = |_| BodyError::BadValue { field: "outcome" };
        let outcome = match from.code("outcome", is_known, unknown)? {
            STORED => EntryOutcome::Stored {
                first_offset: from.offset("first_offset")?,
            },
            REFUSED => EntryOutcome::Refused {
                code: from.error_code()?,
                detail: from.text("detail")?,
            },
            _ => EntryOutcome::Redirected {
                node_id: from.text("node_id")?,
                generation: Generation(from.u64("generation")?),
            },
        };
        Ok(Self { id, outcome })
    }

    #[inline]
    fn put(&self, out: &mut BytesMut) {
        out.extend_from_slice(&[self.id, self.outcome.code()]);
        match &self.outcome {
            EntryOutcome::Stored { first_offset } => {
                out.extend_from_slice(&first_offset.0.to_be_bytes())
            }
            EntryOutcome::Refused { code, detail } => {
                out.put_u16(code.code());
                put_prefixed(detail.as_str().as_bytes(), out);
            }
            EntryOutcome::Redirected {
                node_id,
                generation,
            } => {
                put_prefixed(node_id.as_str().as_bytes(), out);
                out.put_u64(generation.0);
            }
        }
    }
}

impl EntryOutcome {
    pub(super) fn code(&self) -> u8 {
        match self {
            Self::Stored { .. } => STORED,
            Self::Refused { .. } => REFUSED,
            Self::Redirected { .. } => REDIRECTED,
        }
    }
}

impl RunAnswer {
    pub(super) fn decode(
        correlation: CorrelationId,
        fields: &mut Fields,
    ) -> Result<Self, BodyError> {
        let is_last = fields.flag("last")?;
        let most = MAX_RUN_ENTRIES.min(fields.rest().len() / STORED_ANSWER_BYTES);
        let mut entries = Vec::with_capacity(most);
        while !fields.rest().is_empty() && entries.len() < MAX_RUN_ENTRIES {
            entries.push(EntryAnswer::read(fields)?);
        }
        Ok(Self {
            correlation,
            is_last,
            entries,
        })
    }

    /// Writes what follows the correlation id.
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.is_last.into());
        out.reserve(self.entries.len() * STORED_ANSWER_BYTES);
        for entry in &self.entries {
            entry.put(out);
        }
    }
}

#[cfg(test)]
#[path = "run_tests.rs"]
mod tests;
