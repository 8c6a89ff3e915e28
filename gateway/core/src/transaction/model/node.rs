//! Executes requests on simulated nodes, atomically and with the real steps, or with an injected bug.

use super::store::Store;
use bytes::Bytes;
use rangedb_engine::Snapshot as _;
use rangedb_mvcc::Mutation;
use rangedb_mvcc::record::{LockRecord, WriteKind, WriteRecord};
use rangedb_proto::internal::v1 as wire;
use rangedb_storage_node::api::standalone;
use rangedb_storage_node::execution::RequestError;
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use wire::DataRequest;
use wire::data_request::Operation;
use wire::data_response::Result as Answer;
use wire::node_error::Kind as NodeErrorKind;
use wire::transaction_state::State;
use wire::transaction_step::{self, Kind};

/// A bug injected into the nodes to prove that the model detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InjectedBug {
    /// Rollbacks leave no rollback records.
    NoRollbackRecords,
    /// One-phase commits ignore rollback records.
    OnePhaseIgnoresRollback,
    /// Prewrites ignore newer versions.
    NoWriteConflicts,
    /// A primary can be committed below its minimum commit timestamp.
    IgnoresMinCommitTs,
    /// A raised minimum commit timestamp is not stored.
    PushNotStored,
    /// Keys other than the primary are committed as soon as they are prewritten.
    SecondariesCommittedEarly,
    /// Reads of the latest state ignore intents.
    ReadsIgnoreIntents,
    /// The reads of serializable transactions are not checked.
    NoReadCheck,
    /// Checks of reads ignore intents.
    ReadCheckIgnoresIntents,
    /// Writes get the timestamp that was next when the request was sent.
    OldTimestamps,
    /// A missing intent is reported as rolled back, but can still be written later.
    AbsentNotRolledBack,
    /// The primary of an async commit is rolled back when its lifetime ends, regardless of its other keys.
    AsyncCommitExpires,
    /// Prewrites ignore the transaction's own committed version.
    PrewriteIgnoresOwnCommit,
    /// One-phase commits ignore the transaction's own prewritten intents.
    OnePhaseIgnoresOwnIntents,
    /// Answers without a proposal come from a state that was not confirmed as the latest, except that an intent is
    /// gone, or that there is nothing to commit.
    UnconfirmedAnswers,
    /// The commit of a primary leaves the intents of the other keys of its range, and reports them as committed.
    CommitIgnoresSecondaries,
    /// The version of a primary lacks the last span of its intents.
    IntentSpanLost,
    /// Prewrites take any timestamp, also for an aligned transaction.
    PrewriteIgnoresAlignment,
    /// Only the first of the steps that a resolver sends together is executed, and none is reported as skipped.
    LaterResolutionsLost,
    /// The primary of a pessimistic transaction does not get the digest of its Commit.
    LocksIgnoreDigest,
    /// Acquires and prewrites pass the transaction's intents that name another primary.
    OtherPrimaryAccepted,
    /// The primary does not record the Acquires that write.
    OldTokenAccepted,
    /// A Resolve applies to the intents of every primary.
    ResolveIgnoresPrimary,
}

/// An answer, and the changes that it requires.
pub(super) type NodeResult = (Answer, Vec<Mutation>);

pub(super) struct Node<'a> {
    pub(super) store: &'a Store,
    pub(super) range: &'a Span,
    /// When the request was sent.
    pub(super) sent: Timestamp,
    pub(super) bug: Option<InjectedBug>,
    /// The error of a replaced leader, which can neither confirm its leadership nor propose anything.
    pub(super) replaced: Option<RequestError>,
}

