//! Runs a Txn on one key without a lease as a conditional write, for which the gateway needs no timestamp.
//!
//! Invariant: it answers only after it has written. The condition then proves that the key had the evaluated state just
//! before the write, whose revision is a bound for all keys. Every other answer needs a timestamp, and is left to `txn`.

use super::evaluate::{Path, State};
use super::program::{Operation, Part, Program};
use crate::backend::ConditionalWrite;
use crate::call::Call;
use crate::error::Error;
use crate::store::Store;
use crate::wire::compare::{CompareResult, TargetUnion};
use crate::wire::{Compare, TxnResponse};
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
        if !self.backend.has_conditional_writes() || !depends_only_on(program, key) {
            return Ok(None);
        }
        // Taken before the store is checked, so that a later removal of the store fails the condition.
        let seen = self.backend.newest_timestamp();
        let revisions = self.revisions(call).await?;
        let (mut state, mut expected) = (State::default(), None);
        if !program.comparisons.iter().any(|(_, compare)| expects_absence(compare))
            && let Some(record) = self.record(call, key.clone(), Timestamp::ZERO).await?
        {
            expected = Some(record.version);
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
