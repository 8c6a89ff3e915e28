//! Users' text in messages, logs and terminals.
//!
//! This module decides which characters must not be shown as they are, and how much of its input a message repeats.

use std::borrow::Cow;
use std::fmt::Write as _;

/// The number of bytes of a key or value that a message quotes.
const EXCERPT_BYTES_MAX: usize = 48;
const ELLIPSIS: &str = "...";

/// True for characters that a terminal executes, that end a line, or that change the direction of the text after them.
pub fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The text as one line, with control characters written as in Rust: `\n`, `\u{1b}`.
pub fn printable(text: &str) -> Cow<'_, str> {
    replace(text, is_control, |line, control| line.extend(control.escape_default()))
}

/// Like [`printable`], but line feeds and tabs stay.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    let is_replaced = |character| is_control(character) && !matches!(character, '\n' | '\t');
    replace(text, is_replaced, |lines, control| lines.extend(control.escape_default()))
}

/// The same JSON document without raw control characters in its strings. JSON itself escapes only those below U+0020.
pub fn printable_json(document: &str) -> Cow<'_, str> {
    let is_replaced = |character| character >= ' ' && is_control(character);
    replace(document, is_replaced, |json, control| {
        write!(json, "\\u{:04x}", u32::from(control)).expect("a string accepts all writes");
    })
}

fn replace(
    text: &str,
    is_replaced: impl Fn(char) -> bool,
    push: impl Fn(&mut String, char),
) -> Cow<'_, str> {
    if !text.chars().any(&is_replaced) {
        return Cow::Borrowed(text);
    }
    let mut replaced = String::with_capacity(text.len());
    for character in text.chars() {
        if is_replaced(character) {
            push(&mut replaced, character);
        } else {
            replaced.push(character);
        }
    }
    Cow::Owned(replaced)
}

/// The start of a key or value as printable ASCII, for a message.
pub fn excerpt(bytes: &[u8]) -> String {
    excerpt_with(bytes, |start| start.escape_ascii().to_string())
}

/// The start of a key or value, as `escape` writes it.
pub fn excerpt_with(bytes: &[u8], escape: impl FnOnce(&[u8]) -> String) -> String {
    if bytes.len() <= EXCERPT_BYTES_MAX {
        return escape(bytes);
    }
    // Not inside a character, which has at most three continuation bytes.
    let is_start = |&end: &usize| bytes[end] & 0xc0 != 0x80;
    let end = (EXCERPT_BYTES_MAX - 3..=EXCERPT_BYTES_MAX).rfind(is_start);
    escape(&bytes[..end.unwrap_or(EXCERPT_BYTES_MAX)]) + ELLIPSIS
}

/// The message without as much of its middle as exceeds `bytes_max`. The cause usually stands before or after the
/// input that a message quotes.
pub fn shortened(message: &str, bytes_max: usize) -> Cow<'_, str> {
    if message.len() <= bytes_max {
        return Cow::Borrowed(message);
    }
    let half = bytes_max.saturating_sub(ELLIPSIS.len()) / 2;
    let start = &message[..message.floor_char_boundary(half)];
    let end = &message[message.ceil_char_boundary(message.len() - half)..];
    Cow::Owned(format!("{start}{ELLIPSIS}{end}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "é\x1b[2J\r\n\t\x7f\u{9b}\u{202e}\\👩\u{200d}💻";

    #[test]
    fn only_control_characters_are_escaped() {
        let rest = "\\u{7f}\\u{9b}\\u{202e}\\👩\u{200d}💻";
        assert_eq!(printable(HOSTILE), format!("é\\u{{1b}}[2J\\r\\n\\t{rest}"));
        assert_eq!(printable_lines(HOSTILE), format!("é\\u{{1b}}[2J\\r\n\t{rest}"));
        assert_eq!(printable_json("[\n\"é\u{9b}\u{202e}\"]"), "[\n\"é\\u009b\\u202e\"]");
    }

    #[test]
    fn messages_repeat_little_of_their_input() {
        assert_eq!(excerpt(b"a\xff"), "a\\xff");
        assert_eq!(excerpt(&[b'k'; 48]).len(), 48);
        assert_eq!(excerpt(&[b'k'; 8192]), format!("{}...", "k".repeat(48)));
        let message = format!("the name `{}` is unknown", "é".repeat(1000));
        assert_eq!(shortened(&message, 33), "the name `éé...é` is unknown");
        assert_eq!(shortened("short", 5), "short");
    }
}
