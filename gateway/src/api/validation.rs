//! Checks public requests, and names the invalid field.
//!
//! Invariant: an operation made of checked values exceeds no limit and touches no system key.

use bytes::Bytes;
use rangedb_gateway_core::dispatch::first_attempt;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::SystemRandom;
use rangedb_proto::internal::v1::{
    NodeDelete, NodeIncrement, NodePut, WriteCondition, WriteIdentity, write_condition,
};
use rangedb_proto::v1::condition::Predicate;
use rangedb_proto::v1::consistency::Level;
use rangedb_proto::v1::{self, RequestContext};
use rangedb_types::key::{SYSTEM_PREFIX, prefix_end};
use rangedb_types::limits::{
    BATCH_GET_KEYS_MAX, KEY_BYTES_MAX, LimitError, REQUEST_ID_LIFETIME_MS, TTL_MS_MAX,
    TTL_MS_NEVER, check_key, check_value,
};
use rangedb_types::{KeyError, Random, Timestamp, is_before_end};

/// Length of a request id.
pub const REQUEST_ID_BYTES: usize = 16;

/// Checks a key; `field` names it in the error.
pub fn key(field: &'static str, key: &[u8]) -> Result<(), Failure> {
    check_key(key).map_err(|error| limit_failure(field, &error))
}

pub fn value(value: &[u8]) -> Result<(), Failure> {
    check_value(value).map_err(|error| limit_failure("value", &error))
}

fn limit_failure(field: &'static str, error: &LimitError) -> Failure {
    match error {
        LimitError::SystemKey => Failure::SystemKey(error.to_string()),
        _ => Failure::invalid(field, error.to_string()),
    }
}

/// True unless the caller has chosen a weaker consistency level.
pub fn is_linearizable(context: &RequestContext) -> bool {
    matches!(context.consistency.and_then(|it| it.level), None | Some(Level::Linearizable(_)))
}

/// The identity of a write. `recent` is a timestamp that the gateway has already received from the oracle.
///
/// The identity is fixed before the first attempt: by the caller, who sends the same one with every attempt, or here,
/// if the call has no request id. The caller's seen version is never replaced by a newer one. A first attempt may be
/// delayed until after its retry was executed by another gateway; with a version newer than that retry, the retry
/// would not be found.
/// A retry whose seen version is too old gets `OutcomeUnknown`.
pub fn write_identity(
    context: Option<&RequestContext>,
    recent: Timestamp,
) -> Result<WriteIdentity, Failure> {
    if !context.is_none_or(is_linearizable) {
        let message = "a write is always linearizable; leave the consistency out";
        return Err(Failure::invalid("context.consistency", message));
    }
    if context.is_some_and(|context| !context.transaction.is_empty()) {
        let message = "the writes of a transaction are sent with its Commit";
        return Err(Failure::invalid("context.transaction", message));
    }
    let Some(context) = context.filter(|_| has_request_id(context)) else {
        if context.is_some_and(|context| context.retry) {
            return Err(Failure::invalid("context.request_id", "a retry needs its request id"));
        }
        let request_id = Bytes::copy_from_slice(&SystemRandom.next_id().to_be_bytes());
        return Ok(first_attempt(request_id, recent));
    };
    let request_id = request_id("context.request_id", &context.request_id)?;
    let seen = seen_version("context.seen_version", context.seen_version)?;
    let RequestContext { seen_version, retry, search_kept_only, .. } = *context;
    let is_too_old = recent.since(seen).as_millis() > u128::from(REQUEST_ID_LIFETIME_MS);
    match (is_too_old, retry) {
        (false, _) => Ok(WriteIdentity { request_id, seen_version, retry, search_kept_only }),
        (true, true) => Err(Failure::unknown_write(request_id, seen)),
        (true, false) => {
            let message = "the seen version is more than ten minutes old; this attempt wrote nothing. Use a newer \
                         one, as BatchGet returns it";
            Err(Failure::invalid("context.seen_version", message))
        }
    }
}

