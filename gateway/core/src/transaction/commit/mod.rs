//! Commits an optimistic transaction with the cheapest of three protocols (`docs/internals/transactions.md`).
//!
//! The writes must appear atomically, although each range has its own Raft log and the gateway may crash at any time.
//! So each protocol has one commit point, which any gateway can verify starting from the primary, the smallest key.
//!
//! 1. **One phase**, if all keys lie in one range and fit into one request. The leader checks them and writes their
//!    versions in one Raft entry, without intents.
//! 2. **Async commit**, if the writes are few and no reads have to be checked. All ranges prewrite their intents at
//!    once, and the primary's intent lists the other keys. The transaction is committed when the last intent is
//!    durable, at the greatest `min_commit_ts` of its intents.
//! 3. **Two phases** otherwise. The ranges prewrite, and the gateway fetches the commit timestamp and checks the reads
//!    at it. The transaction is committed when the primary has its version.
//!
//! The client is answered at the commit point, and `resolution` turns the remaining intents into versions afterwards.
//!
//! Invariants: if the step that would commit the transaction has an unknown outcome, so has the call; the primary of a
//! committed transaction gets its version no later than any other key.
//!
//! Example: `a` and `z` lie in two ranges, which prewrite them with a `min_commit_ts` of 12 and 15. An async commit is
//! now committed at 15. If the gateway crashes, a reader that meets either intent finds both, and computes 15 too.
//! A two-phase commit is still pending at this point. After the same crash, it is rolled back once its intents expire.

mod resolution;
mod urgent;

pub use urgent::{StepContent, StepHooks, commit_urgent};

use super::commit_window::CommitWindow;
use super::condensed_spans::CondensedSpans;
use super::outcome::{confirm_refusal, may_hide_commit, resolve_failed_commit};
use super::range_batches::{first_batch, for_each_batch_paced, for_each_range, is_large};
use super::read_set::{ReadCheck, ReadSet};
use super::steps::{commit_primary, execute_step, single_key_step, undecided};
use super::token::Token;
use super::write::{Write, WriteOp};
use crate::dispatch::{Dispatcher, KeyBound, TransactionStep};
use crate::errors::Failure;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_host::{boxed, fault_point};
use rangedb_proto::internal::v1::WriteIdentity;
use rangedb_proto::internal::v1::transaction_step::{self, Kind};
use rangedb_types::{Span, Timestamp, TransactionId, planted};
use resolution::CommitState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of keys in an async commit, whose primary lists all others.
pub const ASYNC_KEYS_MAX: usize = 256;
/// Lifetime of intents that are not renewed, in the oracle's time.
pub(super) const INTENT_LIFETIME: Duration = Duration::from_secs(3);
/// Time limit for resolving intents in the background. Intents that remain are resolved by the operations that
/// encounter them.
pub(super) const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// Values up to about this size are stored inside their intents, so resolving such an intent writes the value again.
const INLINE_BYTES_MAX: usize = 1 << 10;

/// Commits blind writes, which depend on no read, as the transaction `id`. Makes a single attempt. `writes` must be
/// sorted by key, without duplicates, and not empty.
pub(super) async fn commit_batch(
    dispatcher: &Arc<Dispatcher>,
    id: Timestamp,
    writes: Arc<Vec<Write>>,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    Committer::blind(dispatcher, id, writes, deadline).run().await
}

/// Commits writes that depend on reads at version `id`, which is also the transaction's id. Makes a single attempt.
///
/// `writes` must be sorted by key, without duplicates, and not empty. After `WriteConflict`, `KeyLocked` or `Aborted`
/// the caller may read and try again.
pub fn commit_at_snapshot(
    dispatcher: &Arc<Dispatcher>,
    id: Timestamp,
    writes: Vec<Write>,
    deadline: Instant,
) -> BoxFuture<'_, Result<Timestamp, Failure>> {
    Box::pin(async move {
        let committer = Committer {
            snapshot: id,
            ..Committer::blind(dispatcher, id, Arc::new(writes), deadline)
        };
        committer.run().await
    })
}

