//! The tokens of JSON (RFC 8259): checks them in place, and converts strings.
//!
//! A library would build a tree or round numbers; a query needs a few fields of each value, as they are written.

use std::borrow::Cow;

/// The offset of the first byte from `at` on that is not white space.
#[inline]
pub fn skip_space(text: &[u8], mut at: usize) -> usize {
    while at < text.len() && matches!(text[at], b' ' | b'\n' | b'\r' | b'\t') {
        at += 1;
    }
    at
}

/// The offset of the first quote, backslash or control character from `at` on, or the end. Tests eight bytes at once.
#[inline]
fn skip_plain(text: &[u8], mut at: usize) -> usize {
    const ONES: u64 = u64::MAX / 0xff;
    // Sets the high bit of the first byte below the limit. Later bytes may be marked wrongly.
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES * 0x80);
    while let Some(chunk) = text[at..].first_chunk::<8>() {
        let word = u64::from_le_bytes(*chunk);
        let (quotes, backslashes) = (word ^ (ONES * 0x22), word ^ (ONES * 0x5c));
        let special = below(word, 0x20) | below(quotes, 1) | below(backslashes, 1);
        if special != 0 {
            return at + (special.trailing_zeros() / 8) as usize;
        }
        at += 8;
    }
    while at < text.len() && !matches!(text[at], b'"' | b'\\' | ..0x20) {
        at += 1;
    }
    at
}

/// The end of the string whose opening quote is at `start`, and whether it has escapes. `None` if it is invalid.
#[inline]
pub fn string_end(text: &[u8], start: usize) -> Option<(usize, bool)> {
    let (mut at, mut has_escapes) = (start + 1, false);
    loop {
        at = skip_plain(text, at);
        at += match &text[at..] {
            [b'"', ..] => return Some((at + 1, has_escapes)),
            [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..] => 2,
            rest => code_unit(rest).map(|_| 6)?,
        };
        has_escapes = true;
    }
}

/// The end of the number that begins at `at`. `None` if there is none.
#[inline]
pub fn number_end(text: &[u8], mut at: usize) -> Option<usize> {
    let digits = |start: usize| {
        let mut end = start;
        while end < text.len() && text[end].is_ascii_digit() {
            end += 1;
        }
        (end > start).then_some(end)
    };
    at += usize::from(text.get(at) == Some(&b'-'));
    at = if text.get(at) == Some(&b'0') { at + 1 } else { digits(at)? };
    if text.get(at) == Some(&b'.') {
        at = digits(at + 1)?;
    }
    if matches!(text.get(at), Some(b'e' | b'E')) {
        at = digits(at + 1 + usize::from(matches!(text.get(at + 1), Some(b'+' | b'-'))))?;
    }
    Some(at)
}

/// The length of the `NaN`, `Infinity` or `-Infinity` with which the text begins. Python writes them, and they are null.
#[inline]
pub fn non_finite_len(text: &[u8]) -> Option<usize> {
    let word: &[u8] = match text {
        [b'N', ..] => b"NaN",
        [b'I', ..] => b"Infinity",
        [b'-', b'I', ..] => b"-Infinity",
        _ => return None,
    };
    text.starts_with(word).then_some(word.len())
}

/// The text of each element, if the valid JSON is an array.
pub fn elements(text: &[u8]) -> Option<impl Iterator<Item = &[u8]>> {
    let mut rest = text.strip_prefix(b"[")?.strip_suffix(b"]")?.trim_ascii();
    Some(std::iter::from_fn(move || {
        let end = value_end(rest, 0)?;
        let element = rest[..end].trim_ascii();
        rest = rest.get(end + 1..).unwrap_or_default();
        (end > 0).then_some(element)
    }))
}

/// The offset of the comma or bracket after the valid value that follows `at`, or the end of the text.
pub fn value_end(text: &[u8], mut at: usize) -> Option<usize> {
    let mut depth = 0_usize;
    while let Some(byte) = text.get(at) {
        match byte {
            b',' | b'}' | b']' if depth == 0 => break,
            b'"' => at = string_end(text, at)?.0 - 1,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
    Some(at)
}

/// The UTF-16 code unit of the `\u` escape at the start of the text.
fn code_unit(text: &[u8]) -> Option<u32> {
    let digits = text.strip_prefix(b"\\u")?.get(..4)?;
    digits.iter().try_fold(0, |unit, digit| Some(unit * 16 + char::from(*digit).to_digit(16)?))
}

/// The character of the valid escape at the start of the text, and the length of the escape. Half of a surrogate pair
/// is the replacement character.
fn escaped_char(text: &[u8]) -> (char, usize) {
    let Some(unit) = code_unit(text) else {
        let plain = match text[1] {
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            other => char::from(other),
        };
        return (plain, 2);
    };
    let (code, length) = match (unit, code_unit(&text[6..])) {
        (0xd800..0xdc00, Some(low @ 0xdc00..0xe000)) => {
            (0x10000 + ((unit - 0xd800) << 10) + (low - 0xdc00), 12)
        }
        _ => (unit, 6),
    };
    (char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER), length)
}

/// The bytes of a valid string, which is given without its quotes.
pub fn unescape(mut content: &[u8]) -> Cow<'_, [u8]> {
    let mut plain = skip_plain(content, 0);
    if plain == content.len() {
        return Cow::Borrowed(content);
    }
    let mut bytes = Vec::with_capacity(content.len());
    while plain < content.len() {
        let (character, length) = escaped_char(&content[plain..]);
        bytes.extend_from_slice(&content[..plain]);
        bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        content = &content[plain + length..];
        plain = skip_plain(content, 0);
    }
    bytes.extend_from_slice(content);
    Cow::Owned(bytes)
}

/// The length of what [`write_string`] appends.
pub fn escaped_len(text: &[u8]) -> usize {
    let length = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        ..0x20 => 6,
        _ => 1,
    };
    text.iter().map(length).sum::<usize>() + 2
}

/// Appends text as a string.
pub fn write_string(text: &str, out: &mut Vec<u8>) {
    serde_json::to_writer(out, text).expect("a vector takes any string");
}

/// Appends valid JSON without white space between tokens. Strings with escapes are written anew, so that equal ones
/// have equal text, and no client meets half of a surrogate pair.
pub fn write_compact(text: &[u8], out: &mut Vec<u8>) {
    let mut at = skip_space(text, 0);
    while at < text.len() {
        if let Some(length) = non_finite_len(&text[at..]) {
            out.extend_from_slice(b"null");
            at = skip_space(text, at + length);
            continue;
        }
        let string = if text[at] == b'"' { string_end(text, at) } else { None };
        match string {
            Some((end, true)) => {
                write_string(&String::from_utf8_lossy(&unescape(&text[at + 1..end - 1])), out)
            }
            Some((end, false)) => out.extend_from_slice(&text[at..end]),
            None => out.push(text[at]),
        }
        at = skip_space(text, string.map_or(at + 1, |(end, _)| end));
    }
}
