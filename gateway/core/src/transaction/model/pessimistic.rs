//! The pessimistic transactions of clients.
//!
//! Invariant: each call has the token that the previous one returned.

use super::client::{Client, CommitMode, Ending, Event, Keys, keys, puts};
use crate::dispatch::{Dispatcher, ReadOptions};
use crate::errors::Failure;
use crate::transaction::{
    PessimisticState, ReadSet, Token, acquire, commit_pessimistic, renew, roll_back_pessimistic,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A call between Begin and Commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PessimisticCall {
    /// Locks keys, reads them, and sets the values to write.
    Acquire(Keys),
    /// Reads keys at the transaction's snapshot without locking them.
    Read(Keys),
    Renew,
}

impl PessimisticCall {
    pub(super) const fn writes(self) -> Keys {
        match self {
            Self::Acquire(names) => names,
            Self::Read(_) | Self::Renew => &[],
        }
    }

    pub(super) const fn reads(self) -> Keys {
        match self {
            Self::Read(names) => names,
            Self::Acquire(_) | Self::Renew => &[],
        }
    }
}

impl Client {
    pub(super) async fn run_pessimistic(
        &self,
        calls: &[PessimisticCall],
        value: &str,
        (how, end): (CommitMode, Ending),
        deadline: Instant,
    ) {
        let Some(id) = self.begin(deadline).await else { return };
        let (timeout, state) = (Duration::from_secs(60), Some(PessimisticState::default()));
        let mut token = Token {
            id,
            isolation: how.isolation(),
            default_isolation: false,
            timeout,
            owner: String::new(),
            reservation: None,
            pessimistic: state,
        };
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
        self.end_pessimistic(&token, reads, end, deadline).await;
    }

    async fn end_pessimistic(
        &self,
        token: &Token,
        reads: Option<ReadSet>,
        end: Ending,
        deadline: Instant,
    ) {
        let Ok(now) = self.estimated_now(deadline).await else { return };
        let commit = async |dispatcher: &Arc<Dispatcher>, is_first| {
            commit_pessimistic(dispatcher, token, now, (reads.clone(), is_first), deadline).await
        };
        let (here, other) = (&self.dispatcher, &self.other_dispatcher);
        match end {
            Ending::Commit => self.record(Event::Committed(commit(other, true).await)),
            Ending::CommitTwice => {
                self.commit_twice(commit(other, true), commit(here, false)).await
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
            PessimisticCall::Acquire(names) => {
                let now = self.estimated_now(deadline).await?;
                let writes = (puts(names, value), true);
                let (values, next) =
                    acquire(&self.dispatcher, token, now, writes, deadline).await?;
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
