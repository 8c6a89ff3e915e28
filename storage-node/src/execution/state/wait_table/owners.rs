//! Reservations: spans that only some transactions may write, for a bounded time. An *owner* holds a reservation or
//! waits for one.
//!
//! Owners whose spans overlap follow each other in the order of arrival. The writes that an owner refuses are repeated by
//! their gateways, and share one place directly behind that owner. Later owners wait for that place too, so the writers
//! make progress whichever spans are reserved in turn.

use bytes::Bytes;
use rangedb_types::{Span, Timestamp, planted};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// How long a reservation lasts at most. This is less than the default timeout of a call, so refused writers outlast an
/// owner that has crashed.
pub(super) const LIFETIME: Duration = Duration::from_secs(4);
/// After a reservation has ended, the keys of the writes that it refused cannot be reserved for twice its duration,
/// clamped to these bounds. That exceeds the backoff which their gateways have reached, so the retries get through.
const WRITERS_TURN_MIN: Duration = Duration::from_millis(10);
const WRITERS_TURN_MAX: Duration = Duration::from_secs(1);
/// Maximum number of owners that a new one waits for. Owners of other keys are limited only by the node's budget.
pub(super) const BLOCKERS_MAX: usize = 64;
/// Maximum number of ended reservations that are remembered, because each new one searches them.
const LEFT_MAX: usize = 4_096;
/// The memory of an ended reservation, of an owner without its spans, and of a span without its keys.
const LEFT_BYTES: usize = 32;
const OWNER_BYTES: usize = 256;
const SPAN_BYTES: usize = 64;

/// What a reservation covers.
#[derive(Clone, Debug)]
pub struct ReservedSpans {
    pub id: Timestamp,
    /// The reserved spans, disjoint and in key order.
    pub spans: Vec<Span>,
    /// The transactions that may write in the spans.
    pub admitted: Vec<Timestamp>,
}

impl ReservedSpans {
    pub fn contains(&self, key: &[u8]) -> bool {
        let after = self.spans.partition_point(|span| span.start.as_slice() <= key);
        self.spans[..after].last().is_some_and(|span| span.contains(key))
    }

    pub fn overlaps(&self, other: &Span) -> bool {
        let after = self.spans.partition_point(|span| span.start <= other.start);
        self.spans.iter().skip(after.saturating_sub(1)).take(2).any(|span| span.overlaps(other))
    }

    fn bytes(&self) -> usize {
        let spans = self.spans.iter().map(|span| SPAN_BYTES + span.start.len() + span.end.len());
        OWNER_BYTES + spans.sum::<usize>() + size_of_val(&self.admitted[..])
    }
}

#[derive(Default)]
pub(super) struct Owners {
    /// The owners in their order of arrival.
    places: Vec<Owner>,
    /// The reservations that have left lately, and when. A late step must not begin one of them again.
    left: VecDeque<(Timestamp, Instant)>,
    /// The memory of `places`.
    bytes: usize,
}

struct Owner {
    reserved: ReservedSpans,
    /// The beginning and the end of the reservation; `None` while the owner waits.
    held: Option<(Instant, Instant)>,
    /// A span around the keys of all writes that this reservation has refused; `None` if it has refused none.
    refused: Option<Span>,
    /// While the owner waits: the one whose release wakes it.
    blocker: Option<Timestamp>,
}

impl Owner {
    fn is_held(&self, now: Instant) -> bool {
        self.held.is_some_and(|(_, ends)| now < ends)
    }

    /// When the owner leaves the queue: at the end of its reservation, plus a turn for any writes that it has refused.
    /// `None` while the owner waits.
    fn leaves_at(&self) -> Option<Instant> {
        let (began, ends) = self.held?;
        let turn = (2 * (ends - began)).clamp(WRITERS_TURN_MIN, WRITERS_TURN_MAX);
        Some(if self.refused.is_some() { ends + turn } else { ends })
    }

    /// Returns `None` if the reservation `later` need not wait for this one, nor for the retries of the writes that
    /// this one has refused. Otherwise returns the time at which `later` should check again.
    fn blocks(&self, later: &ReservedSpans, now: Instant) -> Option<Instant> {
        if self.refused.as_ref().is_some_and(|span| later.overlaps(span)) {
            return self.leaves_at();
        }
        let ends = self.held.map_or(now + LIFETIME, |(_, ends)| ends);
        (now < ends && self.reserved.spans.iter().any(|span| later.overlaps(span))).then_some(ends)
    }
}

