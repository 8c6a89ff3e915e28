//! Runs a Txn as an optimistic transaction: reads at one timestamp, evaluates, commits, and starts again after a
//! conflict. An attempt whose outcome is unknown is never repeated.

use super::evaluate::{Path, State};
use super::program::{Operation, Part, Program};
use super::range::Present;
use crate::backend::{Commit, Scan};
use crate::call::Call;
use crate::error::Error;
use crate::keys::{KeySpan, Keys, LeaseId};
use crate::records::{Envelope, LeaseRecord};
use crate::store::{Store, until_no_conflict};
use crate::wire::{RangeResponse, TxnResponse};
use bytes::Bytes;

/// A Txn that writes at most so many single keys and leases in its branches reads them together with the keys of its
/// comparisons, before it knows which it needs.
const EARLY_KEYS_MAX: usize = 8;
/// Memory for a key in an answer, besides the bytes that it shares with the state.
const ANSWER_KEY_BYTES: u64 = 256;

/// Native keys and spans to read.
#[derive(Default)]
struct Wanted<'a> {
    keys: Vec<Bytes>,
    spans: Vec<&'a KeySpan>,
}

impl<'a> Wanted<'a> {
    /// What the comparisons need, and what the operations probably need.
    fn at_first(program: &'a Program, keys: &Keys) -> Self {
        let (mut wanted, mut early) = (Self::default(), Self::default());
        program.visit(&mut |part| match part {
            Part::Comparison(span, _) => wanted.add(span),
            Part::Operation(operation) => early.add_written(operation, keys),
        });
        if early.keys.len() <= EARLY_KEYS_MAX {
            wanted.keys.append(&mut early.keys);
        }
        wanted.without(&Self::default())
    }

    fn add(&mut self, span: &'a KeySpan) {
        if span.is_one_key() {
            self.keys.push(span.start.clone());
        } else if !span.is_empty() {
            self.spans.push(span);
        }
    }

    fn add_written(&mut self, operation: &'a Operation, keys: &Keys) {
        if let Some(span) = operation.written() {
            self.add(span);
        }
        if let Operation::Put(_, put) = operation
            && put.lease != 0
        {
            self.keys.push(keys.lease(LeaseId(put.lease)));
        }
    }

    /// Sorts, and removes duplicates and what `read` has, which is a result of this function.
    fn without(mut self, read: &Self) -> Self {
        self.keys.retain(|key| read.keys.binary_search(key).is_err());
        self.keys.sort_unstable();
        self.keys.dedup();
        self.spans.retain(|span| read.spans.binary_search(span).is_err());
        self.spans.sort_unstable();
        self.spans.dedup();
        self
    }
}

/// One attempt of a Txn.
struct Attempt<'a> {
    store: &'a Store,
    call: &'a Call,
    program: &'a Program,
    present: Present,
}

impl Store {
    pub(super) async fn run_program(
        &self,
        call: &Call,
        program: &Program,
    ) -> Result<TxnResponse, Error> {
        let mut permitted = Ok(());
        program.visit(&mut |part| {
            if let (true, Some((access, span))) = (permitted.is_ok(), part.access()) {
                permitted = call.may(access, span);
            }
        });
        permitted?;
        let turn = match program.only_written_key() {
            Some(key) => Some(self.write_queues.wait_for_turn(key, call.deadline).await?),
            None => None,
        };
        let done = until_no_conflict(call, |conflicts| async move {
            let present = self.present(call, program.is_serializable_read()).await?;
            Attempt { store: self, call, program, present }.run(conflicts).await
        })
        .await;
        drop(turn);
        if let Err(Error::LeaseRevoking(lease)) = done {
            // The keys of a lease that a client was told is gone must be gone, too.
            Box::pin(self.wait_for_revocation(call, lease)).await?;
            return Err(Error::LeaseNotFound);
        }
        done
    }
}

