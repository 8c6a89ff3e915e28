//! Timestamps of the oracle, fetched in batches over one stream.

mod fetcher;
mod pace;
mod queue;

pub use queue::LocalOracle;

use crate::client::PlacementClient;
use crate::error::PlacementError;
use fetcher::Fetcher;
use pace::Pace;
use parking_lot::Mutex;
use queue::{Batch, Queue, Waiter};
use rangedb_host::{SystemClock, boxed, poll_pause};
use rangedb_service::server::DirectOffer;
use rangedb_service::traces::TraceSpan;
use rangedb_types::{ClusterId, MonotonicClock, MonotonicTime, Timestamp};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of requests that wait for the next fetch.
const WAITERS_MAX: usize = 200_000;
/// How often a gateway checks whether the storage node of its process has started.
const OFFER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Provides timestamps of the oracle. A request joins the next fetch, never one that is already in flight, because the
/// oracle may have allocated those timestamps before the request arrived.
///
/// An idle client fetches one timestamp every two minutes, which keeps [`Self::latest_seen`] recent.
pub struct TimestampClient {
    pub(crate) queue: Mutex<Queue>,
    /// False while no fetch can be in flight.
    pub(crate) has_stream: watch::Sender<bool>,
    latest_seen: AtomicU64,
    fetched: Mutex<Fetched>,
    pub(crate) clock: Arc<dyn MonotonicClock>,
    /// Updated before a timestamp is handed out.
    pub guarded_jobs: Arc<GuardedJobs>,
    /// The client whose stream replaces this one's. Set while `queue` is locked, which stays empty from then on.
    shared: OnceLock<Arc<Self>>,
    /// Ends the background task.
    stop_fetcher: CancellationToken,
    /// Also ends the requests that wait for the stream of `shared`.
    stop: CancellationToken,
    task: TaskTracker,
}

/// What [`TimestampClient::offer_stream`] offers.
#[derive(Clone)]
struct OfferedStream {
    client: Arc<TimestampClient>,
    cluster_id: Option<ClusterId>,
}

#[derive(Default)]
struct Fetched {
    /// The newest timestamp, and when its fetch was sent.
    newest: Option<(Timestamp, MonotonicTime)>,
    pace: Pace,
}

/// The ids of the restores and rewinds that had write guards at the newest timestamp of which this process has heard.
#[derive(Debug, Default)]
pub struct GuardedJobs {
    named: Mutex<(Timestamp, Vec<u64>)>,
    /// Saves the lock in the usual case.
    has_any: AtomicBool,
    starts: AtomicU64,
    ended: Mutex<(u64, Timestamp)>,
}

impl GuardedJobs {
    #[inline]
    pub fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::Acquire)
    }

    pub fn ids(&self) -> Vec<u64> {
        self.named().1
    }

    /// The timestamp, and its ids.
    pub fn named(&self) -> (Timestamp, Vec<u64>) {
        self.named.lock().clone()
    }

    /// Increases whenever a job is added, after [`Self::ids`] has it.
    #[inline]
    pub fn starts(&self) -> u64 {
        self.starts.load(Ordering::Acquire)
    }

    /// The highest id that is no longer named, and a timestamp that follows all such jobs. Zeros if there is none.
    pub fn ended(&self) -> (u64, Timestamp) {
        if self.starts() == 0 { (0, Timestamp::ZERO) } else { *self.ended.lock() }
    }

    /// Takes the ids that came with a timestamp, unless those of a later one are known.
    pub fn update(&self, version: Timestamp, ids: Vec<u64>) {
        let mut named = self.named.lock();
        if version > named.0 {
            if let Some(id) = named.1.iter().filter(|id| !ids.contains(id)).max() {
                let mut ended = self.ended.lock();
                *ended = (ended.0.max(*id), version);
            }
            self.has_any.store(!ids.is_empty(), Ordering::Release);
            if ids.iter().any(|id| !named.1.contains(id)) {
                self.starts.fetch_add(1, Ordering::AcqRel);
            }
            *named = (version, ids);
        }
    }
}

impl TimestampClient {
    /// Starts the background task. It stops when `cancel` is cancelled, and all waiting requests fail.
    pub fn start(client: Arc<PlacementClient>, cancel: CancellationToken) -> Arc<Self> {
        let local = client.direct_calls().shared::<Weak<dyn LocalOracle>>();
        Self::start_with(client, local, cancel)
    }

    /// As [`Self::start`], in a process that may have a placement member. While that holds the oracle's lease, requests
    /// call it directly.
    pub fn start_with(
        placement: Arc<PlacementClient>,
        local: Option<Weak<dyn LocalOracle>>,
        cancel: CancellationToken,
    ) -> Arc<Self> {
        let this = Self::with_clock(Arc::new(SystemClock::new()), cancel);
        let cancel = this.stop_fetcher.clone();
        this.task.spawn(boxed(Fetcher { client: this.clone(), placement, local }.run(cancel)));
        this
    }

