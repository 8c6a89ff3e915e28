//! The background task of [`TimestampClient`], which fetches timestamps over one stream to the leader.
//!
//! Invariant: the waiters of a fetch were in the queue before the fetch was sent.

use crate::client::{Leader, PlacementClient, placement_client};
use crate::timestamps::{TimestampClient, Waiter};
use rangedb_proto::internal::v1::{TimestampBatch, TimestampRequest};
use rangedb_service::traces::TraceContext;
use rangedb_types::{Backoff, MonotonicTime, Timestamp};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use tracing::{debug, warn};

/// Maximum number of concurrent fetches. Each fetch costs placement a quorum round, and those limit the write
/// throughput: with one fetch at a time, batches grow with the load.
const FETCHES_MAX: usize = 1;
/// Maximum number of timestamps in one fetch.
const BATCH_MAX: usize = 10_000;
/// Maximum number of traces that continue in placement with one fetch.
const TRACES_MAX: usize = 64;
/// If a fetch takes longer, the stream is considered broken.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// An idle client fetches one timestamp at this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(120);
/// After this time without a leader, cancelled waiters are removed before the search continues.
const SEARCH_STEP: Duration = Duration::from_secs(1);
const BACKOFF_FIRST: Duration = Duration::from_millis(8);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// A request that has no response yet.
struct Fetch {
    tag: u64,
    sent: Instant,
    /// The same time on the clock that includes suspension.
    sent_at: MonotonicTime,
    waiters: Vec<Waiter>,
}

pub(crate) async fn run(
    client: Arc<TimestampClient>,
    placement: Arc<PlacementClient>,
    cancel: CancellationToken,
) {
    tokio::select! {
        () = cancel.cancelled() => {}
        () = fetch_forever(&client, &placement) => {}
    }
    let mut queue = client.queue.lock();
    queue.stopped = true;
    queue.waiters.clear();
}

async fn fetch_forever(client: &TimestampClient, placement: &PlacementClient) {
    let mut next_tag = 1;
    let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
    loop {
        client.remove_cancelled();
        let Ok(leader) = placement.leader(Instant::now() + SEARCH_STEP).await else { continue };
        let mut session = match Session::open(&leader, next_tag).await {
            Ok(session) => session,
            Err(status) => {
                debug!(address = %leader.address, %status, "could not open a timestamp stream");
                placement.invalidate(&leader, Some(&status));
                sleep(backoff.pause()).await;
                continue;
            }
        };
        client.has_stream.send_replace(true);
        let status = session.serve(client, &mut backoff).await;
        client.has_stream.send_replace(false);
        debug!(address = %leader.address, %status, "timestamp stream ended");
        placement.invalidate(&leader, Some(&status));
        next_tag = session.next_tag;
        client.requeue_fetches(session.fetches);
        sleep(backoff.pause()).await;
    }
}

/// One stream to one leader.
struct Session {
    requests: mpsc::Sender<TimestampRequest>,
    replies: Streaming<TimestampBatch>,
    fetches: VecDeque<Fetch>,
    next_tag: u64,
}

impl Session {
    async fn open(leader: &Leader, next_tag: u64) -> Result<Self, Status> {
        let (requests, outgoing) = mpsc::channel(FETCHES_MAX);
        let mut rpc = placement_client(leader.channel.clone());
        let opened = timeout(FETCH_TIMEOUT, rpc.timestamps(ReceiverStream::new(outgoing))).await;
        let replies =
            opened.map_err(|_| Status::unavailable("the stream did not open"))??.into_inner();
        Ok(Self { requests, replies, fetches: VecDeque::new(), next_tag })
    }