impl Node<'_> {
    pub(super) fn answer(
        &self,
        request: &DataRequest,
        oracle: &mut dyn FnMut() -> Timestamp,
    ) -> NodeResult {
        let (answer, mutations) = match self.bug {
            Some(bug) => self.answer_with_bug(bug, request.clone(), oracle),
            None => self.answer_correctly(self.store, request, oracle),
        };
        match &self.replaced {
            Some(refusal) if !mutations.is_empty() => {
                (standalone::refused(refusal.clone()), Vec::new())
            }
            _ => (answer, mutations),
        }
    }

    fn answer_correctly(
        &self,
        store: &Store,
        request: &DataRequest,
        oracle: &mut dyn FnMut() -> Timestamp,
    ) -> NodeResult {
        let confirm = || self.replaced.clone().map_or(Ok(()), Err);
        standalone::answer(Arc::new(store.clone()), self.range, request.clone(), &confirm, oracle)
    }

    // tidy: long because it is a list of small injected bugs.
    fn answer_with_bug(
        &self,
        bug: InjectedBug,
        mut request: DataRequest,
        oracle: &mut dyn FnMut() -> Timestamp,
    ) -> NodeResult {
        let mut store = self.store.clone();
        let Some(operation) = &mut request.operation else {
            return self.answer_correctly(&store, &request, oracle);
        };
        if let Operation::TransactionStep(step) = operation
            && let Some(Kind::Resolutions(all)) = &mut step.kind
            && bug == InjectedBug::LaterResolutionsLost
        {
            all.steps.truncate(1);
        }
        let mut sent = || Timestamp(self.sent.0 + 1);
        match (bug, kind_of(operation)) {
            (InjectedBug::NoRollbackRecords, _) => {
                let (answer, mut mutations) = self.answer_correctly(&store, &request, oracle);
                mutations.retain(|mutation| !is_rollback_record(mutation));
                return (answer, mutations);
            }
            (InjectedBug::OnePhaseIgnoresRollback, Some(Kind::OnePhaseCommit(_))) => {
                store = store.without(|record| record.kind == WriteKind::Rollback);
            }
            (InjectedBug::OnePhaseIgnoresOwnIntents, Some(Kind::OnePhaseCommit(commit))) => {
                let id = id_of(commit.transaction.as_ref());
                store = store.with_locks(|lock| {
                    let pessimistic = lock.pessimistic || lock.start_ts == id;
                    Some(LockRecord { pessimistic, ..lock })
                });
            }
            (InjectedBug::PrewriteIgnoresOwnCommit, Some(Kind::Prewrite(prewrite))) => {
                let id = id_of(prewrite.transaction.as_ref());
                store = store
                    .without(|record| record.start_ts == id && record.kind != WriteKind::Rollback);
            }
            (InjectedBug::NoWriteConflicts, Some(Kind::Prewrite(prewrite))) => {
                prewrite.transaction.iter_mut().for_each(|it| it.snapshot_version = 0);
            }
            (InjectedBug::NoWriteConflicts, Some(Kind::OnePhaseCommit(commit))) => {
                commit.transaction.iter_mut().for_each(|it| it.snapshot_version = 0);
            }
            (InjectedBug::PrewriteIgnoresAlignment, Some(Kind::Prewrite(prewrite))) => {
                prewrite.transaction.iter_mut().for_each(|it| it.aligned = false);
            }
            (InjectedBug::IgnoresMinCommitTs, Some(Kind::Commit(_))) => {
                store = store
                    .with_locks(|lock| Some(LockRecord { min_commit_ts: Timestamp(1), ..lock }));
            }
            (InjectedBug::CommitIgnoresSecondaries, Some(Kind::Commit(commit))) => {
                commit.secondaries.clear();
            }
            (InjectedBug::LocksIgnoreDigest, Some(Kind::CommitSpan(own))) => {
                let id = own.transaction.iter_mut().flat_map(|it| &mut it.id);
                id.for_each(|id| id.writes_digest = 0);
            }
            (
                InjectedBug::OtherPrimaryAccepted,
                Some(
                    Kind::Acquire(transaction_step::Acquire { transaction: Some(own), .. })
                    | Kind::PrewriteSpan(transaction_step::LockedSpan {
                        transaction: Some(own), ..
                    }),
                ),
            ) => {
                let primary = own.primary.to_vec();
                store =
                    store.with_locks(|lock| Some(LockRecord { primary: primary.clone(), ..lock }));
                let (answer, mut mutations) = self.answer_correctly(&store, &request, oracle);
                mutations.iter_mut().for_each(|mutation| keep_primary(self.store, mutation));
                return (answer, mutations);
            }
            (InjectedBug::OldTokenAccepted, Some(Kind::Renew(renew))) => renew.digest_after = 0,
            (InjectedBug::ResolveIgnoresPrimary, Some(Kind::Resolve(resolve))) => {
                resolve.primary.clear();
            }
            (InjectedBug::IntentSpanLost, Some(Kind::Commit(commit))) => {
                commit.intent_spans.pop();
            }
            (InjectedBug::PushNotStored, Some(Kind::CheckStatus(status))) => {
                let above = std::mem::take(&mut status.push_above);
                return pretend_pushed(self.answer_correctly(&store, &request, oracle), above);
            }
            (InjectedBug::SecondariesCommittedEarly, Some(Kind::Prewrite(prewrite))) => {
                let prewrite = prewrite.clone();
                let done = self.answer_correctly(&store, &request, oracle);
                return self.commit_secondaries(&request, &prewrite, done, oracle);
            }
            (InjectedBug::ReadsIgnoreIntents, None) => store = store.with_locks(|_| None),
            (InjectedBug::NoReadCheck, Some(Kind::CheckReads(_))) => {
                return (
                    Answer::TransactionStep(wire::TransactionStepResult::default()),
                    Vec::new(),
                );
            }
            (InjectedBug::ReadCheckIgnoresIntents, Some(Kind::CheckReads(_))) => {
                store = store.with_locks(|_| None);
            }
            (InjectedBug::OldTimestamps, Some(Kind::Prewrite(_) | Kind::OnePhaseCommit(_))) => {
                return self.answer_correctly(&store, &request, &mut sent);
            }
            (InjectedBug::AbsentNotRolledBack, Some(Kind::CheckSecondaries(_))) => {
                let (answer, _) = self.answer_correctly(&store, &request, oracle);
                return (answer, Vec::new());
            }
            (InjectedBug::AsyncCommitExpires, Some(Kind::CheckStatus(_))) => {
                store = store.with_locks(|lock| Some(LockRecord { secondaries: None, ..lock }));
            }
            (InjectedBug::UnconfirmedAnswers, Some(kind)) => {
                let confirmed = matches!(kind, Kind::Resolve(_) | Kind::CheckReads(_));
                let sure = Node { replaced: None, ..*self };
                let (answer, mutations) = sure.answer_correctly(&store, &request, oracle);
                if !confirmed && !is_aborted(&answer) {
                    return (answer, mutations);
                }
            }
            _ => {}
        }
        self.answer_correctly(&store, &request, oracle)
    }

    /// Also commits the keys of a prewrite that are not the primary.
    fn commit_secondaries(
        &self,
        request: &DataRequest,
        prewrite: &transaction_step::Prewrite,
        done: NodeResult,
        oracle: &mut dyn FnMut() -> Timestamp,
    ) -> NodeResult {
        let (answer, mut mutations) = done;
        let Some(transaction) = &prewrite.transaction else { return (answer, mutations) };
        let others = prewrite.writes.iter().filter(|write| write.key != transaction.primary);
        let keys: Vec<Bytes> = others.map(|write| write.key.clone()).collect();
        if let Answer::TransactionStep(result) = &answer
            && !keys.is_empty()
        {
            let mut store = self.store.clone();
            store.apply(&mutations);
            let kind = Kind::Resolve(transaction_step::Resolve {
                id: transaction.id,
                commit_version: result.version,
                keys,
                ..transaction_step::Resolve::default()
            });
            let operation = Operation::TransactionStep(wire::TransactionStep { kind: Some(kind) });
            let request = DataRequest { operation: Some(operation), ..request.clone() };
            mutations.extend(self.answer_correctly(&store, &request, oracle).1);
        }
        (answer, mutations)
    }
}

