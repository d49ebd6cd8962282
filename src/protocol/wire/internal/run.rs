//! Kinds 0x4615 and 0x4616: a *run* of publishes under one correlation id and one credential, and its answers.
//!
//! Each *entry* of a run is a batch for one shard, and means the same as a publish of kind 22. An answer holds the
//! outcomes of some entries, so that a shard that stalls holds up no other. The last answer ends the run.

use bytes::{BufMut, Bytes, BytesMut};

use super::codes::ErrorCode;
use super::decode::Fields;
use super::encode::{header_of_code, put_prefixed};
use super::error::{BodyError, EncodeError};
use super::handles::CredentialHandles;
use super::header::HEADER_BYTES;
use super::kind::ExtensionKind;
use super::payloads::Payloads;
use super::source::FieldSource;
use super::text::{Credential, Text};
use crate::ids::{CorrelationId, Generation, Offset};

/// An entry's id is one byte.
pub const MAX_RUN_ENTRIES: usize = 1 << u8::BITS;
/// An entry's id, shard and generation.
const ENTRY_HEAD_BYTES: usize = 13;
/// An entry's id, the code of its outcome, and its offset.
const STORED_ANSWER_BYTES: usize = 10;

const STORED: u8 = 0;
const REFUSED: u8 = 1;
const REDIRECTED: u8 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    pub correlation: CorrelationId,
    pub tenant: Text,
    /// An index into the QUIC stream's table of credentials.
    pub handle: u32,
    /// If present, it replaces the table's entries from `handle` on.
    pub credential: Option<Credential>,
    pub sections: Vec<RunSection>,
}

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

fn read_id<S: FieldSource>(from: &mut S) -> Result<u8, S::Error> {
    from.code("id", Some, |_| BodyError::BadValue { field: "id" })
}

impl RunEntry {
    #[inline]
    pub(super) fn read<S: FieldSource>(from: &mut S) -> Result<Self, S::Error> {
        Ok(Self {
            id: read_id(from)?,
            shard: from.u32("shard")?,
            generation: Generation(from.u64("generation")?),
            payloads: from.payloads()?,
        })
    }
}

impl RunSection {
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

impl Run {
    pub(super) fn decode(
        correlation: CorrelationId,
        fields: &mut Fields,
    ) -> Result<Self, BodyError> {
        let mut run = Self {
            correlation,
            tenant: fields.text("tenant_id")?,
            handle: fields.u32("handle")?,
            credential: fields.optional("credential_present", "credential", |fields, _| {
                fields.credential()
            })?,
            sections: Vec::new(),
        };
        while !fields.rest().is_empty() && run.sections.len() < MAX_RUN_ENTRIES {
            run.sections.push(RunSection::decode(fields)?);
        }
        match run.invalid_field() {
            Some(field) => Err(BodyError::BadValue { field }),
            None => Ok(run),
        }
    }

    /// The field that breaks a rule of entries, if one does.
    pub(super) fn invalid_field(&self) -> Option<&'static str> {
        let mut previous_id = None;
        for entry in self.sections.iter().flat_map(|section| &section.entries) {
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

    /// Writes what follows the frame's header.
    pub(super) fn put(&self, out: &mut BytesMut) {
        let credential = self.credential.as_ref();
        put_head(
            self.correlation,
            self.tenant.as_str(),
            self.handle,
            credential,
            out,
        );
        let mut writer = RunWriter::default();
        for section in &self.sections {
            writer.begin_section(section.namespace.as_str(), section.stream.as_str());
            for entry in &section.entries {
                writer.push(entry.id, entry.shard, entry.generation, &entry.payloads);
            }
        }
        out.put_slice(&writer.finish());
    }
}

fn put_head(
    correlation: CorrelationId,
    tenant: &str,
    handle: u32,
    credential: Option<&Credential>,
    out: &mut BytesMut,
) {
    out.put_u64(correlation.0);
    put_prefixed(tenant.as_bytes(), out);
    out.put_u32(handle);
    out.put_u8(credential.is_some().into());
    if let Some(credential) = credential {
        out.put_slice(credential.as_wire());
    }
}

/// The part of a run's frame before its `sections`. The frame must be sent, on the QUIC stream of `handles`.
pub fn run_head(
    scratch: &mut BytesMut,
    handles: &mut CredentialHandles,
    correlation: CorrelationId,
    tenant: &str,
    credential: &Credential,
    sections: &[u8],
) -> Result<Bytes, EncodeError> {
    let handle = handles.handle_of(credential);
    scratch.clear();
    scratch.put_bytes(0, HEADER_BYTES);
    let unsent = Some(credential).filter(|_| handle.is_new);
    put_head(correlation, tenant, handle.index, unsent, scratch);
    let body_bytes = scratch.len() - HEADER_BYTES + sections.len();
    scratch[..HEADER_BYTES]
        .copy_from_slice(&header_of_code(ExtensionKind::Run.code(), body_bytes)?);
    Ok(scratch.split().freeze())
}

/// Builds the sections of one run. Payloads are copied.
#[derive(Debug, Default)]
pub struct RunWriter {
    sections: Vec<u8>,
    /// Where the count of the last section stands.
    count_at: usize,
    count: u32,
}

impl RunWriter {
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            sections: Vec::with_capacity(bytes),
            ..Self::default()
        }
    }

    /// The size of the sections so far.
    pub fn bytes(&self) -> usize {
        self.sections.len()
    }

    /// The entries that follow are for this stream.
    pub fn begin_section(&mut self, namespace: &str, stream: &str) {
        self.end_section();
        for name in [namespace, stream] {
            self.sections.put_u32(name.len() as u32);
            self.sections.put_slice(name.as_bytes());
        }
        self.count_at = self.sections.len();
        self.sections.put_u32(0);
    }

    fn end_section(&mut self) {
        let count = std::mem::take(&mut self.count).to_be_bytes();
        if self.count_at > 0 {
            self.sections[self.count_at..][..count.len()].copy_from_slice(&count);
        }
    }

    /// Adds an entry, and returns where [`Payloads::parse_at`] finds its payloads in the finished sections.
    #[inline]
    pub fn push(
        &mut self,
        id: u8,
        shard: u32,
        generation: Generation,
        payloads: &Payloads,
    ) -> usize {
        let mut head = [id; ENTRY_HEAD_BYTES];
        head[1..5].copy_from_slice(&shard.to_be_bytes());
        head[5..].copy_from_slice(&generation.0.to_be_bytes());
        self.sections.extend_from_slice(&head);
        let payloads_at = self.sections.len();
        self.sections.extend_from_slice(payloads.as_wire());
        self.count += 1;
        payloads_at
    }

    pub fn finish(mut self) -> Bytes {
        self.end_section();
        self.sections.into()
    }
}

impl EntryAnswer {
    #[inline]
    pub(super) fn read<S: FieldSource>(from: &mut S) -> Result<Self, S::Error> {
        let id = read_id(from)?;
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

    /// Writes what follows the frame's header.
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.correlation.0);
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
