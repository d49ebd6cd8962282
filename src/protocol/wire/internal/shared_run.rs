//! Kind 0x4617: a run whose [entries](super::run) come from the clients of one tenant, each with a credential of its own.
//!
//! The frame lists these *senders*: each names the credential of the entries from its first id up to the next sender's.

use bytes::{BufMut, Bytes};

use super::decode::Fields;
use super::encode::{header, put_prefixed, put_varint};
use super::error::{BodyError, EncodeError};
use super::handles::CredentialHandles;
use super::header::HEADER_BYTES;
use super::kind::Kind;
use super::run::{
    MAX_RUN_ENTRIES, OutgoingSection, RunSection, invalid_entry_field, put_section, read_id,
};
use super::source::FieldSource;
use super::text::{Credential, Text};
use crate::ids::CorrelationId;

/// The correlation id, the length of the tenant, the flag and the count of senders.
const FIXED_HEAD_BYTES: usize = 17;
/// A sender's first id, its handle and the flag for its credential, at most.
const SENDER_BYTES: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedRun {
    pub correlation: CorrelationId,
    pub tenant: Text,
    /// Many clients write through the forwarding broker, so their writes may wait for each other.
    pub has_many_writers: bool,
    /// At least one. Their first ids start at 0 and rise.
    pub senders: Vec<RunSender>,
    pub sections: Vec<RunSection>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunSender {
    pub first_id: u8,
    /// An index into the QUIC stream's table of credentials, as the senders before this one have left it.
    pub handle: u32,
    /// If present, it replaces the table's entries from `handle` on.
    pub credential: Option<Credential>,
}

impl RunSender {
    fn decode(fields: &mut Fields) -> Result<Self, BodyError> {
        Ok(Self {
            first_id: read_id(fields, "first_id")?,
            handle: fields.varint("handle")?,
            credential: fields.optional("credential_present", "credential", |fields, _| {
                fields.credential()
            })?,
        })
    }
}

impl SharedRun {
    pub(super) fn decode(
        correlation: CorrelationId,
        fields: &mut Fields,
    ) -> Result<Self, BodyError> {
        let tenant = fields.text("tenant_id")?;
        let has_many_writers = fields.flag("many_writers")?;
        let count = fields.u32("count")? as usize;
        if !(1..=MAX_RUN_ENTRIES).contains(&count) {
            return Err(BodyError::BadValue { field: "count" });
        }
        let mut senders = Vec::with_capacity(count.min(fields.rest().len()));
        for _ in 0..count {
            senders.push(RunSender::decode(fields)?);
        }
        let run = Self {
            correlation,
            tenant,
            has_many_writers,
            senders,
            sections: RunSection::decode_all(fields)?,
        };
        match run.invalid_field() {
            Some(field) => Err(BodyError::BadValue { field }),
            None => Ok(run),
        }
    }

    /// The field that breaks a rule of senders or entries, if one does.
    pub(super) fn invalid_field(&self) -> Option<&'static str> {
        let starts_at_zero = self.senders.first().map(|sender| sender.first_id) == Some(0);
        let ids_rise = self.senders.is_sorted_by(|a, b| a.first_id < b.first_id);
        if !starts_at_zero || !ids_rise {
            return Some("first_id");
        }
        invalid_entry_field(&self.sections)
    }

    /// What follows the correlation id.
    pub(super) fn fields(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let head = SharedRunHead {
            correlation: self.correlation,
            tenant: self.tenant.as_str(),
            has_many_writers: self.has_many_writers,
        };
        head.put(self.senders.len(), &mut out);
        for sender in &self.senders {
            let credential = sender.credential.as_ref();
            put_sender(sender.first_id, sender.handle, credential, &mut out);
        }
        for section in &self.sections {
            section.put(&mut out);
        }
        out
    }
}

/// The fields of a [`SharedRun`] before its senders, at the broker that sends it.
#[derive(Debug, Clone, Copy)]
pub struct SharedRunHead<'a> {
    correlation: CorrelationId,
    tenant: &'a str,
    has_many_writers: bool,
}

impl<'a> SharedRunHead<'a> {
    pub fn new(correlation: CorrelationId, tenant: &'a str, has_many_writers: bool) -> Self {
        Self {
            correlation,
            tenant,
            has_many_writers,
        }
    }

    fn put(self, senders: usize, out: &mut Vec<u8>) {
        put_prefixed(self.tenant.as_bytes(), out);
        out.put_u8(self.has_many_writers.into());
        out.put_u32(senders as u32);
    }

    /// The whole frame, with a copy of the payloads. It must be sent, on the QUIC stream of `handles`. `senders` has the
    /// first id and the credential of each.
    pub fn frame<'c>(
        self,
        handles: &mut CredentialHandles,
        senders: impl ExactSizeIterator<Item = (u8, &'c Credential)>,
        sections: &[OutgoingSection],
    ) -> Result<Bytes, EncodeError> {
        let head_bytes = FIXED_HEAD_BYTES + self.tenant.len() + senders.len() * SENDER_BYTES;
        let section_bytes: usize = sections.iter().map(OutgoingSection::wire_bytes).sum();
        let mut frame = Vec::with_capacity(HEADER_BYTES + head_bytes + section_bytes);
        frame.put_bytes(0, HEADER_BYTES);
        frame.put_u64(self.correlation.0);
        self.put(senders.len(), &mut frame);
        for (first_id, credential) in senders {
            let handle = handles.handle_of(credential);
            let unsent = handle.is_new.then_some(credential);
            put_sender(first_id, handle.index, unsent, &mut frame);
        }
        for section in sections {
            put_section(section.names(), &section.entries, &mut frame);
        }
        let header = header(Kind::SharedRun, frame.len() - HEADER_BYTES)?;
        frame[..HEADER_BYTES].copy_from_slice(&header);
        Ok(frame.into())
    }
}

fn put_sender(first_id: u8, handle: u32, credential: Option<&Credential>, out: &mut Vec<u8>) {
    out.push(first_id);
    put_varint(handle.into(), out);
    out.put_u8(credential.is_some().into());
    if let Some(credential) = credential {
        out.put_slice(credential.as_wire());
    }
}
