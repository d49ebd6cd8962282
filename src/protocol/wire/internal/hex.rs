//! Lower-case hex, as captures and test vectors spell bytes.

/// Why a text is not hex.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HexError {
    #[error("{digits} hex digits are not a whole number of bytes")]
    OddLength { digits: usize },
    #[error("byte {at} of the text is not a hex digit")]
    NotHex { at: usize },
}

/// The bytes a text of hex digits, upper or lower case, stands for.
pub fn from_hex(text: &str) -> Result<Vec<u8>, HexError> {
    let digits = text.as_bytes();
    if !digits.len().is_multiple_of(2) {
        return Err(HexError::OddLength {
            digits: digits.len(),
        });
    }
    let digit = |at: usize| match char::from(digits[at]).to_digit(16) {
        Some(value) => Ok(value as u8),
        None => Err(HexError::NotHex { at }),
    };
    (0..digits.len())
        .step_by(2)
        .map(|at| Ok(digit(at)? << 4 | digit(at + 1)?))
        .collect()
}

/// Lower-case hex of `bytes`.
pub fn to_hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        text.push(char::from(DIGITS[usize::from(byte >> 4)]));
        text.push(char::from(DIGITS[usize::from(byte & 15)]));
    }
    text
}
