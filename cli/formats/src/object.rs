//! One JSON object of a user's file.
//!
//! `import` and `batch apply` share its fields. Invariants: names match in any letter case; `null` is the same as no
//! field; numbers are never rounded.

use super::lines::NOT_UTF_8;
use super::{BadRecord, COLUMNS_MAX, ReadError, excerpt};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use rangedb_types::limits::TTL_MS_MAX;
use serde::Deserializer as _;
use serde::de::{Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::time::Duration;

/// The names of a time to live in milliseconds: that of writes, and that of reads.
pub const TTL_NAMES: [&str; 2] = ["ttl_ms", "expires_in_ms"];

type Members = Vec<(String, Box<RawValue>)>;

pub struct Object {
    /// The line in which the object begins.
    pub line: u64,
    members: Members,
}

impl Object {
    /// The fields of a key, its value and its time to live.
    pub const RECORD_FIELDS: [&str; 6] =
        ["key", "key_base64", "value", "value_base64", TTL_NAMES[0], TTL_NAMES[1]];

    /// Parses text that begins with a brace.
    pub(super) fn parse(line: u64, text: &[u8]) -> Result<Self, ReadError> {
        let mut parser = serde_json::Deserializer::from_slice(text);
        let members = parser.deserialize_map(MembersVisitor).map_err(|error| {
            let why = error.to_string();
            // The position in the error counts from the start of the object.
            let why = why.split(" at line ").next().unwrap_or_default();
            let place = match error.line() {
                0 | 1 => format!("column {}", error.column()),
                _ if error.is_eof() => "the object is not closed".to_owned(),
                inner => format!("line {}, column {}", line + inner as u64 - 1, error.column()),
            };
            match std::str::from_utf8(text) {
                Err(invalid) if invalid.error_len().is_some() => ReadError::bad(line, NOT_UTF_8),
                _ => ReadError::bad(line, format!("{why} in JSON ({place})")),
            }
        })?;
        Ok(Self { line, members })
    }

    /// The JSON text of a field. A name in exactly this letter case is preferred.
    pub(super) fn raw(&self, name: &str) -> Result<Option<&str>, BadRecord> {
        let is_exact = self.members.iter().any(|member| member.0 == name);
        let mut found = self.members.iter().filter(|(other, _)| {
            if is_exact { other == name } else { other.eq_ignore_ascii_case(name) }
        });
        match (found.next(), found.next()) {
            (_, Some(_)) => Err(BadRecord::DuplicateField(excerpt(name.as_bytes()))),
            (member, None) => Ok(member.map(|it| it.1.get()).filter(|&json| json != "null")),
        }
    }

    /// The JSON text of a field that the user names. Dots lead into nested objects, as in `Item.pk.S`. A name may also
    /// contain dots, and such a field is preferred.
    pub(super) fn selected(&self, path: &str) -> Result<Option<String>, BadRecord> {
        if let Some(json) = self.raw(path)? {
            return Ok(Some(json.to_owned()));
        }
        for (dot, _) in path.rmatch_indices('.') {
            let Some(json) = self.raw(&path[..dot])?.filter(|it| it.starts_with('{')) else {
                continue;
            };
            let members = serde_json::Deserializer::from_str(json)
                .deserialize_map(MembersVisitor)
                .map_err(|error| BadRecord::Invalid(error.to_string()))?;
            if let Some(found) = (Self { line: self.line, members }).selected(&path[dot + 1..])? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.members.iter().map(|member| member.0.as_str())
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.0.eq_ignore_ascii_case(name))
    }

    /// Refuses other fields than those of a record and `others`, so that a misspelt one is not lost.
    pub fn check_fields(&self, others: &[&str]) -> Result<(), BadRecord> {
        let known = || Self::RECORD_FIELDS.iter().chain(others);
        for (at, (name, _)) in self.members.iter().enumerate() {
            let shown = || excerpt(name.as_bytes());
            if !known().any(|known| name.eq_ignore_ascii_case(known)) {
                let known = known().copied().collect::<Vec<_>>().join(", ");
                let why = format!("unknown field `{}`, expected one of {known}", shown());
                return Err(BadRecord::Invalid(why));
            }
            if self.members[..at].iter().any(|earlier| earlier.0.eq_ignore_ascii_case(name)) {
                return Err(BadRecord::DuplicateField(shown()));
            }
        }
        Ok(())
    }

    /// A field that must be a string.
    pub fn text(&self, name: &str) -> Result<Option<String>, BadRecord> {
        self.raw(name)?.map(|json| decode_text(name, json)).transpose()
    }

    /// A field that must be a string in base64.
    pub(super) fn base64(&self, name: &str) -> Result<Option<Bytes>, BadRecord> {
        self.text(name)?.map(|text| decode_base64(name, text.as_bytes())).transpose()
    }

    /// The bytes of the field `name`, or of `name_base64`.
    pub fn bytes(&self, name: &str) -> Result<Option<Bytes>, BadRecord> {
        match (self.text(name)?, self.base64(&format!("{name}_base64"))?) {
            (Some(_), Some(_)) => Err(BadRecord::TextAndBase64(name.to_owned())),
            (text, decoded) => Ok(text.map(Bytes::from).or(decoded)),
        }
    }

    /// The time to live under either name.
    pub fn ttl(&self) -> Result<Option<Duration>, BadRecord> {
        let text = |name| Ok::<_, BadRecord>(self.raw(name)?.map(|json| json.trim_matches('"')));
        ttl([text(TTL_NAMES[0])?.map(str::as_bytes), text(TTL_NAMES[1])?.map(str::as_bytes)])
    }

    /// The object as a write of a batch, which is what REST accepts but for the letter case and the form of numbers.
    pub fn to_write(&self) -> Result<rangedb_json::TransactionWrite, BadRecord> {
        self.check_fields(&["op", "end", "end_base64"])?;
        let mut members = Vec::new();
        members.extend(self.raw("op")?.map(|op| ("op", op.to_ascii_lowercase())));
        let names = Self::RECORD_FIELDS.into_iter().chain(["end", "end_base64"]);
        for name in names.filter(|name| !TTL_NAMES.contains(name)) {
            members.extend(self.raw(name)?.map(|json| (name, json.to_owned())));
        }
        members.extend(self.ttl()?.map(|ttl| (TTL_NAMES[0], ttl.as_millis().to_string())));
        let text = json_object(members.into_iter().map(|(name, json)| (name, json.into_bytes())));
        let write: rangedb_json::WriteJson = rangedb_json::from_slice(&text).map_err(|error| {
            // The position is not one of the file.
            BadRecord::invalid(error.to_string().split(" at line ").next().unwrap_or_default())
        })?;
        write.into_write().map_err(|invalid| BadRecord::Invalid(invalid.message))
    }

    /// The whole object without white space.
    pub(super) fn to_json(&self) -> Vec<u8> {
        let members = self.members.iter();
        json_object(members.map(|(name, json)| (name.as_str(), compact(json.get()))))
    }
}

/// Writes an object from names and JSON texts, in their order.
pub fn json_object<'a>(members: impl Iterator<Item = (&'a str, Vec<u8>)>) -> Vec<u8> {
    let mut object = vec![b'{'];
    for (name, json) in members {
        object.extend((object.len() > 1).then_some(b','));
        object.extend(json_string(name));
        object.push(b':');
        object.extend(json);
    }
    object.push(b'}');
    object
}