impl Owners {
    pub fn is_empty(&self) -> bool {
        self.places.is_empty() && self.left.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes + self.left.len() * LEFT_BYTES
    }

    /// The owners that wait for the release of this one.
    pub fn blocked_by(&self, id: Timestamp) -> impl Iterator<Item = Timestamp> {
        self.places.iter().filter(move |it| it.blocker == Some(id)).map(|it| it.reserved.id)
    }

    pub fn holder_of(&self, keys: &[Bytes], now: Instant) -> Option<&ReservedSpans> {
        let mut held = self.places.iter().filter(|it| it.is_held(now)).map(|it| &it.reserved);
        held.find(|it| keys.iter().any(|key| it.contains(key)))
    }

    /// Queues or updates a reservation. Returns `Ok(true)` if it is held, and `Ok(false)` if it has ended or the queue
    /// is full. While it has to wait, the error is the time at which to call again.
    pub fn try_reserve(
        &mut self,
        wanted: &ReservedSpans,
        now: Instant,
        bytes_max: usize,
    ) -> Result<bool, Instant> {
        self.remove_ended(now);
        let at = self.position(wanted.id).unwrap_or(self.places.len());
        if at == self.places.len() && !self.add(wanted, now, bytes_max) {
            return Ok(false);
        }
        let (earlier, rest) = self.places.split_at_mut(at);
        let owner = &mut rest[0];
        if owner.held.is_none() {
            // The nearest one ends last, so that a release wakes one waiter of a queue, not all.
            let blocked = earlier.iter().rev().find_map(|it| Some((it, it.blocks(wanted, now)?)));
            owner.blocker = blocked.map(|(it, _)| it.reserved.id);
            blocked.map_or(Ok(()), |(_, next_check)| Err(next_check))?;
        }
        owner.held.get_or_insert((now, now + LIFETIME));
        self.bytes = self.bytes + wanted.bytes() - owner.reserved.bytes();
        owner.reserved.clone_from(wanted);
        Ok(owner.is_held(now))
    }

    /// Queues a new owner; false if its reservation has ended before, or there is no room.
    fn add(&mut self, wanted: &ReservedSpans, now: Instant, bytes_max: usize) -> bool {
        let mut blockers = self.places.iter().filter_map(|owner| owner.blocks(wanted, now));
        if self.bytes + wanted.bytes() > bytes_max
            || self.left.iter().any(|(id, _)| *id == wanted.id)
            || blockers.nth(BLOCKERS_MAX - 1).is_some()
        {
            return false;
        }
        self.bytes += wanted.bytes();
        self.places.push(Owner {
            reserved: wanted.clone(),
            held: None,
            refused: None,
            blocker: None,
        });
        while self.bytes() > bytes_max {
            self.left.pop_front().expect("the places alone fit");
        }
        true
    }

    /// Ends a reservation or its wait, and returns what it covered.
    pub fn release(&mut self, id: Timestamp, now: Instant) -> Option<Vec<Span>> {
        let at = self.position(id)?;
        let (_, ends) = self.places[at].held.get_or_insert((now, now));
        *ends = now.min(*ends);
        let spans = self.places[at].reserved.spans.clone();
        self.remove_ended(now);
        Some(spans)
    }

    /// True if a held reservation `excludes` a write. Each such owner records the write's span, so that the write gets
    /// a turn before later owners.
    pub fn refuse(
        &mut self,
        excludes: impl Fn(&ReservedSpans) -> bool,
        span: impl Fn() -> Span,
        now: Instant,
    ) -> bool {
        self.remove_ended(now);
        let mut is_refused = false;
        for owner in self.places.iter_mut().filter(|it| it.is_held(now) && excludes(&it.reserved)) {
            owner.refused = Some(owner.refused.take().into_iter().fold(span(), Span::hull));
            is_refused = true;
        }
        is_refused && !planted!("owner-refuses-nothing")
    }

    fn position(&self, id: Timestamp) -> Option<usize> {
        self.places.iter().position(|owner| owner.reserved.id == id)
    }

    pub fn remove_ended(&mut self, now: Instant) {
        let ended = self.places.extract_if(.., |it| it.leaves_at().is_some_and(|at| at <= now));
        for owner in ended {
            self.bytes -= owner.reserved.bytes();
            self.left.push_back((owner.reserved.id, now));
        }
        while self.left.len() > LEFT_MAX
            || self.left.front().is_some_and(|(_, at)| *at + LIFETIME <= now)
        {
            self.left.pop_front();
        }
    }
}
