//! Evaluates a Txn on the state that was read for it. Reads and writes nothing.
//!
//! All comparisons, also nested ones, see the state before the Txn, and so choose a [`Path`]. Its operations then run
//! in order on an overlay, twice: before the commit for the writes, with 0 for the unknown revision, and after it for
//! the answer.

use super::compare::Comparer;
use super::overlay::{Overlay, Slot};
use super::program::{Operation, Program};
use crate::backend::Write;
use crate::error::Error;
use crate::keys::{KeySpan, Keys, LeaseId};
use crate::records::{Envelope, LeaseRecord};
use crate::wire::response_op::Response;
use crate::wire::{
    DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, ResponseHeader, ResponseOp,
    TxnResponse,
};
use crate::work::Steps;
use bytes::Bytes;
use rangedb_service::calls::CallMemoryExhausted;
use rangedb_types::SpanSet;
use std::collections::BTreeMap;

/// So many Ranges may read keys again that earlier ones of their Txn have read. For further ones the spans are read
/// into the state, once.
const REPEATED_RANGES_MAX: usize = 128;

/// What exists of the keys and leases that were read, at one version.
#[derive(Debug, Default)]
pub(super) struct State {
    /// By native key.
    pub keys: BTreeMap<Bytes, KeyValue>,
    pub leases: BTreeMap<LeaseId, LeaseRecord>,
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
    /// For each operation: it is a Range that is answered from the state. The others are read like single ones.
    pub is_from_state: Vec<bool>,
    /// How many of these are for more than one key.
    spans_from_state: usize,
}

impl<'a> Path<'a> {
    /// `state` has the keys of all comparisons.
    pub fn choose(program: &'a Program, state: &State, steps: &Steps) -> Result<Self, Error> {
        let mut path = Self::default();
        path.follow(program, &mut Comparer::new(&state.keys, steps), steps)?;
        path.choose_sources(steps)?;
        Ok(path)
    }

    fn follow(
        &mut self,
        program: &'a Program,
        comparer: &mut Comparer<'_>,
        steps: &Steps,
    ) -> Result<(), Error> {
        let mut succeeded = true;
        for (span, compare) in &program.comparisons {
            steps.begin()?;
            self.compared.push(span);
            succeeded = comparer.holds(compare, span);
            if !succeeded {
                break;
            }
        }
        self.succeeded.push(succeeded);
        for operation in if succeeded { &program.success } else { &program.failure } {
            match operation {
                Operation::Txn(nested) => self.follow(nested, comparer, steps)?,
                operation => self.operations.push(operation),
            }
        }
        Ok(())
    }

    /// A Range of the present is answered from the state if it may see an earlier write of the Txn, or if that saves
    /// reads: it names one key, or keys that many other Ranges have read.
    fn choose_sources(&mut self, steps: &Steps) -> Result<(), Error> {
        let (mut written, mut read, mut repeated) = (SpanSet::default(), SpanSet::default(), 0);
        let last_range = self.operations.iter().rposition(|it| matches!(it, Operation::Range(..)));
        self.is_from_state = vec![false; self.operations.len()];
        for index in 0..last_range.map_or(0, |last| last + 1) {
            steps.begin()?;
            self.is_from_state[index] = match self.operations[index] {
                Operation::Range(_, request) if request.revision != 0 => false,
                Operation::Range(span, _) if span.is_one_key() => true,
                Operation::Range(span, _) => {
                    let is_repeated = read.overlaps(span);
                    repeated += usize::from(is_repeated);
                    read.insert(span);
                    let is_from_state =
                        written.overlaps(span) || (is_repeated && repeated > REPEATED_RANGES_MAX);
                    self.spans_from_state += usize::from(is_from_state);
                    is_from_state
                }
                operation => {
                    operation.written().into_iter().for_each(|span| written.insert(span));
                    false
                }
            };
        }
        Ok(())
    }