/// As [`commit_at_snapshot`], but serializable over `reads`, and at an aligned timestamp that no other commit has.
///
/// In all three protocols, the timestamp is fetched for this transaction alone: by the leader for a one-phase commit,
/// by one of the leaders for the prewrites of an async commit, which no reader pushes, and here for a two-phase commit.
pub fn commit_aligned(
    dispatcher: &Arc<Dispatcher>,
    id: Timestamp,
    mut writes: Vec<Write>,
    reads: ReadSet,
    deadline: Instant,
) -> BoxFuture<'_, Result<Timestamp, Failure>> {
    Box::pin(async move {
        let reads = reads.without_written(&mut writes);
        let committer = Committer {
            snapshot: id,
            // The lifetime of intents counts from the start timestamp `id`, so add the time that has passed since.
            lifetime: dispatcher.timestamps.latest_seen().since(id) + INTENT_LIFETIME,
            reads: (!reads.is_empty()).then(|| Arc::new(reads)),
            is_aligned: true,
            ..Committer::blind(dispatcher, id, Arc::new(writes), deadline)
        };
        committer.run().await
    })
}

/// Deletes every key of a span that lies in several ranges, atomically. Makes a single attempt.
/// After `OutcomeUnknown` the deletion may have been applied; after any other failure it was not.
pub fn delete_span(
    dispatcher: &Arc<Dispatcher>,
    id: Timestamp,
    span: Span<Bytes>,
    identity: WriteIdentity,
    deadline: Instant,
) -> BoxFuture<'_, Result<Timestamp, Failure>> {
    Box::pin(async move {
        // The start of the span serves as the transaction's primary. An empty start is not a valid key, so the smallest
        // valid key replaces it.
        let key = if span.start.is_empty() { Bytes::from_static(&[0]) } else { span.start.clone() };
        let writes = Arc::new(vec![Write { key, write_op: WriteOp::Check, ttl_ms: 0 }]);
        let committer = Committer {
            deletion: Some(Arc::new(SpanDeletion {
                spans: vec![span],
                identity: identity.clone(),
            })),
            ..Committer::blind(dispatcher, id, writes, deadline)
        };
        committer.two_phase().await.map_err(|failure| match failure {
            Failure::TransactionOutcomeUnknown { .. } => Failure::outcome_unknown(identity),
            failure => failure,
        })
    })
}

/// The deletion of spans as a part of a transaction.
struct SpanDeletion {
    /// The spans are disjoint.
    spans: Vec<Span<Bytes>>,
    identity: WriteIdentity,
}

/// The arguments of a Commit.
pub struct CommitInput {
    /// The writes, sorted by key, without duplicates. Only a pessimistic transaction may have none.
    pub writes: Vec<Write>,
    /// Digest of the writes: see [`TransactionId`].
    pub digest: u64,
    /// The reads of a serializable transaction.
    pub reads: Option<ReadSet>,
    /// The caller states that this is the first Commit with its token. A proxy may still repeat it.
    pub is_first: bool,
}

/// Commits an optimistic transaction. `now` is the estimated time of the oracle.
/// After `TransactionOutcomeUnknown` the writes may have been committed; after any other failure they were not.
pub fn commit<'a>(
    dispatcher: &'a Arc<Dispatcher>,
    token: &'a Token,
    now: Timestamp,
    input: CommitInput,
    deadline: Instant,
) -> BoxFuture<'a, Result<Timestamp, Failure>> {
    Box::pin(async move {
        let committer = Committer::new(dispatcher, token, now, input, deadline);
        let done = committer.run().await;
        committer.final_result(done).await
    })
}

