//! Follows the changes of a store's records with a native watch. It begins the watch again after an interruption, and
//! joins its responses to whole versions.

use super::{Change, ChangeBatch, ChangeKind, ChangeStream, Follow, Record};
use crate::error::Error;
use futures::stream::{StreamExt as _, try_unfold};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::watch::{Hub, WatchOptions, Watcher, is_temporary};
use rangedb_host::Backoff;
use rangedb_proto::v1;
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// The time limit of one attempt to begin the watch, and the pauses between attempts.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) fn follow(hub: &Arc<Hub>, follow: Follow) -> ChangeStream {
    let Follow { span, after, previous_values, wanted } = follow;
    let options = WatchOptions {
        span: Span { start: span.start.to_vec(), end: span.end.to_vec() },
        after,
        cluster_id: None,
        previous_values,
        kinds: Vec::new(),
        keys_only: false,
    };
    let follower = Follower { hub: Arc::clone(hub), options, wanted, watcher: None };
    let batches = try_unfold(follower, |mut follower| async move {
        match follower.next().await {
            Ok(batch) => Ok(Some((batch, follower))),
            // A restore or a rewind compacts the store.
            Err(Failure::PrefixClosed { .. }) => Err(Error::Compacted),
            Err(failure) => Err(Error::from(failure)),
        }
    });
    batches.boxed()
}

struct Follower {
    hub: Arc<Hub>,
    /// `after` is the version of the last batch.
    options: WatchOptions,
    wanted: watch::Receiver<Timestamp>,
    watcher: Option<Watcher>,
}

impl Follower {
    async fn next(&mut self) -> Result<ChangeBatch, Failure> {
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        loop {
            match self.read_batch().await {
                Err(failure) if failure == Failure::WatchTooSlow || is_temporary(&failure) => {
                    tracing::debug!(%failure, "a watch of an etcd store begins again");
                    self.watcher = None;
                    sleep(backoff.pause()).await;
                }
                read => return read,
            }
        }
    }

    async fn read_batch(&mut self) -> Result<ChangeBatch, Failure> {
        let Self { hub, options, wanted, watcher } = self;
        if watcher.is_none() {
            let start = Watcher::start(hub, options.clone(), Instant::now() + START_TIMEOUT);
            let started = Box::pin(start).await?;
            started.progress().request(*wanted.borrow_and_update());
            *watcher = Some(started);
        }
        let watcher = watcher.as_mut().expect("it was started above");
        let (progress, mut batch) = (watcher.progress(), ChangeBatch::default());
        while batch.reached.is_zero() {
            // Not cancelled by the other branch: it would lose changes.
            let mut next = std::pin::pin!(watcher.next());
            let (response, memory) = loop {
                tokio::select! {
                    response = &mut next => break response?,
                    Ok(()) = wanted.changed() => progress.request(*wanted.borrow_and_update()),
                }
            };
            batch.changes.extend(response.changes.into_iter().map(to_change));
            batch.memory.merge(memory);
            batch.reached = Timestamp(response.version);
        }
        options.after = batch.reached;
        Ok(batch)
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