/// True if the caller chose the identity of its write.
pub fn has_request_id(context: Option<&RequestContext>) -> bool {
    context.is_some_and(|context| !context.request_id.is_empty())
}

/// An id has sixteen bytes that are not all zero.
pub fn request_id(field: &'static str, id: &Bytes) -> Result<Bytes, Failure> {
    if id.len() != REQUEST_ID_BYTES || id.iter().all(|byte| *byte == 0) {
        let text = format!("a request id has {REQUEST_ID_BYTES} bytes that are not all zero");
        return Err(Failure::invalid(field, text));
    }
    Ok(id.clone())
}

pub fn seen_version(field: &'static str, version: u64) -> Result<Timestamp, Failure> {
    if version == 0 {
        return Err(Failure::invalid(field, "must be a version from before the first attempt"));
    }
    Ok(Timestamp(version))
}

pub fn ttl_ms(field: &'static str, ttl_ms: u64) -> Result<u64, Failure> {
    if ttl_ms > TTL_MS_MAX {
        return Err(Failure::invalid(field, "the time to live may be at most ten years"));
    }
    Ok(ttl_ms)
}

/// Checks a put, which then only lacks its identity.
pub fn put(request: &v1::PutRequest) -> Result<NodePut, Failure> {
    key("key", &request.key)?;
    let (is_permanent, keep_value) = (request.ttl_ms == TTL_MS_NEVER, request.keep_value);
    let ttl_ms = if is_permanent { 0 } else { ttl_ms("ttl_ms", request.ttl_ms)? };
    if keep_value && !request.value.is_empty() {
        return Err(Failure::invalid("value", "the present value is kept: leave the value out"));
    }
    value(&request.value)?;
    let (key, value) = (request.key.clone(), request.value.clone());
    let condition = condition(request.condition)?;
    Ok(NodePut { key, value, keep_value, ttl_ms, is_permanent, condition, identity: None })
}

/// As [`put`], for a delete.
pub fn delete(request: &v1::DeleteRequest) -> Result<NodeDelete, Failure> {
    key("key", &request.key)?;
    let condition = condition(request.condition)?;
    Ok(NodeDelete { key: request.key.clone(), condition, identity: None })
}

/// As [`put`], for an increment.
pub fn increment(request: &v1::IncrementRequest) -> Result<NodeIncrement, Failure> {
    key("key", &request.key)?;
    let (delta, ttl_ms) = (request.delta.unwrap_or(1), ttl_ms("ttl_ms", request.ttl_ms)?);
    Ok(NodeIncrement { key: request.key.clone(), delta, ttl_ms, identity: None })
}

fn condition(condition: Option<v1::Condition>) -> Result<Option<WriteCondition>, Failure> {
    let Some(condition) = condition else { return Ok(None) };
    let predicate = match condition.predicate {
        Some(Predicate::VersionIs(0)) => Err(Failure::invalid(
            "condition.version_is",
            "no value has version 0; use `absent` for a key that must not exist",
        )),
        Some(Predicate::VersionIs(version)) => Ok(write_condition::Predicate::VersionIs(version)),
        Some(Predicate::Absent(_)) => Ok(write_condition::Predicate::Absent(true)),
        None => Err(Failure::invalid("condition.predicate", "the condition has no predicate")),
    };
    Ok(Some(WriteCondition { predicate: Some(predicate?), aligned: false }))
}

/// Checks the bounds of a span. It may include system keys: reads do not return them.
pub fn span(start: &[u8], end: &[u8]) -> Result<(), Failure> {
    for (field, bound) in [("start", start), ("end", end)] {
        // A bound may be one byte longer than a key: it may lie just after the largest key.
        if bound.len() > KEY_BYTES_MAX + 1 {
            return Err(limit_failure(field, &LimitError::KeyTooLong(bound.len())));
        }
    }
    if !is_before_end(start, end) {
        return Err(Failure::invalid("start", KeyError::StartNotBeforeEnd.to_string()));
    }
    if start.starts_with(SYSTEM_PREFIX) {
        return Err(limit_failure("start", &LimitError::SystemKey));
    }
    Ok(())
}

