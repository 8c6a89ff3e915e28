//! Cuts a large message into pieces, and joins them again.
//!
//! Invariant: both ends keep a partial message in the state of its stream, so it is lost with that stream.

use super::metrics::{self, dropped};
use bytes::Bytes;
use prost::Message as _;
use rangedb_proto::convert::Malformed;
use rangedb_proto::internal::v1 as wire;
use rangedb_service::memory::{ByteBudget, Reservation};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use std::collections::HashMap;

/// The most partial messages of one stream. A part of the protocol.
pub(super) const PARTIAL_MESSAGES_MAX: usize = 3;

/// What remains to be sent of a message.
pub(super) struct UnsentPieces {
    total_bytes: usize,
    rest: Bytes,
}

impl UnsentPieces {
    pub fn new(content: &wire::RaftMessages) -> Self {
        let rest = Bytes::from(content.encode_to_vec());
        Self { total_bytes: rest.len(), rest }
    }

    pub fn take(&mut self, range_id: u64, bytes_max: usize) -> wire::RaftPiece {
        let offset = (self.total_bytes - self.rest.len()) as u64;
        let data = self.rest.split_to(bytes_max.min(self.rest.len()));
        wire::RaftPiece { range_id, total_bytes: self.total_bytes as u64, offset, data }
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }
}

/// The partial messages of an incoming stream, by their ranges.
#[derive(Default)]
pub(super) struct ReceivedPieces(HashMap<u64, PartialMessage>);

struct PartialMessage {
    total_bytes: u64,
    received_bytes: u64,
    /// `None` if there was no memory. The message is then dropped, and Raft sends it again.
    buffer: Option<(Vec<u8>, Reservation)>,
}

impl ReceivedPieces {
    /// Returns the content that this piece completes.
    pub fn add(
        &mut self,
        piece: &wire::RaftPiece,
        memory: &ByteBudget,
    ) -> Result<Option<wire::RaftMessages>, Malformed> {
        let mut partial = match self.0.remove(&piece.range_id) {
            Some(partial) => partial,
            None => self.begin(piece, memory)?,
        };
        let expected = (partial.total_bytes, partial.received_bytes);
        partial.received_bytes += piece.data.len() as u64;
        if (piece.total_bytes, piece.offset) != expected
            || partial.received_bytes > piece.total_bytes
        {
            return Err(Malformed("a piece that does not continue its message"));
        }
        if let Some((buffer, _)) = &mut partial.buffer {
            buffer.extend_from_slice(&piece.data);
        }
        if partial.received_bytes < partial.total_bytes {
            self.0.insert(piece.range_id, partial);
            return Ok(None);
        }
        let Some((buffer, _)) = partial.buffer else {
            metrics::DROPPED.with_label_values(&[dropped::QUEUE_FULL]).inc();
            return Ok(None);
        };
        let content = wire::RaftMessages::decode(Bytes::from(buffer));
        content.map(Some).map_err(|_| Malformed("pieces that cannot be decoded"))
    }

    fn begin(
        &self,
        piece: &wire::RaftPiece,
        memory: &ByteBudget,
    ) -> Result<PartialMessage, Malformed> {
        let total_bytes = piece.total_bytes;
        if self.0.len() == PARTIAL_MESSAGES_MAX || total_bytes > MESSAGE_BYTES_MAX as u64 {
            return Err(Malformed("pieces of too many messages, or of too large a one"));
        }
        // What belongs to no range is an attachment, which may be lost only with its stream.
        let exempt = (piece.range_id == 0).then(Reservation::default);
        let reserved = memory.try_reserve(total_bytes).or(exempt);
        let buffer = reserved.map(|it| (Vec::with_capacity(total_bytes as usize), it));
        Ok(PartialMessage { total_bytes, received_bytes: 0, buffer })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn halves(range_id: u64) -> [wire::RaftPiece; 2] {
        let message = wire::RaftMessage { message: vec![7; 3000].into(), ..Default::default() };
        let content = wire::RaftMessages { messages: vec![message], ..Default::default() };
        let mut unsent = UnsentPieces::new(&content);
        [unsent.take(range_id, 2000), unsent.take(range_id, 2000)]
    }

    #[test]
    fn without_memory_a_message_is_dropped_and_an_attachment_is_not() {
        let (memory, mut received) = (ByteBudget::new(4 << 10), ReceivedPieces::default());
        let mut add = |half: usize| {
            [1, 2, 0].map(|range| received.add(&halves(range)[half], &memory).unwrap().is_some())
        };
        assert_eq!((add(0), add(1)), ([false; 3], [true, false, true]));
        assert_eq!(memory.used_bytes(), 0);
    }

    #[test]
    fn pieces_that_do_not_fit_together_are_refused() {
        let (memory, [first, second]) = (ByteBudget::new(1 << 20), halves(1));
        let with_total = |total_bytes| wire::RaftPiece { total_bytes, ..first.clone() };
        for pieces in [
            vec![second],
            vec![first.clone(), first.clone()],
            vec![with_total(10)],
            vec![with_total(2000)],
            vec![with_total(u64::MAX)],
            (1..=4).map(|range| halves(range)[0].clone()).collect(),
        ] {
            let mut received = ReceivedPieces::default();
            let refused = pieces.iter().position(|it| received.add(it, &memory).is_err());
            assert_eq!(refused, Some(pieces.len() - 1));
        }
        assert_eq!(memory.used_bytes(), 0);
    }
}
