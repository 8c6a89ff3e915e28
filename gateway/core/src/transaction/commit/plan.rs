//! What a commit writes and checks. Every kind of transaction is described by a plan, and committed by the same code.

use super::INTENT_LIFETIME;
use crate::dispatch::{Dispatcher, first_attempt};
use crate::errors::Failure;
use crate::transaction::attempt::CommitInput;
use crate::transaction::condensed_spans::CondensedSpans;
use crate::transaction::deleted_spans::{DeletedSpans, writes_inside};
use crate::transaction::digest::combine;
use crate::transaction::pessimistic;
use crate::transaction::read_set::ReadSet;
use crate::transaction::token::{PessimisticState, Token};
use crate::transaction::write::Write;
use bytes::Bytes;
use rangedb_proto::internal::v1::{WriteIdentity, transaction_step};
use rangedb_types::{Span, Timestamp, TransactionId};
use std::sync::Arc;
use std::time::Duration;

/// What every writing step carries: the description of the transaction, and some of its writes.
pub type StepContent = (transaction_step::Transaction, Vec<transaction_step::Write>);

/// Lets a caller use the fields of steps and of their results that the commit protocol does not interpret.
pub trait StepHooks: Send + Sync {
    /// Completes a step before it is sent. `part` has the index of each of its writes among those of the transaction.
    fn amend(&self, content: &mut StepContent, part: &[usize]);
    /// Receives the number of writes that a successful step has skipped, because they lost against stored versions.
    fn count_lost(&self, writes: u64);
}

/// One attempt of a transaction. Cheap to clone.
#[derive(Clone)]
pub struct CommitPlan {
    pub(super) id: TransactionId,
    /// The version at which the transaction has read. The commit conflicts if a key that it writes has a newer version.
    /// Zero turns this check off.
    pub(super) snapshot: Timestamp,
    /// Lifetime of the intents that the commit places, counted from `id`.
    pub(super) lifetime: Duration,
    /// Sorted by key, without duplicates. Empty only with `locks`.
    pub(super) writes: Arc<Vec<Write>>,
    /// The reads of a serializable transaction, which must be unchanged at the commit timestamp.
    pub(super) reads: Option<Arc<ReadSet>>,
    pub(super) deletion: Option<Arc<SpanDeletion>>,
    /// `snapshot` also applies to the keys of the deleted spans.
    pub(super) checks_deletion: bool,
    /// Present if the transaction already holds all of its intents. The writes then replace their content.
    pub(super) locks: Option<Arc<HeldLocks>>,
    pub(super) is_aligned: bool,
    /// A commit with hooks is urgent: it is not paced, and does not yield to younger transactions.
    pub(super) hooks: Option<Arc<dyn StepHooks>>,
    pub(super) copies: Copies,
    /// Present once a full quota has refused the commit, although the commit does not grow it.
    pub(super) balance: Option<Arc<super::quota::Balance>>,
    /// The transaction has exceeded its timeout, so only an earlier Commit can have succeeded.
    pub(super) is_expired: bool,
    /// Two phases are used even for few keys.
    pub(in crate::transaction) needs_two_phases: bool,
}

/// The deletion of spans as a part of a transaction.
pub(super) struct SpanDeletion {
    pub(super) spans: DeletedSpans,
    pub(super) identity: WriteIdentity,
}

/// The intents of a pessimistic transaction.
pub(super) struct HeldLocks {
    /// For a rollback. Its spans include the deleted ones.
    pub(super) token: Token,
    pub(super) state: PessimisticState,
    /// The transaction, as its Acquires have described it to the nodes.
    pub(super) transaction: transaction_step::Transaction,
}

/// Which other calls may commit the same transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Copies {
    /// The gateway has begun the transaction itself.
    None,
    /// The client has sent one Commit, which a proxy may have repeated.
    OfProxy,
    /// The client has sent an earlier Commit.
    OfClient,
}

impl CommitPlan {
    /// Writes that depend on no read, so newer versions of their keys are no conflict.
    pub(in crate::transaction) const fn blind(id: Timestamp, writes: Arc<Vec<Write>>) -> Self {
        Self {
            id: TransactionId::new(id),
            snapshot: Timestamp::ZERO,
            lifetime: INTENT_LIFETIME,
            writes,
            reads: None,
            deletion: None,
            checks_deletion: false,
            locks: None,
            is_aligned: false,
            hooks: None,
            copies: Copies::None,
            balance: None,
            is_expired: false,
            needs_two_phases: false,
        }
    }

    /// Writes that depend on reads at version `id`, which is also the transaction's id.
    pub fn at_snapshot(dispatcher: &Dispatcher, id: Timestamp, writes: Vec<Write>) -> Self {
        let lifetime = dispatcher.timestamps.latest_seen().since(id) + INTENT_LIFETIME;
        Self { snapshot: id, lifetime, ..Self::blind(id, Arc::new(writes)) }
    }

