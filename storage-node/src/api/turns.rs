//! The steps `Queue` and `Turn`, by which a transaction that has lost a conflict waits in the wait table of a range
//! (`docs/internals/contention.md`).

use super::fields::invalid;
use crate::execution::{RequestError, Target};
use bytes::Bytes;
use rangedb_proto::internal::v1::transaction_step::{Queue, Turn};
use rangedb_types::Timestamp;
use rangedb_types::limits::{QUEUED_KEY_BYTES_MAX, QUEUED_KEYS_MAX};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often a loser checks for events that wake no waiter: an expired reservation, and a lost leadership.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const QUEUE_FULL: RequestError = RequestError::NotReady("the wait queue of the range is full");

#[derive(Debug)]
pub(super) enum TurnStep {
    Queue { id: Timestamp, first_id: Timestamp, keys: Vec<Bytes>, wait: Duration },
    Turn { id: Timestamp, length: Duration },
}

impl TurnStep {
    pub(super) fn decode_queue(step: &Queue) -> Result<Self, RequestError> {
        if step.keys.len() > QUEUED_KEYS_MAX {
            return Err(invalid("the step queues on too many keys"));
        }
        // A key is copied, because a slice would keep its whole message in memory.
        let copy =
            |key: &Bytes| Bytes::copy_from_slice(&key[..key.len().min(QUEUED_KEY_BYTES_MAX)]);
        Ok(Self::Queue {
            id: Timestamp(step.id),
            first_id: Timestamp(if step.first_id == 0 { step.id } else { step.first_id }),
            keys: step.keys.iter().map(copy).collect(),
            wait: Duration::from_millis(step.wait_ms.into()),
        })
    }

    pub(super) fn decode_turn(step: Turn) -> Self {
        Self::Turn { id: Timestamp(step.id), length: Duration::from_millis(step.length_ms.into()) }
    }

    /// Outlasts the call of `answer`, because a loser keeps its place while it waits in other ranges.
    pub(super) async fn execute(
        self,
        mut target: Target,
        deadline: Instant,
        answer: impl FnOnce(Result<(), RequestError>),
    ) {
        let (state, now) = (Arc::clone(target.state()), Instant::now());
        match self {
            Self::Queue { id, first_id, keys, wait } => {
                let Some(loser) = state.waiters.join_losers(id, first_id, &keys) else {
                    return answer(Err(QUEUE_FULL));
                };
                let until = deadline.min(now + wait);
                while loser.ahead().is_some() && Instant::now() < until {
                    loser.wait(until.min(Instant::now() + CHECK_INTERVAL)).await;
                    if let Err(error) = target.refresh() {
                        return answer(Err(error));
                    }
                }
                answer(Ok(()));
                loser.stay(until).await;
            }
            Self::Turn { id, length } => {
                state.waiters.take_turn(id, length.min(deadline - now)).await;
                answer(Ok(()));
            }
        }
    }
}
