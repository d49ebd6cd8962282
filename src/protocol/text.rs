//! Text as editors save it.

use std::ops::{Index, RangeFrom};

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Text or bytes without the byte-order marks at their start, which Windows tools write.
pub fn without_byte_order_mark<T>(mut text: &T) -> &T
where
    T: AsRef<[u8]> + Index<RangeFrom<usize>, Output = T> + ?Sized,
{
    while text.as_ref().starts_with(BYTE_ORDER_MARK) {
        text = &text[BYTE_ORDER_MARK.len()..];
    }
    text
}