pub fn json_string(text: &str) -> Vec<u8> {
    serde_json::to_vec(text).expect("every string has a form in JSON")
}

pub fn push_string(json: &mut Vec<u8>, text: &str) {
    serde_json::to_writer(json, text).expect("every string has a form in JSON");
}

/// The text of the field `name`, whose JSON must be a string.
pub fn decode_text(name: &str, json: &str) -> Result<String, BadRecord> {
    serde_json::from_str(json).map_err(|_| {
        let (name, found) = (excerpt(name.as_bytes()), excerpt(json.as_bytes()));
        BadRecord::FieldType { name, expected: "a string of Unicode text", found }
    })
}

pub fn decode_base64(name: &str, text: &[u8]) -> Result<Bytes, BadRecord> {
    let decoded = BASE64.decode(text).map(Bytes::from);
    decoded.map_err(|_| BadRecord::NotBase64 { name: name.to_owned(), found: excerpt(text) })
}

/// The time to live from the texts under [`TTL_NAMES`].
pub fn ttl(texts: [Option<&[u8]>; 2]) -> Result<Option<Duration>, BadRecord> {
    let parse = |at: usize| texts[at].map(|text| milliseconds(TTL_NAMES[at], text)).transpose();
    match (parse(0)?, parse(1)?) {
        (Some(one), Some(other)) if one != other => {
            Err(BadRecord::invalid("use either `ttl_ms` or `expires_in_ms`"))
        }
        (Some(0), _) => Err(BadRecord::invalid(
            "`ttl_ms` must be positive; leave it out for a key that does not expire",
        )),
        (one, other) => Ok(one.or(other).map(Duration::from_millis)),
    }
}

fn milliseconds(name: &str, text: &[u8]) -> Result<u64, BadRecord> {
    // Data frames write whole numbers so if the column has gaps.
    let digits = text.strip_suffix(b".0").unwrap_or(text);
    let parsed = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<u64>().ok());
    parsed.filter(|&ttl_ms| ttl_ms <= TTL_MS_MAX).ok_or_else(|| {
        let expected = "a whole number of milliseconds up to ten years";
        BadRecord::FieldType { name: name.to_owned(), expected, found: excerpt(text) }
    })
}

struct MembersVisitor;

impl<'de> Visitor<'de> for MembersVisitor {
    type Value = Members;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Members, A::Error> {
        let mut members = Vec::new();
        while let Some(member) = map.next_entry()? {
            if members.len() == COLUMNS_MAX {
                return Err(A::Error::custom(format!("more than {COLUMNS_MAX} fields")));
            }
            members.push(member);
        }
        Ok(members)
    }
}

/// Finds the end of a JSON value by its brackets and quotes.
#[derive(Default)]
pub struct Extent {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Extent {
    /// The number of bytes of `chunk` that complete the value, if it ends there.
    pub fn end_in(&mut self, chunk: &[u8]) -> Option<usize> {
        for (at, &byte) in chunk.iter().enumerate() {
            match byte {
                // No string contains it, so the value is invalid.
                b'\n' if self.in_string => return Some(at),
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth == 1 => return Some(at + 1),
                b'}' | b']' if self.depth > 1 => self.depth -= 1,
                b'}' | b']' | b',' | b' ' | b'\t' | b'\r' | b'\n' if self.depth == 0 => {
                    return Some(at);
                }
                _ => {}
            }
        }
        None
    }
}

/// Removes the white space between the tokens of valid JSON.
pub fn compact(json: &str) -> Vec<u8> {
    let mut extent = Extent { depth: 1, ..Extent::default() };
    let is_kept = |&byte: &u8| {
        extent.end_in(&[byte]);
        extent.in_string || !byte.is_ascii_whitespace()
    };
    json.bytes().filter(is_kept).collect()
}
