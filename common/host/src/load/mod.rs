//! How busy this process is (`docs/internals/scheduling.md`). One thread reads the kernel's counters; readers get its
//! last result. The state is global, as the process is what is measured.

#[cfg(feature = "measuring")]
mod kernel;
#[cfg(feature = "measuring")]
mod measuring;
#[cfg(feature = "measuring")]
mod reading;
mod share;

#[cfg(feature = "measuring")]
pub use measuring::start_measuring;
pub use share::ShareMeter;

use crate::host::{ProcessorUse, current};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The pool of tokio's workers.
pub const ASYNC_POOL: &str = "async";
/// From this use on requests queue. Bursts keep the average of a saturated process below its limit.
pub const SATURATED_PERMILLE: u32 = 850;

/// Further threads count only for the whole process.
const THREADS_MAX: usize = 1024;

static BUSY_PERCENT: AtomicU8 = AtomicU8::new(0);
static LATEST: Mutex<Option<ProcessorUse>> = Mutex::new(None);
/// The pool of each measured thread, and its folder in /proc.
static THREADS: Mutex<Vec<(String, PathBuf)>> = Mutex::new(Vec::new());
static GATEWAY_REQUESTS: AtomicU64 = AtomicU64::new(0);
static ORACLE_REQUESTS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_MEASURED: Cell<bool> = const { Cell::new(false) };
}

/// [`ProcessorUse::used_permille`] in percent, cheap enough for every request. 0 while it is unknown.
#[inline]
pub fn busy_percent() -> u8 {
    match current() {
        None => BUSY_PERCENT.load(Ordering::Relaxed),
        Some(host) => (host.processor_use().used_permille / 10) as u8,
    }
}

/// `None` until `start_measuring` has a result.
pub fn processor_use() -> Option<ProcessorUse> {
    current().map(|host| host.processor_use()).or_else(|| lock(&LATEST).clone())
}

/// Makes the calling thread a member of a pool: threads that share their work. Only its first call counts.
pub fn measure_thread(pool: &str) {
    if IS_MEASURED.replace(true) || current().is_some() {
        return;
    }
    let Ok(folder) = std::fs::read_link("/proc/thread-self") else { return };
    let mut threads = lock(&THREADS);
    if threads.len() < THREADS_MAX {
        threads.push((pool.to_owned(), Path::new("/proc").join(folder)));
    }
}

/// Counts for [`ProcessorUse::gateway_requests`].
#[inline]
pub fn count_gateway_request() {
    GATEWAY_REQUESTS.fetch_add(1, Ordering::Relaxed);
}

/// Counts for [`ProcessorUse::oracle_requests`].
#[inline]
pub fn count_oracle_request() {
    ORACLE_REQUESTS.fetch_add(1, Ordering::Relaxed);
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
