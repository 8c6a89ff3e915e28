//! Changes as applications see them, and their conversion from messages.

use crate::value::expires_in;
use crate::{Error, Value, Version};
use bytes::Bytes;
use rangedb_proto::v1;
use rangedb_types::is_before_end;
use std::time::Duration;

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Put,
    Delete,
    /// The database removed the key: its time to live was over, or it was evicted from a key space with a byte limit.
    Expire,
    /// All keys from [`Change::key`] to [`Change::end`] were deleted at once.
    DeleteRange,
}

impl From<ChangeKind> for v1::ChangeKind {
    fn from(kind: ChangeKind) -> Self {
        match kind {
            ChangeKind::Put => Self::Put,
            ChangeKind::Delete => Self::Delete,
            ChangeKind::Expire => Self::Expire,
            ChangeKind::DeleteRange => Self::DeleteRange,
        }
    }
}

/// A committed change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub kind: ChangeKind,
    pub key: Bytes,
    /// The new value of a put; otherwise, and for keys-only watches, empty.
    pub value: Bytes,
    /// Changes that were committed together have the same version.
    pub version: Version,
    /// Only for [`ChangeKind::DeleteRange`]: the exclusive end of the deleted keys; unbounded if empty.
    pub end: Bytes,
    /// If requested: the value before the change, without its time to live. `None` if the key did not exist, and for
    /// [`ChangeKind::DeleteRange`].
    pub previous: Option<Value>,
    /// The time to live that a put gave its key.
    pub ttl: Option<Duration>,
}

impl Change {
    /// True if this change wrote or removed the key.
    #[must_use]
    pub fn affects(&self, key: &[u8]) -> bool {
        match self.kind {
            ChangeKind::DeleteRange => key >= &self.key[..] && is_before_end(key, &self.end),
            ChangeKind::Put | ChangeKind::Delete | ChangeKind::Expire => key == &self.key[..],
        }
    }
}

impl TryFrom<v1::Change> for Change {
    type Error = Error;

    fn try_from(change: v1::Change) -> Result<Self, Error> {
        let kind = match change.kind() {
            v1::ChangeKind::Put => ChangeKind::Put,
            v1::ChangeKind::Delete => ChangeKind::Delete,
            v1::ChangeKind::Expire => ChangeKind::Expire,
            v1::ChangeKind::DeleteRange => ChangeKind::DeleteRange,
            v1::ChangeKind::Unspecified => {
                return Err(Error::Protocol("this client does not know this kind of change"));
            }
        };
        let previous = change.previous.map(|previous| Value {
            value: previous.value,
            version: Version(previous.version),
            expires_in: None,
        });
        Ok(Self {
            kind,
            key: change.key,
            value: change.value,
            version: Version(change.version),
            end: change.end,
            previous,
            ttl: expires_in(change.ttl_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_range_affects_all_its_keys() {
        let change = |kind: v1::ChangeKind, end: &'static str| {
            let (key, end) = ("b".into(), end.into());
            Change::try_from(v1::Change { kind: kind.into(), key, end, ..Default::default() })
        };
        let affected =
            |change: Change| ["a", "b", "c", "d"].map(|key| change.affects(key.as_bytes()));
        let put = change(v1::ChangeKind::Put, "").unwrap();
        assert_eq!(affected(put), [false, true, false, false]);
        let bounded = change(v1::ChangeKind::DeleteRange, "d").unwrap();
        assert_eq!(affected(bounded), [false, true, true, false]);
        let unbounded = change(v1::ChangeKind::DeleteRange, "").unwrap();
        assert_eq!(affected(unbounded), [false, true, true, true]);
        assert!(change(v1::ChangeKind::Unspecified, "").is_err());
    }
}
