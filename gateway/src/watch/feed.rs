//! Follows the changes of one span, for all watches that need it.
//!
//! Owns: when the history is read, and up to which version. Must not know: clients. A feed reads only after a storage node
//! has notified it, or a watch waits for a version. Without changes it moves on every few seconds, by reads that any
//! replica may answer, so that the ranges stay quiescent.

use super::history::{HistoryFilter, HistoryReader};
use super::hub::Hub;
use super::subscriber::{Subscriber, Subscribers};
use crate::backoff::Backoff;
use crate::dispatch::ReadPolicy;
use crate::errors::Failure;
use crate::routing::KeyPosition;
use bytes::Bytes;
use rangedb_types::{Span, Timestamp};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

/// The pause after a read during which further changes were notified, so that frequent changes are read together.
const ROUND_PAUSE: Duration = Duration::from_millis(1);
/// How often a feed without changes moves on, and how far behind the present. Followers have closed such a version.
/// The sum must be less than the 15 seconds for which caches keep their versions.
const IDLE_INTERVAL: Duration = Duration::from_secs(8);
const IDLE_AGE_MS: u64 = 5_000;
/// A feed without watches ends after this time.
const UNUSED_TIME: Duration = Duration::from_secs(10);
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A feed whose range was split ends if a read takes this long: one of its ranges must not hold up the watches of others.
const STALL_TIME: Duration = Duration::from_secs(1);
/// Maximum size of the changes that one range returns at a time.
const PAGE_BYTES: u64 = 4 << 20;
/// Subscriptions that are queued for one feed. Further watches wait for a place.
const SUBSCRIPTIONS_MAX: usize = 1024;

/// A feed as others see it.
pub(super) struct FeedHandle {
    pub id: u64,
    pub span: Span,
    wanted: AtomicU64,
    notify: Notify,
    subscriptions: mpsc::Sender<Subscription>,
}

/// A request to get the changes of a span, from now on.
struct Subscription {
    span: Span,
    previous_values: bool,
    wake: Arc<Notify>,
    reply: oneshot::Sender<Subscribed>,
}

/// A connection to a feed, and the version behind which its changes begin.
pub(super) type Subscribed = (Arc<Subscriber>, Timestamp);

/// Why there is no subscription.
pub(super) enum SubscribeError {
    /// The feed has ended: take another one.
    Ended,
    /// The range of the feed cannot be read at present.
    TimedOut,
}

impl FeedHandle {
    /// Asks for all changes up to a version.
    pub(super) fn want(&self, version: Timestamp) {
        if self.wanted.fetch_max(version.0, Ordering::AcqRel) < version.0 {
            self.notify.notify_one();
        }
    }

    pub(super) async fn subscribe(
        &self,
        span: Span,
        previous_values: bool,
        wake: Arc<Notify>,
        deadline: Instant,
    ) -> Result<Subscribed, SubscribeError> {
        let (reply, subscribed) = oneshot::channel();
        let subscription = Subscription { span, previous_values, wake, reply };
        let subscribing = async {
            self.subscriptions.send(subscription).await.map_err(|_| SubscribeError::Ended)?;
            subscribed.await.map_err(|_| SubscribeError::Ended)
        };
        timeout_at(deadline, subscribing).await.map_err(|_| SubscribeError::TimedOut)?
    }
}

/// The task of a feed.
pub(super) struct Feed {
    handle: Arc<FeedHandle>,
    subscriptions: mpsc::Receiver<Subscription>,
    hub: Arc<Hub>,
    reader: HistoryReader,
    subscribers: Subscribers,
    /// When the feed last moved on, and since when it has no watches.
    moved_at: Instant,
    unused_since: Instant,
}

impl Feed {
    /// A feed of the changes above `after`.
    pub(super) fn new(hub: &Arc<Hub>, id: u64, span: Span, after: Timestamp) -> Self {
        let (sender, subscriptions) = mpsc::channel(SUBSCRIPTIONS_MAX);
        let dispatcher = Arc::clone(&hub.dispatcher);
        let reader = HistoryReader::new(dispatcher, span.clone(), after, PAGE_BYTES, true);
        let handle = Arc::new(FeedHandle {
            id,
            span,
            wanted: AtomicU64::new(0),
            notify: Notify::new(),
            subscriptions: sender,
        });
        let now = Instant::now();
        Self {
            handle,
            subscriptions,
            reader,
            subscribers: Subscribers::new(hub.memory.clone()),
            hub: Arc::clone(hub),
            moved_at: now,
            unused_since: now,
        }
    }

