//! The pessimistic transactions of clients.
//!
//! Invariant: each call has the token that the previous one returned.

use super::client::{Client, CommitMode, Ending, Event, Keys, OTHER_VALUE, keys, puts};
use crate::dispatch::{Dispatcher, ReadOptions};
use crate::errors::Failure;
use crate::transaction::{
    CommitInput, CommitPlan, DeletedSpans, LostAttempts, PessimisticState, ReadSet, Token, Write,
    WriteOp, acquire, commit, digest, renew, roll_back_pessimistic,
};
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A call between Begin and Commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PessimisticCall {
    /// Locks keys, reads them, and sets the values to write.
    Acquire(Keys),
    /// Locks keys and reads them. The Commit carries their values.
    Lock(Keys),
    /// As `Lock`, and a copy of the call runs at the other gateway for as long as it takes. Only as the first call.
    LockWithCopy(Keys),
    /// Reads keys at the transaction's snapshot without locking them.
    Read(Keys),
    Renew,
}

impl PessimisticCall {
    pub(super) const fn writes(self) -> Keys {
        match self {
            Self::Acquire(names) | Self::Lock(names) | Self::LockWithCopy(names) => names,
            Self::Read(_) | Self::Renew => &[],
        }
    }

    pub(super) const fn reads(self) -> Keys {
        match self {
            Self::Read(names) => names,
            Self::Acquire(_) | Self::Lock(_) | Self::LockWithCopy(_) | Self::Renew => &[],
        }
    }
}

pub(super) fn checks(names: Keys) -> Vec<Write> {
    keys(names).into_iter().map(|key| Write { key, write_op: WriteOp::Check, ttl_ms: 0 }).collect()
}

/// The writes that the Commit carries.
fn unsent(calls: &[PessimisticCall], value: &str) -> Vec<Write> {
    let locks = calls.iter().filter(|call| !matches!(call, PessimisticCall::Acquire(_)));
    locks.flat_map(|call| puts(call.writes(), value)).collect()
}

pub(super) async fn commit_pessimistic(
    dispatcher: &Arc<Dispatcher>,
    token: &Token,
    now: Timestamp,
    input: CommitInput,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    let Some(plan) = CommitPlan::of_transaction(token, now, input)? else { return Ok(token.id) };
    Ok(commit(dispatcher, plan, deadline.into()).await?)
}

impl Client {
    pub(super) async fn begin_pessimistic(
        &self,
        how: CommitMode,
        deadline: Instant,
    ) -> Option<Token> {
        Some(Token {
            lost: LostAttempts::default(),
            id: self.begin(deadline).await?,
            isolation: how.isolation(),
            timeout: Duration::from_secs(60),
            owner: String::new(),
            reservation: None,
            pessimistic: Some(PessimisticState::new(&self.dispatcher.levels)),
        })
    }

    pub(super) async fn run_pessimistic(
        &self,
        calls: &[PessimisticCall],
        value: &str,
        (how, end): (CommitMode, Ending),
        deadline: Instant,
    ) {
        let Some(token) = self.begin_pessimistic(how, deadline).await else { return };
        let id = token.id;
        let copy = async {
            if let [PessimisticCall::LockWithCopy(names), ..] = calls {
                let writes = (checks(names), true);
                let _unread =
                    acquire(&self.other_dispatcher, &token, id, writes, deadline.into()).await;
            }
        };
        futures::join!(self.make_calls(token.clone(), calls, value, (how, end), deadline), copy);
    }

    async fn make_calls(
        &self,
        mut token: Token,
        calls: &[PessimisticCall],
        value: &str,
        (how, end): (CommitMode, Ending),
        deadline: Instant,
    ) {
        for call in calls {
            if let Err(failure) = self.call(*call, value, &mut token, deadline).await {
                self.record(Event::ReadFailed(failure));
                // The failed call may have written intents.
                let state = token.pessimistic.as_mut().expect("the transaction is pessimistic");
                keys(call.writes()).iter().for_each(|key| state.add(key));
                let done = roll_back_pessimistic(&self.dispatcher, &token, deadline).await;
                return self.record(Event::RolledBackOwn(done));
            }
        }
        let read: Vec<_> = calls.iter().flat_map(|call| keys(call.reads())).collect();
        let reads =
            (how == CommitMode::Serializable).then(|| ReadSet { keys: read, spans: Vec::new() });
        let sets = [unsent(calls, value), unsent(calls, OTHER_VALUE)];
        self.end_pessimistic(&token, sets, reads, end, deadline).await;
    }

    async fn end_pessimistic(
        &self,
        token: &Token,
        [writes, other_writes]: [Vec<Write>; 2],
        reads: Option<ReadSet>,
        end: Ending,
        deadline: Instant,
    ) {
        let Ok(now) = self.estimated_now(deadline).await else { return };
        let input = |writes: Vec<Write>, is_first| {
            let digest = digest(&writes, reads.as_ref());
            CommitInput {
                writes,
                deleted: DeletedSpans::default(),
                digest,
                reads: reads.clone(),
                is_first,
            }
        };
        let commit = async |dispatcher: &Arc<Dispatcher>, is_first| {
            commit_pessimistic(dispatcher, token, now, input(writes.clone(), is_first), deadline)
                .await
        };
        let (here, other) = (&self.dispatcher, &self.other_dispatcher);
        match end {
            Ending::Commit => self.record(Event::Committed(commit(other, true).await)),
            Ending::CommitTwice => {
                self.commit_twice(commit(other, true), commit(here, false)).await
            }
            Ending::CommitTwoSets => {
                let first = async { self.record(Event::Committed(commit(other, false).await)) };
                let second =
                    commit_pessimistic(here, token, now, input(other_writes, false), deadline);
                let second = async {
                    if let Ok(version) = second.await {
                        self.record(Event::CommittedOther(version));
                    }
                };
                futures::join!(first, second);
            }
            Ending::CommitAndRollBack => {
                self.commit_and_roll_back(
                    commit(other, true),
                    roll_back_pessimistic(here, token, deadline),
                )
                .await;
            }
        }
    }

    async fn call(
        &self,
        call: PessimisticCall,
        value: &str,
        token: &mut Token,
        deadline: Instant,
    ) -> Result<(), Failure> {
        match call {
            PessimisticCall::Acquire(names)
            | PessimisticCall::Lock(names)
            | PessimisticCall::LockWithCopy(names) => {
                let now = self.estimated_now(deadline).await?;
                let is_put = matches!(call, PessimisticCall::Acquire(_));
                let writes = (if is_put { puts(names, value) } else { checks(names) }, true);
                let (values, next, _memory) =
                    acquire(&self.dispatcher, token, now, writes, deadline.into()).await?;
                *token = next;
                let found = values.into_iter().map(|it| (it.found, it.value, it.version));
                self.record_read(names, found, token.read_version());
                Ok(())
            }
            PessimisticCall::Read(names) => {
                let state = token.pessimistic.as_mut().expect("the transaction is pessimistic");
                if state.snapshot.is_zero() {
                    state.snapshot = self.dispatcher.timestamp(deadline).await?;
                }
                let at = ReadOptions {
                    version: token.read_version(),
                    reader: token.id,
                    ..ReadOptions::default()
                };
                self.read_as(names, at, deadline).await
            }
            PessimisticCall::Renew => {
                let now = self.estimated_now(deadline).await?;
                renew(&self.dispatcher, token, now, deadline).await
            }
        }
    }
}