    /// As [`Self::at_snapshot`], but serializable over `reads`, and at a multiple of 4096 that no other commit has, as
    /// the etcd API needs.
    ///
    /// In all three protocols, the timestamp is fetched for this transaction alone: by the leader for a one-phase commit,
    /// by one of the leaders for the prewrites of an async commit, which no reader pushes, and by the gateway otherwise.
    pub fn aligned(
        dispatcher: &Dispatcher,
        id: Timestamp,
        mut writes: Vec<Write>,
        reads: ReadSet,
    ) -> Self {
        let reads = reads_to_check(reads.without_written(&mut writes));
        Self { reads, is_aligned: true, ..Self::at_snapshot(dispatcher, id, writes) }
    }

    /// The Commit of a client. `now` is the estimated time of the oracle. `None` for a pessimistic transaction without
    /// locks, which commits at any time.
    pub(in crate::transaction) fn of_transaction(
        token: &Token,
        now: Timestamp,
        CommitInput { mut writes, deleted, mut digest, mut reads, is_first }: CommitInput,
    ) -> Result<Option<Self>, Failure> {
        if !deleted.is_empty() {
            let bounds = deleted.as_slice().iter().flat_map(|it| [&it.start[..], &it.end[..]]);
            digest = combine(&[digest], bounds);
        }
        let (id, mut locks) = (token.commit_id(digest), None);
        if let Some(state) = &token.pessimistic {
            pessimistic::check_commit_writes(state, &writes)?;
            if state.primary.is_empty() {
                // Rollback finds the outcome at the primary of the token, so a token without one must commit nothing.
                let message = "a pessimistic transaction must lock a key before it deletes a span";
                let refused = || Failure::invalid("writes.delete_range", message);
                return deleted.is_empty().then_some(None).ok_or_else(refused);
            }
            let transaction = transaction_step::Transaction {
                id: Some(id.into()),
                ..pessimistic::wire(token, now)
            };
            let spans = state.spans.clone().with_deleted(deleted.as_slice());
            let pessimistic = Some(PessimisticState { spans, ..state.clone() });
            locks = Some(Arc::new(HeldLocks {
                token: Token { pessimistic, ..token.clone() },
                state: state.clone(),
                transaction,
            }));
        } else {
            writes = deleted.with_primary(writes);
            reads = reads.map(|reads| reads.without_written(&mut writes));
        }
        let plan = Self {
            id,
            snapshot: token.read_version(),
            checks_deletion: !token.read_version().is_zero(),
            lifetime: now.since(token.id) + INTENT_LIFETIME,
            reads: reads.and_then(reads_to_check),
            locks,
            copies: if is_first { Copies::OfProxy } else { Copies::OfClient },
            is_expired: token.is_expired(now),
            ..Self::blind(token.id, Arc::new(writes))
        };
        Ok(Some(plan.deleting(deleted)))
    }

    /// Also deletes spans. Their request id is the transaction's id, so that a repeated step finds its range tombstones.
    pub fn deleting(self, spans: DeletedSpans) -> Self {
        if spans.is_empty() {
            return self;
        }
        let TransactionId { start_ts, writes_digest } = self.id;
        let request_id = [start_ts.0, writes_digest].map(u64::to_be_bytes).concat();
        self.deleting_as(spans, first_attempt(request_id.into(), start_ts))
    }

    /// As [`Self::deleting`], for a request that may take several transactions.
    pub(in crate::transaction) fn deleting_as(
        self,
        spans: DeletedSpans,
        identity: WriteIdentity,
    ) -> Self {
        let deletion = Some(Arc::new(SpanDeletion { spans, identity }));
        Self { needs_two_phases: true, deletion, ..self }
    }

    pub(super) fn deleted_spans(&self) -> &[Span<Bytes>] {
        self.deletion.as_ref().map(|deletion| deletion.spans.as_slice()).unwrap_or_default()
    }

    /// True if the transaction may write a key of a span that it deletes.
    pub(super) fn may_write_in(&self, span: &Span<Bytes>) -> bool {
        match &self.locks {
            Some(locks) => locks.state.spans.as_slice().iter().any(|it| it.overlaps(span)),
            None => writes_inside(&self.writes, span),
        }
    }

    /// For a caller that has to keep up with a stream of changes from elsewhere, as a replication link does.
    pub fn urgent(self, hooks: Arc<dyn StepHooks>) -> Self {
        Self { hooks: Some(hooks), ..self }
    }

    pub(super) fn primary(&self) -> &Bytes {
        self.locks.as_ref().map_or_else(|| &self.writes[0].key, |locks| &locks.state.primary)
    }

    /// Spans that contain all intents.
    pub(super) fn intent_spans(&self) -> CondensedSpans {
        let of_keys = match &self.locks {
            Some(locks) => locks.state.spans.clone(),
            None => CondensedSpans::of_sorted(&self.writes),
        };
        of_keys.with_deleted(self.deleted_spans())
    }

    /// What an optimistic transaction writes and checks.
    pub(in crate::transaction) fn spans(&self) -> Vec<Span<Bytes>> {
        let mut spans: Vec<_> = self.writes.iter().map(Write::span).collect();
        spans.extend_from_slice(self.deleted_spans());
        if let Some(reads) = &self.reads {
            spans.extend(reads.keys.iter().map(|key| Span::of_key(key).into()));
            spans.extend_from_slice(&reads.spans);
        }
        spans
    }
}

fn reads_to_check(reads: ReadSet) -> Option<Arc<ReadSet>> {
    (!reads.is_empty()).then(|| Arc::new(reads))
}
