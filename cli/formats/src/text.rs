//! Arbitrary bytes as one line of text, for TSV files, for output and for messages.

use icu_properties::CodePointMapData;
use icu_properties::props::GeneralCategoryGroup;
use rangedb_types::text::is_control;

/// Escapes backslashes, control characters and invalid UTF-8, so that the result is one readable line. The import of
/// TSV files reverses it.
pub fn escape(bytes: &[u8]) -> String {
    escape_except(bytes, &[])
}

/// Like [`escape`], but leaves the characters in `kept` as they are.
pub fn escape_except(bytes: &[u8], kept: &[char]) -> String {
    let mut line = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                plain if kept.contains(&plain) => line.push(plain),
                '\\' => line.push_str("\\\\"),
                '\t' => line.push_str("\\t"),
                '\n' => line.push_str("\\n"),
                '\r' => line.push_str("\\r"),
                control if is_control(control) => {
                    line.extend(control.to_string().bytes().map(|byte| format!("\\x{byte:02x}")));
                }
                plain => line.push(plain),
            }
        }
        for byte in chunk.invalid() {
            line.push_str(&format!("\\x{byte:02x}"));
        }
    }
    line
}

/// The beginning of a user's bytes, safe to print on a terminal. Letters of all scripts stay readable.
pub fn excerpt(bytes: &[u8]) -> String {
    rangedb_types::text::excerpt_with(bytes, printable)
}

/// Escapes as `range` does, and also every other character that is invisible or changes the direction of text.
pub fn printable(bytes: &[u8]) -> String {
    const INVISIBLE: GeneralCategoryGroup =
        GeneralCategoryGroup::Other.union(GeneralCategoryGroup::Separator);
    // Without an early exit, the compiler checks many bytes at once.
    let is_escaped = |byte: &u8| !(b' '..=b'~').contains(byte) || *byte == b'\\';
    if bytes.iter().filter(|byte| is_escaped(byte)).count() == 0 {
        return std::str::from_utf8(bytes).expect("the bytes are ASCII").to_owned();
    }
    let mut text = String::with_capacity(bytes.len());
    for character in escape(bytes).chars() {
        if character.is_ascii() || !INVISIBLE.contains(CodePointMapData::new().get(character)) {
            text.push(character);
        } else {
            text.extend(character.to_string().bytes().map(|byte| format!("\\x{byte:02x}")));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_escaped() {
        assert_eq!(escape("a\tb\\\né\x01".as_bytes()), "a\\tb\\\\\\né\\x01");
        assert_eq!(escape(b"\xff\x80x"), "\\xff\\x80x");
        assert_eq!(escape("\u{9b}\u{202e}".as_bytes()), "\\xc2\\x9b\\xe2\\x80\\xae");
    }
}