/// Commits in two phases regardless of the size. The model checker has too few keys to reach that protocol by size.
#[cfg(test)]
pub(super) async fn commit_two_phase(
    dispatcher: &Arc<Dispatcher>,
    token: &Token,
    now: Timestamp,
    input: CommitInput,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    let committer = Committer::new(dispatcher, token, now, input, deadline);
    let done = committer.two_phase().await;
    committer.final_result(done).await
}

/// The commit of one transaction.
#[derive(Clone)]
struct Committer {
    dispatcher: Arc<Dispatcher>,
    id: TransactionId,
    /// The version at which the transaction has read. The commit conflicts if a key that it writes has a newer version.
    /// Zero turns this check off.
    snapshot: Timestamp,
    /// Lifetime of the intents, counted from `id`.
    lifetime: Duration,
    /// The reads of a serializable transaction, which must be unchanged at the commit timestamp.
    reads: Option<Arc<ReadSet>>,
    writes: Arc<Vec<Write>>,
    deletion: Option<Arc<SpanDeletion>>,
    /// True if the commit timestamp must be a multiple of 4096, as the etcd API needs.
    is_aligned: bool,
    /// True if the commit is not paced, and does not yield to younger transactions.
    is_urgent: bool,
    /// True for a client's first Commit, of which a proxy may have sent copies.
    is_first_commit: bool,
    hooks: Option<Arc<dyn StepHooks>>,
    deadline: Instant,
}

impl Committer {
    /// A committer for blind writes: without a snapshot, newer versions of the keys are no conflict.
    fn blind(
        dispatcher: &Arc<Dispatcher>,
        id: Timestamp,
        writes: Arc<Vec<Write>>,
        deadline: Instant,
    ) -> Self {
        Self {
            dispatcher: Arc::clone(dispatcher),
            id: TransactionId::new(id),
            snapshot: Timestamp::ZERO,
            lifetime: INTENT_LIFETIME,
            reads: None,
            writes,
            deletion: None,
            is_aligned: false,
            is_urgent: false,
            is_first_commit: false,
            hooks: None,
            deadline,
        }
    }

    fn new(
        dispatcher: &Arc<Dispatcher>,
        token: &Token,
        now: Timestamp,
        input: CommitInput,
        deadline: Instant,
    ) -> Self {
        let CommitInput { mut writes, digest, reads, is_first } = input;
        // Keys that are also written need no check as reads: their intents protect them.
        let reads =
            reads.map(|reads| reads.without_written(&mut writes)).filter(|reads| !reads.is_empty());
        Self {
            id: TransactionId { start_ts: token.id, writes_digest: digest },
            snapshot: token.read_version(),
            lifetime: now.since(token.id) + INTENT_LIFETIME,
            reads: reads.map(Arc::new),
            is_first_commit: is_first,
            ..Self::blind(dispatcher, token.id, Arc::new(writes), deadline)
        }
    }

    /// The result for the client. Unless this is the first Commit of the transaction, another Commit may have
    /// succeeded, so a failure is reported only after the outcome was decided at the primary.
    async fn final_result(&self, done: Result<Timestamp, Failure>) -> Result<Timestamp, Failure> {
        let Self { dispatcher, id, deadline, .. } = self;
        match done {
            Err(failure) if !self.is_first_commit => {
                resolve_failed_commit(dispatcher, *id, self.primary(), failure, *deadline).await
            }
            Err(refusal) if may_hide_commit(&refusal) => {
                confirm_refusal(dispatcher, *id, self.primary(), refusal, *deadline).await
            }
            done => done,
        }
    }

    fn primary(&self) -> &Bytes {
        &self.writes[0].key
    }

    fn intent_spans(&self) -> CondensedSpans {
        let mut spans = CondensedSpans::of_sorted(&self.writes);
        for Span { start, end } in self.deletion.iter().flat_map(|deletion| &deletion.spans) {
            spans.add_span(start, end);
        }
        spans
    }

