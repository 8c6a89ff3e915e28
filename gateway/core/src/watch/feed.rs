//! A feed reads the changes of some adjacent ranges once, and distributes them to all watches of those ranges.
//!
//! A feed reads from the leaders only after a storage node has reported a change of watched keys, or when a watch waits
//! for a version. Otherwise it advances its version every few seconds, by reads that any replica may answer.

use super::history::{HistoryFilter, HistoryReader};
use super::hub::Hub;
use super::subscriber::{Subscriber, Subscribers, widen};
use crate::backoff::Backoff;
use crate::dispatch::ReadPolicy;
use crate::errors::Failure;
use crate::routing::KeyPosition;
use bytes::Bytes;
use rangedb_types::{Span, Timestamp, reaches};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

/// The minimum pause between two reads of a feed that already knows of further changes. The pause lets frequent changes
/// accumulate, so that one read returns many.
const ROUND_PAUSE: Duration = Duration::from_millis(1);
/// The pause between rounds is at least this long for each range of the feed, because every round closes its version in
/// all ranges.
const PAUSE_PER_RANGE: Duration = Duration::from_micros(5);
/// How often a feed without changes advances its version, and how far that version trails the present, so that
/// followers have closed it. The sum must be less than ten seconds, the shortest `gc_retention`.
const IDLE_INTERVAL: Duration = Duration::from_secs(4);
const IDLE_AGE_MS: u64 = 4_000;
/// A feed without watches ends after this time.
const UNUSED_TIME: Duration = Duration::from_secs(10);
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A read that takes this long counts as stalled. A stalled feed ends if it has a range that one of its watches does
/// not need, as after a split, so that this range cannot delay that watch.
const STALL_TIME: Duration = Duration::from_secs(1);
/// The pause before a feed ends that has met closed keys. The next feed may meet them too.
const CLOSED_PAUSE: Duration = Duration::from_millis(100);
/// Maximum size of the changes that one range returns at a time.
const PAGE_BYTES: u64 = 4 << 20;
/// Subscriptions that are queued for one feed. Further watches wait for a place.
const SUBSCRIPTIONS_MAX: usize = 1024;

/// The part of a feed that watches and the notifier use.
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

/// A watch's connection to a feed, and the version above which the feed delivers changes to it.
pub(super) type Subscribed = (Arc<Subscriber>, Timestamp);

impl FeedHandle {
    /// Asks the feed to read all changes up to `version`.
    pub(super) fn want(&self, version: Timestamp) {
        if self.wanted.fetch_max(version.0, Ordering::AcqRel) < version.0 {
            self.notify.notify_one();
        }
    }

    /// `None` if the feed has ended, so the watch must subscribe to a new one.
    pub(super) async fn subscribe(
        &self,
        span: Span,
        previous_values: bool,
        wake: Arc<Notify>,
    ) -> Option<Subscribed> {
        let (reply, subscribed) = oneshot::channel();
        self.subscriptions.send(Subscription { span, previous_values, wake, reply }).await.ok()?;
        subscribed.await.ok()
    }
}

/// The task of a feed.
pub(super) struct Feed {
    pub(super) handle: Arc<FeedHandle>,
    subscriptions: mpsc::Receiver<Subscription>,
    hub: Arc<Hub>,
    reader: HistoryReader,
    subscribers: Subscribers,
    /// The spans whose changes storage nodes report to this feed. They cover the spans of all its watches.
    notified: Vec<Span>,
    /// When the feed last advanced its version, and since when it has had no watches.
    moved_at: Instant,
    unused_since: Instant,
}

impl Feed {
    /// A feed of the changes above `after`.
    pub(super) fn new(hub: &Arc<Hub>, id: u64, span: Span, after: Timestamp) -> Self {
        let (sender, subscriptions) = mpsc::channel(SUBSCRIPTIONS_MAX);
        let dispatcher = Arc::clone(&hub.dispatcher);
        let reader =
            HistoryReader::new(dispatcher, span.clone(), after, PAGE_BYTES, true).of_watch();
        let handle = Arc::new(FeedHandle {
            id,
            span,
            wanted: AtomicU64::new(0),
            notify: Notify::new(),
            subscriptions: sender,
        });
        hub.notifier.add(&handle);
        let now = Instant::now();
        Self {
            notified: Vec::new(),
            handle,
            subscriptions,
            reader,
            subscribers: Subscribers::new(hub.memory.clone()),
            hub: Arc::clone(hub),
            moved_at: now,
            unused_since: now,
        }
    }

