//! How placement keeps gateways up to date. A feed reads the state, sends what is new, and waits for the next change.
//! This module does the waiting, and ends the feed when its caller disconnects or the leadership term ends.

use super::{ResponseSender, ResponseStream, Services, not_leader};
use crate::leader::LeaderState;
use crate::metrics::OpenStream;
use crate::state::State;
use rangedb_host::boxed;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

/// How long an error waits for room in its stream. A member that stops waits longer than this for its streams.
const LAST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The stream to one caller.
pub(super) struct Feed<T> {
    pub(super) services: Services,
    pub(super) leader: Arc<LeaderState>,
    pub(super) outgoing: ResponseSender<T>,
}

impl<T> Feed<T> {
    /// Waits while the caller's queue is full.
    pub(super) async fn send(&self, message: T) -> Result<(), Status> {
        self.outgoing
            .send(Ok(message))
            .await
            .map_err(|_| Status::cancelled("the caller has disconnected"))
    }
}

/// Waits for a change. False if `until` comes first.
pub(super) async fn next_change<T>(
    changes: &mut watch::Receiver<T>,
    until: Option<Instant>,
) -> bool {
    let changed = async { changes.changed().await.expect("the leader's state keeps the sender") };
    match until {
        Some(until) => timeout_at(until, changed).await.is_ok(),
        None => {
            changed.await;
            true
        }
    }
}

impl Services {
    /// Starts a feed. `serve` is dropped at any `await` when the feed ends.
    pub(super) fn feed<T: Send + 'static, F>(
        &self,
        kind: &str,
        queued_max: usize,
        leader: Arc<LeaderState>,
        serve: impl FnOnce(Feed<T>) -> F,
    ) -> Response<ResponseStream<T>>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        self.stream(kind, queued_max, |outgoing| {
            let feed = Feed {
                services: self.clone(),
                leader: Arc::clone(&leader),
                outgoing: outgoing.clone(),
            };
            let serving = serve(feed);
            async move {
                tokio::select! {
                    served = while_leading(&leader, serving) => served?,
                    () = outgoing.closed() => Ok(()),
                }
            }
        })
    }

    /// Runs `serve` as the task of a stream, whose label in metrics is `kind`. An error follows the queued messages.
    pub(super) fn stream<T: Send + 'static, F>(
        &self,
        kind: &str,
        queued_max: usize,
        serve: impl FnOnce(ResponseSender<T>) -> F,
    ) -> Response<ResponseStream<T>>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (outgoing, responses) = mpsc::channel(queued_max);
        let (open, serving) = (OpenStream::new(kind), serve(outgoing.clone()));
        self.tasks.spawn(boxed(async move {
            if let Err(status) = serving.await {
                let _disconnected = outgoing.send_timeout(Err(status), LAST_MESSAGE_TIMEOUT).await;
            }
            drop(open);
        }));
        Response::new(Box::pin(ReceiverStream::new(responses)))
    }

    /// For a feed that its caller polls: waits up to `wait_max` while a condition holds. Returns whether it held at first.
    pub(super) async fn wait_while(
        &self,
        leader: &LeaderState,
        wait_max: Duration,
        holds: impl Fn(&State) -> bool + Copy + Send,
    ) -> Result<bool, Status> {
        let (mut revisions, end) = (self.consensus.revisions(), Instant::now() + wait_max);
        if !self.consensus.read(holds) {
            return Ok(false);
        }
        while while_leading(leader, next_change(&mut revisions, Some(end))).await?
            && self.consensus.read(holds)
        {}
        Ok(true)
    }
}

/// Drops the work when the leadership term ends, and refers the caller to the next leader.
pub(super) async fn while_leading<F: Future>(
    leader: &LeaderState,
    work: F,
) -> Result<F::Output, Status> {
    tokio::select! {
        biased;
        () = leader.ended.cancelled() => Err(not_leader(&leader.consensus)),
        output = work => Ok(output),
    }
}
