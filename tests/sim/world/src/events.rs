//! The true time of the world, and what is due at which time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::time::Duration;

type Event = Box<dyn FnOnce()>;

/// Events of the same time happen in the order in which they were added.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventId {
    pub due: Duration,
    number: u64,
}

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static ADDED: Cell<u64> = const { Cell::new(0) };
    static QUEUE: RefCell<ManuallyDrop<BTreeMap<EventId, Event>>> =
        const { RefCell::new(ManuallyDrop::new(BTreeMap::new())) };
}

/// The time since the world began. No fault of a machine's clock changes it.
pub fn now() -> Duration {
    NOW.get()
}

pub(crate) fn add(due: Duration, event: impl FnOnce() + 'static) -> EventId {
    let id = EventId { due: due.max(now()), number: ADDED.replace(ADDED.get() + 1) };
    QUEUE.with_borrow_mut(|queue| queue.insert(id, Box::new(event)));
    id
}

pub(crate) fn cancel(id: EventId) {
    QUEUE.with_borrow_mut(|queue| queue.remove(&id));
}

/// Advances the time to the next event.
pub(crate) fn next() -> Option<Event> {
    let (id, event) = QUEUE.with_borrow_mut(|queue| queue.pop_first())?;
    NOW.set(id.due);
    Some(event)
}
