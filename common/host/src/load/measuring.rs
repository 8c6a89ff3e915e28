//! The thread that reads the kernel's counters.

use super::reading::{Reading, RecentReadings, ThreadTimes};
use super::{BUSY_PERCENT, GATEWAY_REQUESTS, LATEST, ORACLE_REQUESTS, THREADS, kernel, lock};
use crate::host::ProcessorUse;
use procfs_core::process::Schedstat;
use procfs_core::{FromRead as _, ProcError};
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
/// Below this use the interval is twice as long.
const IDLE_PERMILLE: u32 = 100;

/// Starts the thread that measures until the process ends, and passes each result to `publish`. Call it once.
pub fn start_measuring(publish: fn(&ProcessorUse)) -> io::Result<()> {
    let measure = move || {
        let (mut window, began) = (RecentReadings::default(), Instant::now());
        let machine_id = kernel::machine_id(&|path| kernel::read_file(path).ok()).unwrap_or(0);
        loop {
            let measured = window.add(Reading { machine_id, ..read(began.elapsed()) });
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
        let stat = Schedstat::from_file(folder.join("schedstat"));
        if let Ok(stat) = &stat {
            let times: &mut ThreadTimes = reading.pools.entry(pool.clone()).or_default();
            times.threads += 1;
            times.running += Duration::from_nanos(stat.sum_exec_runtime);
            times.waiting += Duration::from_nanos(stat.run_delay);
        }
        !matches!(stat, Err(ProcError::NotFound(_)))
    });
    let files = |path: &Path| kernel::read_file(path).ok();
    reading.quota = kernel::quota(&files);
    (reading.processors, reading.machine_idle) = match kernel::processors(&files) {
        Some((count, idle)) => (count, Some(idle)),
        None => (crate::resources::processors() as u32, None),
    };
    reading
}