impl Attempt<'_> {
    async fn run(self, conflicts: usize) -> Result<TxnResponse, Error> {
        let Self { store, call, program, present } = self;
        let (keys, mut state) = (&store.keys, State::default());
        let first = Wanted::at_first(program, keys);
        self.load(&first, &mut state).await?;
        let path = Path::choose(program, &state);
        let mut rest = Wanted::default();
        for (index, operation) in path.operations.iter().enumerate() {
            match operation {
                Operation::Range(span, _) if path.sees_own_writes(index) => rest.add(span),
                operation => rest.add_written(operation, keys),
            }
        }
        self.load(&rest.without(&first), &mut state).await?;
        path.check_puts(&state, program.is_single_call)?;
        let ranges = self.read_ranges(&path, &first, &state).await?;

        let writes = path.writes(keys, &state)?;
        let (has_written, mut revision) = (!writes.is_empty(), present.revision());
        if has_written {
            let (read_keys, read_spans) = path.reads(keys, &state);
            let snapshot = present.version;
            let commit = Commit { snapshot, writes, read_keys, read_spans, conflicts };
            revision = present.revisions.revision(store.backend.commit(call, commit).await?);
        }
        let response = path.respond(program, &state, ranges, (revision, has_written))?;
        Ok(TxnResponse { header: Some(store.header(revision)), ..response })
    }

    async fn load(&self, wanted: &Wanted<'_>, state: &mut State) -> Result<(), Error> {
        let Self { store, call, program, present } = *self;
        if !wanted.keys.is_empty() {
            let records = store.backend.get(call, &wanted.keys, present.version).await?;
            for record in records.into_iter().flatten() {
                if let Some(lease) = store.keys.lease_of(&record.key) {
                    state.leases.insert(lease, LeaseRecord::decode(&record.value)?);
                } else {
                    let key = record.key.clone();
                    state.keys.insert(key, store.key_value(present.revisions, record)?);
                }
            }
        }
        for span in &wanted.spans {
            let value_bytes_max =
                (!program.reads_values_of_spans()).then_some(Envelope::HEADER_BYTES);
            let scan = Scan { value_bytes_max, ..Scan::all((*span).clone(), present.version) };
            for record in store.backend.scan(call, scan).await? {
                // A key that was read by itself has its value, which this record may lack.
                if !state.keys.contains_key(&record.key) {
                    let key = record.key.clone();
                    state.keys.insert(key, store.key_value(present.revisions, record)?);
                }
            }
        }
        Ok(())
    }

    /// Answers the Ranges that see no writes of the Txn, and reserves the memory of the others. `loaded` is a part of
    /// what `state` has.
    async fn read_ranges(
        &self,
        path: &Path<'_>,
        loaded: &Wanted<'_>,
        state: &State,
    ) -> Result<Vec<RangeResponse>, Error> {
        let Self { store, call, present, .. } = *self;
        let mut responses = Vec::new();
        for (index, operation) in path.operations.iter().enumerate() {
            let Operation::Range(span, request) = operation else { continue };
            if request.revision < 0 {
                // Unlike a single Range, etcd's Txn does not take it for the present.
                return Err(Error::Compacted);
            }
            let sees_own_writes = path.sees_own_writes(index);
            let is_loaded = request.revision == 0
                && span.is_one_key()
                && loaded.keys.binary_search(&span.start).is_ok();
            if !sees_own_writes && !is_loaded {
                responses.push(Box::pin(store.read_range(call, present, span, request)).await?);
                continue;
            }
            // Any number of Ranges may repeat the same keys in the encoded answer.
            let bytes = path.bytes_in(span, state, ANSWER_KEY_BYTES);
            call.reserve(store.backend.memory(), bytes).await?;
            if !sees_own_writes {
                let found = state.keys.get(&span.start).cloned();
                responses.push(super::select::select(request, found.into_iter().collect()));
            }
        }
        Ok(responses)
    }
}
