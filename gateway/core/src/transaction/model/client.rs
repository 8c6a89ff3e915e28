//! The clients: what they do, and which answers they got.

use super::mixed_tokens::{Call, WriteSet};
use super::pessimistic::PessimisticCall;
use crate::dispatch::{Dispatcher, ReadOptions};
use crate::errors::Failure;
use crate::reads::batch_get;
use crate::transaction::{
    CommitInput, CommitPlan, DeletedSpans, Isolation, LostAttempts, ReadSet, Token, Write, WriteOp,
    commit, decide_outcome, digest, outcome, write_all,
};
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_types::{Timestamp, TransactionId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

pub(super) type Keys = &'static [&'static str];

pub(super) const OTHER_VALUE: &str = "of the other Commit";

/// How a transaction is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitMode {
    ReadCommitted,
    Snapshot,
    /// As `Snapshot`, but always in two phases, as if it had too many keys for an async commit.
    TwoPhase,
    Serializable,
    /// Serializable, at an aligned timestamp, as the etcd API commits.
    Aligned,
}

impl CommitMode {
    pub(super) const fn isolation(self) -> Isolation {
        match self {
            Self::ReadCommitted => Isolation::ReadCommitted,
            Self::Snapshot | Self::TwoPhase => Isolation::Snapshot,
            Self::Serializable | Self::Aligned => Isolation::Serializable,
        }
    }
}

/// How a client ends its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Commit,
    /// Two gateways receive the same Commit concurrently, the second one as a retry.
    CommitTwice,
    /// Two gateways receive Commits of a pessimistic transaction. The second one writes [`OTHER_VALUE`].
    CommitTwoSets,
    /// One gateway receives a Commit, another one a Rollback.
    CommitAndRollBack,
}

