//! Reserves the spans of a transaction that has lost several attempts, so that its next attempt meets no other writer
//! (`docs/internals/contention.md`). The commit still makes all of its checks, so a failed reservation only costs time.
//!
//! Ranges are reserved in key order, so reservations never wait for each other in a cycle. Later steps wait for no other
//! reservation, and go to all ranges at once.

mod plan;

pub use plan::{MayWrite, ReservationPlan, SMALL_LOSSES_MIN};

use super::condensed_spans::CondensedSpans;
use super::steps::{single_key_step, transaction_of};
use crate::backoff::Backoff;
use crate::dispatch::{Dispatcher, Execution, Operation};
use crate::errors::Failure;
use crate::metrics;
use bytes::Bytes;
use futures::future::try_join_all;
use rangedb_proto::internal::v1::TransactionStepResult;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::transaction_state::State;
use rangedb_proto::internal::v1::transaction_step::{Kind, Reserve, Span};
use rangedb_service::budget::halfway;
use rangedb_types::{Timestamp, reaches};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a reservation waits for its turn in a range.
const TURN_WAIT_MS: u32 = 1500;
/// A reservation waits for the transactions with intents in its spans until the youngest is `INTENTS_WAIT_MAX` old, but
/// for at least `INTENTS_WAIT_MIN`. Older transactions may run for long, and all other writers of the spans would wait
/// too.
const INTENTS_WAIT_MAX: Duration = Duration::from_millis(1500);
const INTENTS_WAIT_MIN: Duration = Duration::from_millis(100);
/// The pauses between the checks for intents in the reserved spans.
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Maximum number of transactions that may keep writing in the reserved spans because they already have intents there.
const ADMITTED_MAX: usize = 1024;
/// Ranges beyond this number are not reserved.
const RANGES_MAX: usize = 256;
/// Time limit for releasing a reservation. After this time the reservation has expired on the nodes anyway.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(4);

/// What is needed to release a reservation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanReservation {
    pub(super) id: Timestamp,
    pub(super) spans: CondensedSpans,
}

impl SpanReservation {
    async fn release(self, dispatcher: Arc<Dispatcher>) {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        let mut left = self.spans.to_wire();
        while !left.is_empty() && Instant::now() < deadline {
            let step = Reserve { id: self.id.0, ..Reserve::default() };
            if in_first_range(&dispatcher, &mut left, step, deadline).await.is_err() {
                return;
            }
        }
    }
}

/// Dropping this guard releases its reservation, if any, in the background.
#[derive(Default)]
#[must_use]
pub struct ReservationGuard(Option<(Arc<Dispatcher>, SpanReservation)>);

impl ReservationGuard {
    pub fn new(dispatcher: &Arc<Dispatcher>, reservation: Option<SpanReservation>) -> Self {
        Self(reservation.map(|it| (Arc::clone(dispatcher), it)))
    }

    /// Takes the reservation out of the guard without releasing it, so that it lasts until a later call of the client.
    pub fn keep(mut self) -> Option<SpanReservation> {
        self.0.take().map(|(_, reservation)| reservation)
    }
}

impl Drop for ReservationGuard {
    fn drop(&mut self) {
        if let Some((dispatcher, reservation)) = self.0.take()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            dispatcher.spawn_background(reservation.release(Arc::clone(&dispatcher)));
        }
    }
}

/// Fetches the id of an attempt, which is also its snapshot. With a plan, first tries to reserve the plan's spans, for
/// up to half of the time until the deadline.
pub async fn begin_attempt(
    dispatcher: &Arc<Dispatcher>,
    plan: Option<ReservationPlan>,
    deadline: Instant,
) -> Result<(Timestamp, ReservationGuard), Failure> {
    if let Some(plan) = plan {
        let begun = Box::pin(begin_reserved(dispatcher, plan, halfway(deadline))).await;
        let result = if begun.is_some() { "granted" } else { "refused" };
        metrics::RESERVATIONS.with_label_values(&[result]).inc();
        if let Some(begun) = begun {
            return Ok(begun);
        }
    }
    Ok((dispatcher.timestamp(deadline).await?, ReservationGuard::default()))
}

