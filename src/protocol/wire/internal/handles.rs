//! Credentials that cross a QUIC stream only once, in kinds 0x4614, 0x4615 and 0x4617.
//!
//! Both ends of the stream keep the same table of credentials, and a *handle* is an index into it. The first frame that
//! needs a credential carries it.
//!
//! Invariant: the table has at most [`MAX_HANDLES`] credentials of [`MAX_TABLE_BYTES`] together.

use std::hash::{BuildHasher, BuildHasherDefault};

use super::text::Credential;
use crate::hash::{NameHasher, NameMap};

pub(super) const MAX_HANDLES: usize = 1024;
const MAX_TABLE_BYTES: usize = 1 << 20;
/// A token ends in its signature, so this many bytes at its end tell it from others.
const HASHED_TAIL_BYTES: usize = 32;

/// Why a frame does not fit the table of its stream. The two ends then disagree, so the connection must close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandleFault {
    Unknown,
    TableFull,
}

impl HandleFault {
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Unknown => "a publish names a credential that was never sent",
            Self::TableFull => "a stream has sent more credentials than it may",
        }
    }
}

/// One end's table of one QUIC stream.
#[derive(Debug, Default)]
pub struct CredentialTable {
    credentials: Vec<Credential>,
    bytes: usize,
}

impl CredentialTable {
    fn has_room_for(&self, credential: &Credential) -> bool {
        self.credentials.len() < MAX_HANDLES
            && self.bytes + credential.as_str().len() <= MAX_TABLE_BYTES
    }

    fn truncate(&mut self, len: usize) {
        for removed in self.credentials.drain(len..) {
            self.bytes -= removed.as_str().len();
        }
    }

    fn push(&mut self, credential: Credential) {
        self.bytes += credential.as_str().len();
        self.credentials.push(credential);
    }

    /// The credential behind a received handle. One that was `sent` with it first replaces the entries from there on.
    /// Whether the credential is valid is the caller's to judge.
    pub fn look_up(
        &mut self,
        handle: u32,
        sent: Option<Credential>,
    ) -> Result<&Credential, HandleFault> {
        let handle = handle as usize;
        if let Some(credential) = sent.filter(|_| handle <= self.credentials.len()) {
            self.truncate(handle);
            if !self.has_room_for(&credential) {
                return Err(HandleFault::TableFull);
            }
            self.push(credential.detached());
        }
        self.credentials.get(handle).ok_or(HandleFault::Unknown)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Handle {
    pub index: u32,
    /// The frame has to carry the credential.
    pub is_new: bool,
}

/// The sender's table of one QUIC stream.
#[derive(Debug, Default)]
pub struct CredentialHandles {
    table: CredentialTable,
    /// By the hash of a credential's end. A credential that shares it with a later one is merely sent again.
    by_tail: NameMap<u64, u32>,
}

impl CredentialHandles {
    pub(super) fn handle_of(&mut self, credential: &Credential) -> Handle {
        let token = credential.as_str().as_bytes();
        let tail = &token[token.len().saturating_sub(HASHED_TAIL_BYTES)..];
        let key = BuildHasherDefault::<NameHasher>::new().hash_one(tail);
        let is_same = |index: &u32| self.table.credentials[*index as usize].is_same(credential);
        if let Some(index) = self.by_tail.get(&key).copied().filter(is_same) {
            return Handle {
                index,
                is_new: false,
            };
        }
        if !self.table.has_room_for(credential) {
            self.table.truncate(0);
            self.by_tail.clear();
        }
        let index = self.table.credentials.len() as u32;
        self.table.push(credential.clone());
        self.by_tail.insert(key, index);
        Handle {
            index,
            is_new: true,
        }
    }
}
