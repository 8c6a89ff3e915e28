//! What a feed from placement has to implement.

use super::OPEN_TIMEOUT;
use rangedb_placement_client::{PlacementClient, PlacementRpc, placement_client};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Response, Status, Streaming};

/// A source of reports from placement, which [`super::Cluster::follow`] keeps connected.
pub trait PlacementFeed: Send {
    /// Connects to placement's leader, and handles its reports until the connection ends.
    fn connect(&mut self, placement: &PlacementClient) -> impl Future<Output = FeedEnd> + Send;
}

/// How a connection of a feed ended.
pub enum FeedEnd {
    /// The connection did not work, so the pause before the next attempt grows.
    Failed,
    /// The connection worked before it broke, so the backoff is reset.
    Interrupted,
    /// The feed must not be connected again.
    Final,
}

/// A feed that is one stream of messages from placement.
pub trait StreamFeed: Send {
    type Message: Send;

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

    /// Called when placement's leader refuses to open the stream.
    fn refused(&mut self, _status: &Status) {}
}

impl<S: StreamFeed> PlacementFeed for S {
    async fn connect(&mut self, placement: &PlacementClient) -> FeedEnd {
        let deadline = Instant::now() + OPEN_TIMEOUT;
        let leader = match placement.leader(deadline).await {
            Ok(leader) => leader,
            Err(error) => {
                tracing::debug!(%error, watch = S::NAME, "no placement leader to watch");
                return FeedEnd::Failed;
            }
        };
        let rpc = placement_client(leader.channel.clone());
        let opened = tokio::time::timeout_at(deadline, self.open(rpc)).await;
        let mut messages = match opened {
            Ok(Ok(messages)) => messages.into_inner(),
            failed => {
                if let Ok(Err(status)) = failed {
                    tracing::debug!(%status, watch = S::NAME, "placement refused a watch");
                    self.refused(&status);
                }
                placement.invalidate_leader();
                return FeedEnd::Failed;
            }
        };
        let mut end = FeedEnd::Failed;
        let receiving = async {
            while let Ok(Some(message)) = next_message::<S>(&mut messages).await {
                end = FeedEnd::Interrupted;
                self.receive(message);
            }
        };
        tokio::select! {
            biased;
            () = receiving => {}
            () = placement.leader_replaced(&leader) => {}
        }
        placement.invalidate_leader();
        end
    }
}

async fn next_message<S: StreamFeed>(
    messages: &mut Streaming<S::Message>,
) -> Result<Option<S::Message>, Status> {
    let Some(silence_max) = S::SILENCE_MAX else { return messages.message().await };
    match tokio::time::timeout(silence_max, messages.message()).await {
        Ok(message) => message,
        Err(_) => {
            tracing::info!(
                watch = S::NAME,
                "the leader of placement is silent; searching for another one"
            );
            Ok(None)
        }
    }
}
