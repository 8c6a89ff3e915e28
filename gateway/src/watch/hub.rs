//! The feeds of a gateway.
//!
//! Owns: which feed follows which keys. Must not know: clients. Invariant: feeds do not overlap.

use super::feed::{Feed, FeedHandle, SubscribeError, Subscribed};
use super::notifier::Notifier;
use super::subscriber::QueueMemory;
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use crate::routing::KeyPosition;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_types::{RangeId, Span, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Watches that catch up at the same time. Each reads a page before the next one has its turn.
const CATCH_UPS_MAX: usize = 8;

/// All feeds.
pub struct Hub {
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) memory: QueueMemory,
    pub(super) catch_ups: Semaphore,
    notifier: Arc<Notifier>,
    feeds: Mutex<BTreeMap<Vec<u8>, Arc<FeedHandle>>>,
    next_id: AtomicU64,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Hub {
    /// `queue_bytes_max`: the size of the changes that may wait for all watches together.
    #[must_use]
    pub fn start(
        dispatcher: Arc<Dispatcher>,
        queue_bytes_max: u64,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let notifier = Notifier::new(Arc::clone(&dispatcher.nodes));
        tasks.spawn(Arc::clone(&notifier).run(tasks.clone(), stop.clone()));
        let metrics = Arc::clone(&dispatcher.metrics);
        let memory = QueueMemory { used: Arc::default(), bytes_max: queue_bytes_max, metrics };
        Arc::new(Self {
            dispatcher,
            memory,
            catch_ups: Semaphore::new(CATCH_UPS_MAX),
            notifier,
            feeds: Mutex::default(),
            next_id: AtomicU64::new(1),
            tasks,
            stop,
        })
    }

    /// Subscribes to all feeds of a span.
    ///
    /// # Errors
    /// `PlacementUnavailable` or `RangeUnavailable` at the deadline.
    pub(super) async fn subscribe(
        self: &Arc<Self>,
        span: &Span,
        previous_values: bool,
        wake: &Arc<Notify>,
        deadline: Instant,
    ) -> Result<Vec<(Arc<FeedHandle>, Subscribed)>, Failure> {
        let mut subscriptions = Vec::new();
        let mut rest = span.clone();
        loop {
            let feed = self.feed_at(&rest.start, deadline).await?;
            let part = feed.span.intersect(&rest).expect("the feed contains the start of the rest");
            let end = part.end.clone();
            match feed.subscribe(part, previous_values, Arc::clone(wake), deadline).await {
                Ok(subscribed) => subscriptions.push((feed, subscribed)),
                Err(SubscribeError::Ended) => {
                    // Usually it has removed itself.
                    self.remove(&feed, || true);
                    continue;
                }
                Err(SubscribeError::TimedOut) => {
                    let why = "its changes cannot be read at present".to_owned();
                    return Err(Failure::RangeUnavailable { range_id: RangeId(0), why });
                }
            }
            if end.is_empty() || end == span.end {
                return Ok(subscriptions);
            }
            rest.start = end;
        }
    }

    /// The feed that contains a key. A new one follows the range of the key, as far as no other feed does.
    async fn feed_at(
        self: &Arc<Self>,
        key: &[u8],
        deadline: Instant,
    ) -> Result<Arc<FeedHandle>, Failure> {
        if let Some(feed) = find(&self.feeds.lock(), key) {
            return Ok(feed);
        }
        let position = KeyPosition::At(Bytes::copy_from_slice(key));
        let route = self.dispatcher.routes.find(&position, deadline).await;
        let route =
            route.map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?;
        let after = self.dispatcher.timestamp(deadline).await?;
        let mut feeds = self.feeds.lock();
        if let Some(feed) = find(&feeds, key) {
            return Ok(feed);
        }
        let span = free_span(&feeds, &route.descriptor.span, key);
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let feed = Feed::new(self, id, span, after);
        let handle = Arc::clone(feed.handle());
        feeds.insert(handle.span.start.clone(), Arc::clone(&handle));
        self.memory.metrics.watch_feeds.inc();
        // While the feeds are locked, so that storage nodes hear of them in this order.
        self.notifier.add(&handle);
        drop(feeds);
        let stop = self.stop.clone();
        self.tasks.spawn(async move { stop.run_until_cancelled(feed.run()).await });
        Ok(handle)
    }

    /// Removes a feed if `may_end` is true while no watch can subscribe to the feed.
    pub(super) fn remove(&self, feed: &FeedHandle, may_end: impl FnOnce() -> bool) -> bool {
        let mut feeds = self.feeds.lock();
        if !may_end() {
            return false;
        }
        if feeds.get(&feed.span.start).is_some_and(|known| known.id == feed.id) {
            feeds.remove(&feed.span.start);
            self.memory.metrics.watch_feeds.dec();
            self.notifier.remove(feed.id);
        }
        true
    }

    /// The present time of the oracle.
    pub(super) async fn now(&self, deadline: Instant) -> Result<Timestamp, Failure> {
        self.dispatcher.timestamp(deadline).await
    }
}

fn find(feeds: &BTreeMap<Vec<u8>, Arc<FeedHandle>>, key: &[u8]) -> Option<Arc<FeedHandle>> {
    let (_, feed) = feeds.range(..=key.to_vec()).next_back()?;
    feed.span.contains(key).then(|| Arc::clone(feed))
}

/// The part of a range around `key` that no feed follows.
fn free_span(feeds: &BTreeMap<Vec<u8>, Arc<FeedHandle>>, range: &Span, key: &[u8]) -> Span {
    let before = feeds.range(..=key.to_vec()).next_back().map(|(_, feed)| feed.span.end.clone());
    let start = before.unwrap_or_default().max(range.start.clone());
    let next = feeds.range(key.to_vec()..).next().map(|(start, _)| start.clone());
    let end = match next {
        Some(next) if range.end.is_empty() || next < range.end => next,
        _ => range.end.clone(),
    };
    Span { start, end }
}
