//! The bounded queue of messages to one node: filled by the Raft threads, emptied by the node's connection task.

use super::wire::queued_bytes;
use super::{Attachment, Outbound};
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::VecDeque;
use tokio::sync::Notify;

/// Maximum number of messages queued for one node, whatever their size.
const MESSAGES_MAX: usize = 128 << 10;
/// Target size of a frame; a larger message is sent in a frame of its own.
const FRAME_BYTES: usize = 1 << 20;

pub(super) enum Queued {
    Message(Outbound),
    Attachment(Attachment),
}

impl Queued {
    fn bytes(&self) -> usize {
        match self {
            Self::Message(message) => queued_bytes(message),
            Self::Attachment(Attachment::Notice(_) | Attachment::Presentation(_)) => {
                size_of::<Self>()
            }
            Self::Attachment(Attachment::ClosedTimestamps(update)) => update.encoded_len(),
        }
    }
}

pub(super) struct PeerQueue {
    bytes_max: usize,
    waiting: Mutex<QueuedMessages>,
    filled: Notify,
}

#[derive(Default)]
struct QueuedMessages {
    messages: VecDeque<Queued>,
    bytes: usize,
    /// A heartbeat was requested: the next frame is sent even if it is empty.
    heartbeat: bool,
}

impl PeerQueue {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, waiting: Mutex::default(), filled: Notify::new() }
    }

    /// Queues messages, and returns how many of them were dropped because the queue is full.
    pub fn push(&self, messages: impl Iterator<Item = Outbound>) -> usize {
        let mut refused = 0;
        let mut waiting = self.waiting.lock();
        for message in messages {
            let bytes = queued_bytes(&message);
            // A message always fits into an empty queue, however large it is.
            let full = waiting.bytes + bytes > self.bytes_max && waiting.bytes > 0;
            if full || waiting.messages.len() >= MESSAGES_MAX {
                refused += 1;
                continue;
            }
            waiting.bytes += bytes;
            waiting.messages.push_back(Queued::Message(message));
        }
        drop(waiting);
        self.filled.notify_one();
        refused
    }

    /// Queues attachments, even if the queue is full. The backlog stays bounded: a node that stops acknowledging
    /// support rounds is sent only releases, one for each leadership that ends.
    pub fn attach(&self, attachments: impl Iterator<Item = Attachment>) {
        let mut waiting = self.waiting.lock();
        for attachment in attachments.map(Queued::Attachment) {
            waiting.bytes += attachment.bytes();
            waiting.messages.push_back(attachment);
        }
        drop(waiting);
        self.filled.notify_one();
    }

    /// Requests a heartbeat: a frame is sent even if the queue is empty.
    pub fn request_heartbeat(&self) {
        self.waiting.lock().heartbeat = true;
        self.filled.notify_one();
    }

    /// Waits for messages or a heartbeat request, and takes a frame from the queue. The frame is empty if it is only a
    /// heartbeat.
    pub async fn next_frame(&self) -> Vec<Queued> {
        loop {
            let (frame, heartbeat) = {
                let mut waiting = self.waiting.lock();
                (waiting.take_frame(), std::mem::take(&mut waiting.heartbeat))
            };
            if heartbeat || !frame.is_empty() {
                return frame;
            }
            self.filled.notified().await;
        }
    }

    /// Waits for messages or a heartbeat request, and takes nothing.
    pub async fn wait_for_frame(&self) {
        while !self.waiting.lock().has_frame() {
            self.filled.notified().await;
        }
    }

    /// Drops all messages and returns their number.
    pub fn clear(&self) -> usize {
        let mut waiting = self.waiting.lock();
        waiting.bytes = 0;
        std::mem::take(&mut waiting.messages).len()
    }
}

impl QueuedMessages {
    fn has_frame(&self) -> bool {
        self.heartbeat || !self.messages.is_empty()
    }

    fn take_frame(&mut self) -> Vec<Queued> {
        let mut frame = Vec::new();
        let mut frame_bytes = 0;
        while let Some(message) = self.messages.front() {
            let bytes = message.bytes();
            if !frame.is_empty() && frame_bytes + bytes > FRAME_BYTES {
                break;
            }
            frame_bytes += bytes;
            self.bytes -= bytes;
            frame.extend(self.messages.pop_front());
        }
        frame
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::append_of;
    use super::*;

    #[tokio::test]
    async fn frames_are_bounded_and_large_messages_have_their_own() {
        let queue = PeerQueue::new(16 << 20);
        let sizes = [1000, 2000, 3 << 20, 1000, 600 << 10, 600 << 10];
        assert_eq!(queue.push(sizes.into_iter().map(append_of)), 0);
        let mut frames = Vec::new();
        for _ in 0..4 {
            frames.push(queue.next_frame().await.len());
        }
        assert_eq!(frames, [2, 1, 2, 1]);
    }

    #[tokio::test]
    async fn messages_that_do_not_fit_are_dropped_until_there_is_space() {
        let queue = PeerQueue::new(10_000);
        assert_eq!(queue.push([50_000].into_iter().map(append_of)), 0);
        assert_eq!(queue.push([10].into_iter().map(append_of)), 1);
        assert_eq!(queue.next_frame().await.len(), 1);
        assert_eq!(queue.push([4_000, 4_000, 4_000].into_iter().map(append_of)), 1);
        assert_eq!(queue.clear(), 2);
        assert_eq!(queue.push([4_000, 4_000].into_iter().map(append_of)), 0);
    }
}
