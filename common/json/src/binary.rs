//! Keys and values as a pair of members, of which one is set: `key` for UTF-8, `key_base64` for any bytes.

use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::{Serialize, Serializer};

/// A member of a document is wrong or missing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct InvalidMember {
    pub member: &'static str,
    pub message: String,
}

impl InvalidMember {
    pub(crate) fn new(member: &'static str, message: impl Into<String>) -> Self {
        Self { member, message: message.into() }
    }
}

/// Bytes that are written in base64.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Base64<'a>(&'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &BASE64))
    }
}

/// The two members for bytes that may be missing.
pub(crate) fn pair(bytes: Option<&[u8]>) -> (Option<&str>, Option<Base64<'_>>) {
    let text = bytes.and_then(|bytes| std::str::from_utf8(bytes).ok());
    (text, bytes.filter(|_| text.is_none()).map(Base64))
}

/// The two members for bytes, as copies.
pub fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    let (text, base64) = pair(Some(bytes));
    (text.map(str::to_owned), base64.map(|bytes| encode_base64(bytes.0)))
}

/// The bytes of the members `name` and `name_base64`. Fails if both are set.
pub fn one_of(
    name: &'static str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, InvalidMember> {
    match (text, base64) {
        (Some(_), Some(_)) => {
            Err(InvalidMember::new(name, format!("use either `{name}` or `{name}_base64`")))
        }
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(text)) => decode_base64(name, &text)
            .map(Some)
            .map_err(|invalid| InvalidMember::new(name, format!("{name}_base64 is {invalid}"))),
        (None, None) => Ok(None),
    }
}

pub fn required_key(text: Option<String>, base64: Option<String>) -> Result<Bytes, InvalidMember> {
    one_of("key", text, base64)?
        .ok_or_else(|| InvalidMember::new("key", "either `key` or `key_base64` is required"))
}

pub fn decode_base64(member: &'static str, text: &str) -> Result<Bytes, InvalidMember> {
    let decoded = BASE64.decode(text).map(Bytes::from);
    decoded.map_err(|error| InvalidMember::new(member, format!("not valid base64: {error}")))
}

pub fn encode_base64(bytes: &[u8]) -> String {
    BASE64.encode(bytes)
}

/// The maximum length of bytes as a JSON string.
pub fn string_bytes_max(bytes: &[u8]) -> usize {
    /// A control character is written as `\u0000`.
    const ESCAPE_BYTES: usize = 5;
    match std::str::from_utf8(bytes) {
        Ok(text) => {
            let is_escaped = |byte: &u8| *byte < b' ' || matches!(byte, b'"' | b'\\');
            text.len() + ESCAPE_BYTES * text.as_bytes().iter().filter(|it| is_escaped(it)).count()
        }
        Err(_) => bytes.len().div_ceil(3) * 4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_survive_their_members_and_are_not_longer_than_estimated() {
        for bytes in [
            &b""[..],
            b"plain",
            b"\x01\"\\\n\t\x7f",
            "\u{e9}\u{2028}".as_bytes(),
            b"\xff\x00\x01\x02",
        ] {
            let (text, base64) = text_or_base64(bytes);
            let written = serde_json::to_string(&text.as_ref().or(base64.as_ref())).unwrap();
            assert!(written.len() <= string_bytes_max(bytes) + "\"\"".len(), "{written}");
            assert_eq!(required_key(text, base64).unwrap(), bytes);
        }
    }
}
