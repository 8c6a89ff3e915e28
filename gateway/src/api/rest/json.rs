//! The JSON of requests and answers, in the form of `rangedb-cli`.
//!
//! Owns: the names of the members. A key or value that is not UTF-8 is in `key_base64` or `value_base64`, and versions
//! are strings, because they exceed 2^53. Must not know: how a request is served.

use crate::errors::Failure;
use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::key_condition::{Absent, Predicate, Present};
use rangedb_proto::v1::transaction_write::{Check, Delete, WriteOp};
use rangedb_proto::v1::{ConditionalOperation, KeyCondition, TransactionWrite};
use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};

/// Length of the text of an entry beside its key and value, and of a document beside its entries.
pub const ENTRY_BYTES: usize = 128;

/// Converts the elements of a list that may be missing.
///
/// # Errors
/// The first error of `convert`.
pub fn convert_all<T, U>(
    list: Option<Vec<T>>,
    convert: impl Fn(T) -> Result<U, Failure>,
) -> Result<Vec<U>, Failure> {
    list.unwrap_or_default().into_iter().map(convert).collect()
}

/// What an operation does.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
enum Op {
    Put,
    Delete,
    /// Only requires that no other transaction changes the key.
    Check,
    Get,
}

/// A write, or a read as part of a conditional batch.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationJson {
    op: Op,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    /// Only for a put: the key expires this long after the commit.
    ttl_ms: Option<u64>,
}

impl OperationJson {
    /// # Errors
    /// `Invalid` for a `get`, and for a missing key or value.
    pub fn into_write(self) -> Result<TransactionWrite, Failure> {
        match self.into_operation()?.operation {
            Some(Operation::Write(write)) => Ok(write),
            _ => Err(Failure::invalid("op", "only `then` and `otherwise` may contain a `get`")),
        }
    }

    /// # Errors
    /// `Invalid` for a missing key or value.
    pub fn into_operation(self) -> Result<ConditionalOperation, Failure> {
        let key = required_key(self.key, self.key_base64)?;
        let value = one_of("value", self.value, self.value_base64)?;
        let ttl_ms = match self.ttl_ms {
            Some(_) if self.op != Op::Put => {
                return Err(Failure::invalid("ttl_ms", "only a put has a time to live"));
            }
            Some(0) => {
                let message = "the time to live must be at least 1 ms; leave it out for a key that does not expire";
                return Err(Failure::invalid("ttl_ms", message));
            }
            ttl_ms => ttl_ms.unwrap_or_default(),
        };
        let write_op = match (self.op, value) {
            (Op::Put, Some(value)) => WriteOp::Put(value),
            (Op::Put, None) => {
                let message = "a put needs `value` or `value_base64`";
                return Err(Failure::invalid("value", message));
            }
            (_, Some(_)) => return Err(Failure::invalid("value", "only a put has a value")),
            (Op::Delete, None) => WriteOp::Delete(Delete {}),
            (Op::Check, None) => WriteOp::Check(Check {}),
            (Op::Get, None) => {
                return Ok(ConditionalOperation { operation: Some(Operation::Get(key)) });
            }
        };
        let write = TransactionWrite { key, write_op: Some(write_op), ttl_ms };
        Ok(ConditionalOperation { operation: Some(Operation::Write(write)) })
    }
}

/// A condition of a batch: exactly one of the members beside the key.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConditionJson {
    key: Option<String>,
    key_base64: Option<String>,
    version: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    /// True: the key exists.
    exists: Option<bool>,
}

impl ConditionJson {
    /// # Errors
    /// `Invalid` for a missing key, and unless there is exactly one predicate.
    pub fn into_condition(self) -> Result<KeyCondition, Failure> {
        let key = required_key(self.key, self.key_base64)?;
        let value = one_of("value", self.value, self.value_base64)?;
        let predicate = match (self.version, value, self.exists) {
            (Some(version), None, None) => Predicate::VersionIs(parse_version(&version)?),
            (None, Some(value), None) => Predicate::ValueIs(value),
            (None, None, Some(true)) => Predicate::Present(Present {}),
            (None, None, Some(false)) => Predicate::Absent(Absent {}),
            _ => {
                let message = "a condition has a key and one of `version`, `value` and `exists`";
                return Err(Failure::invalid("conditions", message));
            }
        };
        Ok(KeyCondition { key, predicate: Some(predicate) })
    }
}

