//! The minimal frames in which the relay probe carries a batch and its answer.
//!
//! A request is `u32 body length`, `u64 id`, body; an answer is `u64 id`, `u64 position` (the number of batches stored
//! before this one).

use bytes::Bytes;

/// Bytes before a request's body.
pub(crate) const HEADER_BYTES: usize = 12;
/// Length of an answer.
pub(crate) const ACK_BYTES: usize = 16;
/// The longest body that the relay probe accepts, which equals a broker's limit on client frames.
pub(crate) const MAX_BODY_BYTES: u32 = 16 << 20;

pub(crate) fn header(body_bytes: usize, id: u64) -> Bytes {
    let length = (body_bytes as u32).to_be_bytes();
    [&length[..], &id.to_be_bytes()].concat().into()
}

pub(crate) fn ack(id: u64, position: u64) -> Bytes {
    [id.to_be_bytes(), position.to_be_bytes()].concat().into()
}
