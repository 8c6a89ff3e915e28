//! Metrics of the process itself, which are measured on every scrape.
//!
//! Invariant: if a file of /proc cannot be read, the metric keeps its last value.

use crate::grpc::connections::COUNTS;
use parking_lot::Mutex;
use procfs_core::process::{Stat, StatM};
use procfs_core::{ExplicitSystemInfo, FromRead as _, KernelStats};
use prometheus::proto::MetricFamily;
use rangedb_host::{ProcessorUse, proc_path};
use rustix::param::{clock_ticks_per_second, page_size};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;

rangedb_types::metrics! {
    static BUSY: Gauge("rangedb_process_busy_ratio"),
        "Use of the fullest of the process's CPU quota, processors and pools of threads";
    static CONTENDED: IntGauge("rangedb_process_contended"),
        "1 while the process waits for processors that other processes exhaust";
    static CPU: Counter("rangedb_process_cpu_seconds_total"),
        "CPU time used by the process, user and system";
    static RESIDENT: IntGauge("rangedb_process_resident_memory_bytes"),
        "Resident memory of the process";
    static OPEN_FILES: IntGauge("rangedb_process_open_files"), "File descriptors in use";
    static START_TIME: Gauge("rangedb_process_start_time_seconds"),
        "Start time of the process, in seconds since the Unix epoch";
    static CONNECTIONS: IntGauge("rangedb_grpc_connections"), "Open gRPC and HTTP connections";
    static REFUSED: IntCounter("rangedb_grpc_connections_refused_total"),
        "Connections rejected because the limit was reached";
    static ENDED: IntCounter("rangedb_grpc_connections_ended_total"),
        "Connections closed because their clients stopped sending or receiving";
}

pub(crate) fn set_use(measured: &ProcessorUse) {
    BUSY.set(f64::from(measured.used_permille) / 1e3);
    CONTENDED.set(measured.is_contended.into());
}

/// All metrics of the default registry, with the present figures of the process.
pub fn gather() -> Vec<MetricFamily> {
    register();
    measure();
    crate::security::expiry::update_metrics();
    prometheus::gather()
}

fn measure() {
    // Two scrapes at once would both add what a counter lacks.
    static MEASURING: Mutex<()> = Mutex::new(());
    let _one_at_a_time = MEASURING.lock();
    CPU.inc_by((cpu_seconds().unwrap_or(0.0) - CPU.get()).max(0.0));
    RESIDENT.set(resident_bytes().unwrap_or(RESIDENT.get()));
    OPEN_FILES.set(open_files().unwrap_or(OPEN_FILES.get()));
    if START_TIME.get() == 0.0 {
        START_TIME.set(start_time_seconds().unwrap_or(0.0));
    }
    CONNECTIONS.set(COUNTS.open.load(Relaxed).cast_signed());
    for (counter, count) in [(&REFUSED, &COUNTS.refused), (&ENDED, &COUNTS.ended)] {
        counter.inc_by(count.load(Relaxed).saturating_sub(counter.get()));
    }
}

fn own_stat() -> Option<Stat> {
    Stat::from_file(proc_path("/proc/self/stat")?).ok()
}

fn seconds_of(ticks: u64) -> f64 {
    ticks as f64 / clock_ticks_per_second() as f64
}

/// The processor time of all threads of this process.
pub fn cpu_seconds() -> Option<f64> {
    own_stat().map(|stat| seconds_of(stat.utime + stat.stime))
}

fn start_time_seconds() -> Option<f64> {
    let system = ExplicitSystemInfo {
        boot_time_secs: 0,
        ticks_per_second: clock_ticks_per_second(),
        page_size: page_size() as u64,
        is_little_endian: cfg!(target_endian = "little"),
    };
    let kernel: KernelStats =
        procfs_core::FromReadSI::from_file(proc_path("/proc/stat")?, &system).ok()?;
    Some(kernel.btime as f64 + seconds_of(own_stat()?.starttime))
}

/// A leader asks for this with most frames, so it takes one read of the shortest file that has the figure.
pub(crate) fn resident_bytes() -> Option<i64> {
    /// Kept open, because opening costs more than reading.
    static FILE: OnceLock<File> = OnceLock::new();
    let (path, mut line) = (proc_path("/proc/self/statm")?, [0; 256]);
    let file = FILE.get().or_else(|| File::open(path).ok().map(|it| FILE.get_or_init(|| it)))?;
    let length = file.read_at(&mut line, 0).ok()?;
    let pages = StatM::from_read(&line[..length]).ok()?.resident;
    i64::try_from(pages.checked_mul(page_size() as u64)?).ok()
}

fn open_files() -> Option<i64> {
    i64::try_from(std::fs::read_dir(proc_path("/proc/self/fd")?).ok()?.count()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_figures_are_plausible() {
        gather();
        assert!(RESIDENT.get() > 1 << 20);
        assert!(OPEN_FILES.get() >= 3);
        assert!(START_TIME.get() > 1.5e9);
        assert!(cpu_seconds().unwrap() >= 0.0);
    }

    #[test]
    fn cpu_time_is_counted_once() {
        gather();
        gather();
        assert!(CPU.get() <= cpu_seconds().unwrap() + 0.001);
    }

    #[test]
    fn the_list_of_metrics_is_known() {
        let families = gather();
        for name in [
            "rangedb_process_cpu_seconds_total",
            "rangedb_process_resident_memory_bytes",
            "rangedb_process_open_files",
            "rangedb_process_start_time_seconds",
            "rangedb_grpc_connections",
            "rangedb_grpc_connections_refused_total",
            "rangedb_grpc_connections_ended_total",
        ] {
            assert!(families.iter().any(|family| family.get_name() == name), "{name}");
        }
    }
}
