//! Lets a read wait for the removal of an intent before it reports the intent.
//!
//! The intents of a small transaction are resolved within a few rounds of consensus. Waiting for that costs less than the
//! gateway's status check, which takes the same latches as the resolution. No result depends on the wait.

use super::metrics;
use crate::execution::error::RequestError;
use crate::execution::target::Target;
use rangedb_host::fault_point;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long one request waits in total, however many intents it meets.
const WAIT_MAX: Duration = Duration::from_millis(20);
/// How often one request repeats its read after an intent was removed.
const REPEATS_MAX: usize = 4;
/// An intent older than this belongs to a long, large or abandoned transaction, and is reported at once. A read is only
/// blocked by intents from before the read's version, so a read of many pages stops waiting this long after it began.
const INTENT_AGE_MAX: Duration = Duration::from_millis(100);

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
        let until = *until.get_or_insert_with(|| Instant::now() + WAIT_MAX);
        // Near the deadline the read does not wait, so that the gateway still has time for a status check.
        if repeats == REPEATS_MAX || lock.span.is_some() || until + WAIT_MAX > deadline {
            return result;
        }
        if fault_point!(refuse "a read does not wait for an intent") {
            return result;
        }
        let intents = &target.state().intents;
        let removal = intents.await_removal(target.leadership, key, lock.start_ts, INTENT_AGE_MAX);
        if Box::pin(timeout_at(until, removal)).await != Ok(true) {
            return result;
        }
        metrics::INTENTS_AWAITED.inc();
        repeats += 1;
    }
}
