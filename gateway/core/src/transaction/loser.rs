//! Lets a transaction that has lost a conflict wait for its turn in the wait queues of its keys
//! (`docs/internals/contention.md`).
//!
//! 1. The gateway queues the loser in all of its ranges at once.
//! 2. When the loser is first in all of them, its turn begins, and it runs again or its client gets the conflict.
//! 3. When the turn ends in one range, the new attempt has either committed or lost. The gateway ends the turn in the others.
//!
//! No result depends on these steps, so none is repeated. After any failure the loser falls back to a pause.

use super::range_batches::small_batches;
use super::retry_token::LostAttempts;
use super::steps::single_key_step;
use super::write::Write;
use crate::admission::CountedCall;
use crate::dispatch::{AttemptResult, Dispatcher, Execution, Operation};
use crate::errors::Failure;
use crate::metrics;
use bytes::Bytes;
use futures::future::{select_all, try_join_all};
use rangedb_host::join_few;
use rangedb_proto::internal::v1::transaction_step::{Kind, Queue, Turn};
use rangedb_types::Timestamp;
use rangedb_types::limits::{QUEUED_KEYS_MAX, WaitTime};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// How long a loser waits at most.
const WAIT_MAX: WaitTime = WaitTime { millis: 3000, round_trips: 64 };
/// The same for a large transaction. A turn on one key helps it little, and it needs time for the further attempts
/// after which it reserves its spans.
const LARGE_WAIT_MAX: WaitTime = WaitTime { millis: 200, round_trips: 1 };
/// A transaction that has lost a conflict gets a turn to run again, during which later losers wait. The turn may last
/// twice as long as the lost attempt took, clamped to these bounds.
const TURN_MIN: Duration = Duration::from_millis(10);
const TURN_MAX: WaitTime = WaitTime { millis: 1000, round_trips: 12 };
/// A loser does not queue behind a transaction that began at least this much earlier. The intent of such a transaction
/// may stay for long, and the losers would take turns in vain.
const HOLDER_AGE_MAX: WaitTime = WaitTime { millis: 1000, round_trips: 12 };

/// An attempt that has lost against another transaction.
pub struct Loser {
    dispatcher: Arc<Dispatcher>,
    id: Timestamp,
    /// The keys to queue on: the conflicting key, and the written ones unless they are many. Sorted, and not empty.
    keys: Vec<Bytes>,
    wait_max: WaitTime,
}

impl Loser {
    /// The loser of the attempt `id` with these writes. `None` if waiting for a turn does not help against the failure.
    pub(super) fn new(
        dispatcher: &Arc<Dispatcher>,
        id: Timestamp,
        writes: &[Write],
        failure: &Failure,
    ) -> Option<Self> {
        let age_max = HOLDER_AGE_MAX.at(dispatcher.nodes.longest_round_trip());
        let conflicting = match failure {
            Failure::WriteConflict { key, .. } => key,
            Failure::KeyLocked { key, id: holder } if id.since(*holder) < age_max => key,
            _ => return None,
        };
        let (written, wait_max) = if writes.len() < QUEUED_KEYS_MAX {
            (writes, WAIT_MAX)
        } else {
            (&[][..], LARGE_WAIT_MAX)
        };
        // The keys are copied, because slices would keep the whole request in memory.
        let keys = written.iter().map(|write| &write.key).chain([conflicting]);
        let mut keys: Vec<_> = keys.map(|key| Bytes::copy_from_slice(key)).collect();
        keys.sort_unstable();
        keys.dedup();
        Some(Self { dispatcher: Arc::clone(dispatcher), id, keys, wait_max })
    }

    pub(super) const fn id(&self) -> Timestamp {
        self.id
    }

    /// Waits until the transaction may run again, at most `until` then. `duration` is that of the lost attempt. False if
    /// the loser could not queue, and has to pause instead.
    pub(super) async fn wait_for_turn(
        self,
        lost: LostAttempts,
        duration: Duration,
        until: Instant,
    ) -> bool {
        let (now, round_trip) = (Instant::now(), self.dispatcher.nodes.longest_round_trip());
        let until = until.min(now + self.wait_max.at(round_trip));
        if until < now + TURN_MIN {
            return false;
        }
        let (is_queued, result) = oneshot::channel();
        let turn = (2 * duration).clamp(TURN_MIN, TURN_MAX.at(round_trip));
        // A background task takes the turn, because the turn outlasts the call, and the queues must be left even if the
        // call is cancelled.
        Arc::clone(&self.dispatcher).spawn_background(self.take_turn(
            lost.first_id,
            until,
            turn,
            is_queued,
        ));
        CountedCall::current().wait_for_key(result).await.unwrap_or(false)
    }

    async fn take_turn(
        self,
        first_id: Timestamp,
        until: Instant,
        turn: Duration,
        is_queued: oneshot::Sender<bool>,
    ) {
        let Ok(mut parts) = small_batches(&self.dispatcher, &self.keys, until).await else {
            return;
        };
        let (id, wait_ms) = (self.id.0, millis(until - Instant::now()));
        let queued = try_join_all(parts.iter().map(|part| {
            let keys = part.iter().map(|at| self.keys[*at].clone()).collect();
            self.send(part[0], Kind::Queue(Queue { id, keys, wait_ms, first_id: first_id.0 }))
        }));
        let (result, has_turn) = match timeout_at(until, queued).await {
            Ok(Ok(_)) => ("turn", true),
            Ok(Err(())) => ("refused", false),
            Err(_) => ("timeout", false),
        };
        metrics::QUEUED_CONFLICTS.with_label_values(&[result]).inc();
        let has_caller = is_queued.send(result != "refused").is_ok();

        let step = |length| Kind::Turn(Turn { id, length_ms: millis(length) });
        if has_turn && has_caller {
            let turns = parts.iter().map(|part| Box::pin(self.send(part[0], step(turn))));
            let (_, ended, _) = select_all(turns).await;
            parts.remove(ended);
        }
        join_few(parts.iter().map(|part| self.send(part[0], step(Duration::ZERO)))).await;
    }

    /// Sends a step to the range that contains `self.keys[index]`, without retries.
    async fn send(&self, index: usize, step: Kind) -> Result<(), ()> {
        let operation = Operation::TransactionStep(single_key_step(&self.keys[index], step));
        let now = Instant::now();
        let deadline = now + operation.planned_wait() + self.dispatcher.attempt_timeout;
        match self.dispatcher.attempt(&operation, &Execution::new(now, deadline, false)).await {
            (AttemptResult::Done(_), _) => Ok(()),
            _ => Err(()),
        }
    }
}

/// The time in milliseconds, rounded up.
fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)
}
