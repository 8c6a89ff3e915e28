//! Bounds the processor time of a call: counts its steps against its deadline, and keeps long computations off the
//! threads that serve connections.

use crate::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;
use tokio::time::{Instant, timeout_at};

/// Steps between two looks at the clock.
const STEPS_PER_CHECK: u64 = 1024;
/// A computation of up to this many steps runs on the thread of its task.
const INLINE_STEPS_MAX: usize = 2048;
/// So many longer ones may run at the same time even on a small machine.
const RUNNING_MIN: usize = 2;

/// The steps of one call. A step is the work for one operation or one key.
#[derive(Debug)]
pub(crate) struct Steps {
    deadline: Instant,
    count: AtomicU64,
    /// The count at the last look at the clock.
    checked: AtomicU64,
}

impl Steps {
    pub const fn until(deadline: Instant) -> Self {
        Self { deadline, count: AtomicU64::new(0), checked: AtomicU64::new(0) }
    }

    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Counts steps that have been made.
    pub fn add(&self, steps: usize) {
        self.count.fetch_add(steps as u64, Ordering::Relaxed);
    }

    /// Begins a step, or fails with `Timeout` soon after the deadline.
    pub fn begin(&self) -> Result<(), Error> {
        self.add(1);
        let count = self.count();
        if count < self.checked.load(Ordering::Relaxed) + STEPS_PER_CHECK {
            return Ok(());
        }
        self.checked.store(count, Ordering::Relaxed);
        if Instant::now() < self.deadline { Ok(()) } else { Err(Error::Timeout) }
    }
}

/// Runs long computations, on at most half of the processors.
#[derive(Debug)]
pub struct Computations(Semaphore);

impl Default for Computations {
    fn default() -> Self {
        let processors = rangedb_host::processors();
        Self(Semaphore::new((processors / 2).max(RUNNING_MIN)))
    }
}

impl Computations {
    /// Runs `work` of about so many steps. If they are many, another thread takes over the other tasks of this one.
    /// Unlike with `blocking`, the work can borrow from its call, and cannot outlast the call's reservations.
    pub async fn run<T>(&self, steps: usize, work: impl FnOnce() -> T) -> T {
        if steps <= INLINE_STEPS_MAX {
            return work();
        }
        let _turn = Box::pin(self.0.acquire()).await;
        run_in_place(work)
    }

    /// Like [`Self::run`], but waits for its turn only until the deadline.
    pub(crate) async fn run_until<T>(
        &self,
        deadline: Instant,
        steps: usize,
        work: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        if steps <= INLINE_STEPS_MAX {
            return work();
        }
        let turn = Box::pin(timeout_at(deadline, self.0.acquire())).await;
        let _turn = turn.map_err(|_| Error::Timeout)?;
        run_in_place(work)
    }
}

#[expect(clippy::disallowed_methods, reason = "the work borrows from its call")]
fn run_in_place<T>(work: impl FnOnce() -> T) -> T {
    let (mut work, mut result) = (Some(work), None);
    // Through `dyn`, tokio's code is compiled once.
    let work: &mut dyn FnMut() = &mut || {
        if let Some(work) = work.take() {
            result = Some(work());
        }
    };
    // Only tests and simulations have a runtime that cannot hand its tasks over.
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => work(),
        _ => block_in_place(work),
    }
    result.expect("the work has run")
}