    /// Offers this client's stream to the gateway of the same process, which must stop first. `placement` knows its
    /// cluster.
    pub fn offer_stream(
        self: &Arc<Self>,
        placement: &PlacementClient,
        address: &str,
    ) -> DirectOffer {
        let offer = OfferedStream { client: Arc::clone(self), cluster_id: placement.cluster_id() };
        placement.direct_calls().share(address, offer)
    }

    /// Waits until a working stream of the same cluster is offered, and closes this client's own. Each fetch then serves
    /// both clients. What this client [observes](Self::observe) stays its own.
    pub async fn use_offered_stream(self: Arc<Self>, placement: Arc<PlacementClient>) {
        let is_usable = |it: &OfferedStream| {
            it.cluster_id == placement.cluster_id() && it.client.newest().is_some()
        };
        loop {
            if let Some(offer) = placement.direct_calls().shared().filter(is_usable) {
                return self.move_requests_to(offer.client);
            }
            poll_pause(OFFER_CHECK_INTERVAL).await;
        }
    }

    /// The waiting requests keep their order, and join the next fetch of `other`.
    fn move_requests_to(&self, other: Arc<Self>) {
        let mut own = self.queue.lock();
        let mut queue = self.shared.get_or_init(|| other).queue.lock();
        queue.waiters.extend(own.drain());
        Queue::wake_writer(queue);
        self.stop_fetcher.cancel();
    }

    /// The client that has the stream.
    fn source(&self) -> &Self {
        self.shared.get().map_or(self, Arc::as_ref)
    }

    /// A client without a background task. Tests take its requests with [`Self::take_requests`] and respond to them.
    pub fn manual() -> Arc<Self> {
        Self::with_clock(Arc::new(SystemClock::new()), CancellationToken::new())
    }

