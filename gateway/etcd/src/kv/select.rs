//! Filters, sorts and limits the keys of a Range. Pure.

use crate::wire::range_request::{SortOrder, SortTarget};
use crate::wire::{KeyValue, RangeRequest, RangeResponse};
use bytes::Bytes;
use std::cmp::Ordering;

fn has_filters(request: &RangeRequest) -> bool {
    let mod_revisions = request.min_mod_revision | request.max_mod_revision;
    mod_revisions | request.min_create_revision | request.max_create_revision != 0
}

/// `None`: unlimited.
pub(super) fn limit(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0)
}

/// True if the answer is the first or last keys of the span, so that the others need only be counted.
pub(super) fn is_in_key_order(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && !has_filters(request)
}

pub(super) fn needs_values(request: &RangeRequest) -> bool {
    !request.count_only && (!request.keys_only || request.sort_target() == SortTarget::Value)
}

/// The answer, without a header. `keys` are all those of the span, in their order.
pub(super) fn select(request: &RangeRequest, mut keys: Vec<KeyValue>) -> RangeResponse {
    let count = keys.len() as i64;
    if request.count_only {
        return RangeResponse { count, ..RangeResponse::default() };
    }
    let limit = limit(request).unwrap_or(usize::MAX);
    if has_filters(request) {
        keys.retain(|key| passes(request, key));
    } else if request.sort_order() == SortOrder::None {
        // Without an explicit order, etcd sorts only the first keys, and one more.
        keys.truncate(limit.saturating_add(1));
    }
    // Keys that compare as equal stay in their order.
    let (target, descends) = (request.sort_target(), request.sort_order() == SortOrder::Descend);
    if descends || target != SortTarget::Key {
        keys.sort_by(|a, b| if descends { compare(target, b, a) } else { compare(target, a, b) });
    }
    let more = keys.len() > limit;
    keys.truncate(limit);
    respond(request, keys, more, count)
}

/// The answer with these keys, without a header.
pub(super) fn respond(
    request: &RangeRequest,
    mut kvs: Vec<KeyValue>,
    more: bool,
    count: i64,
) -> RangeResponse {
    if request.keys_only {
        kvs.iter_mut().for_each(|key| key.value = Bytes::new());
    }
    RangeResponse { header: None, kvs, more, count }
}

fn passes(request: &RangeRequest, key: &KeyValue) -> bool {
    let within =
        |revision: i64, min: i64, max: i64| min <= revision && (max == 0 || revision <= max);
    within(key.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(key.create_revision, request.min_create_revision, request.max_create_revision)
}

fn compare(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}
