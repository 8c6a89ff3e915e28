//! Follows the changes of a store's records with a native watch. It begins the watch again after an interruption, and
//! joins its responses to whole versions.

use super::{Change, ChangeBatch, ChangeKind, ChangeStream, Follow, Record};
use crate::error::Error;
use futures::stream::{StreamExt as _, try_unfold};
use prost::Message as _;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::watch::{Hub, WatchOptions, Watcher, is_temporary};
use rangedb_host::Backoff;
use rangedb_proto::v1;
use rangedb_service::calls::{CallMemory, GrowthTurn};
use rangedb_types::limits::VALUE_BYTES_MAX;
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// The time limit for beginning the watch and for the next part of a revision, and the pauses between attempts.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The memory of a change on its way into a response, besides its keys and values.
const CHANGE_OVERHEAD_BYTES: usize = 128;
/// A revision leaves this much of the budget for reading its next change, which has up to two values.
const READ_BYTES: u64 = 2 * VALUE_BYTES_MAX as u64 + (1 << 20);

pub(super) fn follow(hub: &Arc<Hub>, memory: CallMemory, follow: Follow) -> ChangeStream {
    let Follow { span, after, previous_values, wanted } = follow;
    let options = WatchOptions {
        span: Span { start: span.start.to_vec(), end: span.end.to_vec() },
        after,
        cluster_id: None,
        previous_values,
        kinds: Vec::new(),
        keys_only: false,
    };
    let follower = Follower { hub: Arc::clone(hub), memory, options, wanted, watcher: None };
    let batches = try_unfold(follower, |mut follower| async move {
        match follower.next().await {
            Ok(batch) => Ok(Some((batch, follower))),
            // A restore or a rewind compacts the store.
            Err(Failure::PrefixClosed { .. }) => Err(Error::Compacted),
            // After this error clients read the present keys, and watch from there.
            Err(Failure::TooLarge { .. }) => {
                tracing::warn!(
                    "a watch of an etcd store ends, because a revision is too large for memory_limit"
                );
                Err(Error::Compacted)
            }
            Err(failure) => Err(Error::from(failure)),
        }
    });
    batches.boxed()
}

struct Follower {
    hub: Arc<Hub>,
    memory: CallMemory,
    /// `after` is the version of the last batch.
    options: WatchOptions,
    wanted: watch::Receiver<Timestamp>,
    watcher: Option<Watcher>,
}

impl Follower {
    async fn next(&mut self) -> Result<ChangeBatch, Failure> {
        let (mut backoff, mut turn) = (Backoff::new(PAUSE_FIRST, PAUSE_MAX), None);
        loop {
            match self.read_batch(turn.take()).await {
                Ok(Some(batch)) => return Ok(batch),
                Ok(None) => {
                    self.watcher = None;
                    turn = Some(self.memory.turn().await);
                }
                Err(failure) if failure == Failure::WatchTooSlow || is_temporary(&failure) => {
                    tracing::debug!(%failure, "a watch of an etcd store begins again");
                    self.watcher = None;
                    sleep(backoff.pause()).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// `None` if the beginning of a revision was dropped, because reading its rest needs the turn.
    async fn read_batch(
        &mut self,
        mut turn: Option<GrowthTurn>,
    ) -> Result<Option<ChangeBatch>, Failure> {
        let Self { hub, memory, options, wanted, watcher } = self;
        if watcher.is_none() {
            let start = Watcher::start(hub, options.clone(), Instant::now() + START_TIMEOUT);
            let started = Box::pin(start).await?;
            started.progress().request(*wanted.borrow_and_update());
            *watcher = Some(started);
        }
        let watcher = watcher.as_mut().expect("it was started above");
        let (progress, mut batch, mut bytes) = (watcher.progress(), ChangeBatch::default(), 0);
        // With the turn, the watch has begun again, and its first response is empty.
        while batch.reached.is_zero() || (turn.is_some() && batch.changes.is_empty()) {
            if !memory.may_grow(bytes, &mut turn) {
                return Ok(None);
            }
            let (holds_up_others, end) =
                (bytes > 0 || turn.is_some(), Instant::now() + START_TIMEOUT);
            // Cancelled only together with the watcher: it would lose changes.
            let mut next = std::pin::pin!(watcher.next());
            let (response, reserved) = loop {
                tokio::select! {
                    response = &mut next => break response?,
                    Ok(()) = wanted.changed() => progress.request(*wanted.borrow_and_update()),
                    () = sleep_until(end), if holds_up_others => return Err(Failure::Overloaded),
                }
            };
            bytes +=
                (response.encoded_len() + response.changes.len() * CHANGE_OVERHEAD_BYTES) as u64;
            if bytes + READ_BYTES > memory.large_bytes_max() {
                return Err(Failure::TooLarge { message: "the revision is too large".to_owned() });
            }
            batch.changes.extend(response.changes.into_iter().map(to_change));
            batch.memory.merge(reserved);
            let extended = memory.extend(&mut batch.memory, bytes, Instant::now() + START_TIMEOUT);
            extended.await.map_err(|_| Failure::Overloaded)?;
            batch.reached = Timestamp(response.version);
        }
        options.after = batch.reached;
        Ok(Some(batch))
    }
}

fn to_change(change: v1::Change) -> Change {
    let kind = match change.kind() {
        v1::ChangeKind::Put => ChangeKind::Put(change.value),
        v1::ChangeKind::Delete => ChangeKind::Delete,
        _ => ChangeKind::Foreign,
    };
    let (key, version) = (change.key, Timestamp(change.version));
    let previous = change.previous.map(|previous| Record {
        key: key.clone(),
        value: previous.value,
        version: Timestamp(previous.version),
    });
    Change { key, version, kind, previous }
}
