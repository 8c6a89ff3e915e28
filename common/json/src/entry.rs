//! What reads and writes return: entries, counts and versions.

use crate::binary::{Base64, pair};
use serde::{Serialize, Serializer};
use std::fmt;
use std::time::Duration;
use utoipa::ToSchema;

/// Length of the text of an entry beside its key and value, and of a document beside its entries.
pub const ENTRY_BYTES: usize = 128;

/// A string, because it exceeds 2^53.
#[derive(Clone, Copy, Debug, ToSchema)]
#[schema(value_type = String, pattern = "^[0-9]{1,20}$")]
pub struct VersionNumber(pub u64);

impl fmt::Display for VersionNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for VersionNumber {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The version of a write, or up to which a watch has delivered everything.
#[derive(Debug, Serialize, ToSchema)]
// Without other members, no other answer matches this schema.
#[serde(deny_unknown_fields)]
#[schema(as = Version)]
pub struct VersionJson {
    pub version: VersionNumber,
}

impl VersionJson {
    pub const fn new(version: u64) -> Self {
        Self { version: VersionNumber(version) }
    }
}

/// The result of an increment.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Incremented)]
pub struct IncrementJson {
    /// The sum. A string, because it may exceed 2^53.
    #[schema(pattern = "^-?[0-9]{1,19}$")]
    pub value: String,
    pub version: VersionNumber,
}

impl IncrementJson {
    pub fn new(value: i64, version: u64) -> Self {
        Self { value: value.to_string(), version: VersionNumber(version) }
    }
}

/// A number of keys.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Count)]
pub struct CountJson {
    pub count: u64,
    /// The snapshot that was counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(required = true, nullable = false)]
    pub version: Option<VersionNumber>,
}

/// A key with its value. The key is missing where the request names it, and the value with `keys_only`.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Entry)]
pub struct EntryJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = String)]
    key_base64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = String)]
    value_base64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = VersionNumber, required = true)]
    version: Option<VersionNumber>,
    /// Missing if the key does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    expires_in_ms: Option<u64>,
    /// Only with `delimiter`: the key is the common prefix of one or more keys. It has no value, and version 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    is_prefix: Option<bool>,
}

impl<'a> EntryJson<'a> {
    /// `value` is `None` for reads of keys only.
    pub fn new(key: &'a [u8], value: Option<&'a [u8]>, version: u64) -> Self {
        Self::of_parts(Some(key), value, version)
    }

    /// A directory in a read with a delimiter.
    pub fn common_prefix(key: &'a [u8]) -> Self {
        Self { is_prefix: Some(true), ..Self::new(key, None, 0) }
    }

    /// The entry of a key that its reader knows.
    pub fn without_key(value: &'a [u8], version: u64) -> Self {
        Self::of_parts(None, Some(value), version)
    }

    /// An entry without its version, as an export writes it.
    pub fn exported(key: &'a [u8], value: &'a [u8], expires_in: Option<Duration>) -> Self {
        Self { version: None, ..Self::new(key, Some(value), 0).expires_in(expires_in) }
    }

    fn of_parts(key: Option<&'a [u8]>, value: Option<&'a [u8]>, version: u64) -> Self {
        let ((key, key_base64), (value, value_base64)) = (pair(key), pair(value));
        let version = Some(VersionNumber(version));
        Self { key, key_base64, value, value_base64, version, expires_in_ms: None, is_prefix: None }
    }

    /// Adds the time that is left until the key expires.
    pub fn expires_in(self, left: Option<Duration>) -> Self {
        Self { expires_in_ms: left.map(milliseconds), ..self }
    }
}

/// A duration as a number.
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_text_if_they_are_valid_utf_8() {
        let expiring = EntryJson::new(b"k", None, 7).expires_in(Some(Duration::from_secs(30)));
        for (entry, text) in [
            (
                EntryJson::new(b"k", Some(b"v"), 1 << 60),
                r#"{"key":"k","value":"v","version":"1152921504606846976"}"#,
            ),
            (
                EntryJson::new(b"\xff", Some(b"\xfe\n"), 7),
                r#"{"key_base64":"/w==","value_base64":"/go=","version":"7"}"#,
            ),
            (EntryJson::without_key(b"", 7), r#"{"value":"","version":"7"}"#),
            (expiring, r#"{"key":"k","version":"7","expires_in_ms":30000}"#),
        ] {
            assert_eq!(serde_json::to_string(&entry).unwrap(), text);
        }
        assert_eq!(serde_json::to_string(&VersionJson::new(7)).unwrap(), r#"{"version":"7"}"#);
    }
}
