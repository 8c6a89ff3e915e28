//! What a server gets from its machine: clocks, randomness, sockets, threads, disks and stores. `clippy.toml` forbids the
//! direct calls in other crates.
//!
//! Like a tokio runtime, a [`Host`] belongs to the threads that run a server, and is not passed from call to call. The
//! programs enter none: each function here then reads one thread-local value and calls the operating system.

#![expect(clippy::disallowed_methods, reason = "this crate makes the calls for all others")]

mod blocking;
mod clock;
mod erased;
pub mod fault_points;
mod host;
mod join;
pub mod load;
mod names;
pub mod net;
mod polling;
mod random;
mod resources;
mod socket;
mod tasks;
pub mod thread;

pub use blocking::{Blocking, Panicked, blocking, catch_panic};
pub use clock::{SkewedClock, SystemClock, wall_time};
pub use erased::{Erased, boxed, detached};
pub use host::{Host, ProcessorUse, enter, supplied_store};
pub use join::{JoinFew, join_few};
pub use load::busy_percent;
pub use polling::{call_interval, poll_interval, poll_pause, until_next_calls};
pub use random::{Backoff, SystemRandom};
pub use resources::{disk_space, proc_path, processors};
pub use tasks::{Periodic, Tasks};
pub use thread::spawn_thread;
