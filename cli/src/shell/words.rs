//! Splits a line into words, and writes bytes as a word.
//!
//! Invariant: [`quoted`] and [`written`] return one word with the same bytes, and without control characters.
//!
//! Only a quote at the start of a word, or after `--option=`, has a meaning, so `it's` and `C:\dir` need no quoting.
//! A JSON object or array is one word, with its blanks and quotes.

use crate::support::output::escape;
use crate::support::prefix_flag;
use rangedb_types::text::is_control;
use serde::de::IgnoredAny;
use std::ffi::OsString;
use std::ops::Range;
use std::os::unix::ffi::OsStringExt as _;

/// The search for JSON documents reads a line at most this many times; `[ [ [ …` would make it quadratic.
const JSON_PASSES_MAX: usize = 8;
const JSON_BYTES_MIN: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quoting {
    /// The word may be a command or an option.
    Plain,
    /// The word is data.
    Quoted,
    /// A quote is not closed at the end of a word. The word has the bytes up to the next blank.
    Unclosed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Word {
    pub bytes: Vec<u8>,
    pub quoting: Quoting,
    /// The position in the line, with the quotes.
    pub span: Range<usize>,
}

impl Word {
    /// True if this is the unquoted `name`, in any letter case.
    pub fn is(&self, name: &str) -> bool {
        self.quoting == Quoting::Plain && self.bytes.eq_ignore_ascii_case(name.as_bytes())
    }

    /// True for `-h` and `--name`, but not for `-`, `--` and negative numbers.
    pub fn is_option(&self) -> bool {
        self.quoting == Quoting::Plain
            && matches!(self.bytes[..], [b'-', b'-', first, ..] | [b'-', first, ..] if first.is_ascii_alphabetic())
    }

    pub fn argument(&self) -> OsString {
        OsString::from_vec(self.bytes.clone())
    }
}

impl prefix_flag::Word for Word {
    fn syntax(&self) -> &[u8] {
        if self.quoting == Quoting::Plain { &self.bytes } else { &[] }
    }

    fn with(&self, text: &[u8]) -> Self {
        Self { bytes: text.to_vec(), ..self.clone() }
    }
}

const fn is_blank(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\n')
}

pub fn split(line: &str) -> Vec<Word> {
    each(line).collect()
}

pub fn each(line: &str) -> impl Iterator<Item = Word> {
    let (mut end, mut json_budget) = (0, JSON_BYTES_MIN.max(JSON_PASSES_MAX * line.len()));
    std::iter::from_fn(move || {
        let start = end + line[end..].find(|character| !is_blank(character))?;
        let (bytes, quoting, length) = first_word(&line[start..], &mut json_budget);
        end = start + length;
        Some(Word { bytes, quoting, span: start..end })
    })
}

/// Also returns the length of the word in the text.
fn first_word(text: &str, json_budget: &mut usize) -> (Vec<u8>, Quoting, usize) {
    let ends_word = |length: &usize| text[*length..].chars().next().is_none_or(is_blank);
    let plain = &text[..text.find(is_blank).unwrap_or(text.len())];
    let option = plain.strip_prefix("--").and_then(|_| plain.find('=')).map_or(0, |at| at + 1);
    if !text[option..].starts_with(['"', '\'']) {
        let length = json_length(text, json_budget).filter(ends_word).unwrap_or(plain.len());
        return (text.as_bytes()[..length].to_vec(), Quoting::Plain, length);
    }
    match unquote(&text.as_bytes()[option..]) {
        (mut bytes, Some(length)) if ends_word(&(option + length)) => {
            bytes.splice(..0, text[..option].bytes());
            let quoting = if option == 0 { Quoting::Quoted } else { Quoting::Plain };
            (bytes, quoting, option + length)
        }
        _ => (plain.as_bytes().to_vec(), Quoting::Unclosed, plain.len()),
    }
}

/// The length of the JSON object or array at the start of the text. The bytes that are read are taken from `budget`.
fn json_length(text: &str, budget: &mut usize) -> Option<usize> {
    if !text.starts_with(['{', '[']) || *budget == 0 {
        return None;
    }
    let mut documents = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let length = documents.next()?.map(|_| documents.byte_offset());
    let read =
        |error: &serde_json::Error| if error.line() > 1 { text.len() } else { error.column() };
    *budget = budget.saturating_sub(length.as_ref().map_or_else(read, |it| *it));
    length.ok()
}

/// Reads text that begins with a quote. Also returns its length with both quotes, or `None` if the second is missing.
pub fn unquote(text: &[u8]) -> (Vec<u8>, Option<usize>) {
    let (mut bytes, mut at) = (Vec::new(), 1);
    while let Some(&byte) = text.get(at) {
        if byte == text[0] {
            return (bytes, Some(at + 1));
        }
        let escaped = if text[0] == b'"' { unescape(&text[at..]) } else { None };
        let (byte, length) = escaped.unwrap_or((byte, 1));
        bytes.push(byte);
        at += length;
    }
    (bytes, None)
}

/// The byte and the length of the escape at the start of the text.
fn unescape(text: &[u8]) -> Option<(u8, usize)> {
    Some(match *text {
        [b'\\', b'n', ..] => (b'\n', 2),
        [b'\\', b'r', ..] => (b'\r', 2),
        [b'\\', b't', ..] => (b'\t', 2),
        [b'\\', same @ (b'\\' | b'"'), ..] => (same, 2),
        [b'\\', b'x', high, low, ..] => (hex::decode([high, low]).ok()?[0], 4),
        _ => return None,
    })
}

pub fn needs_quotes(bytes: &[u8]) -> bool {
    !std::str::from_utf8(bytes).is_ok_and(|text| {
        !text.is_empty()
            && !text.starts_with(['"', '\'', '-', '{', '['])
            && !text.ends_with(';')
            && !text.contains(|character| is_blank(character) || is_control(character))
    })
}

pub fn quoted(bytes: &[u8]) -> String {
    format!("\"{}\"", escape(bytes).replace('"', "\\\""))
}

/// The bytes as a word, with quotes only if they are needed.
pub fn written(bytes: &[u8]) -> String {
    if needs_quotes(bytes) { quoted(bytes) } else { String::from_utf8_lossy(bytes).into_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<String> {
        split(line).iter().map(|word| escape(&word.bytes)).collect()
    }

    #[test]
    fn quotes_have_a_meaning_only_at_the_start_of_a_word() {
        assert_eq!(texts(" a\t'b c'  \"d e\" ''"), ["a", "b c", "d e", ""]);
        assert_eq!(texts(r#"it's a"b é"#), ["it's", "a\"b", "é"]);
        assert_eq!(texts("--prefix='a b' c"), ["--prefix=a b", "c"]);
        for line in ["\"a b", "'a'b", "--prefix=\"a"] {
            assert_eq!(split(line)[0].quoting, Quoting::Unclosed, "{line}");
        }
    }

    #[test]
    fn only_double_quotes_have_escapes() {
        let bytes = |line| split(line).remove(0).bytes;
        assert_eq!(bytes(r#""\x00\xFf\n\t\r\\\"""#), b"\x00\xff\n\t\r\\\"");
        assert_eq!(bytes(r#""\d\x4""#), br"\d\x4");
        assert_eq!(bytes(r"'\x00'"), br"\x00");
        assert_eq!(bytes(r"C:\new"), br"C:\new");
    }

    #[test]
    fn a_json_document_is_one_word() {
        assert_eq!(texts(r#"{"a": [1, "b c"]} [1, 2] d"#), [r#"{"a": [1, "b c"]}"#, "[1, 2]", "d"]);
        assert_eq!(texts("{a b} [1]x"), ["{a", "b}", "[1]x"]);
    }

    #[test]
    fn all_bytes_can_be_written_as_a_word() {
        let single = (0..=u8::MAX).map(|byte| vec![byte]);
        let others = ["", "a b", "\\x41", "\"\\", "--ttl", "[1, 2]", "\u{202e}", "é"];
        for bytes in single.chain(others.map(|text| text.as_bytes().to_vec())) {
            for text in [written(&bytes), quoted(&bytes)] {
                let words = split(&text);
                assert!(!text.contains(is_control) && words.len() == 1, "{text:?}");
                assert!(words[0].bytes == bytes && !words[0].is_option(), "{text:?}");
            }
        }
    }
}