    /// Runs until the feed has had no watches for `UNUSED_TIME`, its version is too old, or a read fails or stalls while
    /// the feed covers a range that one of its watches does not need. Remaining watches then subscribe to other feeds.
    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        loop {
            self.subscribers.prune();
            if !self.subscribers.is_empty() {
                self.unused_since = Instant::now();
            } else if self.unused_since.elapsed() >= UNUSED_TIME
                && self.hub.remove(&self.handle, || self.subscriptions.is_empty())
            {
                break;
            }
            let wanted = Timestamp(self.handle.wanted.load(Ordering::Acquire));
            let is_behind = wanted > self.reader.reached() && !self.subscribers.is_empty();
            let idle_at = self.moved_at + IDLE_INTERVAL;
            let mut arrived = Vec::new();
            tokio::select! {
                biased;
                // Take all waiting subscriptions at once, because each pass of this loop visits every watch.
                1.. = self.subscriptions.recv_many(&mut arrived, SUBSCRIPTIONS_MAX) => {
                    self.set_notified(widen(&self.notified, arrived.iter().map(|it| &it.span)));
                    arrived.into_iter().for_each(|it| self.subscribe(it));
                    continue;
                }
                () = std::future::ready(()), if is_behind => {}
                () = self.handle.notify.notified() => continue,
                () = sleep_until(idle_at) => {}
            }
            if !self.run_round(is_behind.then_some(wanted), &mut backoff).await {
                break;
            }
        }
        // The feed ends. Each remaining watch resumes from its own version, with the feed of its present ranges.
        self.hub.remove(&self.handle, || true);
        self.hub.notifier.remove(self.handle.id, &self.notified);
        self.subscribers.end();
    }

    /// Reads one round of changes towards the version `wanted`, or without one, to a version that followers can serve.
    /// Pauses afterwards if another round is due at once. Returns false if the feed must end.
    async fn run_round(&mut self, wanted: Option<Timestamp>, backoff: &mut Backoff) -> bool {
        let (hub, handle, began) =
            (Arc::clone(&self.hub), Arc::clone(&self.handle), Instant::now());
        let inner = self.subscribers.inner_bounds();
        let inner = inner.map(|(start, end)| [start, end].map(Bytes::copy_from_slice));
        let is_too_wide = || is_too_wide(&hub, &handle.span, inner.as_ref());
        // A split alone does not end the feed, because its watches would have to catch up from the history. A stall
        // after the split does.
        let stalled = async {
            tokio::time::sleep(STALL_TIME).await;
            while !is_too_wide().await {
                tokio::time::sleep(STALL_TIME).await;
            }
        };
        let advance = async {
            match wanted {
                Some(wanted) => self.advance(wanted, ReadPolicy::Leader).await,
                None => self.advance_idle().await,
            }
        };
        let advanced = tokio::select! {
            biased;
            advanced = advance => advanced,
            () = stalled => return false,
        };
        let was_held_up = advanced.is_err() || began.elapsed() >= STALL_TIME;
        self.subscribers.has_backlog |= was_held_up && self.reader.parts() > 1;
        match advanced {
            Ok(()) => {
                backoff.reset();
                if wanted.is_some_and(|wanted| wanted > self.reader.reached()) {
                    tokio::time::sleep(ROUND_PAUSE).await;
                    return true;
                }
                self.subscribers.has_backlog &= was_held_up;
                if handle.wanted.load(Ordering::Acquire) > self.reader.reached().0 {
                    let ranges = u32::try_from(self.reader.parts()).unwrap_or(u32::MAX);
                    tokio::time::sleep(ROUND_PAUSE.max(PAUSE_PER_RANGE * ranges)).await;
                }
            }
            // This gateway was suspended or cut off for very long, or keys were reclaimed, erased or recovered.
            Err(Failure::VersionTooOld { .. }) => return false,
            // Each watch then catches up by itself, which fails only for those of the closed keys.
            Err(Failure::PrefixClosed { .. }) => {
                tokio::time::sleep(CLOSED_PAUSE).await;
                return false;
            }
            Err(error) => {
                tracing::debug!(%error, feed = handle.id, "could not read changes");
                if is_too_wide().await {
                    return false;
                }
                tokio::time::sleep(backoff.pause()).await;
            }
        }
        true
    }

    fn set_notified(&mut self, spans: Vec<Span>) {
        if spans != self.notified {
            self.hub.notifier.replace_spans(self.handle.id, &self.notified, &spans);
            self.notified = spans;
        }
    }

    fn subscribe(&mut self, subscription: Subscription) {
        let Subscription { span, previous_values, wake, reply } = subscription;
        // The subscription begins at the furthest version that any range was read to, because those reads did not ask
        // for the keys of this watch.
        let reached = self.reader.read_until();
        let subscriber = Subscriber::new(reached, previous_values, wake);
        // The send fails if the watch has timed out meanwhile.
        if reply.send((Arc::clone(&subscriber), reached)).is_ok() {
            self.subscribers.add(span, subscriber);
        }
    }

    async fn advance(&mut self, until: Timestamp, policy: ReadPolicy) -> Result<(), Failure> {
        let previous_values = self.subscribers.need_previous_values();
        // End the notifications for keys that are no longer watched.
        if self.subscribers.filter() != self.notified {
            let spans = self.subscribers.filter().to_vec();
            self.set_notified(spans);
        }
        let filter = HistoryFilter { spans: &self.notified, previous_values, policy };
        let page = self.reader.advance(until, filter).await?;
        self.subscribers.publish(page.changes, self.reader.reached());
        self.moved_at = Instant::now();
        Ok(())
    }

    /// Advances an idle feed to a version that is old enough for followers to serve.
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

/// True if the feed of `span` reads a range at either end that one of its watches does not need, as after a split.
/// `inner` holds the greatest start key and the smallest end key of the watches. A failed route lookup proves nothing.
async fn is_too_wide(hub: &Hub, span: &Span, inner: Option<&[Bytes; 2]>) -> bool {
    let Some([start, end]) = inner.cloned() else { return false };
    let (routes, deadline) = (&hub.dispatcher.routes, Instant::now() + STALL_TIME);
    let first = routes.find(&KeyPosition::At(start), deadline).await;
    let last = routes.find(&KeyPosition::Below(end), deadline).await;
    first.is_ok_and(|route| route.descriptor.span.start > span.start)
        || last.is_ok_and(|route| !reaches(&route.descriptor.span.end, &span.end))
}
