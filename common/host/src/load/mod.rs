//! How busy this process is (`docs/internals/scheduling.md`). One thread reads the kernel's counters; readers get its
//! last result. The state is global, as the process is what is measured.

mod kernel;
mod reading;

pub use reading::{ASYNC_POOL, SATURATED_PERMILLE};

use crate::host::{ProcessorUse, current};
use reading::{Reading, RecentReadings, ThreadTimes};
use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
/// Below this use the interval is twice as long.
const IDLE_PERMILLE: u32 = 100;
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

/// `None` until [`start_measuring`] has a result.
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

/// Starts the thread that measures until the process ends, and passes each result to `publish`. Call it once.
pub fn start_measuring(publish: fn(&ProcessorUse)) -> io::Result<()> {
    let measure = move || {
        let (mut window, began) = (RecentReadings::default(), Instant::now());
        loop {
            let measured = window.add(read(began.elapsed()));
            let is_idle = measured.as_ref().is_some_and(|it| it.used_permille < IDLE_PERMILLE);
            if let Some(measured) = measured {
                publish(&measured);
                BUSY_PERCENT.store((measured.used_permille / 10) as u8, Ordering::Relaxed);
                *lock(&LATEST) = Some(measured);
            }
            std::thread::sleep(if is_idle { 2 * INTERVAL } else { INTERVAL });
        }
    };
    std::thread::Builder::new().name("load".to_owned()).spawn(measure).map(drop)
}

fn read(at: Duration) -> Reading {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let mut reading = Reading {
        at,
        running: Duration::new(time.tv_sec as u64, time.tv_nsec as u32),
        gateway_requests: GATEWAY_REQUESTS.load(Ordering::Relaxed),
        oracle_requests: ORACLE_REQUESTS.load(Ordering::Relaxed),
        ..Reading::default()
    };
    lock(&THREADS).retain(|(pool, folder)| {
        let text = kernel::read_file(&folder.join("schedstat"));
        if let Some((running, waiting)) = text.as_deref().ok().and_then(kernel::thread_times) {
            let times: &mut ThreadTimes = reading.pools.entry(pool.clone()).or_default();
            times.threads += 1;
            times.running += running;
            times.waiting += waiting;
        }
        !text.is_err_and(|error| error.kind() == ErrorKind::NotFound)
    });
    let files = |path: &Path| kernel::read_file(path).ok();
    reading.quota = kernel::quota(&files);
    (reading.processors, reading.machine_idle) = match kernel::processors(&files) {
        Some((count, idle)) => (count, Some(idle)),
        None => (crate::resources::processors() as u32, None),
    };
    reading
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
