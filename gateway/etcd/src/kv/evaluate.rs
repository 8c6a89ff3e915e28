//! Evaluates a Txn on the state that was read for it. Pure.
//!
//! All comparisons, also nested ones, see the state before the Txn, and so choose a [`Path`]. Its operations then run
//! in order on an overlay, twice: before the commit for the writes, with 0 for the unknown revision, and after it for
//! the answer.

use super::program::{Operation, Program};
use super::select::select;
use crate::backend::Write;
use crate::error::Error;
use crate::keys::{KeySpan, Keys, LeaseId};
use crate::records::{Envelope, LeaseRecord};
use crate::wire::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::response_op::Response;
use crate::wire::{
    Compare, DeleteRangeResponse, KeyValue, PutRequest, PutResponse, RangeResponse, ResponseHeader,
    ResponseOp, TxnResponse,
};
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// What exists of the keys and leases that were read, at one version.
#[derive(Debug, Default)]
pub(super) struct State {
    /// By native key.
    pub keys: BTreeMap<Bytes, KeyValue>,
    pub leases: BTreeMap<LeaseId, LeaseRecord>,
}

fn in_span<'a, V>(
    map: &'a BTreeMap<Bytes, V>,
    span: &KeySpan,
) -> impl Iterator<Item = (&'a Bytes, &'a V)> + use<'a, V> {
    let end = if span.is_empty() { &span.start } else { &span.end };
    map.range::<Bytes, _>(&span.start..end)
}

/// What the comparisons of a Txn have chosen.
#[derive(Debug, Default)]
pub(super) struct Path<'a> {
    /// For the Txn and each nested one that is reached, in the order in which they begin.
    succeeded: Vec<bool>,
    /// The spans on which the choices depend.
    compared: Vec<&'a KeySpan>,
    /// In their order. None is a Txn.
    pub operations: Vec<&'a Operation>,
}

impl<'a> Path<'a> {
    /// `state` has the keys of all comparisons.
    pub fn choose(program: &'a Program, state: &State) -> Self {
        let mut path = Self::default();
        path.follow(program, state);
        path
    }

    fn follow(&mut self, program: &'a Program, state: &State) {
        let succeeded = program.comparisons.iter().all(|(span, compare)| {
            self.compared.push(span);
            holds_in_span(compare, span, state)
        });
        self.succeeded.push(succeeded);
        for operation in if succeeded { &program.success } else { &program.failure } {
            match operation {
                Operation::Txn(nested) => self.follow(nested, state),
                operation => self.operations.push(operation),
            }
        }
    }

    /// True if the operation at this index is a Range that may see an earlier write of the Txn, and is therefore
    /// answered from the state. The other Ranges are read like single ones.
    pub fn sees_own_writes(&self, index: usize) -> bool {
        let Operation::Range(span, request) = self.operations[index] else { return false };
        let mut written = self.operations[..index].iter().filter_map(|it| it.written());
        request.revision == 0 && written.any(|it| it.start < span.end && span.start < it.end)
    }

    /// A bound of the size of a span's keys and values at any point of the Txn, with an overhead for each key.
    pub fn bytes_in(&self, span: &KeySpan, state: &State, overhead_bytes: u64) -> u64 {
        let old = in_span(&state.keys, span).map(|(key, it)| key.len() + it.value.len());
        let new = self.operations.iter().filter_map(|operation| match operation {
            Operation::Put(key, put) if span.contains(&key.start) => {
                Some(put.key.len() + put.value.len())
            }
            _ => None,
        });
        old.chain(new).map(|bytes| bytes as u64 + overhead_bytes).sum()
    }

    /// Checks that the keys and leases exist which the puts refer to. If both are missing, etcd names the lease for a
    /// single Put, and the key in a Txn.
    pub fn check_puts(&self, state: &State, lease_first: bool) -> Result<(), Error> {
        for operation in &self.operations {
            let Operation::Put(span, put) = operation else { continue };
            let keeps = put.ignore_value || put.ignore_lease;
            let is_missing = keeps && !state.keys.contains_key(&span.start);
            let key = if is_missing { Err(Error::KeyNotFound) } else { Ok(()) };
            let lease = check_lease(state, LeaseId(put.lease));
            let checked = if lease_first { lease.and(key) } else { key.and(lease) };
            checked?;
        }
        Ok(())
    }

