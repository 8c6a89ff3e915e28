//! Master keys, and the text that a key file or a key command gives.
//!
//! Invariant: an error never quotes the text, which may hold keys.

use crate::secret::{KEY_BYTES, Secret};
use ring::digest::{SHA256, digest};
use std::fmt;

const KEYS_MAX: usize = 64;
const FINGERPRINT_BYTES: usize = 4;

/// Why a text is not a list of keys. Each message continues "the key file …".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("has no key")]
    Empty,
    #[error("has a character that is not a hexadecimal digit in line {line}, column {column}")]
    Character { line: usize, column: usize },
    #[error("has {digits} digits instead of 64 in line {line}")]
    Length { line: usize, digits: usize },
    #[error("has more than {KEYS_MAX} keys")]
    TooMany,
}

/// At least one master key. The first is active: it wraps data keys. The others only unwrap them.
#[derive(Clone)]
pub struct MasterKeys(Vec<Secret>);

impl MasterKeys {
    /// Reads one key of 64 hexadecimal digits from each line. Blank lines, blanks around a key, and comments from `#`
    /// to the end of a line are ignored.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let mut keys = Vec::new();
        for (index, line) in text.lines().enumerate() {
            keys.extend(parse_line(index + 1, line)?);
        }
        match keys.len() {
            0 => Err(ParseError::Empty),
            1..=KEYS_MAX => Ok(Self(keys)),
            _ => Err(ParseError::TooMany),
        }
    }

    /// Names the active key, without revealing it.
    pub fn active_fingerprint(&self) -> String {
        fingerprint(self.active())
    }

    /// Names all keys, the active one first.
    pub fn fingerprints(&self) -> Vec<String> {
        self.0.iter().map(fingerprint).collect()
    }

    pub(crate) fn active(&self) -> &Secret {
        &self.0[0]
    }

    pub(crate) fn all(&self) -> &[Secret] {
        &self.0
    }
}

impl fmt::Debug for MasterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MasterKeys").field(&self.fingerprints()).finish()
    }
}

/// The start of the SHA-256 of the key's 64 digits in small letters, so that `sha256sum` gives it too.
pub(crate) fn fingerprint(key: &Secret) -> String {
    hex::encode(&digest(&SHA256, hex::encode(key.0).as_bytes()).as_ref()[..FINGERPRINT_BYTES])
}

fn parse_line(line: usize, text: &str) -> Result<Option<Secret>, ParseError> {
    // Files that were joined have byte order marks within, DOS ends a file with Ctrl-Z, and keys that were pasted may
    // have spaces without width.
    let is_blank = |it: char| it.is_whitespace() || matches!(it, '\u{feff}' | '\u{200b}' | '\x1a');
    let text = text.split('#').next().unwrap_or_default().trim_end_matches(is_blank);
    let mut digits = Vec::with_capacity(2 * KEY_BYTES);
    for (index, character) in text.chars().enumerate().skip_while(|(_, it)| is_blank(*it)) {
        let digit = character.to_digit(16);
        digits.push(digit.ok_or(ParseError::Character { line, column: index + 1 })? as u8);
    }
    if digits.is_empty() {
        return Ok(None);
    }
    if digits.len() != 2 * KEY_BYTES {
        return Err(ParseError::Length { line, digits: digits.len() });
    }
    Ok(Some(Secret(std::array::from_fn(|at| (digits[2 * at] << 4) | digits[2 * at + 1]))))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

    #[test]
    fn blanks_comments_and_capitals_do_not_change_the_keys() {
        let other = "7".repeat(64);
        let clean = MasterKeys::parse(&format!("{KEY}\n{other}\n")).unwrap();
        assert_eq!(clean.active_fingerprint(), "2a8abfa8");
        let capitals = KEY.to_uppercase();
        let saved = format!("# new\r\n\r\n \t{capitals}\u{a0}# May\r\n\u{feff}{other}\n\n\x1a");
        assert_eq!(MasterKeys::parse(&saved).unwrap().fingerprints(), clean.fingerprints());
        assert!(!format!("{clean:?}").contains("0011"));
    }

    #[test]
    fn other_texts_are_refused_with_their_place() {
        for (text, error) in [
            ("\n # none\n".to_owned(), ParseError::Empty),
            (format!("{KEY}\n{}", &KEY[1..]), ParseError::Length { line: 2, digits: 63 }),
            (format!("{KEY}{KEY}"), ParseError::Length { line: 1, digits: 128 }),
            (format!(" 0x{KEY}"), ParseError::Character { line: 1, column: 3 }),
            (format!("{KEY} {KEY}"), ParseError::Character { line: 1, column: 65 }),
            (format!("{KEY}\n").repeat(KEYS_MAX + 1), ParseError::TooMany),
        ] {
            assert_eq!(MasterKeys::parse(&text).unwrap_err(), error);
        }
    }
}
