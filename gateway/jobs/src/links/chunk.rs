//! The changes that a link commits together, and the writes of their transaction.

use bytes::Bytes;
use rangedb_gateway_core::transaction::{DeletedSpans, StepContent, StepHooks, Write, WriteOp};
use rangedb_proto::internal::v1::transaction_step;
use rangedb_types::key::is_system_key;
use rangedb_types::{Span, Timestamp};
use std::sync::atomic::{AtomicU64, Ordering};

/// Changes of another cluster, and the position of their link before and after them.
#[derive(Clone, Debug)]
pub struct Chunk {
    pub link_id: u64,
    /// The position that the link must have for the chunk to commit; `None`: the link has no position yet.
    pub expected: Option<Bytes>,
    /// The position of the link after the chunk; `None` removes the position.
    pub position: Option<Bytes>,
    pub content: ChunkContent,
    /// The conflict rule of a two-way link. `None` for a one-way link, whose writes always win.
    pub two_way: Option<TwoWay>,
}

/// What a chunk changes besides the position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChunkContent {
    /// Puts and deletes, in any order. Of several writes of one key, the one with the greatest origin is applied, and
    /// among equal origins the last one.
    pub writes: Vec<LinkWrite>,
    /// The spans that one version has deleted. The writes are then of the same version, and survive the deletion.
    pub deleted: Vec<Span>,
}

/// A put or delete of another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkWrite {
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    /// The version of the write in the source cluster. Never zero.
    pub origin: Timestamp,
    /// When the value expires. If that has passed, the key is deleted.
    pub expiry: Option<Timestamp>,
}

/// How the writes of a two-way link compare with those of this cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TwoWay {
    /// True if the link's write wins against a local write with the same version, because the other cluster has the
    /// greater id.
    pub wins_ties: bool,
    /// Local versions at or below this timestamp always lose: they are older than the link, or are never sent to the
    /// other cluster.
    pub sent_after: Timestamp,
}

pub(super) fn position_key(link_id: u64) -> Bytes {
    format!("_/replication/{link_id}").into()
}

impl Chunk {
    /// Sorts the writes by key, with one for each key.
    pub(super) fn normalize(&mut self) {
        let writes = &mut self.content.writes;
        // A source never sends its own system keys, and must not replace a position here.
        writes.retain(|write| !is_system_key(&write.key));
        writes.reverse();
        writes.sort_by(|a, b| a.key.cmp(&b.key).then(b.origin.cmp(&a.origin)));
        writes.dedup_by(|later, first| later.key == first.key);
    }

    pub(super) fn greatest_origin(&self) -> Timestamp {
        self.content.writes.iter().map(|write| write.origin).max().unwrap_or_default()
    }

    pub(super) fn deleted_spans(&self) -> DeletedSpans {
        DeletedSpans::new(self.content.deleted.iter().map(|span| span.clone().into()).collect())
    }

    /// The sorted writes of the chunk's transaction, including the write of the link's position. A value that has
    /// expired at `now` becomes a delete.
    pub(super) fn writes_at(&self, now: Timestamp) -> (Vec<Write>, LinkCommit) {
        let write = |key: Bytes, value: Option<Bytes>| Write {
            key,
            write_op: value.map_or(WriteOp::Delete, WriteOp::Put),
            ttl_ms: 0,
        };
        let (mut writes, mut origins) = (Vec::new(), Vec::new());
        for LinkWrite { key, value, origin, expiry } in &self.content.writes {
            let is_alive = expiry.is_none_or(|expiry| expiry > now);
            writes.push(write(key.clone(), value.clone().filter(|_| is_alive)));
            origins.push((*origin, expiry.unwrap_or_default()));
        }
        let key = position_key(self.link_id);
        let at = writes.partition_point(|write| write.key < key);
        writes.insert(at, write(key, self.position.clone()));
        origins.insert(at, (Timestamp::ZERO, Timestamp::ZERO));
        let link = transaction_step::Link {
            id: self.link_id,
            two_way: self.two_way.is_some(),
            wins_ties: self.two_way.is_some_and(|rule| rule.wins_ties),
            sent_after_version: self.two_way.map_or(0, |rule| rule.sent_after.0),
        };
        (writes, LinkCommit { link, origins, lost: AtomicU64::new(0) })
    }
}

/// One attempt to commit a chunk. Unlike other writes, those of a chunk carry their version in the source cluster
/// (their origin), and in a two-way link they may lose against newer local writes.
pub(super) struct LinkCommit {
    link: transaction_step::Link,
    /// The origin and the expiry of each write; zero if it has none.
    origins: Vec<(Timestamp, Timestamp)>,
    pub(super) lost: AtomicU64,
}

impl StepHooks for LinkCommit {
    fn amend(&self, (transaction, writes): &mut StepContent, part: &[usize]) {
        transaction.link = Some(self.link);
        for (write, at) in writes.iter_mut().zip(part) {
            let (origin, expiry) = self.origins[*at];
            (write.origin_version, write.expiry_version) = (origin.0, expiry.0);
        }
    }

    fn count_lost(&self, writes: u64) {
        self.lost.fetch_add(writes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(content: ChunkContent) -> Chunk {
        let position = Some(Bytes::from_static(b"p"));
        let mut chunk = Chunk { link_id: 7, expected: None, position, content, two_way: None };
        chunk.normalize();
        chunk
    }

    #[test]
    fn the_newest_write_of_each_key_is_committed_with_the_position() {
        let put = |key: &'static str, value: &'static str, origin, expiry: Option<u64>| LinkWrite {
            key: key.into(),
            value: Some(value.into()),
            origin: Timestamp(origin),
            expiry: expiry.map(Timestamp),
        };
        let writes = vec![
            put("b", "new", 5, Some(101)),
            put("b", "old", 4, None),
            put("_/replication/7", "foreign", 9, None),
            put("A", "expired", 6, Some(100)),
        ];
        let chunk = normalized(ChunkContent { writes, deleted: Vec::new() });
        assert_eq!(chunk.greatest_origin(), Timestamp(6));
        let (writes, _) = chunk.writes_at(Timestamp(100));
        let writes: Vec<_> = writes.into_iter().map(|it| (it.key, it.write_op)).collect();
        let expected = [
            (Bytes::from("A"), WriteOp::Delete),
            (Bytes::from("_/replication/7"), WriteOp::Put("p".into())),
            (Bytes::from("b"), WriteOp::Put("new".into())),
        ];
        assert_eq!(writes, expected);
    }

    #[test]
    fn the_parts_of_a_deletion_are_joined() {
        let span = |start: &str, end: &str| Span { start: start.into(), end: end.into() };
        let parts =
            vec![span("x", ""), span("c", "e"), span("", "c"), span("d", "d1"), span("y", "z")];
        let chunk = normalized(ChunkContent { writes: Vec::new(), deleted: parts });
        let joined = [span("", "e"), span("x", "")].map(Span::<Bytes>::from);
        assert_eq!(chunk.deleted_spans().as_slice(), joined);
    }
}
