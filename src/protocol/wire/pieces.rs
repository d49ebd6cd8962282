//! Joins the pieces in which the bytes of a stream have arrived, for the readers of both protocols.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};

/// Moves the first `bytes` bytes of `pieces` to the end of `frame`, or all if there are fewer.
///
/// All pieces are copied before the first is dropped. A drop is an atomic operation, which would make the CPU finish
/// the cache misses of each copy before it starts those of the next.
pub(super) fn join(pieces: &mut VecDeque<Bytes>, bytes: usize, frame: &mut Vec<u8>) {
    let mut left = bytes;
    let mut spent = 0;
    for piece in pieces.iter_mut() {
        if piece.len() > left {
            frame.extend_from_slice(&piece[..left]);
            piece.advance(left);
            break;
        }
        frame.extend_from_slice(piece);
        left -= piece.len();
        spent += 1;
    }
    pieces.drain(..spent);
}
