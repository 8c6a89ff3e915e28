//! Proposes the mutations of latched writes, and settles the outcome.

use super::latched::{Latched, Timestamped};
use crate::execution::error::RequestError;
use crate::execution::state::IntentChange;
use crate::execution::target::Target;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use rangedb_engine::Family;
use rangedb_host::boxed;
use rangedb_multiraft::store::{ProposeError, Sequence};
use rangedb_mvcc::Mutation;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::Timestamp;
use rangedb_types::limits::RAFT_ENTRY_BYTES_MAX;
use smallvec::SmallVec;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Maximum bytes of keys and values in one write. The rest of a Raft entry is left for their encoding.
const WRITE_BYTES_MAX: usize = RAFT_ENTRY_BYTES_MAX - (1 << 10);
/// Writes are combined up to this size, far below that of a Raft entry.
const COMBINED_BYTES_MAX: usize = 256 << 10;

pub const PROPOSAL_TIMED_OUT: RequestError =
    RequestError::OutcomeUnknown("the deadline passed during the proposal");

/// Writes of one range and leadership, which are proposed as one command.
pub struct Proposal {
    mutations: Vec<Mutation>,
    /// The largest commit timestamp among the mutations, or zero.
    version: Timestamp,
    bytes: usize,
    is_background: bool,
    sequence: Option<Sequence>,
    held: Held,
}

/// What a proposal keeps until its outcome is settled.
struct Held {
    /// The timestamp and the latch of each write in the proposal. Never empty.
    writes: SmallVec<(Option<Timestamped>, Latched), 1>,
    intent_changes: Vec<IntentChange>,
}

/// A proposal that was sent; resolves with its version. If this future is dropped early, a background task keeps the
/// latches and timestamps until the outcome is settled.
pub struct Proposed {
    version: Timestamp,
    unsettled: Option<(BoxFuture<'static, Result<(), ProposeError>>, Held)>,
}

impl Proposal {
    /// The proposal of one write at its timestamp. Fails with `Invalid` if the write does not fit in a Raft entry.
    pub fn new(
        latched: Latched,
        timestamped: Timestamped,
        mutations: Vec<Mutation>,
    ) -> Result<Self, RequestError> {
        let version = timestamped.version();
        Self::of_write(latched, Some(timestamped), mutations, version)
    }

    /// The proposal of mutations that make no new change of a key, such as fences and resolutions of intents. Neither
    /// write guards nor the timestamp gate apply. `version` is the largest commit timestamp among the mutations, or
    /// zero.
    pub fn without_timestamp(
        latched: Latched,
        mutations: Vec<Mutation>,
        version: Timestamp,
    ) -> Result<Self, RequestError> {
        Self::of_write(latched, None, mutations, version)
    }

    fn of_write(
        latched: Latched,
        timestamped: Option<Timestamped>,
        mutations: Vec<Mutation>,
        version: Timestamp,
    ) -> Result<Self, RequestError> {
        let bytes = mutations.iter().map(Mutation::byte_size).sum();
        if bytes > WRITE_BYTES_MAX {
            return Err(RequestError::Invalid(format!(
                "the write has {bytes} bytes; a write may have {WRITE_BYTES_MAX} bytes"
            )));
        }
        if !version.is_zero() {
            latched.target().state().waiters.record_proposal(&mutations, timestamped.is_none());
        }
        let held =
            Held { writes: SmallVec::from([(timestamped, latched)]), intent_changes: Vec::new() };
        Ok(Self { mutations, version, bytes, is_background: false, sequence: None, held })
    }

    /// Marks a proposal that no client waits for. It may be delayed to share the log entry of the range's next write.
    pub fn in_background(self) -> Self {
        Self { is_background: true, ..self }
    }

    /// Makes a put the next write of a sequence. It must be sent with [`Self::send_until_committed`].
    pub fn in_sequence(self, sequence: Sequence) -> Self {
        Self { sequence: Some(sequence), ..self }
    }

    pub const fn version(&self) -> Timestamp {
        self.version
    }

