//! The feeds of a gateway.
//!
//! Invariant: a watch joins a feed of exactly the ranges that it overlaps, so that no other range can delay it.

use super::feed::{Feed, FeedHandle, Subscribed};
use super::notifier::Notifier;
use super::subscriber::QueueMemory;
use crate::dispatch::Dispatcher;
use crate::errors::Failure;
use crate::metrics;
use crate::routing::KeyPosition;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_host::Tasks;
use rangedb_types::{RangeId, Span, Timestamp};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

/// Maximum number of watches that read past changes at the same time. Watches take turns page by page.
const CATCH_UPS_MAX: usize = 8;

/// The registry of a gateway's feeds, with the memory and the notifier that they share.
pub struct Hub {
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) memory: QueueMemory,
    pub(super) catch_ups: Semaphore,
    pub(super) notifier: Arc<Notifier>,
    feeds: Mutex<HashMap<Span, Arc<FeedHandle>>>,
    next_id: AtomicU64,
    tasks: Tasks,
}

impl Hub {
    /// Creates the hub and starts its notifier. `queue_bytes_max` limits the size of the changes that are queued for
    /// all watches together.
    pub fn start(dispatcher: Arc<Dispatcher>, queue_bytes_max: u64, tasks: Tasks) -> Arc<Self> {
        let notifier = Notifier::new(Arc::clone(&dispatcher.nodes));
        tasks.run(Arc::clone(&notifier).run(tasks.clone()));
        let memory = QueueMemory { used: Arc::default(), bytes_max: queue_bytes_max };
        Arc::new(Self {
            dispatcher,
            memory,
            catch_ups: Semaphore::new(CATCH_UPS_MAX),
            notifier,
            feeds: Mutex::default(),
            next_id: AtomicU64::new(1),
            tasks,
        })
    }

    /// Subscribes to the feed of a span, for a client that continues above `after`. A new feed begins at `now`, if the
    /// caller has just fetched that timestamp.
    pub(super) async fn subscribe(
        self: &Arc<Self>,
        span: &Span,
        after: Timestamp,
        previous_values: bool,
        wake: &Arc<Notify>,
        mut now: Option<Timestamp>,
        deadline: Instant,
    ) -> Result<(Arc<FeedHandle>, Subscribed), Failure> {
        loop {
            let feed =
                self.feed_of(self.ranges_of(span, deadline).await?, now.take(), deadline).await?;
            // The feed must pass `after` by a read from the leaders. The client may have stopped before the deletion of an
            // erased span, which a follower may not know yet.
            feed.want(after.next());
            let subscribing = feed.subscribe(span.clone(), previous_values, Arc::clone(wake));
            match timeout_at(deadline, subscribing).await {
                Ok(Some(subscribed)) => return Ok((feed, subscribed)),
                Ok(None) => {
                    // A feed that ends normally has removed itself already. Remove any other ended feed, or this loop
                    // would find it again.
                    self.remove(&feed, || true);
                }
                Err(_) => {
                    let why = "its changes cannot be read at present".to_owned();
                    return Err(Failure::RangeUnavailable { range_id: RangeId(0), why });
                }
            }
        }
    }

    /// Widens a span to the bounds of the ranges that it overlaps.
    async fn ranges_of(&self, span: &Span, deadline: Instant) -> Result<Span, Failure> {
        let find = async |position| {
            let found = self.dispatcher.routes.find(&position, deadline).await;
            found.map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })
        };
        let first = find(KeyPosition::At(Bytes::copy_from_slice(&span.start))).await?;
        let mut ranges = first.descriptor.span.clone();
        if !ranges.covers(span) {
            let last = find(KeyPosition::Below(Bytes::copy_from_slice(&span.end))).await?;
            ranges.end.clone_from(&last.descriptor.span.end);
        }
        Ok(ranges)
    }

    /// The feed of exactly this span, which is started if there is none.
    async fn feed_of(
        self: &Arc<Self>,
        span: Span,
        now: Option<Timestamp>,
        deadline: Instant,
    ) -> Result<Arc<FeedHandle>, Failure> {
        if let Some(feed) = self.feeds.lock().get(&span) {
            return Ok(Arc::clone(feed));
        }
        let after = match now {
            Some(now) => now,
            None => self.dispatcher.timestamp(deadline).await?,
        };
        let mut feeds = self.feeds.lock();
        if let Some(feed) = feeds.get(&span) {
            return Ok(Arc::clone(feed));
        }
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let feed = Feed::new(self, id, span, after);
        let handle = Arc::clone(&feed.handle);
        feeds.insert(handle.span.clone(), Arc::clone(&handle));
        metrics::WATCH_FEEDS.inc();
        drop(feeds);
        self.tasks.run(feed.run());
        Ok(handle)
    }

    /// Unregisters a feed if `may_end` returns true, and returns that result. `may_end` runs under the lock of the
    /// registry, so no watch can look the feed up meanwhile.
    pub(super) fn remove(&self, feed: &FeedHandle, may_end: impl FnOnce() -> bool) -> bool {
        let mut feeds = self.feeds.lock();
        if !may_end() {
            return false;
        }
        if feeds.get(&feed.span).is_some_and(|known| known.id == feed.id) {
            feeds.remove(&feed.span);
            metrics::WATCH_FEEDS.dec();
        }
        true
    }
}