/// Checks that a deletion has an empty bound only where it says so, because that is usually a field that was forgotten.
/// Each bound comes with the name of its field, and with its flag.
pub fn deleted_bounds(
    (start_field, start, from_first_key): (&'static str, &Bytes, bool),
    (end_field, end, to_last_key): (&'static str, &Bytes, bool),
) -> Result<(), Failure> {
    if start.is_empty() != from_first_key {
        let message =
            format!("give either a `{start_field}` that is not empty, or `from_first_key`");
        return Err(Failure::invalid(start_field, message));
    }
    // The keys of a prefix that has only bytes 0xff have no upper bound.
    let is_prefix = !start.is_empty() && prefix_end(start)[..] == end[..];
    if end.is_empty() != to_last_key && (to_last_key || !is_prefix) {
        let message =
            "give either an `end` that is not empty, or `to_last_key`; Delete deletes one key";
        return Err(Failure::invalid(end_field, message));
    }
    Ok(())
}

/// Checks that new rules have every rule of the old ones. A field that is 0 may mean "none" as well as "unchanged".
pub fn keeps_rules(old: &v1::Keyspace, new: &v1::Keyspace) -> Result<(), Failure> {
    let rules = |it: &v1::Keyspace| [it.bytes_max > 0, it.eviction != 0, it.ttl_default_ms > 0];
    let fields = ["keyspace.bytes_max", "keyspace.eviction", "keyspace.ttl_default_ms"];
    for ((field, had), has) in fields.into_iter().zip(rules(old)).zip(rules(new)) {
        if had && !has {
            let message = format!(
                "the request lacks `{field}`, which the key space has; repeat the rule, or set `replace` to remove it"
            );
            return Err(Failure::invalid(field, message));
        }
    }
    Ok(())
}

pub fn entry_limit(limit: i64) -> Result<u64, Failure> {
    u64::try_from(limit)
        .map_err(|_| Failure::invalid("limit", "the limit is negative; 0 means no limit"))
}

pub fn batch_get(request: &v1::BatchGetRequest) -> Result<(), Failure> {
    if request.keys.len() > BATCH_GET_KEYS_MAX {
        let text = format!("{} keys; at most {BATCH_GET_KEYS_MAX} per call", request.keys.len());
        return Err(Failure::invalid("keys", text));
    }
    request.keys.iter().try_for_each(|bytes| key("keys", bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    const RECENT: Timestamp = Timestamp::new(1_000_000_000, 0);

    fn context() -> RequestContext {
        RequestContext::default()
    }

    #[test]
    fn refusals_name_the_field() {
        let long = vec![b'k'; KEY_BYTES_MAX + 1];
        let huge = vec![0; rangedb_types::limits::VALUE_BYTES_MAX + 1];
        let table: Vec<(Result<(), Failure>, Code, &str)> = vec![
            (key("key", b""), Code::InvalidArgument, "key"),
            (key("key", &long), Code::InvalidArgument, "key"),
            (key("key", b"_/cluster"), Code::PermissionDenied, ""),
            (value(&huge), Code::InvalidArgument, "value"),
            (span(b"b", b"a"), Code::InvalidArgument, "start"),
            (span(b"a", b"a"), Code::InvalidArgument, "start"),
            (span(b"_/a", b""), Code::PermissionDenied, ""),
            (entry_limit(-1).map(|_| ()), Code::InvalidArgument, "limit"),
            (
                condition(Some(v1::Condition { predicate: None })).map(|_| ()),
                Code::InvalidArgument,
                "condition.predicate",
            ),
            (
                condition(Some(v1::Condition { predicate: Some(Predicate::VersionIs(0)) }))
                    .map(|_| ()),
                Code::InvalidArgument,
                "condition.version_is",
            ),
        ];
        for (result, code, field) in table {
            let failure = result.unwrap_err();
            assert_eq!(failure.code(), code, "{failure}");
            if let Failure::Invalid { field: named, .. } = failure {
                assert_eq!(named, field);
            }
        }
        assert_eq!(span(b"", b""), Ok(()));
        assert_eq!(
            span(b"a", b"_/z").map_err(|failure| failure.code()),
            Err(Code::InvalidArgument)
        );
        assert_eq!(span(b"Z", b"_/z"), Ok(()));
        assert_eq!(entry_limit(0), Ok(0));
    }

    #[test]
    fn contexts_are_checked() {
        let stale =
            v1::Consistency { level: Some(Level::Stale(v1::consistency::Stale { max_age_ms: 1 })) };
        let stale = RequestContext { consistency: Some(stale), ..context() };
        assert_eq!(write_identity(Some(&stale), RECENT).unwrap_err().code(), Code::InvalidArgument);
        let short = RequestContext { request_id: Bytes::from_static(b"short"), ..context() };
        assert_eq!(write_identity(Some(&short), RECENT).unwrap_err().code(), Code::InvalidArgument);
        let no_id = RequestContext { retry: true, seen_version: 1, ..context() };
        assert_eq!(write_identity(Some(&no_id), RECENT).unwrap_err().code(), Code::InvalidArgument);
        let id = Bytes::from_static(&[3; 16]);
        let no_seen = RequestContext { retry: true, request_id: id.clone(), ..context() };
        assert_eq!(
            write_identity(Some(&no_seen), RECENT).unwrap_err().code(),
            Code::InvalidArgument
        );
        let old = RequestContext { seen_version: 1, ..no_seen };
        assert_eq!(write_identity(Some(&old), RECENT).unwrap_err().code(), Code::Unknown);
        let fresh = RequestContext { seen_version: RECENT.0, ..old };
        let identity = write_identity(Some(&fresh), RECENT).unwrap();
        assert_eq!(
            (identity.request_id, Timestamp(identity.seen_version), identity.retry),
            (id, RECENT, true)
        );
    }

    #[test]
    fn the_callers_seen_version_is_never_replaced() {
        let request_id = Bytes::from_static(&[3; 16]);
        let seen = Timestamp(RECENT.0 - 5);
        let first = RequestContext { request_id, seen_version: seen.0, ..context() };
        let again = RequestContext { retry: true, ..first.clone() };
        let (first, again) = (
            write_identity(Some(&first), RECENT).unwrap(),
            write_identity(Some(&again), RECENT).unwrap(),
        );
        assert_eq!((Timestamp(first.seen_version), first.retry), (seen, false));
        assert_eq!(again, WriteIdentity { retry: true, ..first });
    }

    #[test]
    fn a_write_without_a_request_id_gets_a_new_identity() {
        let own = write_identity(None, RECENT).unwrap();
        assert_eq!(
            (own.request_id.len(), Timestamp(own.seen_version), own.retry),
            (REQUEST_ID_BYTES, RECENT, false)
        );
        let nameless = RequestContext { seen_version: 1, ..context() };
        let other = write_identity(Some(&nameless), RECENT).unwrap();
        assert_eq!(Timestamp(other.seen_version), RECENT);
        assert_ne!(own.request_id, other.request_id);
        let blind = RequestContext { request_id: Bytes::from_static(&[3; 16]), ..context() };
        let old = RequestContext { seen_version: 1, ..blind.clone() };
        for refused in [blind, old] {
            let failure = write_identity(Some(&refused), RECENT).unwrap_err();
            assert!(matches!(failure, Failure::Invalid { field: "context.seen_version", .. }));
        }
    }
}
