//! Refuses the requests that etcd refuses, with the same error if there are several reasons. Pure.

use crate::error::Error;
use crate::keys::Keys;
use crate::store::Limits;
use crate::wire::range_request::{SortOrder, SortTarget};
use crate::wire::request_op::Request;
use crate::wire::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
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

pub(super) fn txn(request: &TxnRequest, keys: &Keys, limits: Limits) -> Result<(), Error> {
    operations(request, keys, limits.operations_max)?;
    for branch in [&request.success, &request.failure] {
        if !matches!(&branch[..], [RequestOp { request: Some(Request::RequestPut(_)) }]) {
            Written::by(branch)?;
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
    puts: BTreeSet<&'a [u8]>,
    deletions: Vec<&'a DeleteRangeRequest>,
}

impl<'a> Written<'a> {
    /// Fails if a key is put twice, or both put and deleted. Like etcd, it overlooks a deletion without an end, and
    /// one in a nested Txn that follows the nested Txn with the put.
    fn by(branch: &'a [RequestOp]) -> Result<Self, Error> {
        let (mut written, mut nested, mut puts) = (Self::default(), Vec::new(), BTreeSet::new());
        for request in branch.iter().filter_map(|it| it.request.as_ref()) {
            match request {
                Request::RequestPut(put) => {
                    if !puts.insert(&put.key[..]) {
                        return Err(Error::DuplicateKey);
                    }
                }
                Request::RequestDeleteRange(deletion) => written.deletions.push(deletion),
                Request::RequestTxn(txn) => nested.push(txn),
                Request::RequestRange(_) => {}
            }
        }
        for txn in nested {
            let (mut either, other) = (Self::by(&txn.success)?, Self::by(&txn.failure)?);
            either.puts.extend(other.puts);
            written.add_puts(either.puts)?;
            written.deletions.extend(either.deletions.into_iter().chain(other.deletions));
        }
        written.add_puts(puts)?;
        Ok(written)
    }

    fn add_puts(&mut self, puts: BTreeSet<&'a [u8]>) -> Result<(), Error> {
        let is_deleted = self.deletions.iter().any(|deletion| {
            let (start, end): (&'a [u8], &'a [u8]) = (&deletion.key, &deletion.range_end);
            if end.is_empty() {
                return puts.contains(start);
            }
            start < end && puts.range::<&'a [u8], _>(start..end).next().is_some()
        });
        if is_deleted || !self.puts.is_disjoint(&puts) {
            return Err(Error::DuplicateKey);
        }
        self.puts.extend(puts);
        Ok(())
    }
}
