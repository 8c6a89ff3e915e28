//! The transactions of links, which apply the changes of another cluster (`docs/operate/replication.md`).
//!
//! Invariants: every write of a link is in a transaction that also replaces the position that it has read, so a
//! repeated or late chunk changes nothing; a two-way chunk commits above all of its origins.

use super::chunk::{Chunk, position_key};
use bytes::Bytes;
use rangedb_gateway_core::dispatch::{Dispatcher, ReadOptions};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::batch_get;
use rangedb_gateway_core::transaction::{CommitPlan, Write, commit, restart_after_conflicts};
use rangedb_types::key::is_system_key;
use rangedb_types::{Timestamp, invariant};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest pause between two looks at the oracle's time.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The position of a link as of `version`, and the version at which that position was written.
pub(super) async fn position_at(
    dispatcher: &Dispatcher,
    link_id: u64,
    version: Timestamp,
    deadline: Instant,
) -> Result<Option<(Bytes, Timestamp)>, Failure> {
    let (keys, at) = ([position_key(link_id)], ReadOptions { version, ..ReadOptions::default() });
    let (mut values, _memory) = batch_get(dispatcher, &keys, at, deadline, true).await?;
    let found = values.pop().filter(|value| value.found);
    Ok(found.map(|value| (value.value, Timestamp(value.version))))
}

/// Commits a chunk and its position atomically. Repeats it after conflicts and unknown outcomes, until the deadline.
/// Returns how many writes lost against writes of this cluster; not all are counted if an answer was lost.
///
/// Fails with `ConditionFailed` if the position is neither the expected nor the new one. After any error,
/// [`position_at`] tells whether the chunk was committed.
pub(super) async fn commit_chunk(
    dispatcher: &Arc<Dispatcher>,
    mut chunk: Chunk,
    deadline: Instant,
) -> Result<u64, Failure> {
    chunk.normalize();
    // A two-way chunk must commit above all of its origins. Otherwise a later local write could have a version below an
    // origin: that write would win in this cluster, and lose in the other one.
    let origin = if chunk.two_way.is_some() { chunk.greatest_origin() } else { Timestamp::ZERO };
    let next_id = &AtomicU64::new(await_oracle(dispatcher, origin, deadline).await?.0);
    let chunk = &chunk;
    let attempt = |_| async move {
        let id = Timestamp(next_id.load(Ordering::Relaxed));
        let failure = match try_commit(dispatcher, chunk, id, deadline).await {
            Ok(lost) => return Ok(lost),
            // The position tells the next attempt whether this one has committed.
            Err(Failure::TransactionTooOld | Failure::Unknown(_)) => Failure::Aborted,
            Err(failure) => failure,
        };
        if failure.is_conflict() {
            // The next id is fetched before the pause. A chunk yields only to older transactions, which can end during it.
            next_id.store(dispatcher.timestamp(deadline).await?.0, Ordering::Relaxed);
        }
        Err(failure.into())
    };
    restart_after_conflicts(deadline.into(), attempt).await
}

async fn try_commit(
    dispatcher: &Arc<Dispatcher>,
    chunk: &Chunk,
    id: Timestamp,
    deadline: Instant,
) -> Result<u64, Failure> {
    let current = position_at(dispatcher, chunk.link_id, id, deadline).await?;
    let position = current.as_ref().map(|(position, _)| position);
    if position != chunk.expected.as_ref() {
        if position != chunk.position.as_ref() {
            return Err(Failure::ConditionFailed { current });
        }
        return Ok(0);
    }
    if chunk.two_way.is_some() && id <= chunk.greatest_origin() {
        let message = "the oracle went back below an origin of a two-way link".to_owned();
        return Err(Failure::Internal { message });
    }
    let (writes, link) = chunk.writes_at(id);
    assert_position(chunk.link_id, &writes);
    let link = Arc::new(link);
    let plan = CommitPlan::at_snapshot(dispatcher, id, writes).deleting(chunk.deleted_spans());
    commit(dispatcher, plan.urgent(link.clone()), deadline.into()).await?;
    Ok(link.lost.load(Ordering::Relaxed))
}

fn assert_position(link_id: u64, writes: &[Write]) {
    let system_keys = writes.iter().map(|write| &write.key).filter(|key| is_system_key(key));
    invariant!(
        system_keys.eq([&position_key(link_id)]),
        "a chunk writes the position of its link, and no other system key"
    );
}

/// Waits until the oracle has passed a version of another cluster. Returns a later timestamp.
pub(super) async fn await_oracle(
    dispatcher: &Dispatcher,
    version: Timestamp,
    deadline: Instant,
) -> Result<Timestamp, Failure> {
    loop {
        let now = dispatcher.timestamp(deadline).await?;
        if now > version {
            return Ok(now);
        }
        let ahead = version.since(now) + Duration::from_millis(1);
        // Poll instead of sleeping once, because the oracle's time may jump when its clock is corrected.
        let pause = ahead.min(PAUSE_MAX);
        if Instant::now() + 2 * pause >= deadline {
            let message = format!(
                "the clock of the other cluster is ahead: its changes wait {} s more; synchronise the clocks of both placement services",
                ahead.as_secs() + 1
            );
            return Err(Failure::ChangeRefused { code: tonic::Code::Unavailable, message });
        }
        sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_gateway_core::transaction::WriteOp;

    #[test]
    #[should_panic(expected = "a chunk writes the position of its link")]
    fn a_chunk_with_the_position_of_another_link_breaks_an_invariant() {
        assert_position(1, &[Write { key: position_key(2), write_op: WriteOp::Delete, ttl_ms: 0 }]);
    }
}
