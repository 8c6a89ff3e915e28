//! What watches deliver.

use crate::binary::{Base64, pair};
use crate::entry::{EntryJson, VersionNumber, milliseconds};
use serde::Serialize;
use std::time::Duration;
use utoipa::ToSchema;

/// `expire`: the database removed the key. `delete_range`: all keys from `key` to `end` were deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    Put,
    Delete,
    Expire,
    DeleteRange,
}

impl ChangeKind {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Expire => "expire",
            Self::DeleteRange => "delete_range",
        }
    }
}

/// The parts of a change. Those that its kind does not have are ignored.
#[derive(Debug)]
pub struct Change<'a> {
    pub kind: ChangeKind,
    pub key: &'a [u8],
    /// `None` for watches of keys only.
    pub value: Option<&'a [u8]>,
    pub end: &'a [u8],
    pub version: u64,
    pub ttl: Option<Duration>,
    /// The value that was replaced, and its version.
    pub previous: Option<(&'a [u8], u64)>,
}

/// A change of a key, or the deletion of many.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Change)]
pub struct ChangeJson<'a> {
    #[schema(inline)]
    kind: ChangeKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = String)]
    key_base64: Option<Base64<'a>>,
    /// The new value of a put.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = String)]
    value_base64: Option<Base64<'a>>,
    /// The first key that was not deleted; empty: unbounded.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    end: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = String)]
    end_base64: Option<Base64<'a>>,
    version: VersionNumber,
    /// The time to live of a put; missing if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    previous: Option<EntryJson<'a>>,
}

impl<'a> From<Change<'a>> for ChangeJson<'a> {
    fn from(change: Change<'a>) -> Self {
        let Change { kind, key, value, end, version, ttl, previous } = change;
        let (key, key_base64) = pair(Some(key));
        let (value, value_base64) = pair(value.filter(|_| kind == ChangeKind::Put));
        let (end, end_base64) = pair((kind == ChangeKind::DeleteRange).then_some(end));
        Self {
            kind,
            key,
            key_base64,
            value,
            value_base64,
            end,
            end_base64,
            version: VersionNumber(version),
            ttl_ms: ttl.map(milliseconds),
            previous: previous.map(|(value, version)| EntryJson::without_key(value, version)),
        }
    }
}