    fn all_writes(&self) -> Vec<usize> {
        (0..self.writes.len()).collect()
    }

    fn is_small(&self) -> bool {
        self.writes.len() <= ASYNC_KEYS_MAX && !is_large(&self.writes, &self.all_writes())
    }

    /// True if the commit is cheap to repeat, and so waits for older transactions and yields to younger ones. Other
    /// commits do the reverse: see `intent_conflict`.
    fn waits_for_older(&self) -> bool {
        self.is_small() && self.deletion.is_none() && !self.is_urgent
    }

    async fn run(&self) -> Result<Timestamp, Failure> {
        debug_assert!(
            self.writes.is_sorted_by(|one, next| one.key < next.key),
            "the writes are sorted, and their keys distinct"
        );
        let first = first_batch(&self.dispatcher, &self.writes, self.deadline).await?;
        let few_reads = self.reads.as_ref().is_none_or(|reads| reads.fit_in_one_request());
        if first == self.writes.len() && few_reads {
            match self.one_phase().await {
                Err(Failure::SeveralRanges) => {}
                done => return done,
            }
        }
        // The intents of an async commit are not renewed, so it must not take long.
        if self.is_small() && self.reads.is_none() {
            // Boxed, so that the future of a one-phase commit stays small.
            Box::pin(self.async_commit()).await
        } else {
            Box::pin(self.two_phase()).await
        }
    }

    /// The content of a step with the writes at the indexes `part`. `decides_version`: the timestamp that the leader
    /// fetches for the step may become the commit timestamp.
    fn step_content(&self, part: &[usize], decides_version: bool) -> StepContent {
        let transaction = transaction_step::Transaction {
            id: Some(self.id.into()),
            snapshot_version: self.snapshot.0,
            primary: self.primary().clone(),
            lifetime_ms: u64::try_from(self.lifetime.as_millis()).unwrap_or(u64::MAX),
            sequence: 1,
            aligned: self.is_aligned && decides_version,
            ..transaction_step::Transaction::default()
        };
        let mut content: StepContent =
            (transaction, part.iter().map(|at| self.writes[*at].to_wire()).collect());
        if let Some(hooks) = &self.hooks {
            hooks.amend(&mut content, part);
        }
        content
    }

    fn count_lost(&self, writes: u64) {
        if let Some(hooks) = &self.hooks {
            hooks.count_lost(writes);
        }
    }

    /// One-phase commit: a single request, without intents.
    async fn one_phase(&self) -> Result<Timestamp, Failure> {
        let (transaction, writes) = self.step_content(&self.all_writes(), true);
        let kind = Kind::OnePhaseCommit(transaction_step::OnePhaseCommit {
            transaction: Some(transaction),
            writes,
            reads: self.reads.as_ref().map(|reads| reads.to_wire()),
        });
        let first = self.primary().clone();
        let upper = KeyBound::Included(self.writes[self.writes.len() - 1].key.clone());
        let (first, upper) = match &self.reads {
            Some(reads) => reads.extend_bounds(first, upper),
            None => (first, upper),
        };
        let step = TransactionStep { first, upper, kind };
        match execute_step(&self.dispatcher, step, self.deadline).await {
            Ok(result) => {
                self.count_lost(result.lost_writes);
                Ok(Timestamp(result.version))
            }
            Err(failure) => self.result_after(failure),
        }
    }

    /// Converts the failure of a step that may have committed the transaction.
    fn result_after(&self, failure: Failure) -> Result<Timestamp, Failure> {
        match failure {
            Failure::AlreadyCommitted { version } => Ok(version),
            Failure::OutcomeUnknown { .. } => Err(Failure::TransactionOutcomeUnknown {
                id: self.id.start_ts,
                primary: self.primary().clone(),
            }),
            failure => Err(failure),
        }
    }

