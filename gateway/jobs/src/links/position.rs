//! Reads and replaces the position of a link.

use super::chunk::{Chunk, ChunkContent, TwoWay};
use super::commit::{commit_chunk, position_at};
use super::error::LinkError;
use super::registry::Replication;
use crate::metrics::LOST_WRITES;
use crate::runner::deadline;
use bytes::Bytes;
use futures::FutureExt as _;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::SystemRandom;
use rangedb_jobs::links::{Link, Phase, Position, Start};
use rangedb_types::bandwidth::transfer_time;
use rangedb_types::{Random as _, Timestamp};
use std::time::Duration;

/// How often an administrator's change of the position is repeated after a chunk has overtaken it.
const ATTEMPTS_MAX: usize = 20;
/// What the time limit of a commit grows by for each key.
const KEY_TIME: Duration = Duration::from_millis(1);

/// The position of a link as it was read or written last.
pub(super) struct Cursor {
    cluster: Replication,
    link_id: u64,
    stored: Option<Bytes>,
    pub position: Option<Position>,
}

impl Cursor {
    pub(super) async fn read(cluster: &Replication, link_id: u64) -> Result<Self, LinkError> {
        let (dispatcher, deadline) = (&cluster.dispatcher, deadline());
        let now = dispatcher.timestamp(deadline).await?;
        let stored = position_at(dispatcher, link_id, now, deadline).boxed().await?.map(|it| it.0);
        let position = stored.as_deref().map(|json| decode(link_id, json)).transpose()?;
        Ok(Self { cluster: cluster.clone(), link_id, stored, position })
    }

    /// Gives a link that begins without a copy its first position, unless it has one.
    pub(super) async fn begin(&mut self, link: &Link) -> Result<(), LinkError> {
        match first_position(link).filter(|_| self.position.is_none()) {
            Some(position) => self.replace(position).await,
            None => Ok(()),
        }
    }

    /// Stores a position without other writes.
    pub(super) async fn replace(&mut self, position: Position) -> Result<(), LinkError> {
        self.commit(position, ChunkContent::default(), None).await
    }

    /// Stores writes with the position behind them. Fails if the position has changed since this cursor saw it.
    pub(super) async fn commit(
        &mut self,
        position: Position,
        content: ChunkContent,
        two_way: Option<TwoWay>,
    ) -> Result<(), LinkError> {
        let position = Position { nonce: SystemRandom.next_u64(), ..position };
        let stored = Bytes::from(serde_json::to_vec(&position).expect("plain records serialise"));
        let deadline = deadline() + time_for(&content);
        let (link_id, expected) = (self.link_id, self.stored.clone());
        let chunk = Chunk { link_id, expected, position: Some(stored.clone()), content, two_way };
        let lost = commit_chunk(&self.cluster.dispatcher, chunk, deadline).boxed().await?;
        LOST_WRITES.inc_by(lost);
        (self.stored, self.position) = (Some(stored), Some(position));
        Ok(())
    }
}

/// That of a link that begins without a copy.
const fn first_position(link: &Link) -> Option<Position> {
    let (version, history_id, phase) = match link.start {
        Start::Empty | Start::Overwrite => return None,
        Start::Switch { version, history_id, .. } => (version, history_id, Phase::Following),
        Start::TwoWay { version, history_id } => {
            (version, history_id, Phase::TwoWay { sent_after: Timestamp::ZERO })
        }
    };
    Some(Position { nonce: 0, copy: link.copy, history_id, version, phase })
}

fn decode(link_id: u64, json: &[u8]) -> Result<Position, Failure> {
    serde_json::from_slice(json).map_err(|error| Failure::Corrupt {
        message: format!("the position of link {link_id} cannot be read: {error}"),
    })
}

fn time_for(ChunkContent { writes, .. }: &ChunkContent) -> Duration {
    let sizes = writes.iter().map(|it| it.key.len() + it.value.as_ref().map_or(0, Bytes::len));
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    transfer_time(sizes.sum()) + KEY_TIME * count(writes.len())
}

impl Replication {
    /// The position that a link had at a version of this cluster, if its present copy had ended then.
    pub(super) async fn position_at(
        &self,
        link: &Link,
        version: Timestamp,
    ) -> Result<Option<Position>, LinkError> {
        let stored = position_at(&self.dispatcher, link.id, version, deadline()).boxed().await?;
        let position = stored.map(|(json, _)| decode(link.id, &json)).transpose()?;
        Ok(position
            .or_else(|| first_position(link))
            .filter(|it| it.source_version(link.copy).is_some()))
    }

    /// Replaces the position of a link, so that no chunk that was read before can be committed. `next` gets the present
    /// position and a version above all its writes, and returns `None` to leave it. Returns the position afterwards.
    pub(super) async fn fence(
        &self,
        link_id: u64,
        next: fn(Option<Position>, Timestamp) -> Option<Position>,
    ) -> Result<Option<Position>, LinkError> {
        for _ in 0..ATTEMPTS_MAX {
            let mut cursor = Cursor::read(self, link_id).await?;
            let Some(position) = next(cursor.position.clone(), self.now().await?) else {
                return Ok(cursor.position);
            };
            match cursor.replace(position).await {
                Err(error) if error.is_overtaken() => {}
                replaced => return replaced.map(|()| cursor.position),
            }
        }
        Err(LinkError::refused("the link could not be stopped; repeat the command"))
    }
}
