//! The native keys of a store with the prefix *P*.
//!
//! | key | record |
//! |---|---|
//! | *P* `a` lease key | empty; the key is attached to the lease |
//! | *P* `i` | only before the store exists: the progress of `admin etcd import` |
//! | *P* `k` key | [`crate::Envelope`] |
//! | *P* `l` lease | [`crate::LeaseRecord`] |
//! | *P* `m` | [`crate::Metadata`] |
//!
//! A lease is written as 8 bytes, big-endian.

use bytes::Bytes;
use rangedb_types::Span;
use rangedb_types::key::{ETCD_KEY_KIND, prefix_end};
use rangedb_types::limits::KEY_BYTES_MAX;

const LEASE_ID_BYTES: usize = 8;

/// The id of a lease. Clients may choose any but 0, which means "no lease".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl LeaseId {
    pub const fn is_none(self) -> bool {
        self.0 == 0
    }
}

/// A span of native keys. Its end is never unbounded, because every prefix within a store has a byte below 0xFF.
pub type KeySpan = Span<Bytes>;

/// Like [`Span::of_prefix`], without a copy of the prefix.
fn prefix_span(prefix: Bytes) -> KeySpan {
    KeySpan { end: prefix_end(&prefix).into(), start: prefix }
}

/// Builds and takes apart the native keys of one store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    prefix: Bytes,
}

impl Keys {
    pub const fn new(prefix: Bytes) -> Self {
        Self { prefix }
    }

    pub const fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// The longest key of a client: its attachment must fit into a native key.
    pub fn key_bytes_max(&self) -> usize {
        KEY_BYTES_MAX.saturating_sub(self.prefix.len() + 1 + LEASE_ID_BYTES)
    }

    /// The native key of a client's key.
    pub fn key(&self, key: &[u8]) -> Bytes {
        self.join(ETCD_KEY_KIND, key, &[])
    }

    /// The client's key in a native key from [`Self::key`] or [`Self::span`].
    pub fn client_key(&self, native: &Bytes) -> Bytes {
        native.slice(self.prefix.len() + 1..)
    }

    /// The native keys for `key` and `range_end` of a request. The span may be empty.
    pub fn span(&self, key: &[u8], range_end: &[u8]) -> KeySpan {
        // A bound above the longest key is replaced by a short one with the same keys before it.
        let max = self.key_bytes_max();
        let bound = |key: &[u8]| match key.split_at_checked(max) {
            Some((kept, [_, ..])) => self.join(ETCD_KEY_KIND, kept, &[0]),
            _ => self.key(key),
        };
        match range_end {
            [] if key.len() > max => KeySpan { start: bound(key), end: bound(key) },
            [] => {
                let end = self.join(ETCD_KEY_KIND, key, &[0]);
                KeySpan { start: end.slice(..end.len() - 1), end }
            }
            [0] => KeySpan { start: bound(key), end: self.join(ETCD_KEY_KIND + 1, &[], &[]) },
            end => KeySpan { start: bound(key), end: bound(end) },
        }
    }

    /// The native keys of all keys of clients.
    pub fn all_keys(&self) -> KeySpan {
        self.span(&[], &[0])
    }

    pub fn lease(&self, lease: LeaseId) -> Bytes {
        self.join(b'l', &lease.0.to_be_bytes(), &[])
    }

    pub fn all_leases(&self) -> KeySpan {
        prefix_span(self.join(b'l', &[], &[]))
    }

    /// The lease whose record has this native key.
    pub fn lease_of(&self, native: &[u8]) -> Option<LeaseId> {
        let id = native.strip_prefix(&self.prefix[..])?.strip_prefix(b"l")?;
        Some(LeaseId(i64::from_be_bytes(id.try_into().ok()?)))
    }

    /// The native key that attaches a client's key to a lease.
    pub fn attachment(&self, lease: LeaseId, key: &[u8]) -> Bytes {
        self.join(b'a', &lease.0.to_be_bytes(), key)
    }

    pub fn attachments(&self, lease: LeaseId) -> KeySpan {
        prefix_span(self.attachment(lease, &[]))
    }

    pub fn all_attachments(&self) -> KeySpan {
        prefix_span(self.join(b'a', &[], &[]))
    }

    /// The client's key in a native key from [`Self::attachments`].
    pub fn attached_key(&self, native: &Bytes) -> Bytes {
        native.slice(self.prefix.len() + 1 + LEASE_ID_BYTES..)
    }

    pub fn metadata(&self) -> Bytes {
        self.join(b'm', &[], &[])
    }

    pub fn import_progress(&self) -> Bytes {
        self.join(b'i', &[], &[])
    }

    fn join(&self, kind: u8, first: &[u8], second: &[u8]) -> Bytes {
        [&self.prefix[..], &[kind], first, second].concat().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_of_requests_stay_among_the_keys_of_clients() {
        let keys = Keys::new("e/".into());
        let span = |start: &'static str, end: &'static str| KeySpan {
            start: start.into(),
            end: end.into(),
        };
        assert_eq!(keys.span(b"a", b""), span("e/ka", "e/ka\0"));
        assert_eq!(keys.span(b"a", b"\0"), span("e/ka", "e/l"));
        assert_eq!(keys.span(b"a", b"c"), span("e/ka", "e/kc"));
        assert!(keys.span(b"a", b"").is_one_key() && !keys.span(b"a", b"b").is_one_key());
        assert!(keys.span(b"c", b"a").is_empty());
        let (longest, longer) = (vec![7; keys.key_bytes_max()], vec![7; 1 << 20]);
        assert!(keys.span(&longer, b"").is_empty());
        assert_eq!(keys.span(&longest, &longer), keys.span(&longest, b""));
        assert_eq!(keys.client_key(&keys.key(b"a")), "a");
    }

    #[test]
    fn leases_and_their_keys_come_back() {
        let keys = Keys::new("e/".into());
        for lease in [LeaseId(7), LeaseId(-1)] {
            assert_eq!(keys.lease_of(&keys.lease(lease)), Some(lease));
            assert!(keys.all_leases().contains(&keys.lease(lease)));
            let attachment = keys.attachment(lease, b"\xffa");
            assert!(keys.attachments(lease).contains(&attachment));
            assert!(!keys.attachments(LeaseId(6)).contains(&attachment));
            assert_eq!(keys.attached_key(&attachment), &b"\xffa"[..]);
        }
    }
}
