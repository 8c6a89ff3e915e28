//! Runs a Txn as an optimistic transaction: reads at one timestamp, evaluates, commits, and starts again after a
//! conflict. An attempt whose outcome is unknown is never repeated.

use super::evaluate::{Path, State};
use super::program::{Operation, Part, Program};
use super::range::Present;
use crate::backend::{Commit, Record, Scan};
use crate::call::{Access, Call};
use crate::error::Error;
use crate::keys::{KeySpan, Keys, LeaseId};
use crate::records::{Envelope, LeaseRecord};
use crate::store::{Store, until_no_conflict};
use crate::wire::{RangeResponse, TxnResponse};
use bytes::Bytes;
use rangedb_gateway_core::transaction::{ReservationGuard, ReservationPlan};
use rangedb_types::{SpanSet, planted};
use tokio::task::coop::consume_budget;

/// A Txn that writes at most so many single keys and leases in its branches reads them together with the keys of its
/// comparisons, before it knows which it needs.
const EARLY_KEYS_MAX: usize = 8;

/// Native keys and spans to read.
#[derive(Default)]
struct Wanted {
    keys: Vec<Bytes>,
    spans: SpanSet<Bytes>,
}

impl Wanted {
    /// What the comparisons need, and what the operations probably need.
    fn at_first(program: &Program, keys: &Keys) -> Self {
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

    /// What the operations of a path need besides `first`.
    fn for_path(path: &Path<'_>, keys: &Keys, first: &Self) -> Self {
        let mut wanted = Self::default();
        for (operation, is_from_state) in path.operations.iter().zip(&path.is_from_state) {
            match operation {
                Operation::Range(span, _) if *is_from_state => wanted.add(span),
                operation => wanted.add_written(operation, keys),
            }
        }
        wanted.without(first)
    }

    fn add(&mut self, span: &KeySpan) {
        if span.is_one_key() {
            self.keys.push(span.start.clone());
        } else {
            self.spans.insert(span);
        }
    }

    fn add_written(&mut self, operation: &Operation, keys: &Keys) {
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
        let mut spans = SpanSet::default();
        self.spans.iter().filter(|it| !read.spans.covers(it)).for_each(|it| spans.insert(&it));
        Self { spans, ..self }
    }
}

/// One attempt of a Txn.
struct Attempt<'a> {
    store: &'a Store,
    call: &'a Call,
    program: &'a Program,
    /// The number of its comparisons and operations.
    parts: usize,
    present: Present,
}

impl Store {
    pub(super) async fn run_program(
        &self,
        call: &Call,
        program: &Program,
    ) -> Result<TxnResponse, Error> {
        let parts = program.parts();
        let check = || {
            let mut permitted = Ok(());
            program.visit(&mut |part| {
                if let (true, Some((access, span))) = (permitted.is_ok(), part.access()) {
                    permitted = call.may(access, span);
                    if permitted.is_ok() && part.returns_previous() {
                        permitted = call.may(Access::Read, span);
                    }
                }
            });
            permitted.map(|()| program.only_written_key())
        };
        if let Some(key) = self.computations.run_until(call.deadline, parts, check).await? {
            if let Some(response) = self.try_conditional_write(call, program, key).await? {
                return Ok(response);
            }
            drop(call.take_memory());
        }
        let done = until_no_conflict(call, |conflicts| async move {
            let (present, _reserved) = self.begin_attempt(call, program, conflicts).await?;
            Attempt { store: self, call, program, parts, present }.run().await
        })
        .await;
        if let Err(Error::LeaseRevoking(lease)) = done {
            // The keys of a lease that a client was told is gone must be gone, too.
            Box::pin(self.wait_for_revocation(call, lease)).await?;
            return Err(Error::LeaseNotFound);
        }
        done
    }

    /// The snapshot of an attempt, and after several conflicts the reservation of its spans.
    async fn begin_attempt(
        &self,
        call: &Call,
        program: &Program,
        conflicts: u32,
    ) -> Result<(Present, ReservationGuard), Error> {
        let Some(plan) = reservation_plan(call, program, conflicts) else {
            let present = self.present(call, program.is_serializable_read()).await?;
            return Ok((present, ReservationGuard::default()));
        };
        let revisions = self.revisions(call).await?;
        let (version, reserved) = self.backend.reserve(call, plan).await?;
        Ok((Present { revisions, version }, reserved))
    }
}

fn reservation_plan(call: &Call, program: &Program, conflicts: u32) -> Option<ReservationPlan> {
    let spans = || {
        let mut spans = Vec::new();
        program.visit(&mut |part| spans.extend(part.access().map(|(_, it)| it.clone())));
        spans
    };
    ReservationPlan::after(conflicts, spans, &|start, end| {
        let [start, end] = [start, end].map(Bytes::copy_from_slice);
        call.caller.as_ref().is_none_or(|caller| caller.writes_all(&KeySpan { start, end }))
    })
}

