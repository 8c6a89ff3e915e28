//! Refuses the requests that etcd refuses, with the same error if there are several reasons. Pure.

use crate::error::Error;
use crate::keys::{KeySpan, Keys};
use crate::store::Limits;
use crate::wire::range_request::{SortOrder, SortTarget};
use crate::wire::request_op::Request;
use crate::wire::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::work::Steps;
use bytes::Bytes;
use rangedb_types::{Span, SpanSet};
use std::collections::BTreeSet;

pub(super) const fn key(key: &[u8]) -> Result<(), Error> {
    if key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

pub(super) fn size(request: &impl prost::Message, limits: Limits) -> Result<(), Error> {
    let fits = request.encoded_len() <= limits.request_bytes_max;
    if fits { Ok(()) } else { Err(Error::RequestTooLarge) }
}

pub(super) fn range(request: &RangeRequest) -> Result<(), Error> {
    key(&request.key)?;
    let is_known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if is_known { Ok(()) } else { Err(Error::InvalidSortOption) }
}

pub(super) fn put(request: &PutRequest, keys: &Keys) -> Result<(), Error> {
    key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    let (bytes, bytes_max) = (request.key.len(), keys.key_bytes_max());
    if bytes > bytes_max { Err(Error::KeyTooLong { bytes, bytes_max }) } else { Ok(()) }
}

pub(super) fn txn(
    request: &TxnRequest,
    keys: &Keys,
    limits: Limits,
    steps: &Steps,
) -> Result<(), Error> {
    operations(request, keys, limits.operations_max)?;
    for branch in [&request.success, &request.failure] {
        if !matches!(&branch[..], [RequestOp { request: Some(Request::RequestPut(_)) }]) {
            Written::by(branch, steps)?;
        }
    }
    size(request, limits)
}

/// The longest list of a Txn counts against the limit of those nested in it.
fn operations(request: &TxnRequest, keys: &Keys, operations_max: usize) -> Result<(), Error> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = operations_max.checked_sub(longest).ok_or(Error::TooManyOperations)?;
    request.compare.iter().try_for_each(|compare| key(&compare.key))?;
    request.success.iter().chain(&request.failure).try_for_each(|it| match &it.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put(request, keys),
        Some(Request::RequestDeleteRange(request)) => key(&request.key),
        Some(Request::RequestTxn(request)) => operations(request, keys, left),
        None => Err(Error::KeyNotFound),
    })
}

/// What a branch may write, in whichever way its nested comparisons turn out.
#[derive(Default)]
struct Written<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletions: SpanSet<Bytes>,
}

impl<'a> Written<'a> {
    /// Fails if a key is put twice, or both put and deleted. Like etcd, it overlooks a deletion without an end, and
    /// one in a nested Txn that follows the nested Txn with the put. Each write takes a step for each level of nesting.
    fn by(branch: &'a [RequestOp], steps: &Steps) -> Result<Self, Error> {
        let (mut written, mut nested, mut puts) = (Self::default(), Vec::new(), Vec::new());
        for request in branch.iter().filter_map(|it| it.request.as_ref()) {
            steps.begin()?;
            match request {
                Request::RequestPut(put) => puts.push(&put.key),
                Request::RequestDeleteRange(deletion) => {
                    written.deletions.insert(&span_of(deletion))
                }
                Request::RequestTxn(txn) => nested.push(txn),
                Request::RequestRange(_) => {}
            }
        }
        for txn in nested {
            let (first, second) = (Self::by(&txn.success, steps)?, Self::by(&txn.failure, steps)?);
            written.add_puts(first.puts.union(&second.puts).copied(), steps)?;
            for span in first.deletions.iter().chain(second.deletions.iter()) {
                steps.begin()?;
                written.deletions.insert(&span);
            }
        }
        written.add_puts(puts.into_iter(), steps)?;
        Ok(written)
    }

    fn add_puts(
        &mut self,
        keys: impl Iterator<Item = &'a Bytes>,
        steps: &Steps,
    ) -> Result<(), Error> {
        for key in keys {
            steps.begin()?;
            if self.deletions.contains(key) || !self.puts.insert(key) {
                return Err(Error::DuplicateKey);
            }
        }
        Ok(())
    }
}

/// In the client's keys.
fn span_of(deletion: &DeleteRangeRequest) -> KeySpan {
    if deletion.range_end.is_empty() {
        return Span::of_key(&deletion.key).into();
    }
    KeySpan { start: deletion.key.clone(), end: deletion.range_end.clone() }
}
