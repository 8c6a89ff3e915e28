//! Fills the frames of one stream. While not everything fits into one, ranges take turns: each sends a message, or a
//! piece of a large one.
//!
//! Invariants:
//! 1. Nothing leaves before an earlier message of its range has left completely. So an append finds the entries before
//!    it, and a release ends the binding that an earlier message has made.
//! 2. Attachments without a range keep their order among themselves.
//! 3. Only one message of each size class is partly sent. That limits the receiver's memory, and a message waits for
//!    none of a larger class.

use super::metrics::{self, dropped};
use super::pieces::{PARTIAL_MESSAGES_MAX, UnsentPieces};
use super::queue::{QueueSize, Queued};
use super::window::{FrameLimits, PIECE_BYTES_MIN};
use super::wire::encode;
use super::{Attachment, Outbound};
use raft::eraftpb::Message;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{NodeId, planted};
use std::collections::{BTreeMap, VecDeque};

/// Nothing is added to a frame of this size.
const FRAME_BYTES: usize = 1 << 20;
/// The bounds between the size classes.
const CLASS_BOUNDS: [usize; PARTIAL_MESSAGES_MAX - 1] = [256 << 10, 2 << 20];

/// What a stream has taken from the queue, and not sent yet.
pub(super) struct RangeTurns {
    from: NodeId,
    /// No lane is empty. Lane 0 has what belongs to no range.
    lanes: BTreeMap<u64, VecDeque<Queued>>,
    /// Each key of `lanes` once.
    turns: VecDeque<u64>,
    /// For each size class, the range whose first message is partly sent.
    begun: [Option<(u64, UnsentPieces)>; PARTIAL_MESSAGES_MAX],
    /// Of the messages that have not begun to leave.
    pub waiting: QueueSize,
}

impl RangeTurns {
    pub fn new(from: NodeId) -> Self {
        let (lanes, turns, begun, waiting) = Default::default();
        Self { from, lanes, turns, begun, waiting }
    }

    /// Takes all of `arrived`, and returns the content of the next frame; `None` if nothing may be sent.
    pub fn next_frame(
        &mut self,
        arrived: &mut Vec<Queued>,
        limits: FrameLimits,
    ) -> Option<wire::RaftMessages> {
        let (mut frame, target) =
            (wire::RaftMessages::default(), limits.piece_bytes.min(FRAME_BYTES));
        let arrived_bytes: usize = arrived.iter().map(Queued::bytes).sum();
        if self.lanes.is_empty() && arrived_bytes <= target.min(limits.message_bytes_max) {
            arrived.drain(..).for_each(|it| add_to(&mut frame, &it, self.from));
            return (arrived_bytes > 0).then_some(frame);
        }
        arrived.drain(..).for_each(|it| self.push(it));
        let (mut bytes, mut skipped) = (0, Vec::new());
        // The receiver handles the piece last, so nothing may follow it.
        while bytes < target
            && frame.piece.is_none()
            && let Some(range) = self.turns.pop_front()
        {
            match self.take_turn(range, limits, &mut frame) {
                Some(added) => bytes += added,
                None => skipped.push(range),
            }
        }
        // A range that had to wait keeps its place, so it cannot starve.
        skipped.into_iter().rev().for_each(|range| self.turns.push_front(range));
        (bytes > 0).then_some(frame)
    }

    fn push(&mut self, queued: Queued) {
        let overtakes = match &queued {
            Queued::Message(_) => {
                planted!("message-overtakes-pieces") && self.is_begun(queued.range())
            }
            Queued::Attachment(_) => planted!("notice-overtakes-message"),
        };
        let (range, bytes) = (if overtakes { 0 } else { queued.range() }, queued.bytes());
        let lane = self.lanes.entry(range).or_default();
        if lane.is_empty() {
            self.turns.push_back(range);
        }
        if bytes > PIECE_BYTES_MIN && lane.iter().any(|earlier| repeats(&queued, earlier)) {
            return metrics::DROPPED.with_label_values(&[dropped::DUPLICATE]).inc();
        }
        self.waiting.add(bytes);
        lane.push_back(queued);
    }

    fn is_begun(&self, range: u64) -> bool {
        self.begun.iter().flatten().any(|(begun, _)| *begun == range)
    }

    /// Adds the first message of a range, or its next piece. Returns the size of that message; `None` if it must wait.
    fn take_turn(
        &mut self,
        range: u64,
        limits: FrameLimits,
        frame: &mut wire::RaftMessages,
    ) -> Option<usize> {
        let first = &self.lanes[&range][0];
        let bytes = Some(first.bytes()).filter(|it| *it <= limits.message_bytes_max)?;
        // The receiver may drop the pieces of a range, and must not drop a notice.
        let is_notice = matches!(first, Queued::Attachment(Attachment::Notice(_)));
        if is_notice || (bytes <= limits.piece_bytes && !self.is_begun(range)) {
            debug_assert!(!self.is_begun(first.range()), "nothing overtakes a piece of its range");
            self.waiting.remove(bytes);
            add_to(frame, first, self.from);
        } else {
            let begun = &mut self.begun[CLASS_BOUNDS.partition_point(|bound| *bound < bytes)];
            let (owner, unsent) = begun.get_or_insert_with(|| {
                let mut content = wire::RaftMessages::default();
                self.waiting.remove(bytes);
                add_to(&mut content, first, self.from);
                (range, UnsentPieces::new(&content))
            });
            if *owner != range {
                return None;
            }
            frame.piece = Some(unsent.take(range, limits.piece_bytes));
            begun.take_if(|(_, unsent)| unsent.is_empty());
        }
        self.end_turn(range);
        Some(bytes)
    }

