//! Lets a transaction that has lost a conflict wait for its turn in the wait queues of its keys
//! (`docs/internals/contention.md`).
//!
//! 1. The gateway queues the loser in all of its ranges at once.
//! 2. When the loser is first in all of them, its turn begins, and it runs again or its client gets the conflict.
//! 3. When the turn ends in one range, the new attempt has either committed or lost. The gateway ends the turn in the others.
//!
//! No result depends on these steps, so none is repeated. After any failure the loser falls back to a pause.

use super::outcome::decide_outcome;
use super::range_batches::small_batches;
use super::steps::single_key_step;
use super::write::Write;
use crate::dispatch::{AttemptResult, Dispatcher, Execution, Operation};
use crate::errors::Failure;
use crate::metrics;
use bytes::Bytes;
use futures::future::{join_all, select_all, try_join_all};
use rangedb_proto::internal::v1::transaction_step::{Kind, Queue, Turn};
use rangedb_types::limits::{QUEUED_KEYS_MAX, WaitTime};
use rangedb_types::{Timestamp, TransactionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// A loser waits for at most half of the time that its call has left, and at most this long.
const WAIT_MAX: WaitTime = WaitTime { millis: 3000, round_trips: 64 };
/// A transaction that has lost a conflict gets a turn to run again, during which later losers wait. The turn may last
/// twice as long as the lost attempt took, clamped to these bounds.
const TURN_MIN: Duration = Duration::from_millis(10);
const TURN_MAX: WaitTime = WaitTime { millis: 1000, round_trips: 12 };
/// A loser does not queue behind a transaction that began at least this much earlier. The intent of such a transaction
/// may stay for long, and the losers would take turns in vain.
const HOLDER_AGE_MAX: WaitTime = WaitTime { millis: 1000, round_trips: 12 };
/// A Commit that fails with `KeyLocked` this close to its deadline has run out of time rather than yielded. It does not
/// queue, because its client may still repeat the Commit.
const TIME_LEFT_MIN: WaitTime = WaitTime { millis: 250, round_trips: 4 };

/// The id and the keys of an attempt to commit, saved so that the transaction can queue if the attempt loses a
/// conflict.
pub struct Contender {
    id: Timestamp,
    /// The written keys, in key order; none if they are too many.
    keys: Vec<Bytes>,
}

/// An attempt that has lost against another transaction.
pub struct Loser {
    dispatcher: Arc<Dispatcher>,
    id: Timestamp,
    /// The keys to queue on: the written keys and the conflicting key. Sorted, and not empty.
    keys: Vec<Bytes>,
    /// True if the transaction writes too many keys to queue on them all, so that `keys` has only the conflicting key.
    is_large: bool,
    /// The longest between servers.
    pub round_trip: Duration,
}

impl Contender {
    pub fn new(id: Timestamp, writes: &[Write]) -> Self {
        let listed = if writes.len() < QUEUED_KEYS_MAX { writes } else { &[] };
        Self { id, keys: listed.iter().map(|write| write.key.clone()).collect() }
    }

    /// Turns the failed attempt into a loser that can queue. Returns `None` if waiting for a turn does not help against
    /// this failure.
    pub fn lose(self, dispatcher: &Arc<Dispatcher>, failure: &Failure) -> Option<Loser> {
        let round_trip = dispatcher.nodes.longest_round_trip();
        let age_max = HOLDER_AGE_MAX.at(round_trip);
        let conflicting = match failure {
            Failure::WriteConflict { key, .. } => key,
            Failure::KeyLocked { key, id } if self.id.since(*id) < age_max => key,
            _ => return None,
        };
        // The keys are copied, because slices would keep the whole request in memory.
        let keys = self.keys.iter().chain([conflicting]).map(|key| Bytes::copy_from_slice(key));
        let mut keys: Vec<_> = keys.collect();
        keys.sort_unstable();
        keys.dedup();
        let (dispatcher, is_large) = (Arc::clone(dispatcher), self.keys.is_empty());
        Some(Loser { dispatcher, id: self.id, keys, is_large, round_trip })
    }
}

impl Loser {
    /// Waits until the transaction may run again. `duration` is that of the lost attempt, and `deadline` that of the
    /// call. False if the loser could not queue, and has to pause instead.
    pub async fn wait_for_turn(self, duration: Duration, deadline: Instant) -> bool {
        // A large transaction waits only briefly. A turn on one key helps it little, and it needs time for the further
        // attempts after which it may reserve its spans.
        let (now, share) = (Instant::now(), if self.is_large { 16 } else { 2 });
        let wait = WAIT_MAX.at(self.round_trip).min((deadline - now) / share);
        if wait < TURN_MIN {
            return false;
        }
        let (is_queued, result) = oneshot::channel();
        let turn = (2 * duration).clamp(TURN_MIN, TURN_MAX.at(self.round_trip));
        // A background task takes the turn, because the turn outlasts the call, and the queues must be left even if the
        // call is cancelled.
        Arc::clone(&self.dispatcher).spawn_background(self.take_turn(now + wait, turn, is_queued));
        result.await.unwrap_or(false)
    }

    /// Delays the conflict of a client's Commit until the transaction has its turn. Returns the commit timestamp
    /// instead if another Commit of the transaction has succeeded. `primary` is the smallest written key.
    pub async fn delay_conflict(
        self,
        conflict: Failure,
        (id, primary): (TransactionId, Bytes),
        duration: Duration,
        deadline: Instant,
    ) -> Result<Timestamp, Failure> {
        if let Failure::KeyLocked { .. } = conflict {
            let time_left = deadline.saturating_duration_since(Instant::now());
            if time_left < TIME_LEFT_MIN.at(self.round_trip) {
                return Err(conflict);
            }
            // After a plain `KeyLocked`, a client would repeat the Commit and miss its turn in the queue. `Queued`
            // makes it run the transaction anew, which is safe only once the old one is certainly rolled back.
            match decide_outcome(&self.dispatcher, id, &primary, deadline - time_left / 2).await {
                Ok(None) => {}
                Ok(Some(version)) => return Ok(version),
                Err(_) => return Err(conflict),
            }
        }
        drop(primary);
        let is_queued = self.wait_for_turn(duration, deadline).await;
        Err(if is_queued { Failure::Queued(Box::new(conflict)) } else { conflict })
    }

    async fn take_turn(self, until: Instant, turn: Duration, is_queued: oneshot::Sender<bool>) {
        let Ok(mut parts) = small_batches(&self.dispatcher, &self.keys, until).await else {
            return;
        };
        let (id, wait_ms) = (self.id.0, millis(until - Instant::now()));
        let queued = try_join_all(parts.iter().map(|part| {
            let keys = part.iter().map(|at| self.keys[*at].clone()).collect();
            self.send(part[0], Kind::Queue(Queue { id, keys, wait_ms }))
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
        join_all(parts.iter().map(|part| self.send(part[0], step(Duration::ZERO)))).await;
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