/// True if the request usually changes something.
pub(super) fn may_propose(request: &DataRequest) -> bool {
    let Some(Operation::TransactionStep(step)) = &request.operation else { return false };
    !matches!(step.kind, Some(Kind::CheckReads(_)) | None)
}

/// The kind of a transaction step. For the batched steps of a resolver, the kind of the first one.
fn kind_of(operation: &mut Operation) -> Option<&mut Kind> {
    match operation {
        Operation::TransactionStep(step) => match step.kind.as_mut()? {
            Kind::Resolutions(all) => all.steps[0].kind.as_mut(),
            kind => Some(kind),
        },
        _ => None,
    }
}

fn id_of(transaction: Option<&transaction_step::Transaction>) -> Timestamp {
    let id = transaction.and_then(|transaction| transaction.id);
    Timestamp(id.map_or(0, |id| id.start_version))
}

fn is_aborted(answer: &Answer) -> bool {
    matches!(answer, Answer::Error(error) if matches!(error.kind, Some(NodeErrorKind::Aborted(_))))
}

fn is_rollback_record(mutation: &Mutation) -> bool {
    let record = mutation.value.as_ref().map(|value| WriteRecord::decode(value));
    mutation.family == rangedb_engine::Family::Write
        && matches!(record, Some(Ok(WriteRecord { kind: WriteKind::Rollback, .. })))
}

/// Makes a changed intent name the primary that it has in `store`.
fn keep_primary(store: &Store, mutation: &mut Mutation) {
    if mutation.family == rangedb_engine::Family::Lock
        && let Some(changed) = &mut mutation.value
        && let Some(stored) = store.get(mutation.family, &mutation.key).unwrap()
    {
        let primary = LockRecord::decode(&stored).unwrap().primary;
        *changed = LockRecord { primary, ..LockRecord::decode(changed).unwrap() }.encode().into();
    }
}

fn pretend_pushed((mut answer, mutations): NodeResult, above: u64) -> NodeResult {
    if let Answer::TransactionStep(result) = &mut answer
        && let Some(State::Intent(intent)) =
            result.state.as_mut().and_then(|state| state.state.as_mut())
        && intent.secondaries.is_none()
    {
        intent.min_commit_version = intent.min_commit_version.max(above + 1);
    }
    (answer, mutations)
}