async fn begin_reserved(
    dispatcher: &Arc<Dispatcher>,
    plan: ReservationPlan,
    deadline: Instant,
) -> Option<(Timestamp, ReservationGuard)> {
    let id = dispatcher.timestamp(deadline).await.ok()?;
    let mut condensed = CondensedSpans::default();
    plan.spans.iter().for_each(|span| condensed.add_span(&span.start, &span.end));
    let guard = ReservationGuard::new(dispatcher, Some(SpanReservation { id, spans: condensed }));
    let mut step = Reserve {
        id: id.0,
        spans: plan.spans.into_iter().map(Span::from).collect(),
        admitted: Vec::new(),
        wait_ms: TURN_WAIT_MS,
    };
    let (mut left, mut ranges, mut results) = (step.spans.clone(), Vec::new(), Vec::new());
    while !left.is_empty() && ranges.len() < RANGES_MAX {
        ranges.push(left[0].clone());
        let result = in_first_range(dispatcher, &mut left, step.clone(), deadline).await;
        results.push(result.ok().filter(|result| result.reserved)?);
    }
    let mut pending = pending_transactions(results);
    step.wait_ms = 0;

    // Wait for the transactions that already have intents in the reserved spans. The reservation lets those
    // transactions write meanwhile, because they may need further intents before they can end.
    let now = Instant::now();
    let age = pending.last().map_or(Duration::ZERO, |newest| id.since(Timestamp(*newest)));
    let wait = INTENTS_WAIT_MAX.saturating_sub(age).max(INTENTS_WAIT_MIN);
    let until = halfway(deadline).min(now + wait);
    let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    while !pending.is_empty() && Instant::now() < until {
        if step.admitted == pending {
            sleep(backoff.pause()).await;
        }
        step.admitted = pending;
        pending = in_all_ranges(dispatcher, &ranges, &step, deadline).await?;
    }

    let attempt = dispatcher.timestamp(deadline).await.ok()?;
    pending.push(attempt.0);
    in_all_ranges(dispatcher, &ranges, &Reserve { admitted: pending, ..step }, deadline).await?;
    Some((attempt, guard))
}

/// Repeats a `Reserve` step in the ranges in which these spans begin. Returns the transactions that have intents in the
/// reserved spans, or `None` if a range is no longer reserved.
async fn in_all_ranges(
    dispatcher: &Dispatcher,
    ranges: &[Span],
    step: &Reserve,
    deadline: Instant,
) -> Option<Vec<u64>> {
    let steps = (0..ranges.len()).map(|at| async move {
        in_first_range(dispatcher, &mut vec![ranges[at].clone()], step.clone(), deadline).await
    });
    let results = try_join_all(steps).await.ok()?;
    results.iter().all(|result| result.reserved).then(|| pending_transactions(results))
}

fn pending_transactions(results: Vec<TransactionStepResult>) -> Vec<u64> {
    let ids = results.into_iter().flat_map(|it| it.states).filter_map(|it| match it.state? {
        State::Intent(intent) => Some(transaction_of(&intent).start_ts.0),
        _ => None,
    });
    ids.collect::<BTreeSet<_>>().into_iter().take(ADMITTED_MAX).collect()
}

/// Executes the step in the range in which `left` begins, and removes the keys of that range from `left`.
async fn in_first_range(
    dispatcher: &Dispatcher,
    left: &mut Vec<Span>,
    step: Reserve,
    deadline: Instant,
) -> Result<TransactionStepResult, Failure> {
    let operation =
        Operation::TransactionStep(single_key_step(&left[0].start, Kind::Reserve(step)));
    let answered =
        dispatcher.execute(&operation, Execution::new(Instant::now(), deadline, true)).await;
    let answered =
        answered.inspect_err(|error| tracing::debug!(%error, "a Reserve step failed"))?;
    let range_end = Bytes::copy_from_slice(&answered.route.descriptor.span.end);
    left.retain(|span| !reaches(&range_end, &span.end));
    if let Some(next) = left.first_mut().filter(|next| next.start < range_end) {
        next.start = range_end;
    }
    match answered.answer {
        Answer::TransactionStep(result) => Ok(result),
        _ => Err(Failure::unexpected_answer()),
    }
}