    fn end_turn(&mut self, range: u64) {
        let has_left = !self.is_begun(range);
        let lane = self.lanes.get_mut(&range).expect("a range with a turn has a lane");
        if has_left {
            lane.pop_front();
        }
        if lane.is_empty() {
            self.lanes.remove(&range);
        } else {
            self.turns.push_back(range);
        }
    }
}

/// True if both are appends that begin with the same entry, and `earlier` is large. While a leader probes a follower,
/// it repeats its append for each answer to a heartbeat.
fn repeats(later: &Queued, earlier: &Queued) -> bool {
    let start = |queued: &Queued| match queued {
        Queued::Message(Outbound { message: Some(Message { to, term, index, .. }), .. }) => {
            Some((*to, *term, *index))
        }
        _ => None,
    };
    start(later).is_some() && start(later) == start(earlier) && earlier.bytes() > PIECE_BYTES_MIN
}

fn add_to(frame: &mut wire::RaftMessages, queued: &Queued, from: NodeId) {
    match queued {
        Queued::Message(outbound) => frame.messages.push(encode(outbound, from)),
        Queued::Attachment(attachment) => match attachment.clone() {
            Attachment::Notice(notice) => frame.notices.push(notice),
            Attachment::Presentation(own) => frame.presentation = Some(own),
            Attachment::ClosedTimestamps(update) => frame.closed_timestamps.push(update),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::super::pieces::ReceivedPieces;
    use super::super::tests::append_of;
    use super::*;
    use rangedb_service::memory::ByteBudget;
    use rangedb_types::RangeId;

    const WIDE: FrameLimits =
        FrameLimits { piece_bytes: usize::MAX, message_bytes_max: usize::MAX };
    const NARROW: FrameLimits = FrameLimits { piece_bytes: PIECE_BYTES_MIN, ..WIDE };

    fn append(range: u64, index: u64, kib: usize) -> Queued {
        let mut append = Outbound { range_id: RangeId(range), ..append_of(kib << 10) };
        append.message.as_mut().unwrap().index = index;
        Queued::Message(append)
    }

    /// The range and the KiB of everything that arrives, in order. A notice has 0.
    fn arrivals(mut queued: Vec<Queued>) -> Vec<(u64, usize)> {
        let (mut turns, mut pieces) = (RangeTurns::new(NodeId(1)), ReceivedPieces::default());
        let (memory, mut arrived) = (ByteBudget::new(1 << 30), Vec::new());
        while let Some(frame) = turns.next_frame(&mut queued, NARROW) {
            assert!(prost::Message::encoded_len(&frame) <= 2 * PIECE_BYTES_MIN);
            let joined = frame.piece.as_ref().and_then(|it| pieces.add(it, &memory).unwrap());
            for content in std::iter::once(frame).chain(joined) {
                arrived.extend(
                    content.messages.iter().map(|it| (it.range_id, it.message.len() >> 10)),
                );
                arrived.extend(content.notices.iter().map(|it| (it.range_id, 0)));
            }
        }
        assert_eq!(turns.waiting, QueueSize::default());
        arrived
    }

    #[test]
    fn only_other_ranges_overtake_a_large_message() {
        let release = wire::RangeNotice { range_id: 1, term: 1, ..Default::default() };
        let release = Queued::Attachment(Attachment::Notice(release));
        let mut queued = vec![append(1, 1, 1024), append(1, 2, 1), release];
        queued.extend([append(2, 1, 512), append(3, 1, 100), append(4, 1, 2)]);
        assert_eq!(arrivals(queued), [(4, 2), (3, 100), (1, 1024), (1, 1), (1, 0), (2, 512)]);
    }

    #[test]
    fn a_large_append_that_waits_is_not_queued_again() {
        let queued =
            [(1, 1), (1, 100), (1, 100), (2, 200)].map(|(index, kib)| append(1, index, kib));
        assert_eq!(arrivals(queued.into()), [(1, 1), (1, 100), (1, 200)]);
    }

    #[test]
    fn without_a_window_frames_are_bounded_and_nothing_is_cut() {
        let sizes = [1, 2, 3 << 10, 1, 600, 600, 1];
        let mut queued = (0..).zip(sizes).map(|(index, kib)| append(1, index, kib)).collect();
        let mut turns = RangeTurns::new(NodeId(1));
        let frames = std::iter::from_fn(|| turns.next_frame(&mut queued, WIDE));
        assert_eq!(frames.map(|it| it.messages.len()).collect::<Vec<_>>(), [3, 3, 1]);
    }
}