    /// Fetches timestamps until the stream fails. Returns the reason.
    async fn serve(&mut self, client: &TimestampClient, backoff: &mut Backoff) -> Status {
        let mut refresh_at = Instant::now();
        loop {
            let idle = self.fetches.is_empty();
            if let Err(status) = self.send(client, idle && refresh_at <= Instant::now()) {
                return status;
            }
            let oldest = self.fetches.front().map(|fetch| fetch.sent + FETCH_TIMEOUT);
            let wake_at = oldest.unwrap_or(refresh_at);
            tokio::select! {
                biased;
                reply = self.replies.message() => match reply {
                    Ok(Some(batch)) => {
                        self.distribute(client, batch);
                        refresh_at = Instant::now() + REFRESH_INTERVAL;
                        backoff.reset();
                    }
                    Ok(None) => return Status::unavailable("the member ended the stream"),
                    Err(status) => return status,
                },
                () = client.arrived.notified(), if self.fetches.len() < FETCHES_MAX => {}
                () = sleep_until(wake_at) => {
                    if oldest.is_some() {
                        return Status::unavailable("a timestamp request timed out");
                    }
                }
            }
        }
    }

    /// Sends a fetch for the current waiters. With `refresh`, also without waiters, to update the newest timestamp.
    fn send(&mut self, client: &TimestampClient, mut refresh: bool) -> Result<(), Status> {
        while self.fetches.len() < FETCHES_MAX {
            let waiters = client.take_waiters();
            if waiters.is_empty() && !refresh {
                return Ok(());
            }
            refresh = false;
            let tag = self.next_tag;
            self.next_tag += 1;
            let count = u32::try_from(waiters.len().max(1)).unwrap_or(u32::MAX);
            let traces = waiters.iter().filter_map(|waiter| waiter.trace);
            let traces = traces.take(TRACES_MAX).map(TraceContext::encode).collect();
            let (sent, sent_at) = (Instant::now(), client.clock.now());
            self.fetches.push_back(Fetch { tag, sent, sent_at, waiters });
            // The channel has capacity for every fetch that may be in flight.
            self.requests
                .try_send(TimestampRequest { tag, count, traces })
                .map_err(|_| Status::unavailable("the timestamp stream is closed"))?;
        }
        Ok(())
    }

    /// Distributes a batch to the waiters of its fetch. Remaining timestamps are discarded: they must not serve
    /// requests that arrived after the fetch was sent.
    fn distribute(&mut self, client: &TimestampClient, batch: TimestampBatch) {
        let Some(place) = self.fetches.iter().position(|fetch| fetch.tag == batch.tag) else {
            warn!(tag = batch.tag, "discarded an unexpected batch of timestamps");
            return;
        };
        let Some(mut fetch) = self.fetches.remove(place) else { return };
        let count = (batch.count as usize).min(fetch.waiters.len());
        if batch.count > 0 {
            let last = Timestamp(batch.first + u64::from(batch.count) - 1);
            client.fetched(last, fetch.sent_at);
        }
        let unserved = fetch.waiters.split_off(count);
        for (timestamp, waiter) in (batch.first..).zip(fetch.waiters) {
            // The timestamp of a cancelled request is lost.
            let _ = waiter.sender.send(Timestamp(timestamp));
        }
        if !unserved.is_empty() {
            client.requeue(unserved);
        }
    }
}

impl TimestampClient {
    /// Takes the current waiters, oldest first.
    fn take_waiters(&self) -> Vec<Waiter> {
        let mut queue = self.queue.lock();
        if queue.waiters.len() <= BATCH_MAX {
            return std::mem::take(&mut queue.waiters);
        }
        let rest = queue.waiters.split_off(BATCH_MAX);
        std::mem::replace(&mut queue.waiters, rest)
    }

    /// Puts waiters without a timestamp back to the front of the queue.
    fn requeue(&self, mut waiters: Vec<Waiter>) {
        waiters.retain(|waiter| !waiter.sender.is_closed());
        let mut queue = self.queue.lock();
        waiters.append(&mut queue.waiters);
        queue.waiters = waiters;
    }

    fn requeue_fetches(&self, fetches: VecDeque<Fetch>) {
        self.requeue(fetches.into_iter().flat_map(|fetch| fetch.waiters).collect());
    }

    /// Removes requests whose deadline has passed.
    fn remove_cancelled(&self) {
        self.queue.lock().waiters.retain(|waiter| !waiter.sender.is_closed());
    }
}