    /// A bound of the steps in which the operations run on an overlay.
    pub fn steps_max(&self, state: &State) -> usize {
        let keys = state.keys.len() + self.operations.len();
        keys.saturating_mul(1 + self.spans_from_state) + self.succeeded.len() + self.compared.len()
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

    /// The leases to which the puts attach keys. For a single Put, etcd also counts a lease that has the key already.
    pub fn joined_leases(&self, state: &State, is_single_call: bool) -> Vec<LeaseId> {
        let mut joined = Vec::new();
        for operation in &self.operations {
            let Operation::Put(span, put) = operation else { continue };
            let is_attached =
                || state.keys.get(&span.start).is_some_and(|it| it.lease == put.lease);
            if put.lease != 0 && (is_single_call || !is_attached()) {
                joined.push(LeaseId(put.lease));
            }
        }
        joined.sort_unstable();
        joined.dedup();
        joined
    }

    /// The native writes, sorted and empty if the Txn changes nothing, and the memory for the Ranges that are answered
    /// from the state. Any number of them may repeat the same keys, so it fails as soon as they exceed `bytes_max`.
    pub fn writes(
        &self,
        keys: &Keys,
        state: &State,
        bytes_max: u64,
        steps: &Steps,
    ) -> Result<(Vec<Write>, u64), Error> {
        let (mut overlay, mut answer_bytes) = (self.overlay(state, 0, steps), 0);
        for (operation, is_from_state) in self.operations.iter().zip(&self.is_from_state) {
            steps.begin()?;
            match operation {
                Operation::Put(span, put) => drop(overlay.put(&span.start, put)?),
                Operation::Delete { span, .. } => overlay.delete(span, |_| {}),
                Operation::Range(span, request) if *is_from_state => {
                    answer_bytes += overlay.range_bytes(span, request);
                }
                Operation::Range(..) | Operation::Txn(_) => {}
            }
            if answer_bytes > bytes_max {
                return Err(CallMemoryExhausted { wanted_bytes: answer_bytes, bytes_max }.into());
            }
        }
        let mut writes = Vec::new();
        for Slot { key, before, after, .. } in overlay.into_written() {
            steps.begin()?;
            let lease_of = |it: Option<&KeyValue>| LeaseId(it.map_or(0, |it| it.lease));
            let (old, new) = (lease_of(before), lease_of(after.as_deref()));
            for (lease, value) in [(old, None), (new, Some(Bytes::new()))] {
                if old != new && !lease.is_none() {
                    let key = keys.attachment(lease, &keys.client_key(key));
                    writes.push(Write { key, value });
                }
            }
            let value = after.map(|it| Envelope::from(*it).encode());
            writes.push(Write { key: key.clone(), value });
        }
        writes.sort_by(|a, b| a.key.cmp(&b.key));
        Ok((writes, answer_bytes))
    }

    /// The keys and spans that must be unchanged at the commit, besides those of the sorted `writes`.
    pub fn reads(
        &self,
        keys: &Keys,
        state: &State,
        writes: &[Write],
    ) -> (Vec<Bytes>, Vec<KeySpan>) {
        let (mut read_keys, mut read_spans) = (Vec::new(), SpanSet::default());
        let mut spans = self.compared.clone();
        for operation in &self.operations {
            match operation {
                Operation::Range(span, request) if request.revision == 0 => spans.push(span),
                Operation::Delete { span, .. } => spans.push(span),
                Operation::Put(span, put) => {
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
            if !span.is_one_key() {
                read_spans.insert(span);
            } else if writes.binary_search_by(|write| write.key.cmp(&span.start)).is_err() {
                read_keys.push(span.start.clone());
            }
        }
        read_keys.sort_unstable();
        (read_keys, read_spans.iter().collect())
    }

    /// The answer, without its header. `revision` is that of the commit if `has_written`, and otherwise that of the
    /// state. `ranges` are the answers of the Ranges that are not from the state, in their order.
    pub fn respond(
        &self,
        program: &Program,
        state: &State,
        ranges: Vec<RangeResponse>,
        (revision, has_written): (i64, bool),
        steps: &Steps,
    ) -> Result<TxnResponse, Error> {
        let mut responder = Responder {
            path: self,
            overlay: self.overlay(state, revision, steps),
            revision_before: revision - i64::from(has_written),
            ranges: ranges.into_iter(),
            next_txn: 0,
            next_operation: 0,
        };
        responder.txn(program)
    }

    fn overlay<'b>(&'b self, state: &'b State, revision: i64, steps: &'b Steps) -> Overlay<'b> {
        let put_keys = self.operations.iter().filter_map(|operation| match operation {
            Operation::Put(span, _) => Some(&span.start),
            _ => None,
        });
        Overlay::new(&state.keys, put_keys, revision, steps)
    }
}

fn check_lease(state: &State, lease: LeaseId) -> Result<(), Error> {
    match state.leases.get(&lease) {
        Some(record) if record.revoking => Err(Error::LeaseRevoking(lease)),
        None if !lease.is_none() => Err(Error::LeaseNotFound),
        _ => Ok(()),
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
                let response = if self.path.is_from_state[self.next_operation] {
                    self.overlay.range(span, request)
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
                let (mut deleted, mut prev_kvs) = (0, Vec::new());
                self.overlay.delete(span, |previous| {
                    deleted += 1;
                    prev_kvs.extend(returns_previous.then(|| previous.clone()));
                });
                let header = self.header();
                Response::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
            }
        };
        self.next_operation += 1;
        Ok(response)
    }

    /// The header of an operation names only the revision.
    fn header(&self) -> Option<ResponseHeader> {
        let Overlay { has_written, revision, .. } = self.overlay;
        let revision = if has_written { revision } else { self.revision_before };
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }
}