    /// Async commit: the transaction is committed as soon as all intents are replicated.
    async fn async_commit(&self) -> Result<Timestamp, Failure> {
        debug_assert!(
            self.reads.is_none() && self.deletion.is_none(),
            "the intents of its keys alone decide an async commit"
        );
        let others: Vec<_> = self.writes[1..].iter().map(|write| write.key.clone()).collect();
        let others = Some(transaction_step::Keys { keys: others });
        let mut window = CommitWindow::default();
        match self.prewrite(self.all_writes(), others.as_ref(), &mut window).await {
            Ok(()) => {
                self.resolve_in_background(CommitState::AllPrewritten(window.start));
                Ok(window.start)
            }
            Err(failure) => {
                self.resolve_in_background(match &failure {
                    // `Overwritten` rolls back without asking the primary, which is safe only if the conflicting key
                    // has no intent of this transaction. If a value expires, the conflict may name a key with one.
                    Failure::WriteConflict { key, .. } if window.end().is_none() => {
                        CommitState::Overwritten(key.clone())
                    }
                    Failure::OutcomeUnknown { .. }
                        if planted!("unknown-prewrite-counts-as-lost") =>
                    {
                        CommitState::Overwritten(self.primary().clone())
                    }
                    _ => CommitState::Unknown,
                });
                self.result_after(failure)
            }
        }
    }

    /// Writes the intents of the writes at `indexes`, and narrows the window of the commit timestamp.
    ///
    /// The transaction must commit before any value that it overwrites expires. A range that finds an expiry earlier
    /// than `commit_before` reports it and writes nothing. Those keys are sent again with the earliest expiry as their
    /// bound, so an async commit cannot become complete at or above that expiry.
    async fn prewrite(
        &self,
        mut indexes: Vec<usize>,
        secondaries: Option<&transaction_step::Keys>,
        window: &mut CommitWindow,
    ) -> Result<(), Failure> {
        let waits_for_older = self.waits_for_older();
        // A further round is needed only if a range has reported an earlier expiry.
        while !indexes.is_empty() {
            let commit_before = window.end().map_or(0, |end| end.0);
            let step = |part: &[usize]| {
                let (transaction, writes) = self.step_content(part, secondaries.is_some());
                Kind::Prewrite(transaction_step::Prewrite {
                    transaction: Some(transaction),
                    writes,
                    secondaries: secondaries.filter(|_| part[0] == 0).cloned(),
                    commit_before,
                    waits_for_older,
                })
            };
            let wanted = std::mem::take(&mut indexes);
            let (dispatcher, is_paced) = (&self.dispatcher, !self.is_urgent);
            let done = for_each_batch_paced(
                dispatcher,
                &self.writes,
                wanted,
                is_paced,
                self.deadline,
                &step,
            )
            .await;
            if let Some(failure) = done.failure {
                return Err(failure);
            }
            for (part, result) in done.results {
                window.start = window.start.max(Timestamp(result.version));
                self.count_lost(result.lost_writes);
                if result.expiry_version != 0 {
                    window.add_expiry(Timestamp(result.expiry_version), &self.writes[part[0]].key);
                    indexes.extend(part);
                }
            }
            indexes.sort_unstable();
            if !indexes.is_empty() {
                window.check(window.start)?;
            }
        }
        Ok(())
    }

    /// Two-phase commit: first all intents, then the primary.
    async fn two_phase(&self) -> Result<Timestamp, Failure> {
        let result = {
            let renewed = self.clone();
            // Dropping the handle at the end of this block stops the renewal of the primary's intent.
            let _renewal =
                AbortOnDropHandle::new(tokio::spawn(boxed(async move { renewed.renew().await })));
            self.prewrite_and_commit().await
        };
        self.resolve_in_background(
            result.as_ref().map_or(CommitState::Unknown, |v| CommitState::PrimaryCommitted(*v)),
        );
        result.or_else(|failure| self.result_after(failure))
    }

