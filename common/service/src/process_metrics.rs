//! Metrics of the process itself, read from /proc on every scrape.
//!
//! The metrics are CPU time, resident memory, open files and start time. Invariant: if a file cannot be read, the
//! metric keeps its last value.

use parking_lot::Mutex;
use procfs_core::process::{Stat, StatM};
use procfs_core::{ExplicitSystemInfo, FromRead as _, KernelStats};
use prometheus::core::{Collector, Desc};
use prometheus::{Counter, Gauge, IntGauge, proto};
use rangedb_host::{ProcessorUse, proc_path};
use rustix::param::{clock_ticks_per_second, page_size};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::{Once, OnceLock};

mod load {
    rangedb_types::metrics! {
        pub static BUSY: Gauge("rangedb_process_busy_ratio"),
            "Use of the fullest of the process's CPU quota, processors and pools of threads";
        pub static CONTENDED: IntGauge("rangedb_process_contended"),
            "1 while the process waits for processors that other processes exhaust";
    }
}

pub(crate) fn set_use(measured: &ProcessorUse) {
    load::BUSY.set(f64::from(measured.used_permille) / 1e3);
    load::CONTENDED.set(measured.is_contended.into());
}

struct ProcessCollector {
    cpu: Counter,
    resident: IntGauge,
    open_files: IntGauge,
    start_time: Gauge,
    descriptions: Vec<Desc>,
    /// CPU time counted so far. Invariant: equals the value of the counter.
    counted: Mutex<f64>,
}

/// Registers the metrics in the default registry. Further calls have no effect.
pub fn register() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        load::register();
        let registered =
            ProcessCollector::new().and_then(|collector| prometheus::register(Box::new(collector)));
        if let Err(error) = registered {
            tracing::warn!(%error, "could not register process metrics");
        }
    });
}

impl ProcessCollector {
    fn new() -> prometheus::Result<Self> {
        let cpu = Counter::new(
            "rangedb_process_cpu_seconds_total",
            "CPU time used by the process, user and system",
        )?;
        let resident = IntGauge::new(
            "rangedb_process_resident_memory_bytes",
            "Resident memory of the process",
        )?;
        let open_files = IntGauge::new("rangedb_process_open_files", "File descriptors in use")?;
        let start_time = Gauge::new(
            "rangedb_process_start_time_seconds",
            "Start time of the process, in seconds since the Unix epoch",
        )?;
        let descriptions = [cpu.desc(), resident.desc(), open_files.desc(), start_time.desc()]
            .concat()
            .into_iter()
            .cloned()
            .collect();
        if let Some(at) = start_time_seconds() {
            start_time.set(at);
        }
        Ok(Self { cpu, resident, open_files, start_time, descriptions, counted: Mutex::new(0.0) })
    }
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descriptions.iter().collect()
    }

    fn collect(&self) -> Vec<proto::MetricFamily> {
        if let Some(used) = cpu_seconds() {
            let mut counted = self.counted.lock();
            if used > *counted {
                self.cpu.inc_by(used - *counted);
                *counted = used;
            }
        }
        if let Some(bytes) = resident_bytes() {
            self.resident.set(bytes);
        }
        if let Some(count) = open_files() {
            self.open_files.set(count);
        }
        [
            self.cpu.collect(),
            self.resident.collect(),
            self.open_files.collect(),
            self.start_time.collect(),
        ]
        .concat()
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
        let collector = ProcessCollector::new().unwrap();
        let families = collector.collect();
        assert_eq!(families.len(), 4);
        assert!(resident_bytes().unwrap() > 1 << 20);
        assert!(open_files().unwrap() >= 3);
        assert!(start_time_seconds().unwrap() > 1.5e9);
        assert!(cpu_seconds().unwrap() >= 0.0);
    }

    #[test]
    fn cpu_time_is_counted_once() {
        let collector = ProcessCollector::new().unwrap();
        collector.collect();
        collector.collect();
        assert!(collector.cpu.get() <= cpu_seconds().unwrap() + 0.001);
    }

    #[test]
    fn registering_twice_is_harmless() {
        register();
        register();
        let names: Vec<_> = prometheus::gather().iter().map(|f| f.get_name().to_owned()).collect();
        assert!(names.contains(&"rangedb_process_cpu_seconds_total".to_owned()), "{names:?}");
    }
}
