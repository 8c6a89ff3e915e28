//! Converts between the JSON model (`rangedb_json`) and the public messages.

use rangedb_gateway_core::errors::Failure;
use rangedb_json::{ChangeJson, ChangeKind, EntryJson, InvalidMember};
use rangedb_proto::v1;
use std::time::Duration;

pub fn invalid_member(invalid: InvalidMember) -> Failure {
    Failure::invalid(invalid.member, invalid.message)
}

/// The version in a member.
pub fn version(member: &'static str, text: &str) -> Result<u64, Failure> {
    let invalid = |_| Failure::invalid(member, format!("`{member}` is a string of digits"));
    text.parse().map_err(invalid)
}

/// In messages, 0 means that a key does not expire.
fn ttl(ttl_ms: u64) -> Option<Duration> {
    (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
}

pub fn entry_json(entry: &v1::KeyValueEntry, keys_only: bool) -> EntryJson<'_> {
    if entry.is_prefix {
        return EntryJson::common_prefix(&entry.key);
    }
    let value = (!keys_only).then_some(&entry.value[..]);
    EntryJson::new(&entry.key, value, entry.version).expires_in(ttl(entry.ttl_ms))
}

/// `None` if the key does not exist.
pub fn found_json(read: &v1::GetResponse) -> Option<EntryJson<'_>> {
    read.found
        .then(|| EntryJson::without_key(&read.value, read.version).expires_in(ttl(read.ttl_ms)))
}

pub fn change_kind(kind: v1::ChangeKind) -> ChangeKind {
    match kind {
        v1::ChangeKind::Put => ChangeKind::Put,
        v1::ChangeKind::Delete => ChangeKind::Delete,
        v1::ChangeKind::Expire => ChangeKind::Expire,
        v1::ChangeKind::DeleteRange => ChangeKind::DeleteRange,
        v1::ChangeKind::Unspecified => unreachable!("the gateway gives each of its changes a kind"),
    }
}

pub fn change_json(change: &v1::Change, keys_only: bool) -> ChangeJson<'_> {
    ChangeJson::from(rangedb_json::Change {
        kind: change_kind(change.kind()),
        key: &change.key,
        value: (!keys_only).then_some(&change.value[..]),
        end: &change.end,
        version: change.version,
        ttl: ttl(change.ttl_ms),
        previous: change.previous.as_ref().map(|it| (&it.value[..], it.version)),
    })
}