    fn with_clock(clock: Arc<dyn MonotonicClock>, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            clock,
            queue: Mutex::new(Queue::default()),
            has_stream: watch::Sender::new(false),
            latest_seen: AtomicU64::new(0),
            fetched: Mutex::default(),
            guarded_jobs: Arc::default(),
            shared: OnceLock::new(),
            stop_fetcher: stop.child_token(),
            stop,
            task: TaskTracker::new(),
        })
    }

    /// Takes the waiting requests, in the order of their arrival. True: it needs an aligned timestamp.
    pub fn take_requests(&self) -> Vec<(oneshot::Sender<Timestamp>, bool)> {
        self.queue.lock().waiters.drain(..).map(|it| (it.sender, it.is_aligned)).collect()
    }

    /// Returns a timestamp that the oracle allocated after this call began. Concurrent calls get ascending timestamps in
    /// the order in which they are first polled.
    pub fn get(
        &self,
        deadline: Instant,
    ) -> impl Future<Output = Result<Timestamp, PlacementError>> + Send {
        self.request(false, deadline)
    }

    /// As [`Self::get`]. With `is_aligned` the timestamp is a multiple of [`rangedb_types::timestamp::ALIGNMENT`], of
    /// which the oracle has 64 in a millisecond.
    pub async fn request(
        &self,
        is_aligned: bool,
        deadline: Instant,
    ) -> Result<Timestamp, PlacementError> {
        let span = TraceSpan::client("timestamp");
        let answer = {
            let (mut source, mut queue) = (self, self.queue.lock());
            if let Some(shared) = self.shared.get() {
                source = shared.as_ref();
                queue = source.queue.lock();
            }
            if let Some(timestamp) = source.allocate_locally(&mut queue, is_aligned) {
                return Ok(timestamp);
            }
            if queue.is_stopped {
                return Err(PlacementError::Stopped);
            }
            if queue.waiters.len() >= WAITERS_MAX {
                return Err(PlacementError::Overloaded);
            }
            let (sender, answer) = oneshot::channel();
            queue.waiters.push(Waiter { sender, trace: span.context(), is_aligned });
            Queue::wake_writer(queue);
            answer
        };
        match timeout_at(deadline, self.stop.run_until_cancelled(answer)).await {
            Ok(Some(Ok(timestamp))) => Ok(timestamp),
            Ok(_) => Err(PlacementError::Stopped),
            Err(_) => Err(PlacementError::NoLeader {
                reason: "no timestamp arrived before the deadline".to_owned(),
            }),
        }
    }

    /// Serves the earlier requests, too, so that none is overtaken. The queue is locked, so that the stream does not
    /// close before the timestamps count in [`Self::latest_seen`].
    fn allocate_locally(&self, queue: &mut Queue, is_aligned: bool) -> Option<Timestamp> {
        let local = queue.local.as_ref()?.upgrade()?;
        let (count, sent) = (queue.count_with_one_more(is_aligned)?, self.clock.now());
        let first = local.allocate(count)?;
        self.fetched(Timestamp(first.0 + u64::from(count) - 1), sent, local.guarded_job_ids());
        let mut batch = Batch::new(first, count);
        for waiter in queue.drain() {
            assert!(batch.serve(waiter).is_none(), "the batch is large enough for all requests");
        }
        batch.take(is_aligned)
    }

    /// The greatest timestamp that this process has received; 0 before the first one.
    pub fn latest_seen(&self) -> Timestamp {
        let seen = |client: &Self| Timestamp(client.latest_seen.load(Ordering::Acquire));
        seen(self).max(seen(self.source()))
    }

    /// Resolves at a moment without a stream to the oracle. Every timestamp that [`Self::get`] returns is either at or
    /// below [`Self::latest_seen`] at that moment, or allocated after it.
    pub async fn disconnected(&self) {
        let mut has_stream = self.source().has_stream.subscribe();
        has_stream.wait_for(|has_stream| !has_stream).await.expect("this client is the sender");
    }

    /// Estimates the current time of the oracle from the last fetch and the local clock. As long as both clocks run at
    /// the same rate, the estimate is never behind the oracle. `None` before the first fetch.
    pub fn estimate(&self) -> Option<Timestamp> {
        let (fetched, age) = self.newest()?;
        let elapsed = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        Some(Timestamp::new(fetched.physical_ms().saturating_add(elapsed).saturating_add(1), 0))
    }

    /// A version that includes every write that had ended `age` ago by the local clock. `now` is the oracle's time, or
    /// its estimate; the result is not above it.
    pub fn version_ago(&self, age: Duration, now: Timestamp) -> Timestamp {
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let source = self.source();
        let paced_ms = source.fetched.lock().pace.time_ago_ms(age, source.clock.now());
        let ago_ms = now.physical_ms().saturating_sub(age_ms).max(paced_ms);
        // The writes of that millisecond are included.
        Timestamp::new(ago_ms.min(now.physical_ms()) + 1, 0).min(now)
    }

    /// The newest fetched timestamp, and how long ago it was requested.
    pub(crate) fn newest(&self) -> Option<(Timestamp, Duration)> {
        let source = self.source();
        let (fetched, sent) = source.fetched.lock().newest?;
        Some((fetched, source.clock.now().since(sent)))
    }

    pub(crate) fn fetched(&self, timestamp: Timestamp, sent: MonotonicTime, job_ids: Vec<u64>) {
        self.observe(timestamp);
        let mut fetched = self.fetched.lock();
        if fetched.newest.is_none_or(|(before, _)| before < timestamp) {
            fetched.newest = Some((timestamp, sent));
            fetched.pace.record(timestamp, sent);
            self.guarded_jobs.update(timestamp, job_ids);
        }
    }

    /// Updates [`Self::latest_seen`] with a timestamp from another source.
    pub fn observe(&self, timestamp: Timestamp) {
        self.latest_seen.fetch_max(timestamp.0, Ordering::AcqRel);
    }

    /// Waits until the background task has stopped, after its token was cancelled.
    pub async fn stopped(&self) {
        self.task.close();
        self.task.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use rangedb_types::ManualClock;
    use std::task::Waker;

    #[tokio::test]
    async fn requests_move_to_a_shared_stream_in_order_and_end_with_their_own_client() {
        let (gateway, node) = (TimestampClient::manual(), TimestampClient::manual());
        let request = || {
            let mut request = gateway.get(Instant::now() + Duration::from_secs(3600)).boxed();
            assert!((&mut request).now_or_never().is_none());
            request
        };
        let in_flight = request();
        gateway.queue.lock().open(None);
        assert!(
            gateway.queue.lock().poll_fetch(0, Waker::noop(), MonotonicTime::default).is_ready()
        );
        let waiting = request();
        gateway.move_requests_to(Arc::clone(&node));
        let later = request();
        node.fetched(Timestamp(3), node.clock.now(), Vec::new());
        for (at, (sender, _)) in (1..).zip(node.take_requests()) {
            sender.send(Timestamp(at)).unwrap();
        }
        let answers = [in_flight, waiting, later].map(|it| it.now_or_never().unwrap().unwrap().0);
        assert_eq!(answers, [1, 2, 3]);
        assert!(gateway.latest_seen() == Timestamp(3) && gateway.estimate().is_some());
        gateway.observe(Timestamp(9));
        assert_eq!([gateway.latest_seen().0, node.latest_seen().0], [9, 3]);

        let unanswered = request();
        gateway.stop.cancel();
        assert!(matches!(unanswered.now_or_never(), Some(Err(PlacementError::Stopped))));
    }

    /// Regression: with `Instant`, which stops during suspension, stale reads exceeded their `max_age`.
    #[test]
    fn the_estimate_includes_suspended_time() {
        let clock = Arc::new(ManualClock::new(0));
        let client = TimestampClient::with_clock(clock.clone(), CancellationToken::new());
        client.fetched(Timestamp::new(5_000, 0), clock.now(), Vec::new());
        clock.advance(Duration::from_secs(60));
        assert_eq!(client.estimate(), Some(Timestamp::new(65_001, 0)));
    }
}
