//! Tells from the messages of a stream whether its node still works. Pure.
//!
//! Silence is only a suspicion: a node sends no sign of life for a large request before all of it has arrived.

use std::time::Duration;
use tokio::time::Instant;

/// A node that owes answers counts as silent after this time without a message. A working node sends a sign of life
/// every 200 ms.
const SILENT_AFTER: Duration = Duration::from_millis(700);

/// Tracks how long the node at the other end of one stream has owed an answer.
#[derive(Default)]
pub(super) struct Liveness {
    /// True once the first message has arrived. The time that a stream takes to open does not count as silence.
    is_open: bool,
    /// Since when the node owes an answer and has sent nothing.
    awaited_since: Option<Instant>,
    /// True if a sent request was given up since the node's last message.
    has_unanswered: bool,
    /// When a part of a large message last arrived.
    part_arrived: Option<Instant>,
}

impl Liveness {
    pub(super) fn record_request(&mut self, now: Instant) {
        self.awaited_since.get_or_insert(now);
    }

    pub(super) fn record_message(&mut self, owes_answers: bool, now: Instant) {
        self.is_open = true;
        self.awaited_since = owes_answers.then_some(now);
        self.has_unanswered = false;
    }

    /// A part of a large message counts like the signs of life that wait behind it.
    pub(super) fn record_part(&mut self, now: Instant) {
        self.record_message(self.awaited_since.is_some(), now);
        self.part_arrived = Some(now);
    }

    /// True if a part of a large message has arrived within `timeout`.
    pub(super) fn is_receiving(&self, timeout: Duration, now: Instant) -> bool {
        self.part_arrived.is_some_and(|at| now.saturating_duration_since(at) <= timeout)
    }

    pub(super) const fn record_unanswered(&mut self) {
        self.has_unanswered = true;
    }

    pub(super) const fn owes_answers(&self) -> bool {
        self.awaited_since.is_some()
    }

    /// True if the node has been silent for long enough that other replicas should be asked.
    pub(super) fn is_silent(&self, now: Instant) -> bool {
        self.is_open && self.has_waited(SILENT_AFTER, now)
    }

    /// True if the stream should be replaced: a request went unanswered, and the node has been silent for `timeout`.
    pub(super) fn is_stalled(&self, timeout: Duration, now: Instant) -> bool {
        self.has_unanswered && self.has_waited(timeout, now)
    }

    fn has_waited(&self, time: Duration, now: Instant) -> bool {
        self.awaited_since.is_some_and(|since| now.saturating_duration_since(since) > time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_silent_only_if_it_owes_answers_and_its_signs_have_stopped() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut node = Liveness::default();
        node.record_request(at(0));
        assert!(!node.is_silent(at(60_000)), "the stream is not open yet");
        node.record_message(false, at(100));
        assert!(!node.is_silent(at(60_000)), "it owes nothing");
        node.record_request(at(1_000));
        node.record_request(at(1_600));
        assert!(!node.is_silent(at(1_700)) && node.is_silent(at(1_701)));
        node.record_message(true, at(1_800));
        assert!(!node.is_silent(at(2_500)) && node.is_silent(at(2_501)));
        let timeout = Duration::from_secs(1);
        assert!(!node.is_stalled(timeout, at(60_000)), "its requests may still be answered");
        node.record_unanswered();
        assert!(!node.is_stalled(timeout, at(2_800)) && node.is_stalled(timeout, at(2_801)));
    }
}
