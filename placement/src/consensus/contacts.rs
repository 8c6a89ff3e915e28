//! Records when each other member last answered a message of this one. Only a leader sends messages all the time.

use parking_lot::Mutex;
use rangedb_types::PlacementId;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// A leader sends several messages in this time. After a longer pause a new leadership term has begun.
const SERIES_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A member counts as down after it has left all messages unanswered for this long.
const DOWN_AFTER: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
struct Contact {
    answered_at: Option<Instant>,
    sent_at: Instant,
    /// Since when all messages have been unanswered.
    waiting_since: Option<Instant>,
    /// The duration of the last probe.
    round_trip: Duration,
}

/// The contacts with all other members.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    members: Mutex<HashMap<PlacementId, Contact>>,
}

impl Contacts {
    pub(super) fn sent(&self, to: PlacementId, now: Instant) {
        let mut members = self.members.lock();
        let contact = members.entry(to).or_insert(Contact {
            answered_at: None,
            sent_at: now,
            waiting_since: None,
            round_trip: Duration::ZERO,
        });
        if now.duration_since(contact.sent_at) > SERIES_PAUSE_MAX {
            contact.waiting_since = None;
        }
        contact.sent_at = now;
        contact.waiting_since.get_or_insert(now);
    }

    pub(super) fn answered(&self, by: PlacementId, now: Instant) {
        if let Some(contact) = self.members.lock().get_mut(&by) {
            (contact.answered_at, contact.waiting_since) = (Some(now), None);
        }
    }

    pub(super) fn probed(&self, id: PlacementId, round_trip: Duration) {
        if let Some(contact) = self.members.lock().get_mut(&id) {
            contact.round_trip = round_trip;
        }
    }

    /// Zero if it is not known.
    pub(super) fn round_trip(&self, id: PlacementId) -> Duration {
        self.members.lock().get(&id).map_or(Duration::ZERO, |contact| contact.round_trip)
    }

    /// How long ago the member last answered, if it ever did, and whether it counts as down.
    pub(super) fn of(&self, id: PlacementId, now: Instant) -> (Option<Duration>, bool) {
        let contact = self.members.lock().get(&id).copied();
        let Some(Contact { answered_at, waiting_since, .. }) = contact else {
            return (None, false);
        };
        let since = |at: Instant| now.saturating_duration_since(at);
        let is_down = waiting_since.is_some_and(|at| since(at) >= DOWN_AFTER);
        (answered_at.map(since), is_down)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: PlacementId = PlacementId(2);

    #[test]
    fn a_member_that_leaves_messages_unanswered_is_down() {
        let (contacts, start) = (Contacts::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(contacts.of(MEMBER, at(0)), (None, false), "nothing was sent to it");
        contacts.sent(MEMBER, at(0));
        contacts.answered(MEMBER, at(1));
        for ms in (200..3_400).step_by(200) {
            contacts.sent(MEMBER, at(ms));
            assert!(!contacts.of(MEMBER, at(ms)).1 || ms >= 3_200, "{ms}");
        }
        assert_eq!(contacts.of(MEMBER, at(3_201)), (Some(Duration::from_millis(3_200)), true));
        contacts.answered(MEMBER, at(3_300));
        assert!(!contacts.of(MEMBER, at(9_000)).1);
    }

    #[test]
    fn messages_of_an_earlier_leadership_term_do_not_count() {
        let (contacts, start) = (Contacts::default(), Instant::now());
        contacts.sent(MEMBER, start);
        let later = start + Duration::from_secs(60);
        contacts.sent(MEMBER, later);
        assert!(!contacts.of(MEMBER, later).1);
    }
}
