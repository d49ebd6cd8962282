//! Credentials that cross a QUIC stream only once, in runs.
//!
//! Both ends of the stream keep the same table of credentials, and a *handle* is an index into it. The first frame that
//! needs a credential carries it.
//!
//! Invariant: the table has at most [`MAX_HANDLES`] credentials of [`MAX_TABLE_BYTES`] together.

use std::hash::{BuildHasher, BuildHasherDefault};

use super::text::Credential;
use crate::hash::{NameHasher, NameMap};

const MAX_HANDLES: usize = 1024;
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

#[cfg(test)]
mod tests {
    use super::*;

    fn token(number: usize, bytes: usize) -> Credential {
        Credential::new(&format!("{number:>bytes$}")).unwrap()
    }

    /// Checks that the receiver finds each credential by its handle. Returns how many had to be sent.
    fn carry(credentials: impl IntoIterator<Item = Credential>) -> usize {
        let mut sender = CredentialHandles::default();
        let mut receiver = CredentialTable::default();
        let mut sent = 0;
        for credential in credentials {
            let handle = sender.handle_of(&credential);
            sent += usize::from(handle.is_new);
            let found = receiver.look_up(handle.index, handle.is_new.then(|| credential.clone()));
            assert_eq!(found.map(Credential::as_str), Ok(credential.as_str()));
        }
        sent
    }

    #[test]
    fn a_credential_is_sent_once_however_many_copies_of_it_publish() {
        assert_eq!(carry((0..1000).map(|id| token(id / 3 % 8, 11_000))), 8);
    }

    #[test]
    fn each_publish_keeps_its_credential_when_the_table_overflows() {
        for (clients, bytes) in [(MAX_HANDLES + 5, 8), (100, 11_000)] {
            carry((0..3 * clients).map(|id| token(id * 7 % clients, bytes)));
        }
    }

    #[test]
    fn credentials_that_end_alike_are_told_apart() {
        let alike = |first| Credential::new(&format!("{first}{}", "=".repeat(40))).unwrap();
        carry(['a', 'b', 'a', 'a', 'b'].map(alike));
    }

    #[test]
    fn a_receiver_refuses_unknown_handles_and_a_table_past_its_bounds() {
        for (bytes, fitting) in [(8, MAX_HANDLES), (16_384, 64)] {
            let mut table = CredentialTable::default();
            let mut fault = |handle: usize, sent| table.look_up(handle as u32, sent).err();
            assert_eq!(fault(0, None), Some(HandleFault::Unknown));
            assert_eq!(fault(1, Some(token(0, bytes))), Some(HandleFault::Unknown));
            assert!((0..fitting).all(|handle| fault(handle, Some(token(handle, bytes))).is_none()));
            assert_eq!(
                fault(fitting, Some(token(0, bytes))),
                Some(HandleFault::TableFull)
            );
            assert_eq!(fault(1, Some(token(0, bytes))), None);
            assert_eq!(fault(2, None), Some(HandleFault::Unknown));
        }
    }
}
