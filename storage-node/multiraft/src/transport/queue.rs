//! The bounded queue of messages to one node: filled by the Raft threads, emptied by the node's connection task.

use super::window::PIECE_BYTES_MIN;
use super::wire::payload_bytes;
use super::{Attachment, Outbound};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Notify;

/// Maximum number of messages queued for one node, whatever their size.
const MESSAGES_MAX: usize = 128 << 10;

pub(super) enum Queued {
    Message(Outbound),
    Attachment(Attachment),
}

impl Queued {
    /// The id of the range, or 0 if there is none.
    pub fn range(&self) -> u64 {
        match self {
            Self::Message(message) => message.range_id.get(),
            Self::Attachment(Attachment::Notice(notice)) => notice.range_id,
            Self::Attachment(_) => 0,
        }
    }

    /// Never 0.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Message(message) => payload_bytes(message.message.as_ref()),
            Self::Attachment(Attachment::Notice(_) | Attachment::Presentation(_)) => {
                size_of::<Self>()
            }
            Self::Attachment(Attachment::ClosedTimestamps(update)) => {
                size_of::<Self>() + update.encoded_len()
            }
        }
    }
}

/// The number and the size of some messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct QueueSize {
    messages: usize,
    /// Of the small messages, and of the large ones.
    bytes: [usize; 2],
}

impl QueueSize {
    pub fn add(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes[usize::from(bytes > PIECE_BYTES_MIN)] += bytes;
    }

    pub fn remove(&mut self, bytes: usize) {
        self.messages -= 1;
        self.bytes[usize::from(bytes > PIECE_BYTES_MIN)] -= bytes;
    }
}

pub(super) struct PeerQueue {
    bytes_max: usize,
    waiting: Mutex<QueuedMessages>,
    /// Notified when there may be something to send.
    pub changed: Notify,
}

#[derive(Default)]
struct QueuedMessages {
    messages: Vec<Queued>,
    bytes: usize,
    /// What the stream has taken, and still holds back.
    taken: QueueSize,
    /// A heartbeat was requested: the next frame is sent even if it is empty.
    heartbeat: bool,
}

impl PeerQueue {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, waiting: Mutex::default(), changed: Notify::new() }
    }

    /// Queues messages, and returns how many of them were dropped because the queue is full.
    pub fn push(&self, messages: impl Iterator<Item = Outbound>) -> usize {
        let mut refused = 0;
        let mut waiting = self.waiting.lock();
        for message in messages {
            let bytes = payload_bytes(message.message.as_ref());
            if !waiting.has_room(bytes, self.bytes_max) {
                refused += 1;
                continue;
            }
            waiting.bytes += bytes;
            waiting.messages.push(Queued::Message(message));
        }
        drop(waiting);
        self.changed.notify_one();
        refused
    }

    /// Queues attachments, even if the queue is full. The backlog stays bounded: a node that stops acknowledging
    /// support rounds is sent only releases, one for each leadership that ends.
    pub fn attach(&self, attachments: impl Iterator<Item = Attachment>) {
        let mut waiting = self.waiting.lock();
        for attachment in attachments.map(Queued::Attachment) {
            waiting.bytes += attachment.bytes();
            waiting.messages.push(attachment);
        }
        drop(waiting);
        self.changed.notify_one();
    }

    /// Requests a heartbeat: a frame is sent even if the queue is empty.
    pub fn request_heartbeat(&self) {
        self.waiting.lock().heartbeat = true;
        self.changed.notify_one();
    }

    /// Moves all messages to `into`. Returns true if a heartbeat was requested.
    pub fn take(&self, into: &mut Vec<Queued>) -> bool {
        let mut waiting = self.waiting.lock();
        into.append(&mut waiting.messages);
        waiting.bytes = 0;
        std::mem::take(&mut waiting.heartbeat)
    }

    /// Sets how much of what was taken still counts for the limits.
    pub fn set_taken(&self, size: QueueSize) {
        self.waiting.lock().taken = size;
    }

    /// Waits for messages or a heartbeat request, and takes nothing.
    pub async fn wait_for_frame(&self) {
        while !self.waiting.lock().has_frame() {
            self.changed.notified().await;
        }
    }

    /// Drops all messages and returns their number.
    pub fn clear(&self) -> usize {
        let mut waiting = self.waiting.lock();
        waiting.bytes = 0;
        std::mem::take(&mut waiting.messages).len() + std::mem::take(&mut waiting.taken).messages
    }
}

impl QueuedMessages {
    fn has_frame(&self) -> bool {
        self.heartbeat || !self.messages.is_empty()
    }

    /// A message always fits into an empty queue, however large it is. Large messages that wait for a narrow link
    /// leave small ones an eighth of the limit, by which the queue may then exceed it.
    fn has_room(&self, bytes: usize, bytes_max: usize) -> bool {
        let [small, mut large] = self.taken.bytes;
        if bytes <= PIECE_BYTES_MIN {
            large = large.min(bytes_max - bytes_max / 8);
        }
        let used = self.bytes + small + large;
        (used == 0 || used + bytes <= bytes_max)
            && self.messages.len() + self.taken.messages < MESSAGES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::append_of;
    use super::*;

    #[test]
    fn large_messages_that_are_held_back_count_and_leave_room_for_small_ones() {
        let (queue, mut taken) = (PeerQueue::new(1 << 20), QueueSize::default());
        taken.add(2 << 20);
        queue.set_taken(taken);
        assert_eq!(queue.push([50_000].into_iter().map(append_of)), 1);
        assert_eq!(queue.push([10_000; 20].into_iter().map(append_of)), 8);
    }

    #[test]
    fn messages_that_do_not_fit_are_dropped_until_there_is_space() {
        let queue = PeerQueue::new(10_000);
        assert_eq!(queue.push([50_000].into_iter().map(append_of)), 0);
        assert_eq!(queue.push([10].into_iter().map(append_of)), 1);
        let mut taken = Vec::new();
        queue.take(&mut taken);
        assert_eq!(taken.len(), 1);
        assert_eq!(queue.push([4_000, 4_000, 4_000].into_iter().map(append_of)), 1);
        assert_eq!(queue.clear(), 2);
        assert_eq!(queue.push([4_000, 4_000].into_iter().map(append_of)), 0);
    }
}
