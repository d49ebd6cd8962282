//! Text from clients and peers, made safe to print.

use std::borrow::Cow;
use std::fmt::Write;

/// Control characters, line separators and the marks that reorder text on a terminal.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The text on one line. The escapes are those of JSON, so a line of JSON keeps its meaning.
pub fn one_line(text: &str) -> Cow<'_, str> {
    if !text.contains(is_unsafe) {
        return text.into();
    }
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' => line.push_str("\\n"),
            '\r' => line.push_str("\\r"),
            '\t' => line.push_str("\\t"),
            c if is_unsafe(c) => drop(write!(line, "\\u{:04x}", u32::from(c))),
            c => line.push(c),
        }
    }
    line.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_breaks_the_line_or_steers_a_terminal() {
        let text = "é\n\r\x1b[2J\u{9b}\u{2028}\u{202e}";
        assert_eq!(one_line(text), r"é\n\r\u001b[2J\u009b\u2028\u202e");
        let json = serde_json::to_string(text).unwrap();
        assert_eq!(
            serde_json::from_str::<String>(&one_line(&json)).unwrap(),
            text
        );
    }
}
