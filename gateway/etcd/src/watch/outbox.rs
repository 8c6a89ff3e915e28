//! The responses of one stream of watches: their ids, headers, fragments and progress.
//!
//! An answer to RequestProgress speaks for all watches of the stream, so none may be behind its revision or ahead of it.
//! Say the request gets revision 50 while watch A has reached 40 and B 45. If A then delivers events at 48 and 52, only
//! the first is sent, with header 50. The second is held until B has reached 50, too, and the answer has been sent.

use crate::wire::{Event, ResponseHeader, WatchResponse};
use prost::Message as _;
use rangedb_service::calls::CallReservation;
use rangedb_types::invariant;
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// In a response that concerns no single watch.
pub(super) const NO_WATCH: i64 = -1;
/// The least time between a response and a notification of progress. Sources report progress at longer intervals.
const NOTIFY_PAUSE: Duration = Duration::from_secs(4);
/// How long a watch that is behind may hold up the events of the others.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// What a fragment needs besides its events, and an event besides its message.
const FRAGMENT_OVERHEAD_BYTES: usize = 128;
const EVENT_OVERHEAD_BYTES: usize = 6;

/// All events of a watch between its delivery before and `reached`.
#[derive(Debug, Default)]
pub(crate) struct Delivery {
    pub events: Vec<Event>,
    pub reached: i64,
    pub memory: CallReservation,
}

/// What the client has asked of a watch.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Options {
    /// The first revision; never 0.
    pub start: i64,
    pub progress_notify: bool,
    pub fragment: bool,
}

struct Position {
    options: Options,
    /// All events up to here are in responses.
    reached: i64,
    /// The greatest revision of a header, and the time of the last response.
    reported: i64,
    reported_at: Instant,
}

/// A request for progress that waits for watches.
struct Barrier {
    revision: i64,
    since: Instant,
    /// The watches that have not reached the revision.
    behind: HashSet<i64>,
    /// What lies above the revision: at most one delivery for each watch.
    held: HashMap<i64, Delivery>,
}

#[derive(Default)]
pub(super) struct Outbox {
    /// Without a revision.
    header: ResponseHeader,
    fragment_bytes_max: usize,
    watches: HashMap<i64, Position>,
    next_id: i64,
    barrier: Option<Barrier>,
    /// A request for progress needs a new revision.
    pub is_progress_requested: bool,
    pub responses: VecDeque<(WatchResponse, CallReservation)>,
    /// The watches whose next delivery may come.
    pub ready: Vec<i64>,
}

impl Outbox {
    pub fn new(header: ResponseHeader, fragment_bytes_max: usize) -> Self {
        Self { header, fragment_bytes_max, ..Self::default() }
    }

    /// The id for a new watch; `None` if the one that the client has chosen is in use.
    pub fn take_id(&mut self, chosen: i64) -> Option<i64> {
        if chosen != 0 {
            return (!self.watches.contains_key(&chosen)).then_some(chosen);
        }
        let id = (self.next_id..i64::MAX).find(|id| !self.watches.contains_key(id))?;
        self.next_id = id + 1;
        Some(id)
    }

    /// Adds a watch at the `present` revision.
    pub fn create(&mut self, id: i64, options: Options, present: i64, now: Instant) {
        // The answer must not lie below the header of this response.
        self.postpone_progress(now);
        let reached = present.min(options.start - 1);
        self.watches.insert(id, Position { options, reached, reported: present, reported_at: now });
        self.send(WatchResponse { created: true, ..self.response(id, present) });
        self.ready.push(id);
    }

    /// Answers a request that creates no watch.
    pub fn refuse(&mut self, cancel_reason: String, present: i64) {
        let response = self.response(NO_WATCH, present);
        self.send(WatchResponse { created: true, canceled: true, cancel_reason, ..response });
    }

    pub fn cancel(&mut self, id: i64, cancel_reason: String, present: i64, now: Instant) {
        self.send(WatchResponse { canceled: true, cancel_reason, ..self.response(id, present) });
        self.remove(id, now);
    }

    /// Ends a watch whose next events are gone. The client may watch from `compact_revision` on.
    pub fn cancel_as_compacted(&mut self, id: i64, compact_revision: i64, now: Instant) {
        self.send(WatchResponse { canceled: true, compact_revision, ..self.response(id, 0) });
        self.remove(id, now);
    }

    fn remove(&mut self, id: i64, now: Instant) {
        self.watches.remove(&id);
        self.ready.retain(|ready| *ready != id);
        if let Some(barrier) = &mut self.barrier {
            barrier.behind.remove(&id);
            barrier.held.remove(&id);
        }
        self.answer_progress(now);
    }