    /// The native writes. Empty if the Txn changes nothing.
    pub fn writes(&self, keys: &Keys, state: &State) -> Result<Vec<Write>, Error> {
        let mut overlay = Overlay { state, changed: BTreeMap::new(), revision: 0 };
        for operation in &self.operations {
            match operation {
                Operation::Put(span, put) => drop(overlay.put(&span.start, put)?),
                Operation::Delete { span, .. } => drop(overlay.delete(span)),
                Operation::Range(..) | Operation::Txn(_) => {}
            }
        }
        let mut writes = Vec::with_capacity(overlay.changed.len());
        for (key, after) in overlay.changed {
            let lease_of = |it: Option<&KeyValue>| LeaseId(it.map_or(0, |it| it.lease));
            let (old, new) = (lease_of(state.keys.get(&key)), lease_of(after.as_ref()));
            for (lease, value) in [(old, None), (new, Some(Bytes::new()))] {
                if old != new && !lease.is_none() {
                    let key = keys.attachment(lease, &keys.client_key(&key));
                    writes.push(Write { key, value });
                }
            }
            writes.push(Write { key, value: after.map(|it| Envelope::from(it).encode()) });
        }
        Ok(writes)
    }

    /// The keys and spans that must be unchanged at the commit, besides those that are written.
    pub fn reads(&self, keys: &Keys, state: &State) -> (Vec<Bytes>, Vec<KeySpan>) {
        let (mut read_keys, mut read_spans) = (Vec::new(), Vec::new());
        let mut spans = self.compared.clone();
        for operation in &self.operations {
            match operation {
                Operation::Range(span, request) if request.revision == 0 => spans.push(span),
                Operation::Delete { span, .. } => spans.push(span),
                Operation::Put(span, put) => {
                    spans.retain(|read| *read != span);
                    // The revocation of a lease that has the key already writes it, and conflicts by that.
                    let old = state.keys.get(&span.start).map_or(0, |it| it.lease);
                    if put.lease != 0 && put.lease != old {
                        read_keys.push(keys.lease(LeaseId(put.lease)));
                    }
                }
                Operation::Range(..) | Operation::Txn(_) => {}
            }
        }
        for span in spans {
            if span.is_one_key() {
                read_keys.push(span.start.clone());
            } else if !span.is_empty() && !read_spans.contains(span) {
                read_spans.push(span.clone());
            }
        }
        (read_keys, read_spans)
    }

    /// The answer, without its header. `revision` is that of the commit if `has_written`, and otherwise that of the
    /// state. `ranges` are the answers of the Ranges that see no own writes, in their order.
    pub fn respond(
        &self,
        program: &Program,
        state: &State,
        ranges: Vec<RangeResponse>,
        (revision, has_written): (i64, bool),
    ) -> Result<TxnResponse, Error> {
        let mut responder = Responder {
            path: self,
            overlay: Overlay { state, changed: BTreeMap::new(), revision },
            revision_before: revision - i64::from(has_written),
            ranges: ranges.into_iter(),
            next_txn: 0,
            next_operation: 0,
        };
        responder.txn(program)
    }
}

fn check_lease(state: &State, lease: LeaseId) -> Result<(), Error> {
    match state.leases.get(&lease) {
        Some(record) if record.revoking => Err(Error::LeaseRevoking(lease)),
        None if !lease.is_none() => Err(Error::LeaseNotFound),
        _ => Ok(()),
    }
}

/// A span without keys compares as zeros, and fails every comparison of values.
fn holds_in_span(compare: &Compare, span: &KeySpan, state: &State) -> bool {
    let mut keys = in_span(&state.keys, span).peekable();
    if keys.peek().is_none() {
        return compare.target != CompareTarget::Value as i32
            && holds(compare, &KeyValue::default());
    }
    keys.all(|(_, key)| holds(compare, key))
}