    async fn prewrite_and_commit(&self) -> Result<Timestamp, Failure> {
        // The primary's intent is written first, so that a status check caused by any other intent finds the primary.
        let first = first_batch(&self.dispatcher, &self.writes, self.deadline).await?;
        let (first, rest) = ((0..first).collect(), (first..self.writes.len()).collect());
        let mut window = CommitWindow::default();
        self.prewrite(first, None, &mut window).await.map_err(undecided)?;
        self.prewrite(rest, None, &mut window).await.map_err(undecided)?;
        self.prewrite_deletion().await.map_err(undecided)?;
        match self.commit_prewritten(&window).await {
            // A conflict of a prewrite stops every copy of the Commit. From here on, a copy with an earlier timestamp
            // may pass the checks that this one fails.
            Err(failure) if self.is_first_commit => {
                let Self { dispatcher, id, deadline, .. } = self;
                confirm_refusal(dispatcher, *id, self.primary(), failure, *deadline).await
            }
            done => done,
        }
    }

    /// Fetches the commit timestamp, checks the reads at it, and commits the primary.
    async fn commit_prewritten(&self, window: &CommitWindow) -> Result<Timestamp, Failure> {
        loop {
            let version = if self.is_aligned {
                self.dispatcher.aligned_timestamp(self.deadline).await?
            } else {
                self.dispatcher.timestamp(self.deadline).await?
            };
            window.check(version)?;
            debug_assert!(
                version > self.id.start_ts,
                "the commit timestamp is fetched after the start"
            );
            if let Some(reads) = &self.reads {
                let check = ReadCheck {
                    dispatcher: &self.dispatcher,
                    id: self.id,
                    snapshot: self.snapshot,
                    version,
                    waits_for_older: self.waits_for_older(),
                    deadline: self.deadline,
                };
                check.run(reads).await.map_err(undecided)?;
            }
            fault_point!(task "before the primary is committed");
            let (primary, spans) = (self.primary(), self.intent_spans());
            let committed =
                commit_primary(&self.dispatcher, self.id, primary, version, &spans, self.deadline)
                    .await;
            match committed {
                // A reader has raised the minimum commit timestamp meanwhile, so try again with a new timestamp.
                Err(Failure::CommitTooEarly { .. }) => {}
                done => return done,
            }
        }
    }

    /// If the transaction deletes spans, prewrites that deletion: each span gets one intent in every range that it
    /// overlaps.
    async fn prewrite_deletion(&self) -> Result<(), Failure> {
        let Some(deletion) = &self.deletion else { return Ok(()) };
        let step = |start: &Bytes, end: &Bytes| {
            Kind::DeleteSpan(transaction_step::DeleteSpan {
                transaction: Some(self.step_content(&[], false).0),
                start: start.clone(),
                end: end.clone(),
                identity: Some(deletion.identity.clone()),
            })
        };
        for_each_range(&self.dispatcher, &deletion.spans, self.deadline, &step).await
    }

    /// Renews the primary's intent for as long as the commit takes.
    async fn renew(&self) {
        loop {
            tokio::time::sleep(INTENT_LIFETIME / 3).await;
            let deadline = Instant::now() + INTENT_LIFETIME;
            let Ok(now) = self.dispatcher.timestamp(deadline).await else { continue };
            let lifetime = now.since(self.id.start_ts) + INTENT_LIFETIME;
            let kind = Kind::Renew(transaction_step::Renew {
                id: Some(self.id.into()),
                primary: self.primary().clone(),
                lifetime_ms: u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX),
                ..transaction_step::Renew::default()
            });
            let step = single_key_step(self.primary(), kind);
            match execute_step(&self.dispatcher, step, deadline).await {
                Ok(_) => {}
                Err(Failure::AlreadyCommitted { .. }) => return,
                // The primary's intent may not have been written yet.
                Err(error) => {
                    tracing::debug!(%error, id = %self.id, "could not renew a transaction")
                }
            }
        }
    }
}
