//! Converts between the JSON model (`rangedb_json`) and the public messages.

use rangedb_gateway_core::errors::Failure;
use rangedb_json::{
    ChangeJson, ChangeKind, Condition, EntryJson, InvalidMember, Operation, Predicate, Write,
    WriteOp, milliseconds,
};
use rangedb_proto::v1::{self, conditional_operation, key_condition, transaction_write};
use std::time::Duration;

pub fn invalid_member(invalid: InvalidMember) -> Failure {
    Failure::invalid(invalid.member, invalid.message)
}

pub fn wire_write(write: Write) -> v1::TransactionWrite {
    use transaction_write::{Check, Delete, Increment, WriteOp as Wire};
    let (write_op, ttl) = match write.op {
        WriteOp::Put { value, ttl } => (Wire::Put(value), ttl),
        WriteOp::Delete => (Wire::Delete(Delete {}), None),
        WriteOp::Check => (Wire::Check(Check {}), None),
        WriteOp::Increment { by, ttl, check } => {
            (Wire::Increment(Increment { delta: by, check }), ttl)
        }
    };
    let ttl_ms = ttl.map_or(0, milliseconds);
    v1::TransactionWrite { key: write.key, write_op: Some(write_op), ttl_ms }
}

pub fn wire_operation(operation: Operation) -> v1::ConditionalOperation {
    let operation = match operation {
        Operation::Write(write) => conditional_operation::Operation::Write(wire_write(write)),
        Operation::Get(key) => conditional_operation::Operation::Get(key),
    };
    v1::ConditionalOperation { operation: Some(operation) }
}

pub fn wire_condition(condition: Condition) -> v1::KeyCondition {
    use key_condition::{Absent, Predicate as Wire, Present};
    let predicate = match condition.predicate {
        Predicate::VersionIs(version) => Wire::VersionIs(version),
        Predicate::ValueIs(value) => Wire::ValueIs(value),
        Predicate::Exists(true) => Wire::Present(Present {}),
        Predicate::Exists(false) => Wire::Absent(Absent {}),
    };
    v1::KeyCondition { key: condition.key, predicate: Some(predicate) }
}

/// In messages, 0 means that a key does not expire.
fn ttl(ttl_ms: u64) -> Option<Duration> {
    (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
}

pub fn entry_json(entry: &v1::KeyValueEntry, keys_only: bool) -> EntryJson<'_> {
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