/// The calls of one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Script {
    /// Begins a transaction, reads at its snapshot, writes, and commits.
    Update { reads: Keys, writes: Keys, how: CommitMode, end: Ending },
    /// Begins a pessimistic transaction, makes these calls at one gateway, and ends it at another.
    Pessimistic { calls: &'static [PessimisticCall], how: CommitMode, end: Ending },
    /// Begins a pessimistic transaction, and makes these calls with any of its tokens.
    MixedTokens { acquires: &'static [Call], commits: &'static [Call] },
    /// Writes a batch.
    WriteAll(Keys),
    /// Reads the latest state of some keys at one version.
    Read(Keys),
    /// Commits the shared transaction, which began before all others.
    CommitShared { writes: Keys, how: CommitMode },
    /// Rolls the shared transaction back; the key is its primary.
    RollBackShared(&'static str),
    /// Asks for the outcome of the shared transaction.
    OutcomeOfShared(&'static str),
}

impl Script {
    /// The keys that the script writes if it commits, sorted; none if that depends on the run.
    pub(super) fn writes(&self) -> Vec<&'static str> {
        let mut names = match self {
            Self::Update { writes, .. }
            | Self::WriteAll(writes)
            | Self::CommitShared { writes, .. } => writes.to_vec(),
            Self::Pessimistic { calls, .. } => {
                calls.iter().flat_map(|call| call.writes()).copied().collect()
            }
            Self::MixedTokens { .. }
            | Self::Read(_)
            | Self::RollBackShared(_)
            | Self::OutcomeOfShared(_) => Vec::new(),
        };
        names.sort_unstable();
        names
    }

    /// The value that the script writes to every key.
    pub(super) fn value(&self, number: usize) -> String {
        match self {
            // Commits of the same transaction with the same writes are identical.
            Self::CommitShared { writes, .. } => format!("shared by {}", writes.join(" and ")),
            _ => format!("of {number}"),
        }
    }

    /// True if the script locks keys before its commit.
    pub(super) const fn is_pessimistic(&self) -> bool {
        matches!(self, Self::Pessimistic { .. } | Self::MixedTokens { .. })
    }

    /// True if the script's client calls two gateways.
    pub(super) fn calls_two(&self) -> bool {
        match self {
            Self::Update { end, .. } => *end != Ending::Commit,
            Self::Pessimistic { .. } | Self::MixedTokens { .. } => true,
            _ => false,
        }
    }

    /// True if the script's transaction may be committed or rolled back by another call, too.
    pub(super) fn is_shared(&self) -> bool {
        match self {
            Self::Update { end, .. } | Self::Pessimistic { end, .. } => *end != Ending::Commit,
            Self::CommitShared { .. } => true,
            _ => false,
        }
    }
}

/// A value with its version, if there is one.
pub(super) type SeenValue = Option<(Vec<u8>, Timestamp)>;

/// What a client observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The transaction began. `acknowledged` is the greatest version that any client knew before.
    Began {
        id: Timestamp,
        acknowledged: Timestamp,
    },
    /// Values were read at a version; `None`: at an unknown version that includes everything acknowledged before.
    Read {
        at: Option<Timestamp>,
        acknowledged: Timestamp,
        seen: Vec<(&'static str, SeenValue)>,
    },
    /// The answer to a Commit.
    Committed(Result<Timestamp, Failure>),
    /// The Commit of [`OTHER_VALUE`] has succeeded.
    CommittedOther(Timestamp),
    /// A Commit is about to be sent that may apply exactly these writes.
    Offered(WriteSet),
    /// A Commit of these writes has succeeded.
    Applied(WriteSet, Timestamp),
    /// The answer to a rollback of the shared transaction.
    RolledBack(Result<(), Failure>),
    /// The answer to a rollback of the client's own transaction.
    RolledBackOwn(Result<(), Failure>),
    /// The answer to a question about the shared transaction's outcome.
    Outcome(Result<Option<Timestamp>, Failure>),
    ReadFailed(Failure),
}

/// All events in their order, each with the number of its client.
pub(super) type Log = Arc<Mutex<Vec<(usize, Event)>>>;

#[derive(Clone)]
pub(super) struct Client {
    pub(super) number: usize,
    pub(super) dispatcher: Arc<Dispatcher>,
    /// The dispatcher of a second gateway, which knows nothing of the first gateway's actions. The same as `dispatcher`
    /// for clients that call only one gateway.
    pub(super) other_dispatcher: Arc<Dispatcher>,
    pub(super) log: Log,
    pub(super) shared: Timestamp,
    pub(super) client_timeout: Duration,
    pub(super) state: Arc<ClientState>,
}

/// State shared by a client and the simulation of its gateway.
#[derive(Default)]
pub(super) struct ClientState {
    /// The greatest version known to any client before the first message of this one was executed.
    pub(super) acknowledged: AtomicU64,
    /// The next request to the oracle needs only the time, so it is answered without a step of its own.
    pub(super) only_time: AtomicBool,
}

impl ClientState {
    pub(super) fn acknowledged(&self) -> Timestamp {
        Timestamp(self.acknowledged.load(Ordering::Relaxed))
    }
}

pub(super) fn key(name: &str) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

pub(super) fn keys(names: Keys) -> Vec<Bytes> {
    names.iter().map(|name| key(name)).collect()
}

pub(super) fn puts(names: Keys, value: &str) -> Vec<Write> {
    let write =
        |name: &&str| Write { key: key(name), write_op: WriteOp::Put(key(value)), ttl_ms: 0 };
    names.iter().map(write).collect()
}

impl Client {
    pub(super) async fn run(self, script: Script) {
        let deadline = Instant::now() + self.client_timeout;
        let own = script.value(self.number);
        let event = match script {
            Script::Update { reads, writes, how, end } => {
                let Some(id) = self.begin(deadline).await else { return };
                match self.read(reads, Some(id), deadline).await {
                    Ok(()) if how == CommitMode::Aligned => {
                        let reads = ReadSet { keys: keys(reads), spans: Vec::new() };
                        let (dispatcher, writes) = (&self.dispatcher, puts(writes, &own));
                        let plan = CommitPlan::aligned(dispatcher, id, writes, reads);
                        Event::Committed(
                            commit(dispatcher, plan, deadline.into()).await.map_err(Into::into),
                        )
                    }
                    Ok(()) => {
                        let reads = if how == CommitMode::Serializable { reads } else { &[] };
                        let writes = puts(writes, &own);
                        return self.end(id, how, (writes, reads), end, deadline).await;
                    }
                    Err(failure) => Event::ReadFailed(failure),
                }
            }
            Script::Pessimistic { calls, how, end } => {
                return self.run_pessimistic(calls, &own, (how, end), deadline).await;
            }
            Script::MixedTokens { acquires, commits } => {
                return self.mix_tokens(acquires, commits, deadline).await;
            }
            Script::WriteAll(names) => {
                let done = write_all(
                    &self.dispatcher,
                    &Arc::default(),
                    (puts(names, &own), DeletedSpans::default()),
                    &|_, _| true,
                    deadline.into(),
                )
                .await;
                Event::Committed(done)
            }
            Script::Read(names) => match self.read(names, None, deadline).await {
                Ok(()) => return,
                Err(failure) => Event::ReadFailed(failure),
            },
            Script::CommitShared { writes, how } => {
                let writes = puts(writes, &own);
                let Ok(now) = self.estimated_now(deadline).await else { return };
                let (dispatcher, of) = (&self.dispatcher, (self.shared, now, false));
                Event::Committed(self.commit(dispatcher, of, how, (writes, &[]), deadline).await)
            }
            Script::RollBackShared(primary) => {
                let (dispatcher, primary) = (&self.dispatcher, key(primary));
                Event::RolledBack(
                    outcome::roll_back(dispatcher, self.shared(), &primary, deadline).await,
                )
            }
            Script::OutcomeOfShared(primary) => Event::Outcome(
                decide_outcome(&self.dispatcher, self.shared(), &key(primary), deadline).await,
            ),
        };
        self.record(event);
    }

    /// The shared transaction, regardless of its writes.
    const fn shared(&self) -> TransactionId {
        TransactionId::new(self.shared)
    }

    pub(super) async fn begin(&self, deadline: Instant) -> Option<Timestamp> {
        let id = self.dispatcher.timestamp(deadline).await.ok()?;
        self.record(Event::Began { id, acknowledged: self.state.acknowledged() });
        Some(id)
    }

    /// The oracle's time, which services only estimate.
    pub(super) async fn estimated_now(&self, deadline: Instant) -> Result<Timestamp, Failure> {
        self.state.only_time.store(true, Ordering::Relaxed);
        self.dispatcher.timestamp(deadline).await
    }

    async fn end(
        &self,
        id: Timestamp,
        how: CommitMode,
        (writes, reads): (Vec<Write>, Keys),
        end: Ending,
        deadline: Instant,
    ) {
        let Ok(now) = self.estimated_now(deadline).await else { return };
        let primary = writes[0].key.clone();
        let commit = async |dispatcher: &Arc<Dispatcher>, is_first| {
            let content = (writes.clone(), reads);
            self.commit(dispatcher, (id, now, is_first), how, content, deadline).await
        };
        let roll_back = async |dispatcher: &Dispatcher| {
            outcome::roll_back(dispatcher, TransactionId::new(id), &primary, deadline).await
        };
        let (here, other) = (&self.dispatcher, &self.other_dispatcher);
        match end {
            Ending::Commit => self.record(Event::Committed(commit(here, true).await)),
            Ending::CommitTwice => {
                self.commit_twice(commit(here, true), commit(other, false)).await
            }
            Ending::CommitTwoSets => unreachable!("optimistic scripts use `CommitShared`"),
            Ending::CommitAndRollBack => {
                self.commit_and_roll_back(commit(here, true), roll_back(other)).await
            }
        }
    }

    /// Sends the same Commit twice. Behind a proxy the client may get either answer, so a success or a conflict of
    /// the first must be correct too.
    pub(super) async fn commit_twice(
        &self,
        first: impl Future<Output = Result<Timestamp, Failure>>,
        second: impl Future<Output = Result<Timestamp, Failure>>,
    ) {
        let first = async {
            if let done @ (Ok(_) | Err(Failure::WriteConflict { .. })) = first.await {
                self.record(Event::Committed(done));
            }
        };
        let second = async { self.record(Event::Committed(second.await)) };
        futures::join!(first, second);
    }

    /// Sends a Commit and a Rollback concurrently.
    pub(super) async fn commit_and_roll_back(
        &self,
        commit: impl Future<Output = Result<Timestamp, Failure>>,
        roll_back: impl Future<Output = Result<(), Failure>>,
    ) {
        let commit = async { self.record(Event::Committed(commit.await)) };
        let roll_back = async { self.record(Event::RolledBackOwn(roll_back.await)) };
        futures::join!(commit, roll_back);
    }

    /// Reads at a version; `None`: the latest state.
    pub(super) async fn read(
        &self,
        names: Keys,
        at: Option<Timestamp>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let at = ReadOptions { version: at.unwrap_or_default(), ..ReadOptions::default() };
        self.read_as(names, at, deadline).await
    }

    pub(super) async fn read_as(
        &self,
        names: Keys,
        at: ReadOptions,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if names.is_empty() {
            return Ok(());
        }
        let version = at.version;
        let (values, _reservation) =
            batch_get(&self.dispatcher, &keys(names), at, deadline, true).await?;
        let found = values.into_iter().map(|it| (it.found, it.value, it.version));
        self.record_read(names, found, version);
        Ok(())
    }

    /// Records values: for each key whether it exists, its value and its version. `at` is the version of the read;
    /// zero: the latest.
    pub(super) fn record_read(
        &self,
        names: Keys,
        values: impl Iterator<Item = (bool, Bytes, u64)>,
        at: Timestamp,
    ) {
        let seen = names.iter().zip(values).map(|(name, (found, value, version))| {
            (*name, found.then(|| (value.to_vec(), Timestamp(version))))
        });
        let at = (!at.is_zero()).then_some(at);
        self.record(Event::Read {
            at,
            acknowledged: self.state.acknowledged(),
            seen: seen.collect(),
        });
    }

    async fn commit(
        &self,
        dispatcher: &Arc<Dispatcher>,
        (id, now, is_first): (Timestamp, Timestamp, bool),
        how: CommitMode,
        (writes, reads): (Vec<Write>, Keys),
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        let isolation = how.isolation();
        let token = Token {
            id,
            isolation,
            timeout: Duration::from_secs(60),
            owner: String::new(),
            reservation: None,
            pessimistic: None,
            lost: LostAttempts::default(),
        };
        let reads = (how == CommitMode::Serializable)
            .then(|| ReadSet { keys: keys(reads), spans: Vec::new() });
        let digest = digest(&writes, reads.as_ref());
        let input =
            CommitInput { writes, deleted: DeletedSpans::default(), digest, reads, is_first };
        let mut plan = CommitPlan::of_transaction(&token, now, input)?.expect("it has writes");
        // The model has too few keys to reach that protocol by size.
        plan.needs_two_phases = how == CommitMode::TwoPhase;
        Ok(commit(dispatcher, plan, deadline.into()).await?)
    }

    pub(super) fn record(&self, event: Event) {
        self.log.lock().push((self.number, event));
    }
}

/// The greatest version known to any client.
pub(super) fn greatest_acknowledged(log: &Log) -> Timestamp {
    let log = log.lock();
    let acknowledged = log.iter().map(|(_, event)| match event {
        Event::Committed(Ok(version)) | Event::Outcome(Ok(Some(version))) => *version,
        Event::Read { seen, .. } => {
            let versions = seen.iter().flat_map(|(_, seen)| seen).map(|(_, version)| *version);
            versions.max().unwrap_or_default()
        }
        _ => Timestamp::ZERO,
    });
    acknowledged.max().unwrap_or_default()
}