/// # Errors
/// `Invalid` unless the text is a version.
pub fn parse_version(text: &str) -> Result<u64, Failure> {
    text.parse().map_err(|_| Failure::invalid("version", "a version is a string of digits"))
}

/// # Errors
/// `Invalid` if the key is missing, given twice, or not valid base64.
pub fn required_key(text: Option<String>, base64: Option<String>) -> Result<Bytes, Failure> {
    one_of("key", text, base64)?
        .ok_or_else(|| Failure::invalid("key", "either `key` or `key_base64` is required"))
}

/// The bytes of two members of which one may be set.
///
/// # Errors
/// `Invalid` if both are set, or the second one is not valid base64.
pub fn one_of(
    name: &'static str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, Failure> {
    match (text, base64) {
        (Some(_), Some(_)) => {
            Err(Failure::invalid(name, format!("use either `{name}` or `{name}_base64`")))
        }
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(text)) => decode_base64(name, &text).map(Some),
        (None, None) => Ok(None),
    }
}

/// # Errors
/// `Invalid` with the field.
pub fn decode_base64(field: &'static str, text: &str) -> Result<Bytes, Failure> {
    let decoded = BASE64.decode(text).map(Bytes::from);
    decoded.map_err(|error| Failure::invalid(field, format!("not valid base64: {error}")))
}

#[must_use]
pub fn encode_base64(bytes: &[u8]) -> String {
    BASE64.encode(bytes)
}

/// Bytes in a member whose name ends in `_base64`.
struct Base64<'a>(&'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &BASE64))
    }
}

/// The version of a write.
#[derive(Debug, Serialize)]
pub struct VersionJson {
    version: String,
}

impl VersionJson {
    pub fn new(version: u64) -> Self {
        Self { version: version.to_string() }
    }
}

/// Writes bytes as text, or in base64 if they are not UTF-8. `names` are those of the two members.
///
/// # Errors
/// Those of the serializer.
pub fn serialize_bytes<M: SerializeMap>(
    map: &mut M,
    names: (&'static str, &'static str),
    bytes: &[u8],
) -> Result<(), M::Error> {
    match std::str::from_utf8(bytes) {
        Ok(text) => map.serialize_entry(names.0, text),
        Err(_) => map.serialize_entry(names.1, &Base64(bytes)),
    }
}

/// An entry of the database. `key` and `value` are missing where the caller knows or does not want them.
pub struct EntryJson<'a> {
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub version: u64,
    /// 0: it does not expire.
    pub expires_in_ms: u64,
}

