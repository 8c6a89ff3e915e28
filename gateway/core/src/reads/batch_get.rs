//! Reads many keys from any number of ranges.
//!
//! Invariants: values are returned in the order of the keys; keys that are missing from an answer because a node cut it
//! short are requested again.

use crate::dispatch::{
    AttemptResult, Dispatcher, Execution, Operation, ReadOptions, Retry, RetryReason,
};
use crate::errors::Failure;
use crate::routing::KeyPosition;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use rangedb_proto::internal::v1::NodeValue;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_service::calls::{CallReservation, RESERVATION_TIMEOUT, SMALL_BYTES_MAX};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use rangedb_types::{RangeId, invariant};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Keys in one request. With large values, a node may still cut the answer short.
const GROUP_KEYS_MAX: usize = 256;
/// Maximum number of requests that one call has in flight. A connection refuses a caller's requests when they queue
/// beyond half of its window, or for too long. With a higher limit, a single call could be refused on an idle cluster.
const CONCURRENT_GROUPS_MAX: usize = 128;
/// Size of a value's fields besides its bytes.
const VALUE_OVERHEAD_BYTES: usize = 16;

/// Memory reserved for the answers of the first round: per key, and at least in total.
const KEY_ANSWER_BYTES: u64 = 1 << 10;
const ROUND_BYTES_MIN: u64 = SMALL_BYTES_MAX;
/// If values did not fit into the memory that was reserved for one round of requests, the reservation of the next round
/// grows by this factor.
const ROUND_GROWTH: u64 = 4;

/// Indexes of keys that lie in one range.
type KeyGroup = Vec<usize>;

/// The values that have been read, and the keys that are still missing.
struct Progress {
    values: Vec<Option<NodeValue>>,
    missing: Vec<usize>,
    bytes: usize,
}

impl Progress {
    fn nothing(keys: usize) -> Self {
        Self { values: vec![None; keys], missing: (0..keys).collect(), bytes: 0 }
    }

    fn add(&mut self, group: KeyGroup, values: Vec<NodeValue>) {
        for (index, value) in group.into_iter().zip(values) {
            self.bytes += value.value.len() + VALUE_OVERHEAD_BYTES;
            self.values[index] = Some(value);
        }
    }
}

/// Reads keys at one version: at the given one, or at one that shows the latest state.
/// Fails with `TooLarge` if the values do not fit in one answer.
pub fn batch_get<'a>(
    dispatcher: &'a Dispatcher,
    keys: &'a [Bytes],
    at: ReadOptions,
    deadline: Instant,
    retry_overload: bool,
) -> BoxFuture<'a, Result<(Vec<NodeValue>, CallReservation), Failure>> {
    batch_get_within(dispatcher, keys, at, deadline, retry_overload, MESSAGE_BYTES_MAX)
}

