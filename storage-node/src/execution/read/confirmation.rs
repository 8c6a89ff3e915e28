//! Proves without a clock that a leader has no successor (`docs/internals/leases.md`).
//!
//! A lease is wrong if the clock of its machine has stopped. So whatever was read under one may lead to a proposal or to
//! another read, but becomes an answer only with a confirmation. That must be requested after the request has arrived,
//! and after the timestamp of the read was allocated; the read itself may come before or after it.

use super::values::GetResult;
use crate::execution::error::RequestError;
use crate::execution::target::{Target, not_leader};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use rangedb_multiraft::store::{ReadError, SupportRound};
use rangedb_types::Timestamp;
use tokio::time::{Instant, timeout_at};

const UNCONFIRMED: RequestError = RequestError::NotReady("the leadership could not be confirmed");

/// A round that was requested for one leadership.
pub(super) struct Confirmation {
    target: Target,
    round: SupportRound,
}

impl Confirmation {
    /// `None` if the lease is enough.
    pub(super) fn request(target: &Target) -> Option<Self> {
        let round = target.replica().request_round(target.term())?;
        Some(Self { target: target.clone(), round })
    }

    /// Waits for the round. False if the range has no lasting lease, or has changed.
    pub(super) async fn by_round(&self, deadline: Instant) -> bool {
        let Self { target, round } = self;
        let confirmed = timeout_at(deadline, target.replica().await_round(target.term(), *round));
        confirmed.await == Ok(true) && target.is_current()
    }

    /// Waits for the round, or else for a ReadIndex round.
    pub(super) async fn wait(&self, deadline: Instant) -> Result<(), RequestError> {
        if self.by_round(deadline).await {
            return Ok(());
        }
        confirm_by_quorum(&self.target, deadline).await?;
        if self.target.is_current() { Ok(()) } else { Err(self.target.outdated()) }
    }
}

/// True if every later leader writes above `version`, so that a read at it needs no confirmation: a majority has accepted
/// a write, or has answered a round, after that version was allocated.
pub(super) fn is_final(target: &Target, version: Timestamp) -> bool {
    version <= target.replica().largest_commit()
        || version <= *target.state().confirmed_version.lock()
}

/// False for the refusals after which the gateway only tries again. An intent of another transaction is one: it proves
/// nothing about the request, whose earlier attempt may arrive later in any case.
pub const fn needs_confirmation<T>(result: &Result<T, RequestError>) -> bool {
    !matches!(
        result,
        Err(RequestError::KeyLocked { .. }
            | RequestError::RangeNotFound(_)
            | RequestError::EpochMismatch { .. }
            | RequestError::NotLeader { .. }
            | RequestError::NotReady(_)
            | RequestError::Overloaded(_)
            | RequestError::NodeOverloaded(_)
            | RequestError::NoTimestamp(_))
    )
}

/// Confirms the lease as of this call, not of the first poll. It does not replace the check of the lease at the read.
pub fn confirm_lease(
    target: &Target,
    deadline: Instant,
) -> impl Future<Output = Result<(), RequestError>> + Send + use<> {
    let confirmation = Confirmation::request(target);
    async move {
        match confirmation {
            Some(confirmation) => confirmation.wait(deadline).boxed().await,
            None => Ok(()),
        }
    }
}

/// Confirms the leadership by a ReadIndex round. On success, everything that was committed before the call is applied.
pub(super) async fn confirm_by_quorum(
    target: &Target,
    deadline: Instant,
) -> Result<(), RequestError> {
    let confirmed = timeout_at(deadline, target.replica().read_index()).await;
    confirmed.unwrap_or(Err(ReadError::NotReady)).map_err(|error| match error {
        ReadError::NotLeader => not_leader(target.replica()),
        ReadError::NotReady => UNCONFIRMED,
        ReadError::Stopping => RequestError::NotReady("the node is stopping"),
    })
}

/// The confirmations for the gets of one message: one for each range that needs it.
#[derive(Default)]
pub(super) struct GetConfirmations {
    /// With the latest deadline of the range's gets.
    ranges: Vec<(Confirmation, Instant)>,
    /// The tag of each get of these ranges and the index of its range, ordered by tag.
    gets: Vec<(u64, usize)>,
}

impl GetConfirmations {
    /// Requests the rounds for gets that have arrived, each with its tag and deadline.
    pub(super) fn request<'a>(gets: impl Iterator<Item = (u64, &'a Target, Instant)>) -> Self {
        let mut this = Self::default();
        for (tag, target, deadline) in gets {
            let known = this.ranges.iter().position(|(known, _)| known.target.is_same(target));
            let Some(at) = known.or_else(|| {
                this.ranges.push((Confirmation::request(target)?, deadline));
                Some(this.ranges.len() - 1)
            }) else {
                continue;
            };
            this.ranges[at].1 = this.ranges[at].1.max(deadline);
            this.gets.push((tag, at));
        }
        this.gets.sort_unstable();
        this
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Passes the results of each range to `answer` once it is confirmed, or else the reason why it is not.
    pub(super) async fn release(
        &self,
        results: Vec<(u64, GetResult)>,
        answer: impl Fn(Vec<(u64, GetResult)>),
    ) {
        let (mut held, mut free) = (vec![Vec::new(); self.ranges.len()], Vec::new());
        for (tag, result) in results {
            match self.gets.binary_search_by_key(&tag, |(tag, _)| *tag) {
                Ok(at) if result.is_ok() => held[self.gets[at].1].push((tag, result)),
                _ => free.push((tag, result)),
            }
        }
        if !free.is_empty() {
            answer(free);
        }
        let confirmed = FuturesUnordered::new();
        for ((confirmation, deadline), mut results) in self.ranges.iter().zip(held) {
            if !results.is_empty() {
                confirmed.push(async move {
                    if let Err(error) = confirmation.wait(*deadline).await {
                        results.iter_mut().for_each(|(_, result)| *result = Err(error.clone()));
                    }
                    results
                });
            }
        }
        let mut confirmed = confirmed.ready_chunks(self.ranges.len());
        while let Some(ranges) = confirmed.next().await {
            answer(ranges.into_iter().flatten().collect());
        }
    }
}
