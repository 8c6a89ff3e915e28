//! The background task of [`TimestampClient`]: keeps one stream to the leader open, and distributes its batches.
//!
//! The task of HTTP/2 that writes the stream takes each fetch from the queue itself.

use super::TimestampClient;
use super::queue::{Batch, LocalOracle, Queue, Waiter};
use crate::client::{Leader, PlacementClient, placement_client};
use rangedb_host::Backoff;
use rangedb_proto::internal::v1::{TimestampBatch, TimestampRequest};
use rangedb_types::Timestamp;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use tracing::{debug, warn};

/// If a fetch takes longer, the stream is considered broken.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// An idle client fetches one timestamp at this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(120);
/// After this time without a leader, cancelled waiters are removed before the search continues.
const SEARCH_STEP: Duration = Duration::from_secs(1);
const BACKOFF_FIRST: Duration = Duration::from_millis(8);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

pub(crate) struct Fetcher {
    pub(crate) client: Arc<TimestampClient>,
    pub(crate) placement: Arc<PlacementClient>,
    pub(crate) local: Option<Weak<dyn LocalOracle>>,
}

impl Fetcher {
    pub(crate) async fn run(self, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.fetch_forever()).await;
        self.close_stream();
        let mut queue = self.client.queue.lock();
        queue.is_stopped = true;
        queue.waiters.clear();
    }

    async fn fetch_forever(&self) {
        let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
        loop {
            let Ok(leader) = self.placement.leader(Instant::now() + SEARCH_STEP).await else {
                self.client.queue.lock().requeue(Vec::new());
                continue;
            };
            let status = match self.open_stream(&leader).await {
                Ok(batches) => tokio::select! {
                    biased;
                    status = self.receive(batches, &mut backoff) => status,
                    () = self.placement.leader_replaced(&leader) => Status::unavailable("another member leads"),
                },
                Err(status) => status,
            };
            self.close_stream();
            debug!(address = %leader.address, %status, "timestamp stream ended");
            self.placement.invalidate(&leader, Some(&status));
            sleep(backoff.pause()).await;
        }
    }

    async fn open_stream(&self, leader: &Leader) -> Result<Streaming<TimestampBatch>, Status> {
        let requests = requests(Arc::clone(&self.client));
        let mut rpc = placement_client(leader.channel.clone());
        let opened = timeout(FETCH_TIMEOUT, rpc.timestamps(requests)).await;
        let batches = opened.map_err(|_| Status::unavailable("the stream did not open"))??;
        let local = self.local.clone().filter(|local| self.is_own_placement(local));
        // In this order, and the reverse in `close_stream`, for `TimestampClient::disconnected`.
        self.client.has_stream.send_replace(true);
        self.client.queue.lock().open(local);
        self.refresh();
        Ok(batches.into_inner())
    }

    fn close_stream(&self) {
        self.client.queue.lock().close();
        self.client.has_stream.send_replace(false);
    }

    /// False if the member belongs to another cluster, or was left out by a recovery of placement.
    fn is_own_placement(&self, local: &Weak<dyn LocalOracle>) -> bool {
        let (local, cluster_id) = (local.upgrade(), self.placement.cluster_id());
        let generation = self.placement.placement_generation();
        local.zip(cluster_id).is_some_and(|(local, id)| local.belongs_to(id, generation))
    }

    /// Distributes batches until the stream fails. Returns the reason.
    async fn receive(
        &self,
        mut batches: Streaming<TimestampBatch>,
        backoff: &mut Backoff,
    ) -> Status {
        // One timer for all fetches: it is set again only when it has expired.
        let mut check = std::pin::pin!(sleep(FETCH_TIMEOUT));
        loop {
            tokio::select! {
                biased;
                batch = batches.message() => match batch {
                    Ok(Some(batch)) => {
                        self.distribute(batch);
                        backoff.reset();
                    }
                    Ok(None) => return Status::unavailable("the member ended the stream"),
                    Err(status) => return status,
                },
                () = &mut check => {
                    let sent = self.client.queue.lock().fetch_sent();
                    let waited = sent.map_or(Duration::ZERO, |at| self.client.clock.now().since(at));
                    if waited >= FETCH_TIMEOUT {
                        return Status::unavailable("a timestamp request timed out");
                    }
                    check.as_mut().reset(Instant::now() + (FETCH_TIMEOUT - waited));
                    if self.client.newest().is_none_or(|(_, age)| age >= REFRESH_INTERVAL) {
                        self.refresh();
                    }
                }
            }
        }
    }

    /// Causes a fetch even if nothing waits, to update the newest timestamp.
    fn refresh(&self) {
        let mut queue = self.client.queue.lock();
        if queue.waiters.is_empty() {
            let sender = oneshot::channel().0;
            queue.waiters.push(Waiter { sender, trace: None, is_aligned: false });
        }
        Queue::wake_writer(queue);
    }

    /// Distributes a batch to the waiters of its fetch. Remaining timestamps are discarded: they must not serve
    /// requests that arrived after the fetch was sent.
    fn distribute(&self, batch: TimestampBatch) {
        let now = self.client.clock.now();
        let Some(fetch) = self.client.queue.lock().take_fetch(&batch, now) else {
            warn!(tag = batch.tag, "discarded an unexpected batch of timestamps");
            return;
        };
        if batch.count > 0 {
            let last = Timestamp(batch.first + u64::from(batch.count) - 1);
            self.client.fetched(last, fetch.sent, batch.guarded_job_ids);
        }
        let mut batch = Batch::new(Timestamp(batch.first), batch.count);
        let unserved: Vec<_> = fetch.waiters.into_iter().filter_map(|it| batch.serve(it)).collect();
        let mut queue = self.client.queue.lock();
        if !unserved.is_empty() {
            queue.requeue(unserved);
        }
        Queue::wake_writer(queue);
    }
}

/// The fetches of the stream that is opened next.
fn requests(client: Arc<TimestampClient>) -> impl futures::Stream<Item = TimestampRequest> + Send {
    let stream = client.queue.lock().stream;
    let mut pause: Option<Pin<Box<Sleep>>> = None;
    futures::stream::poll_fn(move |context| {
        if let Some(timer) = &mut pause {
            ready!(timer.as_mut().poll(context));
            pause = None;
        }
        let mut queue = client.queue.lock();
        let request = ready!(queue.poll_fetch(stream, context.waker(), || client.clock.now()));
        pause = queue.spacing().map(|time| Box::pin(sleep(time)));
        Poll::Ready(request)
    })
}