/// As in etcd, an unknown target compares as equal, and an unknown relation holds.
fn holds(compare: &Compare, key: &KeyValue) -> bool {
    use {CompareTarget as Target, TargetUnion as Operand};
    let ordering = match (Target::try_from(compare.target), &compare.target_union) {
        (Ok(Target::Version), Some(Operand::Version(it))) => key.version.cmp(it),
        (Ok(Target::Version), _) => key.version.cmp(&0),
        (Ok(Target::Create), Some(Operand::CreateRevision(it))) => key.create_revision.cmp(it),
        (Ok(Target::Create), _) => key.create_revision.cmp(&0),
        (Ok(Target::Mod), Some(Operand::ModRevision(it))) => key.mod_revision.cmp(it),
        (Ok(Target::Mod), _) => key.mod_revision.cmp(&0),
        (Ok(Target::Lease), Some(Operand::Lease(it))) => key.lease.cmp(it),
        (Ok(Target::Lease), _) => key.lease.cmp(&0),
        (Ok(Target::Value), Some(Operand::Value(it))) => key.value.cmp(it),
        (Ok(Target::Value), _) => key.value.len().cmp(&0),
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

/// The state with the writes of the Txn so far.
struct Overlay<'a> {
    state: &'a State,
    /// `None`: deleted.
    changed: BTreeMap<Bytes, Option<KeyValue>>,
    /// The revision of the writes.
    revision: i64,
}

impl Overlay<'_> {
    /// The keys of a span that exist, in their order.
    fn list(&self, span: &KeySpan) -> Vec<(Bytes, KeyValue)> {
        let old = in_span(&self.state.keys, span).filter(|it| !self.changed.contains_key(it.0));
        let new = in_span(&self.changed, span).filter_map(|(key, it)| Some((key, it.as_ref()?)));
        let mut all: Vec<_> = old.chain(new).map(|(key, it)| (key.clone(), it.clone())).collect();
        all.sort_by(|a, b| a.0.cmp(&b.0));
        all
    }

    /// Returns the previous state of the key.
    fn put(&mut self, key: &Bytes, put: &PutRequest) -> Result<Option<KeyValue>, Error> {
        let before =
            self.changed.get(key).map_or(self.state.keys.get(key), Option::as_ref).cloned();
        let kept = || before.as_ref().ok_or(Error::KeyNotFound);
        let after = KeyValue {
            key: put.key.clone(),
            create_revision: before.as_ref().map_or(self.revision, |it| it.create_revision),
            mod_revision: self.revision,
            version: before.as_ref().map_or(1, |it| it.version + 1),
            value: if put.ignore_value { kept()?.value.clone() } else { put.value.clone() },
            lease: if put.ignore_lease { kept()?.lease } else { put.lease },
        };
        self.changed.insert(key.clone(), Some(after));
        Ok(before)
    }

    /// Returns the previous states of the keys.
    fn delete(&mut self, span: &KeySpan) -> Vec<KeyValue> {
        let (keys, deleted): (Vec<_>, Vec<_>) = self.list(span).into_iter().unzip();
        self.changed.extend(keys.into_iter().map(|key| (key, None)));
        deleted
    }
}

/// Follows a path through its program, and builds the nested answers.
struct Responder<'a> {
    path: &'a Path<'a>,
    overlay: Overlay<'a>,
    /// What operations before the first write report.
    revision_before: i64,
    ranges: std::vec::IntoIter<RangeResponse>,
    /// Indexes into the lists of the path.
    next_txn: usize,
    next_operation: usize,
}

impl Responder<'_> {
    fn txn(&mut self, program: &Program) -> Result<TxnResponse, Error> {
        let succeeded = self.path.succeeded[self.next_txn];
        self.next_txn += 1;
        let branch = if succeeded { &program.success } else { &program.failure };
        let mut responses = Vec::with_capacity(branch.len());
        for operation in branch {
            responses.push(ResponseOp { response: Some(self.operation(operation)?) });
        }
        // etcd leaves the header of a nested Txn empty.
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    fn operation(&mut self, operation: &Operation) -> Result<Response, Error> {
        let response = match operation {
            Operation::Txn(nested) => return self.txn(nested).map(Response::ResponseTxn),
            Operation::Range(span, request) => {
                let response = if self.path.sees_own_writes(self.next_operation) {
                    select(request, self.overlay.list(span).into_iter().map(|it| it.1).collect())
                } else {
                    self.ranges.next().expect("each other Range was read")
                };
                Response::ResponseRange(RangeResponse { header: self.header(), ..response })
            }
            Operation::Put(span, put) => {
                let prev_kv = self.overlay.put(&span.start, put)?.filter(|_| put.prev_kv);
                Response::ResponsePut(PutResponse { header: self.header(), prev_kv })
            }
            Operation::Delete { span, returns_previous } => {
                let previous = self.overlay.delete(span);
                Response::ResponseDeleteRange(DeleteRangeResponse {
                    header: self.header(),
                    deleted: previous.len() as i64,
                    prev_kvs: if *returns_previous { previous } else { Vec::new() },
                })
            }
        };
        self.next_operation += 1;
        Ok(response)
    }

    /// The header of an operation names only the revision.
    fn header(&self) -> Option<ResponseHeader> {
        let has_written = !self.overlay.changed.is_empty();
        let revision = if has_written { self.overlay.revision } else { self.revision_before };
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }
}