impl Attempt<'_> {
    async fn run(self) -> Result<TxnResponse, Error> {
        let Self { store, call, program, parts, present } = self;
        let (keys, steps, mut state) = (&store.keys, &call.steps, State::default());
        let prepare = || Ok((Wanted::at_first(program, keys), program.reads_values_of_spans()));
        let (first, with_values) = self.compute(parts, prepare).await?;
        self.load(&first, with_values, &mut state).await?;
        let choose = || {
            let path = Path::choose(program, &state, steps)?;
            Ok((Wanted::for_path(&path, keys, &first), path))
        };
        let (rest, path) = self.compute(parts + state.keys.len(), choose).await?;
        self.load(&rest, with_values, &mut state).await?;
        let check = || {
            path.check_puts(&state, program.is_single_call)?;
            Ok(path.joined_leases(&state, program.is_single_call))
        };
        // A key of the caller would prevent the holder of such a lease from revoking it.
        for lease in self.compute(parts, check).await? {
            Box::pin(store.check_attached_keys(call, lease, present.version)).await?;
        }
        let ranges = self.read_ranges(&path).await?;

        let (memory, steps_max) = (store.backend.memory(), path.steps_max(&state));
        let plan = || {
            let (writes, bytes) = path.writes(keys, &state, memory.large_bytes_max(), steps)?;
            let commit = (!writes.is_empty()).then(|| {
                let (read_keys, read_spans) = if planted!("etcd-txn-forgets-reads") {
                    Default::default()
                } else {
                    path.reads(keys, &state, &writes)
                };
                Commit { snapshot: present.version, writes, read_keys, read_spans }
            });
            Ok((commit, bytes))
        };
        let (commit, answer_bytes) = self.compute(steps_max, plan).await?;
        call.reserve(memory, answer_bytes).await?;
        let (has_written, mut revision) = (commit.is_some(), present.revision());
        if let Some(commit) = commit {
            revision = present.revisions.revision(store.backend.commit(call, commit).await?);
        }
        // A commit is reported even after the deadline.
        let respond = || path.respond(program, &state, ranges, (revision, has_written), steps);
        let response = store.computations.run(steps_max, respond).await?;
        Ok(TxnResponse { header: Some(store.header(revision)), ..response })
    }

    fn compute<T>(
        &self,
        steps: usize,
        work: impl FnOnce() -> Result<T, Error>,
    ) -> impl Future<Output = Result<T, Error>> {
        self.store.computations.run_until(self.call.deadline, steps, work)
    }

    /// `with_values`: those of spans are needed, too.
    async fn load(
        &self,
        wanted: &Wanted,
        with_values: bool,
        state: &mut State,
    ) -> Result<(), Error> {
        let Self { store, call, present, .. } = *self;
        if !wanted.keys.is_empty() {
            let records = store.backend.get(call, &wanted.keys, present.version).await?;
            let count = records.len();
            let add = || records.into_iter().flatten().try_for_each(|it| self.add(it, state));
            self.compute(count, add).await?;
        }
        for span in wanted.spans.iter() {
            let value_bytes_max = (!with_values).then_some(Envelope::HEADER_BYTES);
            let scan = Scan { value_bytes_max, ..Scan::all(span, present.version) };
            let records = store.backend.scan(call, scan).await?;
            let count = records.len();
            // A key that was read by itself has its value, which this record may lack.
            let add_new = |it: Record| {
                if state.keys.contains_key(&it.key) { Ok(()) } else { self.add(it, state) }
            };
            self.compute(count, || records.into_iter().try_for_each(add_new)).await?;
        }
        Ok(())
    }

    fn add(&self, record: Record, state: &mut State) -> Result<(), Error> {
        self.call.steps.begin()?;
        if let Some(lease) = self.store.keys.lease_of(&record.key) {
            state.leases.insert(lease, LeaseRecord::decode(&record.value)?);
        } else {
            let key = record.key.clone();
            state.keys.insert(key, self.store.key_value(self.present.revisions, record)?);
        }
        Ok(())
    }

    /// Answers the Ranges that are not answered from the state.
    async fn read_ranges(&self, path: &Path<'_>) -> Result<Vec<RangeResponse>, Error> {
        let Self { store, call, present, .. } = *self;
        let mut responses = Vec::new();
        for (operation, is_from_state) in path.operations.iter().zip(&path.is_from_state) {
            let Operation::Range(span, request) = operation else { continue };
            if request.revision < 0 {
                // Unlike a single Range, etcd's Txn does not take it for the present.
                return Err(Error::Compacted);
            }
            if !is_from_state {
                // A Range of an empty span waits for nothing else.
                consume_budget().await;
                responses.push(Box::pin(store.read_range(call, present, span, request)).await?);
            }
        }
        Ok(responses)
    }
}