impl Serialize for EntryJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(key) = self.key {
            serialize_bytes(&mut map, ("key", "key_base64"), key)?;
        }
        if let Some(value) = self.value {
            serialize_bytes(&mut map, ("value", "value_base64"), value)?;
        }
        map.serialize_entry("version", &self.version.to_string())?;
        if self.expires_in_ms > 0 {
            map.serialize_entry("expires_in_ms", &self.expires_in_ms)?;
        }
        map.end()
    }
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

    fn operation(text: &str) -> Result<TransactionWrite, String> {
        let json: OperationJson = serde_json::from_str(text).map_err(|error| error.to_string())?;
        json.into_write().map_err(|failure| failure.to_string())
    }

    fn condition(text: &str) -> Result<Option<Predicate>, String> {
        let json: ConditionJson = serde_json::from_str(text).map_err(|error| error.to_string())?;
        json.into_condition().map(|it| it.predicate).map_err(|failure| failure.to_string())
    }

    #[test]
    fn operations_have_the_form_of_the_command_line() {
        let put = operation(r#"{"op":"put","key":"k","value_base64":"/w=="}"#).unwrap();
        assert_eq!((put.key, put.write_op), ("k".into(), Some(WriteOp::Put(vec![0xff].into()))));
        let expiring = operation(r#"{"op":"put","key":"k","value":"v","ttl_ms":30000}"#).unwrap();
        assert_eq!((expiring.ttl_ms, put.ttl_ms), (30_000, 0));
        let delete = operation(r#"{"op":"delete","key_base64":"/w=="}"#).unwrap();
        assert_eq!(delete.write_op, Some(WriteOp::Delete(Delete {})));
        for (text, words) in [
            (r#"{"op":"put","key":"k"}"#, "a put needs `value`"),
            (r#"{"op":"delete","key":"k","value":"v"}"#, "only a put has a value"),
            (r#"{"op":"delete","key":"k","ttl_ms":1}"#, "only a put has a time to live"),
            (r#"{"op":"put","key":"k","value":"v","ttl_ms":0}"#, "at least 1 ms"),
            (r#"{"op":"get","key":"k"}"#, "may contain a `get`"),
            (r#"{"op":"put","value":"v"}"#, "either `key`"),
            (r#"{"op":"put","key":"k","key_base64":"aw==","value":"v"}"#, "use either `key`"),
            (r#"{"op":"put","key_base64":"!","value":"v"}"#, "not valid base64"),
            (r#"{"op":"put","kye":"k","value":"v"}"#, "unknown field `kye`"),
        ] {
            let refused = operation(text).unwrap_err();
            assert!(refused.contains(words), "{refused}");
        }
    }

    #[test]
    fn a_condition_has_one_predicate() {
        let version = condition(r#"{"key":"k","version":"1152921504606846976"}"#).unwrap();
        assert_eq!(version, Some(Predicate::VersionIs(1 << 60)));
        let absent = condition(r#"{"key":"k","exists":false}"#).unwrap();
        assert_eq!(absent, Some(Predicate::Absent(Absent {})));
        for text in [
            r#"{"key":"k"}"#,
            r#"{"key":"k","exists":true,"value":"v"}"#,
            r#"{"key":"k","version":7}"#,
            r#"{"exists":true}"#,
        ] {
            assert!(condition(text).is_err(), "{text}");
        }
    }

    #[test]
    fn entries_have_the_form_of_the_command_line() {
        let entry = |key, value| EntryJson { key, value, version: 1 << 60, expires_in_ms: 0 };
        let json = |key, value| serde_json::to_string(&entry(key, value)).unwrap();
        assert_eq!(
            json(Some(&b"k"[..]), Some(&b"v"[..])),
            r#"{"key":"k","value":"v","version":"1152921504606846976"}"#
        );
        assert_eq!(
            json(Some(b"\xff"), Some(b"\xfe\n")),
            r#"{"key_base64":"/w==","value_base64":"/go=","version":"1152921504606846976"}"#
        );
        assert_eq!(json(None, None), r#"{"version":"1152921504606846976"}"#);
        let expiring = EntryJson { expires_in_ms: 250, ..entry(None, None) };
        assert_eq!(
            serde_json::to_string(&expiring).unwrap(),
            r#"{"version":"1152921504606846976","expires_in_ms":250}"#
        );
    }

    #[test]
    fn the_length_of_strings_is_not_underestimated() {
        for bytes in [
            &b""[..],
            b"plain",
            b"\x01\"\\\n\t\x7f",
            "\u{e9}\u{2028}".as_bytes(),
            b"\xff\x00\x01\x02",
        ] {
            let entry = EntryJson { key: None, value: Some(bytes), version: 0, expires_in_ms: 0 };
            let frame = r#"{"value":"","version":"0"}"#.len();
            let length = serde_json::to_string(&entry).unwrap().len() - frame;
            // The name of the other member is longer.
            assert!(length <= string_bytes_max(bytes) + "_base64".len(), "{bytes:?}");
        }
    }
}