/// A short description of a request, identical in every run.
pub(super) fn describe(request: &DataRequest) -> String {
    let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
    let names = |keys: &[Bytes]| keys.iter().map(text).collect::<Vec<_>>().join(" ");
    let writes = |writes: &[transaction_step::Write]| {
        writes.iter().map(|write| text(&write.key)).collect::<Vec<_>>().join(" ")
    };
    match &request.operation {
        Some(Operation::Get(get)) => format!("get {}", names(&get.keys)),
        Some(Operation::TransactionStep(step)) => match &step.kind {
            Some(Kind::Prewrite(it)) => format!("prewrite {}", writes(&it.writes)),
            Some(Kind::OnePhaseCommit(it)) => format!("one_phase_commit {}", writes(&it.writes)),
            Some(Kind::Acquire(it)) => format!("acquire {}", writes(&it.writes)),
            Some(Kind::Commit(it)) => format!("commit {}", names(&it.keys)),
            Some(Kind::Rollback(it)) => format!("roll_back {}", names(&it.keys)),
            Some(Kind::CheckStatus(it)) => format!("status {}", text(&it.primary)),
            Some(Kind::CheckSecondaries(it)) => format!("states {}", names(&it.keys)),
            Some(Kind::Resolve(it)) => format!("resolve {}", names(&it.keys)),
            Some(Kind::CheckReads(it)) => format!("check_reads {}", names(&it.keys)),
            Some(Kind::Renew(it)) => format!("renew {}", text(&it.primary)),
            Some(Kind::MarkResolved(it)) => format!("mark_resolved {}", text(&it.primary)),
            Some(Kind::Resolutions(it)) => {
                let steps = it.steps.iter().cloned().map(|step| {
                    let operation = Some(Operation::TransactionStep(step));
                    describe(&DataRequest { operation, ..DataRequest::default() })
                });
                format!("[{}]", steps.collect::<Vec<_>>().join(", "))
            }
            Some(Kind::TryAcquire(it)) => format!("try_acquire {}", writes(&it.writes)),
            Some(Kind::Unlock(it)) => format!("unlock {}", text(&it.locks[0].key)),
            Some(Kind::PrewriteSpan(it)) => format!("prewrite_span {}", text(&it.start)),
            Some(Kind::CommitSpan(it)) => format!("commit_span {}", text(&it.start)),
            Some(Kind::DeleteSpan(it)) => format!("delete_span {}", text(&it.start)),
            Some(Kind::Queue(it)) => format!("queue {}", names(&it.keys)),
            Some(Kind::Turn(_)) => "turn".to_owned(),
            Some(Kind::Reserve(_)) => "reserve".to_owned(),
            Some(Kind::CheckIntents(it)) => format!("check_intents {}", text(&it.start)),
            None => "nothing".to_owned(),
        },
        _ => "another request".to_owned(),
    }
}

/// A short description of an answer.
pub(super) fn outcome(answer: &Answer) -> String {
    let state = |state: &wire::TransactionState| match &state.state {
        Some(State::Committed(version)) => format!("committed {}", short(*version)),
        Some(State::RolledBack(_)) => "rolled back".to_owned(),
        Some(State::Intent(intent)) => {
            format!("intent, not below {}", short(intent.min_commit_version))
        }
        Some(State::Absent(_)) | None => "absent".to_owned(),
    };
    match answer {
        Answer::Get(get) => {
            let value = |value: &wire::NodeValue| {
                format!("{} @{}", String::from_utf8_lossy(&value.value), short(value.version))
            };
            get.values.iter().map(value).collect::<Vec<_>>().join(", ")
        }
        Answer::TransactionStep(result) => {
            let states = result.state.iter().chain(&result.states).map(state);
            let mut words: Vec<String> = states.collect();
            if result.version != 0 {
                words.push(format!("@{}", short(result.version)));
            }
            words.extend(result.skipped.iter().map(|at| format!("skipped {at}")));
            if words.is_empty() { "done".to_owned() } else { words.join(", ") }
        }
        Answer::Error(error) => match &error.kind {
            Some(NodeErrorKind::KeyLocked(intent)) => {
                format!("locked by {}", short(intent.id.unwrap_or_default().start_version))
            }
            Some(NodeErrorKind::CommitTooEarly(early)) => {
                format!("not below {}", short(early.min_commit_version))
            }
            Some(NodeErrorKind::Committed(it)) => format!("committed {}", short(it.version)),
            _ => error.message.clone(),
        },
        _ => "another answer".to_owned(),
    }
}

/// A timestamp as milliseconds since the start, and a counter.
pub(super) fn short(timestamp: u64) -> String {
    let timestamp = Timestamp(timestamp);
    format!("{}.{}", timestamp.physical_ms(), timestamp.logical())
}
