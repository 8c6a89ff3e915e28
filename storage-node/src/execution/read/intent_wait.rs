//! Lets a read wait for the removal of an intent before it reports the intent.
//!
//! The intents of a small transaction are resolved within a few rounds of consensus. Waiting for that costs less than the
//! gateway's status check, which takes the same latches as the resolution. No result depends on the wait.

use super::metrics;
use crate::execution::error::RequestError;
use crate::execution::state::WaitKind;
use crate::execution::target::Target;
use bytes::Bytes;
use rangedb_host::fault_point;
use rangedb_types::Timestamp;
use rangedb_types::limits::WaitTime;
use std::slice;
use tokio::time::Instant;

/// How long one request waits in total, however many intents it meets: about as long as a status check takes.
const WAIT_MAX: WaitTime = WaitTime { millis: 20, round_trips: 3 };
/// How often one request repeats its read after an intent was removed.
const REPEATS_MAX: usize = 4;
/// An intent older than this belongs to a long, large or abandoned transaction, and is reported at once. A read is only
/// blocked by intents from before the read's version, so a read of many pages stops waiting this long after it began.
const INTENT_AGE_MAX: WaitTime = WaitTime { millis: 100, round_trips: 5 };

/// Runs `read`, and repeats it if the intent that blocked it is removed soon. Without a `leader` there is no wait,
/// because only the leader's intent table reports removals.
pub(super) async fn waiting_for_intents<T, Read: Future<Output = Result<T, RequestError>>>(
    leader: Option<&Target>,
    deadline: Instant,
    read: impl Fn() -> Read,
) -> Result<T, RequestError> {
    let (mut until, mut repeats) = (None, 0);
    loop {
        let result = read().await;
        let (Some(target), Err(RequestError::KeyLocked { key, lock })) = (leader, &result) else {
            return result;
        };
        let longest = Instant::now() + target.limit(WAIT_MAX);
        let until = *until.get_or_insert(target.wait_until(deadline.min(longest)));
        if repeats == REPEATS_MAX
            || lock.span.is_some()
            || fault_point!(refuse "a read does not wait for an intent")
            || !Box::pin(is_removed(target, slice::from_ref(key), lock.start_ts, until)).await
        {
            return result;
        }
        metrics::INTENTS_AWAITED.inc();
        repeats += 1;
    }
}

async fn is_removed(target: &Target, keys: &[Bytes], holder: Timestamp, until: Instant) -> bool {
    let state = target.state();
    let Some(waiter) = state.waiters.join(WaitKind::Observer, holder, keys) else { return false };
    while let Some(age) = state.intents.age(target.leadership, keys, |it| it.start_ts == holder) {
        if age > target.limit(INTENT_AGE_MAX) || !waiter.wait(until).await {
            return false;
        }
    }
    true
}
