//! The values on which a query computes, their order, and their form in results.

use crate::json;
use crate::number::Number;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::borrow::Cow;
use std::cmp::Ordering;

/// A string whose JSON would be longer is returned in base64: escapes can make it six times as long.
const ESCAPED_BYTES_MAX: usize = 12 << 20;

/// The results of `typeof`, each with the [tag](Value::type_tag) of its values.
pub(crate) const TYPE_NAMES: [(&str, u8); 6] =
    [("null", 1), ("boolean", 2), ("number", 3), ("text", 4), ("array", 5), ("object", 5)];

/// A constant, or a field of a row.
#[derive(Clone, Debug, PartialEq)]
pub enum Value<'a> {
    /// Also a missing field, `NaN` and `Infinity`.
    Null,
    Boolean(bool),
    Number(Number),
    /// UTF-8, except for keys and for values that are not JSON.
    String(Cow<'a, [u8]>),
    /// An object or an array, as valid JSON text.
    Composite(Cow<'a, [u8]>),
}

impl<'a> Value<'a> {
    /// The value of valid JSON text without white space around it.
    pub(crate) fn from_json(text: &'a [u8]) -> Self {
        match text {
            [] | [b'n' | b'N' | b'I', ..] | [b'-', b'I', ..] => Self::Null,
            [b't', ..] => Self::Boolean(true),
            [b'f', ..] => Self::Boolean(false),
            [b'"', content @ .., b'"'] => Self::String(json::unescape(content)),
            [b'{' | b'[', ..] => Self::Composite(Cow::Borrowed(text)),
            _ => Number::parse(text).map_or(Self::Null, Self::Number),
        }
    }

    pub(crate) fn borrowed(&self) -> Value<'_> {
        match self {
            Self::Null => Value::Null,
            Self::Boolean(boolean) => Value::Boolean(*boolean),
            Self::Number(number) => Value::Number(*number),
            Self::String(bytes) => Value::String(Cow::Borrowed(&bytes[..])),
            Self::Composite(text) => Value::Composite(Cow::Borrowed(&text[..])),
        }
    }

    pub(crate) fn into_owned(self) -> Value<'static> {
        match self {
            Self::Null => Value::Null,
            Self::Boolean(boolean) => Value::Boolean(boolean),
            Self::Number(number) => Value::Number(number),
            Self::String(bytes) => Value::String(Cow::Owned(bytes.into_owned())),
            Self::Composite(text) => Value::Composite(Cow::Owned(text.into_owned())),
        }
    }

    /// The bytes of a string, an object or an array; 0 for other values.
    pub(crate) fn text_len(&self) -> usize {
        if let Self::String(text) | Self::Composite(text) = self { text.len() } else { 0 }
    }

    /// The place of the type in the order of all values. It is the first byte of the encodings, which are stored.
    pub(crate) const fn type_tag(&self) -> u8 {
        match self {
            Self::Null => 1,
            Self::Boolean(_) => 2,
            Self::Number(_) => 3,
            Self::String(_) => 4,
            Self::Composite(_) => 5,
        }
    }

    /// One of [`TYPE_NAMES`].
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean(_) => "boolean",
            Self::Number(_) => "number",
            Self::String(_) => "text",
            Self::Composite(text) if text.starts_with(b"[") => "array",
            Self::Composite(_) => "object",
        }
    }

    /// The comparison of SQL. `None`, unknown, unless both are booleans, numbers or strings.
    pub(crate) fn compare(&self, other: &Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Self::Boolean(a), Value::Boolean(b)) => Some(a.cmp(b)),
            (Self::Number(a), Value::Number(b)) => Some(a.compare(*b)),
            (Self::String(a), Value::String(b)) => Some(a[..].cmp(&b[..])),
            _ => None,
        }
    }

    /// Orders by type, and then as [`Self::compare`].
    pub(crate) fn order(&self, other: &Value<'_>) -> Ordering {
        self.compare(other).unwrap_or_else(|| self.type_tag().cmp(&other.type_tag()))
    }

    /// Appends the value as compact JSON.
    pub(crate) fn write_json(&self, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.extend_from_slice(b"null"),
            Self::Boolean(true) => out.extend_from_slice(b"true"),
            Self::Boolean(false) => out.extend_from_slice(b"false"),
            Self::Number(number) => out.extend_from_slice(number.to_string().as_bytes()),
            Self::String(bytes) if let Some(text) = as_text(bytes) => json::write_string(text, out),
            Self::String(bytes) => {
                out.extend_from_slice(b"{\"base64\":\"");
                out.extend_from_slice(STANDARD.encode(bytes).as_bytes());
                out.extend_from_slice(b"\"}");
            }
            Self::Composite(text) => json::write_compact(text, out),
        }
    }

    /// The value as compact JSON.
    pub fn to_json(&self) -> String {
        let mut text = Vec::new();
        self.write_json(&mut text);
        String::from_utf8(text).unwrap_or_else(|_| "null".to_owned())
    }
}

fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|_| {
        bytes.len() * 6 <= ESCAPED_BYTES_MAX || json::escaped_len(bytes) <= ESCAPED_BYTES_MAX
    })
}