/// As [`batch_get`], for an answer of at most `bytes_max`.
// tidy: long because it is one loop that handles every result of a round.
pub(crate) fn batch_get_within<'a>(
    dispatcher: &'a Dispatcher,
    keys: &'a [Bytes],
    mut at: ReadOptions,
    deadline: Instant,
    retry_overload: bool,
    bytes_max: usize,
) -> BoxFuture<'a, Result<(Vec<NodeValue>, CallReservation), Failure>> {
    Box::pin(async move {
        let (mut found, mut reservation) =
            (Progress::nothing(keys.len()), CallReservation::default());
        let mut round_bytes = ROUND_BYTES_MIN.max(keys.len() as u64 * KEY_ANSWER_BYTES);
        // True if the last round of requests returned no value because too little memory was reserved. The next round then
        // sends only one request.
        let mut is_too_small = false;
        // `round_bytes` is a guess, so only this much of it may exceed all memory and refuse the call for good.
        let mut round_bytes_min = ROUND_BYTES_MIN;
        let fresh = || Execution::new(Instant::now(), deadline, retry_overload);
        let mut execution = fresh();
        let mut resolver = None;
        while !found.missing.is_empty() {
            let room = dispatcher.memory.large_bytes_max().saturating_sub(found.bytes as u64);
            let needed = found.bytes as u64 + round_bytes.min(room).max(round_bytes_min);
            if dispatcher.memory.try_grow(&mut reservation, needed).is_err() {
                // Drop the values and read them again later: calls that hold memory while they wait for more could
                // deadlock.
                found = Progress::nothing(keys.len());
                let deadline = deadline.min(Instant::now() + RESERVATION_TIMEOUT);
                dispatcher.memory.grow(&mut reservation, needed, deadline).await?;
            }
            let (mut groups, unrouted) =
                group_by_range(dispatcher, keys, &found.missing, deadline).await;
            if at.version.is_zero() && (groups.len() > 1 || found.missing.len() < keys.len()) {
                // Several answers show a consistent state only if they are read at the same version.
                at.version = dispatcher.timestamp(deadline).await?;
                found = Progress::nothing(keys.len());
                continue;
            }
            if is_too_small {
                groups.truncate(1);
            }
            let free_bytes = reservation.bytes().saturating_sub(found.bytes as u64);
            let share = free_bytes / groups.len().max(1) as u64;
            let attempts = groups.into_iter().map(|group| async {
                let keys = group.iter().map(|i| keys[*i].clone()).collect();
                let operation = Operation::Get { keys, at: at.clone() };
                let mut execution = fresh();
                execution.answer_bytes_max = share;
                let result = match dispatcher.read_from_replica(&operation, &mut execution).await {
                    Some((answer, _)) => AttemptResult::Done(answer),
                    None => dispatcher.attempt(&operation, &execution).await.0,
                };
                (group, operation, result, execution.reservation)
            });
            let attempts =
                stream::iter(attempts.collect::<Vec<_>>()).buffered(CONCURRENT_GROUPS_MAX);
            let attempts: Vec<_> = attempts.collect().await;
            let (mut retry, mut locked) = (unrouted, None);
            let (mut cut_short, mut lacking) = (false, 0);
            for (group, operation, result, own_reservation) in attempts {
                reservation.merge(own_reservation);
                match result {
                    AttemptResult::Done(Answer::Get(page)) => {
                        cut_short |= page.values.len() < group.len();
                        found.add(group, page.values);
                    }
                    AttemptResult::Done(_) => return Err(Failure::unexpected_answer()),
                    AttemptResult::Failed(error) => return Err(error.into()),
                    AttemptResult::Retry(again) => retry = Some((operation, again)),
                    AttemptResult::KeyLocked(intent) => locked = Some((operation, intent)),
                    AttemptResult::AnswerTooLarge(bytes) => lacking = lacking.max(bytes),
                }
            }
            if found.bytes as u64 + lacking > bytes_max as u64 {
                let most = bytes_max >> 20;
                let message = format!(
                    "the values of these keys exceed {most} MiB in total; request fewer keys"
                );
                return Err(Failure::TooLarge { message });
            }
            if cut_short || lacking > 0 {
                round_bytes =
                    (round_bytes * ROUND_GROWTH).min(MESSAGE_BYTES_MAX as u64).max(lacking);
            }
            round_bytes_min = ROUND_BYTES_MIN.max(lacking);
            let before = found.missing.len();
            found.missing.retain(|index| found.values[*index].is_none());
            is_too_small = lacking > 0 && found.missing.len() == before;
            if let Some((mut operation, intent)) = locked {
                let resolver =
                    resolver.get_or_insert_with(|| (dispatcher.new_intent_resolver)(deadline));
                resolver.resolve(dispatcher, &mut operation, &intent).await?;
                if let Some(options) = operation.read_options_mut() {
                    if options.version != at.version {
                        // Resolving the intent has fixed the read to a version. The values found so far were read without
                        // that version, so they must be read again.
                        found = Progress::nothing(keys.len());
                    }
                    at = std::mem::take(options);
                }
                continue;
            }
            match retry {
                Some((operation, again)) => {
                    dispatcher.prepare_retry(&operation, &mut execution, again).await?
                }
                None if cut_short && found.missing.len() == before => {
                    return Err(Failure::unexpected_answer());
                }
                None => {}
            }
        }
        reservation.shrink_to(found.bytes as u64);
        let values: Vec<_> = found.values.into_iter().flatten().collect();
        invariant!(values.len() == keys.len(), "each value has the position of its key");
        Ok((values, reservation))
    })
}

/// Groups keys by range. Also returns a key whose route is unavailable, if there is one.
async fn group_by_range(
    dispatcher: &Dispatcher,
    keys: &[Bytes],
    wanted: &[usize],
    deadline: Instant,
) -> (Vec<KeyGroup>, Option<(Operation, Retry)>) {
    let mut open: BTreeMap<RangeId, KeyGroup> = BTreeMap::new();
    let mut full = Vec::new();
    let mut unrouted = None;
    for index in wanted {
        let position = KeyPosition::At(keys[*index].clone());
        let Ok(route) = dispatcher.routes.find(&position, deadline).await else {
            let retry = Retry::new(RetryReason::NoRoute, RangeId(0));
            unrouted = Some((Operation::get(vec![keys[*index].clone()]), retry));
            break; // Further keys may need the same lookup; one wait is enough.
        };
        let group = open.entry(route.descriptor.range_id).or_default();
        group.push(*index);
        if group.len() == GROUP_KEYS_MAX {
            full.push(std::mem::take(group));
        }
    }
    full.extend(open.into_values().filter(|group| !group.is_empty()));
    (full, unrouted)
}
