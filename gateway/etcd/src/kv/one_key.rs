//! Runs a Txn on one key as a conditional write, for which the gateway needs no timestamp. A write without comparisons
//! needs no read either: the leader of the range chains it to the put before it.
//!
//! Invariant: it answers only after it has written. The condition then proves that the key had the evaluated state just
//! before the write, whose revision is a bound for all keys. Every other answer needs a timestamp, and is left to `txn`.

use super::evaluate::{Path, State};
use super::program::{Operation, Part, Program};
use crate::backend::{ConditionalWrite, Expected, Write};
use crate::call::Call;
use crate::error::Error;
use crate::keys::LeaseId;
use crate::records::{Envelope, LeaseRecord};
use crate::store::Store;
use crate::wire::compare::{CompareResult, TargetUnion};
use crate::wire::{Compare, KeyValue, TxnResponse};
use bytes::Bytes;
use rangedb_host::fault_point;
use rangedb_types::{Timestamp, planted};

/// A Txn with more comparisons and operations is left to `txn`, which limits long computations.
const PARTS_MAX: usize = 16;

impl Store {
    /// `key` is the only one that the program may write. `None`: nothing was written or will be, and the program has to
    /// run as a transaction.
    pub(super) async fn try_conditional_write(
        &self,
        call: &Call,
        program: &Program,
        key: &Bytes,
    ) -> Result<Option<TxnResponse>, Error> {
        if !self.backend.has_conditional_writes() {
            return Ok(None);
        }
        if let Some(write) = Unconditional::of(program) {
            return self.try_chained_write(call, program, key, write).await;
        }
        if !depends_only_on(program, key) {
            return Ok(None);
        }
        // Taken before the store is checked, so that a later removal of the store fails the condition.
        let seen = self.backend.newest_timestamp();
        let revisions = self.revisions(call).await?;
        let (mut state, mut expected) = (State::default(), Expected::Absent);
        if !program.comparisons.iter().any(|(_, compare)| expects_absence(compare))
            && let Some(record) = self.record(call, key.clone(), Timestamp::ZERO).await?
        {
            expected = Expected::Version(record.version);
            state.keys.insert(key.clone(), self.key_value(revisions, record)?);
        }
        let (steps, memory) = (&call.steps, self.backend.memory());
        let path = Path::choose(program, &state, steps)?;
        let (writes, answer_bytes) = path.writes(&self.keys, &state, u64::MAX, steps)?;
        // A key that leaves its lease has a second write, of its attachment.
        let Ok([write]) = <[_; 1]>::try_from(writes) else { return Ok(None) };
        call.reserve(memory, answer_bytes).await?;
        fault_point!(task "between the read and the write of one etcd key");
        let write = ConditionalWrite { write, expected, seen };
        let Some(version) = self.backend.write_if(call, write).await? else { return Ok(None) };
        let revision = revisions.revision(version);
        let response = path.respond(program, &state, Vec::new(), (revision, true), steps)?;
        Ok(Some(TxnResponse { header: Some(self.header(revision)), ..response }))
    }

    async fn try_chained_write(
        &self,
        call: &Call,
        program: &Program,
        key: &Bytes,
        Unconditional { value, lease, returns_previous }: Unconditional,
    ) -> Result<Option<TxnResponse>, Error> {
        let seen = self.backend.newest_timestamp();
        let revisions = self.revisions(call).await?;
        if !lease.is_none() && !Box::pin(self.may_keep_lease(call, program, lease)).await? {
            return Ok(None);
        }
        let mut state = State::default();
        let path = Path::choose(program, &state, &call.steps)?;
        let encode = |value| Envelope { version: 1, lease, value, ..Envelope::default() }.encode();
        let is_deletion = value.is_none();
        let write = Write { key: key.clone(), value: value.map(encode) };
        let write = ConditionalWrite { write, expected: Expected::SameLease(revisions), seen };
        let Some(version) = self.backend.write_if(call, write).await? else { return Ok(None) };
        if returns_previous {
            let previous = self.record(call, key.clone(), version.prev()).await;
            // Any other error would tell the client that nothing was written.
            if let Some(record) = previous.map_err(|_| Error::Timeout)? {
                state.keys.insert(key.clone(), self.key_value(revisions, record)?);
            }
        } else if is_deletion {
            // The answer tells only that the key has existed.
            state.keys.insert(key.clone(), KeyValue::default());
        }
        let revision = revisions.revision(version);
        let response = path.respond(program, &state, Vec::new(), (revision, true), &call.steps)?;
        Ok(Some(TxnResponse { header: Some(self.header(revision)), ..response }))
    }

    /// False if the lease is gone, or if its revocation has begun, which further puts could starve. A later revocation
    /// deletes the key, so a put that finds the key attached precedes it.
    async fn may_keep_lease(
        &self,
        call: &Call,
        program: &Program,
        lease: LeaseId,
    ) -> Result<bool, Error> {
        let record = self.record(call, self.keys.lease(lease), Timestamp::ZERO).await?;
        let record = record.map(|it| LeaseRecord::decode(&it.value)).transpose()?;
        let is_live = record.is_some_and(|it| !it.revoking);
        // As in `Path::joined_leases`.
        if is_live && program.is_single_call {
            self.check_attached_keys(call, lease, Timestamp::ZERO).await?;
        }
        Ok(is_live)
    }
}

/// A put or a deletion that is all of its program, and takes neither its value nor its lease from the key.
struct Unconditional {
    /// `None` deletes the key.
    value: Option<Bytes>,
    lease: LeaseId,
    returns_previous: bool,
}

impl Unconditional {
    fn of(program: &Program) -> Option<Self> {
        let ([], [operation]) = (&program.comparisons[..], &program.success[..]) else {
            return None;
        };
        let (value, lease) = match operation {
            Operation::Put(_, put) if !put.ignore_lease && !put.ignore_value => {
                (Some(put.value.clone()), put.lease)
            }
            Operation::Delete { .. } => (None, 0),
            _ => return None,
        };
        let returns_previous = Part::Operation(operation).returns_previous();
        Some(Self { value, lease: LeaseId(lease), returns_previous })
    }
}

/// True for a short program that reads nothing but the present state of the key, and fails for no such state.
fn depends_only_on(program: &Program, key: &Bytes) -> bool {
    if program.parts() > PARTS_MAX {
        return false;
    }
    let mut fits = true;
    program.visit(&mut |part| {
        fits &= part.access().is_some_and(|(_, span)| {
            span.is_one_key() && (span.start == *key || planted!("etcd-one-key-compares-another"))
        });
        fits &= match part {
            Part::Operation(Operation::Range(_, range)) => range.revision == 0,
            Part::Operation(Operation::Put(_, put)) => {
                put.lease == 0 && !put.ignore_lease && !put.ignore_value
            }
            _ => true,
        };
    });
    fits
}

/// True for the comparisons with which clients create a key.
fn expects_absence(compare: &Compare) -> bool {
    use TargetUnion::{CreateRevision, ModRevision, Version};
    compare.result() == CompareResult::Equal
        && matches!(compare.target_union, Some(CreateRevision(0) | ModRevision(0) | Version(0)))
}
