//! Streams on which placement announces changes.
//!
//! Owns: finding placement's leader, opening the stream, and reopening it with backoff and jitter, so that gateways
//! do not reconnect at the same time. Must not know: what the messages mean.

use crate::backoff::Backoff;
use rangedb_placement_client::{PlacementClient, PlacementRpc, placement_client};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status, Streaming};

/// The time limit for opening a stream, and the pauses between attempts.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// One kind of stream, and how its messages are handled.
pub trait Watch {
    type Message;

    const NAME: &'static str;
    /// After this time without a message, the leader counts as hung, and the next one is searched for. `None` if the
    /// stream may be silent.
    const SILENCE_MAX: Option<Duration> = None;

    /// Opens the stream, starting after the last received message.
    fn open(
        &self,
        rpc: PlacementRpc,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Message>>, Status>> + Send;

    /// Handles one message.
    fn receive(&mut self, message: Self::Message);

    /// The leader refused to open the stream.
    fn refused(&mut self, _status: &Status) {}
}

/// Watches until cancelled. While placement is unavailable, the last received state stays in use.
pub async fn watch<W: Watch>(
    mut watch: W,
    placement: &PlacementClient,
    cancel: &CancellationToken,
) {
    let mut backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX);
    loop {
        let received = tokio::select! {
            () = cancel.cancelled() => return,
            received = follow(&mut watch, placement) => received,
        };
        if received {
            backoff.reset();
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(backoff.pause()) => {}
        }
    }
}

/// Follows one stream to its end. Returns true if it received a message.
async fn follow<W: Watch>(watch: &mut W, placement: &PlacementClient) -> bool {
    let deadline = Instant::now() + OPEN_TIMEOUT;
    let channel = match placement.leader_channel(deadline).await {
        Ok(channel) => channel,
        Err(error) => {
            tracing::debug!(%error, watch = W::NAME, "no placement leader to watch");
            return false;
        }
    };
    let opened = tokio::time::timeout_at(deadline, watch.open(placement_client(channel))).await;
    let mut messages = match opened {
        Ok(Ok(messages)) => messages.into_inner(),
        Ok(Err(status)) => {
            tracing::debug!(%status, watch = W::NAME, "placement refused a watch");
            watch.refused(&status);
            placement.invalidate_leader();
            return false;
        }
        Err(_) => {
            placement.invalidate_leader();
            return false;
        }
    };
    let mut received = false;
    while let Ok(Some(message)) = next_message::<W>(&mut messages).await {
        received = true;
        watch.receive(message);
    }
    placement.invalidate_leader();
    received
}

async fn next_message<W: Watch>(
    messages: &mut Streaming<W::Message>,
) -> Result<Option<W::Message>, Status> {
    let Some(silence_max) = W::SILENCE_MAX else { return messages.message().await };
    match tokio::time::timeout(silence_max, messages.message()).await {
        Ok(message) => message,
        Err(_) => {
            tracing::info!(
                watch = W::NAME,
                "the leader of placement is silent; searching for another one"
            );
            Ok(None)
        }
    }
}
