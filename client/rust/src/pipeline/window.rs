//! Limits the open operations of a pipeline to what the cluster answers promptly.
//!
//! A gateway refuses calls once more than 512 are open and answered late (`docs/internals/overload.md`), but a long link
//! needs thousands. So the window starts below that number, grows with prompt answers, and shrinks with late ones. An answer
//! is late by comparison with the quickest one, which distance alone does not cause.

use crate::{Error, RetryAdvice};
use parking_lot::Mutex;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

/// The first and smallest size of a window.
const PLACES_MIN: usize = 256;
/// A window grows by a quarter in a round trip. It learns of a queue one round trip late, so it overshoots by as much.
const PROMPT_ANSWERS_PER_PLACE: u32 = 4;
/// An answer is prompt if it takes at most half as long again as the quickest one, plus this.
const DELAY_TOLERATED: Duration = Duration::from_millis(50);
/// A write takes a further place for each so many bytes, so the smallest window holds 16 MiB.
const PLACE_BYTES: usize = 64 << 10;

/// Reads and writes take different numbers of round trips.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    Read,
    Write { bytes: usize },
}

#[derive(Debug)]
pub struct Window {
    places: Semaphore,
    places_min: usize,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The permits of the semaphore, free or taken.
    size: usize,
    size_max: usize,
    prompt_answers: u32,
    quickest_read: Duration,
    quickest_write: Duration,
    answered_at: Instant,
}

/// The places of one open operation.
pub struct Place<'a> {
    permit: SemaphorePermit<'a>,
    work: Work,
    began: Instant,
}

impl Window {
    pub fn new(operations_max: usize) -> Self {
        let size_max = operations_max.clamp(1, Semaphore::MAX_PERMITS);
        let size = size_max.min(PLACES_MIN);
        let state = State {
            size,
            size_max,
            prompt_answers: 0,
            quickest_read: Duration::MAX,
            quickest_write: Duration::MAX,
            answered_at: Instant::now(),
        };
        Self { places: Semaphore::new(size), places_min: size, state: Mutex::new(state) }
    }

    /// Waits for room, in the order of arrival.
    ///
    /// # Errors
    /// `Unavailable` if it has waited for `patience`, and no operation was answered in that time.
    pub async fn enter(&self, work: Work, patience: Duration) -> Result<Place<'_>, Error> {
        let bytes = if let Work::Write { bytes } = work { bytes } else { 0 };
        let places = (1 + bytes / PLACE_BYTES).min(self.places_min) as u32;
        let permit = match self.places.try_acquire_many(places).ok() {
            Some(permit) => permit,
            None => Box::pin(self.wait(places, patience)).await?,
        };
        Ok(Place { permit, work, began: Instant::now() })
    }

    async fn wait(&self, places: u32, patience: Duration) -> Result<SemaphorePermit<'_>, Error> {
        let (mut acquired, mut wait) = (pin!(self.places.acquire_many(places)), patience);
        while !wait.is_zero() {
            if let Ok(permit) = timeout(wait, &mut acquired).await {
                return Ok(permit.expect("the semaphore is never closed"));
            }
            wait = patience.saturating_sub(self.state.lock().answered_at.elapsed());
        }
        let message = "no earlier operation of the pipeline was answered in time".to_owned();
        Err(Error::Unavailable { message })
    }

    /// Frees the places of an operation that has ended, with this error if it has failed.
    pub fn leave(&self, place: Place<'_>, error: Option<&Error>) {
        let (Place { mut permit, work, began }, now) = (place, Instant::now());
        let mut state = self.state.lock();
        match error.map(Error::retry_advice) {
            // Such as a condition that does not hold, or a key that the client has refused itself, in no time.
            Some(RetryAdvice::Never) => state.answered_at = now,
            None if state.record_answer(work, now - began, now) => {
                if state.try_grow() {
                    self.places.add_permits(1);
                }
            }
            _ if state.size > self.places_min => {
                state.size -= 1;
                permit.split(1).expect("every operation has a place").forget();
            }
            _ => {}
        }
    }
}

impl State {
    /// True if the answer was prompt.
    fn record_answer(&mut self, work: Work, took: Duration, now: Instant) -> bool {
        self.answered_at = now;
        let quickest = match work {
            Work::Read => &mut self.quickest_read,
            Work::Write { .. } => &mut self.quickest_write,
        };
        *quickest = took.min(*quickest);
        took <= *quickest * 3 / 2 + DELAY_TOLERATED
    }

    fn try_grow(&mut self) -> bool {
        self.prompt_answers = (self.prompt_answers + 1) % PROMPT_ANSWERS_PER_PLACE;
        let grows = self.prompt_answers == 0 && self.size < self.size_max;
        self.size += usize::from(grows);
        grows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::cell::Cell;
    use tokio::time::sleep_until;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Submits 20,000 writes at once, to a server behind a link that serves one after the other. Returns how many were
    /// open at most.
    async fn most_open(limit: usize, round_trip: Duration, service: Duration) -> usize {
        let window = Window::new(limit);
        let (open, most, busy_until) = (Cell::new(0), Cell::new(0), Cell::new(Instant::now()));
        let write = async |_| {
            let place = window.enter(Work::Write { bytes: 100 }, TIMEOUT).await.unwrap();
            open.set(open.get() + 1);
            most.set(most.get().max(open.get()));
            busy_until.set(busy_until.get().max(Instant::now()) + service);
            // tidy: the server and the link take this time.
            sleep_until(busy_until.get() + round_trip).await;
            open.set(open.get() - 1);
            window.leave(place, None);
        };
        tokio::task::unconstrained(join_all((0..20_000).map(write))).await;
        most.get()
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_link_gets_the_whole_limit_and_a_slow_cluster_no_overload() {
        let millis = Duration::from_millis;
        assert_eq!(most_open(2000, millis(300), Duration::ZERO).await, 2000);
        assert_eq!(most_open(10, millis(300), Duration::ZERO).await, 10);
        let most = most_open(4096, millis(1), millis(2)).await;
        assert!(most <= 512, "{most}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_operation_stops_waiting_if_none_is_answered() {
        let window = Window::new(4096);
        let _all = window.enter(Work::Write { bytes: 16 << 20 }, TIMEOUT).await.unwrap();
        assert!(matches!(window.enter(Work::Read, TIMEOUT).await, Err(Error::Unavailable { .. })));
    }
}