    /// True if `other` may be appended.
    pub fn accepts(&self, other: &Self) -> bool {
        let (target, other_target) = (self.held.target(), other.held.target());
        target.range_id() == other_target.range_id()
            && target.leadership == other_target.leadership
            && self.bytes + other.bytes <= COMBINED_BYTES_MAX
    }

    pub fn append(&mut self, other: Self) {
        debug_assert!(self.accepts(&other), "a proposal has writes of one range and leadership");
        self.version = self.version.max(other.version);
        self.bytes += other.bytes;
        self.mutations.extend(other.mutations);
        self.held.writes.extend(other.held.writes);
    }

    /// Proposes at once, also if the result is never polled.
    pub fn send(self) -> Proposed {
        debug_assert!(self.sequence.is_none(), "a sequence has only puts with timestamps");
        let Self { mutations, version, is_background, mut held, .. } = self;
        let intents = mutations.iter().filter(|it| it.family == Family::Lock);
        held.intent_changes.extend(intents.map(|it| (it.key.clone(), it.value.clone())));
        let target = held.target();
        let command = wire::WriteCommand { is_background, ..command(mutations, version) };
        let outcome = target.replica().propose(target.leadership, command);
        Proposed { version, unsettled: Some((outcome, held)) }
    }

    /// As [`Self::send`], but may resolve as soon as the log entry is committed, before it is applied.
    ///
    /// The early answer is given only for new versions with a timestamp, because all reads wait for their latches or
    /// timestamps, which the replica keeps until the entry is applied
    /// (`docs/internals/storage-node.md`).
    pub fn send_until_committed(
        self,
    ) -> impl Future<Output = Result<Timestamp, RequestError>> + Send {
        let is_version = |it: &Mutation| matches!(it.family, Family::Write | Family::Data);
        let is_awaited_by_reads = self.mutations.iter().all(is_version)
            && self.held.writes.iter().all(|(timestamped, _)| timestamped.is_some());
        if !is_awaited_by_reads {
            return self.send().left_future();
        }
        let Self { mutations, version, sequence, held, .. } = self;
        let (target, command) = (held.target().clone(), command(mutations, version));
        let answer = target.replica().propose_until_committed(
            target.leadership,
            command,
            Box::new(held),
            sequence,
        );
        answer
            .map(move |it| it.map(|()| version).map_err(|error| target.propose_error(&error)))
            .right_future()
    }
}

impl Held {
    fn target(&self) -> &Target {
        self.writes[0].1.target()
    }

    /// Updates the intent table, and then releases timestamps and latches.
    fn settle(mut self, outcome: Result<(), ProposeError>) -> Result<(), RequestError> {
        let changes = std::mem::take(&mut self.intent_changes);
        let target = self.target();
        let outcome = outcome.map_err(|error| target.propose_error(&error));
        let intents = &target.state().intents;
        match &outcome {
            Ok(()) => intents.apply(target.leadership, changes),
            Err(RequestError::OutcomeUnknown(_)) => intents.invalidate(target.leadership),
            Err(_) => {}
        }
        outcome
    }
}

impl Future for Proposed {
    type Output = Result<Timestamp, RequestError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let (outcome, _) = self.unsettled.as_mut().expect("a future is not polled after its end");
        let outcome = ready!(outcome.poll_unpin(context));
        let (_, held) = self.unsettled.take().expect("it was just polled");
        Poll::Ready(held.settle(outcome).map(|()| self.version))
    }
}

impl Drop for Proposed {
    fn drop(&mut self) {
        // Without a runtime the node has stopped serving, so the latches need not be kept.
        if let Some((outcome, held)) = self.unsettled.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(boxed(outcome.map(|outcome| drop(held.settle(outcome)))));
        }
    }
}

pub fn command(mutations: Vec<Mutation>, version: Timestamp) -> wire::WriteCommand {
    let mutations = mutations.into_iter().map(|mutation| wire::Mutation {
        family: mutation.family.number(),
        key: mutation.key,
        value: mutation.value,
    });
    wire::WriteCommand {
        mutations: mutations.collect(),
        commit_version: version.0,
        freed_bytes: 0,
        is_background: false,
    }
}