    pub(super) const fn handle(&self) -> &Arc<FeedHandle> {
        &self.handle
    }

    /// Runs until the feed has had no watches for a while, or cannot serve all of them.
    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        loop {
            self.subscribers.prune();
            if !self.subscribers.is_empty() {
                self.unused_since = Instant::now();
            } else if self.unused_since.elapsed() >= UNUSED_TIME
                && self.hub.remove(&self.handle, || self.subscriptions.is_empty())
            {
                return;
            }
            let wanted = Timestamp(self.handle.wanted.load(Ordering::Acquire));
            let is_behind = wanted > self.reader.reached() && !self.subscribers.is_empty();
            let idle_at = self.moved_at + IDLE_INTERVAL;
            let mut arrived = Vec::new();
            tokio::select! {
                biased;
                // All that wait, because each pass of this loop visits every watch.
                1.. = self.subscriptions.recv_many(&mut arrived, SUBSCRIPTIONS_MAX) => {
                    arrived.into_iter().for_each(|it| self.subscribe(it));
                    continue;
                }
                () = std::future::ready(()), if is_behind => {}
                () = self.handle.notify.notified() => continue,
                () = sleep_until(idle_at) => {}
            }
            let (hub, handle) = (Arc::clone(&self.hub), Arc::clone(&self.handle));
            let advance = async {
                if is_behind {
                    self.advance(wanted, ReadPolicy::Leader).await
                } else {
                    self.advance_idle().await
                }
            };
            let advanced = tokio::select! {
                biased;
                advanced = advance => advanced,
                () = stalled_after_split(&hub, &handle.span) => break,
            };
            match advanced {
                Ok(()) => {
                    backoff.reset();
                    if handle.wanted.load(Ordering::Acquire) > self.reader.reached().0 {
                        tokio::time::sleep(ROUND_PAUSE).await;
                    }
                }
                // This gateway was suspended or cut off for very long, or keys were reclaimed or recovered.
                Err(Failure::VersionTooOld { .. }) => break,
                Err(error) => {
                    tracing::debug!(%error, feed = self.handle.id, "could not read changes");
                    if is_split(&hub, &handle.span).await {
                        break;
                    }
                    tokio::time::sleep(backoff.pause()).await;
                }
            }
        }
        // Each watch goes on from its own version, with a feed for each of its ranges.
        self.hub.remove(&self.handle, || true);
        self.subscribers.end();
    }

    fn subscribe(&mut self, subscription: Subscription) {
        let Subscription { span, previous_values, wake, reply } = subscription;
        // Some ranges may have been read further than others, without the keys of this watch.
        let reached = self.reader.read_until();
        let subscriber = Subscriber::new(reached, previous_values, wake);
        // The watch may have given up.
        if reply.send((Arc::clone(&subscriber), reached)).is_ok() {
            self.subscribers.add(span, subscriber);
        }
    }

    async fn advance(&mut self, until: Timestamp, policy: ReadPolicy) -> Result<(), Failure> {
        let previous_values = self.subscribers.need_previous_values();
        let filter = HistoryFilter { spans: self.subscribers.filter(), previous_values, policy };
        let changes = self.reader.advance(until, filter).await?;
        self.subscribers.publish(changes, self.reader.reached());
        self.moved_at = Instant::now();
        Ok(())
    }

    /// Moves on without waking the ranges.
    async fn advance_idle(&mut self) -> Result<(), Failure> {
        self.moved_at = Instant::now();
        let Some(now) = self.hub.dispatcher.timestamps.estimate() else { return Ok(()) };
        let until = Timestamp::new(now.physical_ms().saturating_sub(IDLE_AGE_MS), 0);
        if until <= self.reader.reached() {
            return Ok(());
        }
        self.advance(until, ReadPolicy::StaleRead).await
    }
}

/// True if the span is known to lie in several ranges.
async fn is_split(hub: &Hub, span: &Span) -> bool {
    let position = KeyPosition::At(Bytes::copy_from_slice(&span.start));
    let route = hub.dispatcher.routes.find(&position, Instant::now() + STALL_TIME).await;
    route.is_ok_and(|route| !route.descriptor.span.covers(span))
}

/// Resolves after [`STALL_TIME`], as soon as the span lies in several ranges. A feed that is not stalled outlasts a
/// split, so that its watches need not read the past.
async fn stalled_after_split(hub: &Hub, span: &Span) {
    loop {
        tokio::time::sleep(STALL_TIME).await;
        if is_split(hub, span).await {
            return;
        }
    }
}
