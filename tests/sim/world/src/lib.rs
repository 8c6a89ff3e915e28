//! A world of simulated machines in one thread: their clocks, processes, threads and network. One seed decides all that
//! happens in it. It knows nothing of RangeDB's servers except [`rangedb_host::Host`].
//!
//! Time jumps from one event to the next, and code takes no time. Each process has a real tokio runtime, which runs
//! until it would sleep; `system_calls` tells how the world learns of that. The threads of a process are coroutines.

#![cfg(target_os = "linux")]

mod clock;
mod connection;
mod events;
mod machine;
pub mod network;
mod process;
pub mod random;
pub mod sites;
mod system_calls;
#[cfg(test)]
mod tests;
mod threads;
pub mod trace;

pub use events::now;
pub use machine::{Disk, Machine};
pub use threads::is_on_thread;

use std::cell::Cell;
use std::rc::Rc;

/// The futures of unoptimised builds are large.
const STACK_BYTES: usize = 256 << 20;

/// Runs a world until `main` ends, which is the process of the machine `driver`. Nothing in the world is dropped.
///
/// Libraries keep counters and seeds in statics, so a run repeats exactly only as the first of its process.
pub fn run<F>(seed: u64, main: impl FnOnce() -> F + Send + 'static) -> F::Output
where
    F: Future<Output: Send> + 'static,
{
    // A new thread has not yet drawn the keys of its hash maps.
    let world = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        random::seed(seed);
        let result = Rc::new(Cell::new(None));
        let (driver, output) = (Machine::new("driver"), Rc::clone(&result));
        let _simulating = system_calls::Interception::begin();
        driver.start(async move { output.set(Some(main().await)) });
        while driver.is_running() {
            process::wake_all_with_new_tasks();
            events::next().expect("all processes wait, and no timer is left")();
        }
        result.take().expect("the driver has panicked")
    });
    world.expect("a thread starts").join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