    /// Takes the delivery of a watch that was ready.
    pub fn deliver(&mut self, id: i64, mut delivery: Delivery, now: Instant) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        let limit = self.barrier.as_ref().map(|barrier| barrier.revision);
        let revision = delivery.reached.min(limit.unwrap_or(i64::MAX));
        let is_due = |event: &Event| event.kv.as_ref().is_none_or(|kv| kv.mod_revision <= revision);
        let later = delivery.events.split_off(delivery.events.partition_point(is_due));
        watch.reached = if later.is_empty() { delivery.reached } else { revision };
        if let Some(barrier) = self.barrier.as_mut().filter(|it| watch.reached >= it.revision) {
            barrier.behind.remove(&id);
        }
        let notifies = watch.options.progress_notify
            && limit.is_none()
            && revision > watch.reported.max(watch.options.start - 1)
            && now >= watch.reported_at + NOTIFY_PAUSE;
        let Delivery { events, reached, mut memory } = delivery;
        if notifies || !events.is_empty() {
            (watch.reported, watch.reported_at) = (watch.reported.max(revision), now);
            let bytes_max =
                if watch.options.fragment { self.fragment_bytes_max } else { usize::MAX };
            let own =
                if later.is_empty() { std::mem::take(&mut memory) } else { Default::default() };
            self.send_events(self.response(id, revision), events, bytes_max, own);
        }
        match &mut self.barrier {
            Some(barrier) if !later.is_empty() => {
                let replaced = barrier.held.insert(id, Delivery { events: later, reached, memory });
                invariant!(
                    replaced.is_none(),
                    "a watch gets no events while earlier ones are held"
                );
            }
            _ => self.ready.push(id),
        }
        self.answer_progress(now);
    }

    /// True if [`Self::begin_progress`] is due.
    pub const fn needs_revision(&self) -> bool {
        self.is_progress_requested && self.barrier.is_none()
    }

    /// `revision` was fetched after the request and after all deliveries. As in etcd, there is no answer while a watch
    /// starts in the future: clients would take it as the place where that watch continues.
    pub fn begin_progress(&mut self, revision: i64, now: Instant) {
        self.is_progress_requested = false;
        if self.watches.values().all(|watch| watch.options.start - 1 <= revision) {
            let behind = self.watches.iter().filter(|(_, watch)| watch.reached < revision);
            let behind = behind.map(|(id, _)| *id).collect();
            self.barrier = Some(Barrier { revision, since: now, behind, held: HashMap::new() });
            self.answer_progress(now);
        }
    }

    /// Sends events that were held for too long. The request for progress then needs a newer revision.
    pub fn release_overdue(&mut self, now: Instant) {
        let is_overdue = |it: &Barrier| !it.held.is_empty() && now >= it.since + HOLD_MAX;
        if self.barrier.as_ref().is_some_and(is_overdue) {
            self.postpone_progress(now);
        }
    }

    fn postpone_progress(&mut self, now: Instant) {
        self.is_progress_requested |= self.barrier.is_some();
        self.release(now);
    }

    fn answer_progress(&mut self, now: Instant) {
        let reached = self.barrier.as_ref().filter(|barrier| barrier.behind.is_empty());
        let Some(revision) = reached.map(|barrier| barrier.revision) else { return };
        for watch in self.watches.values_mut() {
            (watch.reported, watch.reported_at) = (revision, now);
        }
        self.send(self.response(NO_WATCH, revision));
        self.release(now);
    }

    fn release(&mut self, now: Instant) {
        for (id, delivery) in self.barrier.take().into_iter().flat_map(|barrier| barrier.held) {
            self.deliver(id, delivery, now);
        }
    }

    /// Fragments follow each other directly, and the last one has the memory of all.
    fn send_events(
        &mut self,
        mut response: WatchResponse,
        events: Vec<Event>,
        bytes_max: usize,
        memory: CallReservation,
    ) {
        let mut bytes = FRAGMENT_OVERHEAD_BYTES;
        for event in events {
            let size = event.encoded_len() + EVENT_OVERHEAD_BYTES;
            if bytes + size > bytes_max && !response.events.is_empty() {
                let events = std::mem::take(&mut response.events);
                self.send(WatchResponse { fragment: true, events, ..response.clone() });
                bytes = FRAGMENT_OVERHEAD_BYTES;
            }
            bytes += size;
            response.events.push(event);
        }
        self.responses.push_back((response, memory));
    }

    fn send(&mut self, response: WatchResponse) {
        self.responses.push_back((response, CallReservation::default()));
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        let header = Some(ResponseHeader { revision, ..self.header });
        WatchResponse { header, watch_id, ..WatchResponse::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::KeyValue;

    /// Watches 0 and 1, which were created at revision 40.
    fn two_watches(options: Options, now: Instant) -> Outbox {
        let mut outbox = Outbox::new(ResponseHeader::default(), 1000);
        for _ in 0..2 {
            let id = outbox.take_id(0).unwrap();
            outbox.create(id, Options { start: 41, ..options }, 40, now);
        }
        outbox.responses.clear();
        outbox.ready.clear();
        outbox
    }

    fn delivery(revisions: &[i64], reached: i64) -> Delivery {
        let event = |&mod_revision: &i64| {
            let kv = KeyValue { mod_revision, value: vec![0; 300].into(), ..KeyValue::default() };
            Event { kv: Some(kv), ..Event::default() }
        };
        Delivery { events: revisions.iter().map(event).collect(), reached, ..Delivery::default() }
    }

    /// The id, the revision and the number of events of each response.
    fn sent(outbox: &mut Outbox) -> Vec<(i64, i64, usize)> {
        let responses = outbox.responses.drain(..).map(|(response, _)| response);
        responses.map(|it| (it.watch_id, it.header.unwrap().revision, it.events.len())).collect()
    }

    #[test]
    fn progress_passes_no_event_and_follows_no_later_one() {
        let now = Instant::now();
        let mut outbox = two_watches(Options::default(), now);
        outbox.begin_progress(50, now);
        outbox.deliver(0, delivery(&[48, 52], 53), now);
        outbox.deliver(1, delivery(&[], 45), now);
        assert_eq!((sent(&mut outbox), &outbox.ready[..]), (vec![(0, 50, 1)], &[1][..]));
        outbox.deliver(1, delivery(&[50], 51), now);
        assert_eq!(sent(&mut outbox), [(1, 50, 1), (NO_WATCH, 50, 0), (0, 53, 1)]);
        assert!(outbox.ready.contains(&0) && !outbox.needs_revision());
    }

    #[test]
    #[should_panic(expected = "broken invariant")]
    fn held_events_are_never_replaced() {
        let now = Instant::now();
        let mut outbox = two_watches(Options::default(), now);
        outbox.begin_progress(50, now);
        outbox.deliver(0, delivery(&[52], 52), now);
        outbox.deliver(0, delivery(&[53], 53), now);
    }

    #[test]
    fn a_stalled_watch_holds_up_others_for_a_limited_time() {
        let now = Instant::now();
        let mut outbox = two_watches(Options::default(), now);
        outbox.begin_progress(50, now);
        outbox.deliver(0, delivery(&[52], 52), now);
        outbox.release_overdue(now);
        assert_eq!(sent(&mut outbox), []);
        outbox.release_overdue(now + HOLD_MAX);
        assert_eq!(sent(&mut outbox), [(0, 52, 1)]);
        assert!(outbox.needs_revision());
        outbox.begin_progress(60, now);
        outbox.deliver(0, delivery(&[], 60), now);
        outbox.cancel(1, String::new(), 61, now);
        assert_eq!(sent(&mut outbox), [(1, 61, 0), (NO_WATCH, 60, 0)]);
    }

    #[test]
    fn a_new_watch_postpones_progress_and_one_in_the_future_prevents_it() {
        let now = Instant::now();
        let mut outbox = two_watches(Options::default(), now);
        outbox.begin_progress(50, now);
        outbox.create(7, Options { start: 99, ..Options::default() }, 55, now);
        assert!(outbox.needs_revision());
        outbox.begin_progress(60, now);
        [0, 1, 7].into_iter().for_each(|id| outbox.deliver(id, delivery(&[], 70), now));
        assert_eq!(sent(&mut outbox), [(7, 55, 0)]);
    }

    #[test]
    fn only_watches_that_ask_are_notified_of_progress() {
        let now = Instant::now();
        for (progress_notify, expected) in [(false, vec![]), (true, vec![(0, 46, 0)])] {
            let mut outbox = two_watches(Options { progress_notify, ..Options::default() }, now);
            outbox.deliver(0, delivery(&[], 45), now);
            outbox.deliver(0, delivery(&[], 46), now + NOTIFY_PAUSE);
            outbox.deliver(0, delivery(&[], 46), now + 2 * NOTIFY_PAUSE);
            assert_eq!(sent(&mut outbox), expected);
        }
    }

    #[test]
    fn a_revision_is_divided_only_on_request() {
        let now = Instant::now();
        for (fragment, expected) in
            [(false, vec![(5, false)]), (true, vec![(2, true), (2, true), (1, false)])]
        {
            let mut outbox = two_watches(Options { fragment, ..Options::default() }, now);
            outbox.deliver(0, delivery(&[45; 5], 45), now);
            let shape = outbox.responses.iter().map(|(it, _)| (it.events.len(), it.fragment));
            assert_eq!(shape.collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn automatic_ids_pass_over_chosen_ones() {
        let now = Instant::now();
        let mut outbox = two_watches(Options::default(), now);
        outbox.create(2, Options { start: 41, ..Options::default() }, 40, now);
        assert_eq!([2, 0, 9].map(|chosen| outbox.take_id(chosen)), [None, Some(3), Some(9)]);
    }
}
