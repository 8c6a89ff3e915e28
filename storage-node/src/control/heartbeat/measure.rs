//! Measures the disk of the node, and size and load of its ranges.

use super::load::{LoadMeter, LoadShares, NodeCounters, split_keys};
use super::{hot_ranges, metrics};
use crate::execution::state::{ExecutionStates, Traffic, TrafficTotals, work};
use parking_lot::Mutex;
use rangedb_engine::Engine;
use rangedb_host::load::ShareMeter;
use rangedb_multiraft::store::StoreWork;
use rangedb_proto::internal::v1 as wire;
use rangedb_raft_log::RaftLog;
use rangedb_service::inspection::{BusyRange, LoadReport};
use rangedb_types::slow_disk::{SLOW_SYNC, STALL_MAX};
use rangedb_types::{RangeId, Span};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A file in the data folder for timing a synced write. Its content has no meaning.
const PROBE_FILE: &str = "PROBE";
const PROBE_BYTES: usize = 512;
/// The reported time of a disk that has recovered falls from here, so that it counts as slow for half a minute more.
const REMEMBERED_SYNC_MAX: Duration = SLOW_SYNC.saturating_mul(2);
/// Split keys are reported for at most so many ranges, each with at least this share of the node's capacity.
const BUSY_RANGES_MAX: usize = 16;
const BUSY_RANGE_PERMILLE_MIN: u32 = 30;
/// Less work is not reported as load, so that a single request causes no report.
const REPORTED_WORK_MIN: u64 = 100;

/// Measures the node and its ranges.
pub struct Meter {
    /// The owner of the meter runs it.
    pub processor: Arc<ShareMeter>,
    engine: Arc<dyn Engine>,
    log: Arc<dyn RaftLog>,
    states: Arc<ExecutionStates>,
    /// The data folder, whose disk is measured.
    path: PathBuf,
    /// The part of the disk that the node may use; 0: all of it.
    disk_capacity: u64,
    load: Mutex<LoadMeter>,
    previous: Mutex<HashMap<RangeId, Reading>>,
    disk_sync: Mutex<SyncDurations>,
    /// When the probe began that has not ended yet.
    probe_began: Mutex<Option<Instant>>,
}

/// The counters of a range at one measurement.
#[derive(Clone, Copy)]
struct Reading {
    totals: TrafficTotals,
    at: Instant,
    /// The range's `epoch.version`.
    version: u64,
}

/// The duration of synced writes in the last measurements.
#[derive(Default)]
struct SyncDurations {
    last: [Duration; 3],
    reported: Duration,
}

impl SyncDurations {
    /// One slow write is not significant, so the fastest of the last three counts. The result decreases slowly, so that
    /// a node does not get its leaderships back at once.
    fn add(&mut self, now: Duration) -> Duration {
        self.last.rotate_left(1);
        self.last[2] = now;
        let steady = self.last.into_iter().min().unwrap_or_default();
        self.reported = steady.max((self.reported * 9 / 10).min(REMEMBERED_SYNC_MAX));
        self.reported
    }
}

/// Recent requests of a range, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    pub reads: u64,
    pub writes: u64,
    pub bytes_written: u64,
    /// As in [`TrafficTotals`].
    pub work: u64,
    pub write_work: u64,
    pub spanning_work: u64,
    /// Set if a key is known that divides the load, and the range had this `epoch.version` for the whole measurement.
    /// With other bounds the rates may include requests for keys that are now in another range.
    pub splittable_at: Option<u64>,
}

/// A range to measure.
pub struct RangeToMeasure {
    pub range_id: RangeId,
    pub span: Span,
    /// Its `epoch.version`.
    pub version: u64,
    /// False if the size of the range is unknown.
    pub is_size_known: bool,
}

/// The results of one measurement.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Measurements {
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    pub used_bytes: u64,
    /// The recent duration of a synced write.
    pub disk_sync: Duration,
    /// The sizes of the ranges for which they were unknown.
    pub range_bytes: HashMap<RangeId, u64>,
    pub rates: HashMap<RangeId, Rates>,
    pub load: Option<wire::NodeLoad>,
    /// Each with the `epoch.version` for which its split keys hold.
    pub range_loads: HashMap<RangeId, (u64, wire::RangeLoad)>,
}

/// Used and available space of a disk, including what other programs use.
#[derive(Clone, Copy)]
struct Disk {
    used: u64,
    available: u64,
}

impl Disk {
    /// Capacity and available space for a node that uses `used` bytes and may use `limit`; 0: no limit. Space that the
    /// file system reserves for root is not included.
    fn share(self, limit: u64, used: u64) -> (u64, u64) {
        let capacity = self.used.saturating_add(self.available);
        if limit == 0 || limit >= capacity {
            return (capacity, self.available);
        }
        (limit, limit.saturating_sub(used).min(self.available))
    }
}

impl Meter {
    pub fn new(
        engine: Arc<dyn Engine>,
        log: Arc<dyn RaftLog>,
        states: Arc<ExecutionStates>,
        path: PathBuf,
        disk_capacity: u64,
    ) -> Self {
        Self {
            processor: Arc::default(),
            engine,
            log,
            states,
            path,
            disk_capacity,
            load: Mutex::default(),
            previous: Mutex::default(),
            disk_sync: Mutex::default(),
            probe_began: Mutex::default(),
        }
    }

    /// Measures now. Blocks.
    pub(super) fn measure(&self, ranges: &[RangeToMeasure], store: StoreWork) -> Measurements {
        let (at, usage) = (Instant::now(), self.engine.disk_usage());
        let stored_bytes = usage.file_bytes - usage.reusable_bytes + usage.log_bytes;
        let mut measurements = Measurements {
            used_bytes: stored_bytes + self.log.size_bytes(),
            range_bytes: self.range_bytes(ranges),
            rates: self.rates(ranges),
            disk_sync: self.measure_sync_duration(),
            ..Measurements::default()
        };
        self.engine.record_sync_time(measurements.disk_sync);
        match rangedb_host::disk_space(&self.path) {
            Ok(space) => {
                let available = space.free_bytes + usage.reusable_bytes;
                let disk = Disk { used: space.size_bytes.saturating_sub(available), available };
                (measurements.capacity_bytes, measurements.available_bytes) =
                    disk.share(self.disk_capacity, measurements.used_bytes);
            }
            Err(error) => tracing::warn!(%error, "could not read the size of the disk"),
        }
        if let Some(memory) = usage.memory.filter(|it| it.size_bytes < measurements.capacity_bytes)
        {
            let free_bytes = memory.size_bytes.saturating_sub(memory.used_bytes);
            measurements.available_bytes = measurements.available_bytes.min(free_bytes);
            measurements.capacity_bytes = memory.size_bytes;
            measurements.used_bytes = memory.used_bytes;
        }
        let shares = rangedb_host::load::processor_use().and_then(|process| {
            let counters = NodeCounters { at, store, engine: self.engine.stats() };
            let led_work = measurements.rates.values().map(|rates| rates.work).sum();
            self.load.lock().measure(&process, counters, led_work)
        });
        hot_ranges::update(&measurements.rates, shares.as_ref());
        if let Some(shares) = shares {
            self.share_load(shares, ranges, &mut measurements);
        }
        let gauge = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        metrics::DISK.with_label_values(&["used"]).set(gauge(measurements.used_bytes));
        metrics::DISK.with_label_values(&["available"]).set(gauge(measurements.available_bytes));
        metrics::DISK.with_label_values(&["capacity"]).set(gauge(measurements.capacity_bytes));
        measurements
    }

    /// Adds the load of the node and of its ranges, and publishes it for administrators.
    fn share_load(&self, shares: LoadShares, ranges: &[RangeToMeasure], into: &mut Measurements) {
        let with_rates = ranges.iter().filter_map(|it| Some((it, *into.rates.get(&it.range_id)?)));
        let mut ranked: Vec<_> = with_rates.collect();
        ranked.sort_unstable_by_key(|(range, rates)| (Reverse(rates.work), range.range_id));
        let mut busiest = Vec::new();
        for (range, rates) in ranked {
            let Some(state) = self.states.get(range.range_id) else { continue };
            let used_permille = shares.permille(rates.work);
            let mut load = wire::RangeLoad {
                leader_micros: shares.micros(rates.work),
                follower_micros: shares.micros(rates.write_work / work::FOLLOWER_DIVISOR),
                spanning_permille: work::permille(rates.spanning_work, rates.work),
                split_keys: Vec::new(),
            };
            if busiest.len() < BUSY_RANGES_MAX && used_permille >= BUSY_RANGE_PERMILLE_MIN {
                let range_id = range.range_id.get();
                let mut busy = BusyRange { range_id, used_permille, ..BusyRange::default() };
                if let Some(spread) = state.traffic.spread(&range.span) {
                    load.split_keys = split_keys(&spread, &range.span);
                    busy.hottest_key_permille = spread.hottest_key_share();
                    let middle =
                        load.split_keys.iter().min_by_key(|it| it.left_permille.abs_diff(500));
                    busy.crossing_permille = middle.map_or(0, |it| it.cut_permille);
                }
                busiest.push(busy);
            } else {
                state.traffic.trim_samples();
            }
            if rates.work >= REPORTED_WORK_MIN {
                into.range_loads.insert(range.range_id, (range.version, load));
            }
        }
        into.load = Some(shares.node);
        metrics::BUSY.set(f64::from(shares.node.used_permille) / 1e3);
        *self.states.load.lock() = Some(LoadReport { ranges: busiest, ..shares.report });
    }

    /// File sizes are multiplied by the compression ratio, because sizes that are counted at apply are uncompressed.
    fn range_bytes(&self, ranges: &[RangeToMeasure]) -> HashMap<RangeId, u64> {
        let (mut sizes, mut ratio) = (HashMap::new(), None::<f64>);
        for range in ranges.iter().filter(|range| !range.is_size_known) {
            let ratio = *ratio.get_or_insert_with(|| self.engine.compression_ratio());
            let bounds = rangedb_mvcc::bounds(&range.span);
            let stored = self.engine.approximate_size(&bounds.lower, &bounds.upper);
            sizes.insert(range.range_id, (stored as f64 * ratio) as u64);
        }
        sizes
    }

    /// For how long the disk has not answered the probe, if it hangs. On an idle node nothing else shows that.
    pub(super) fn hung_for(&self) -> Option<Duration> {
        let began = *self.probe_began.lock();
        began.map(|at| at.elapsed()).filter(|time| *time >= STALL_MAX)
    }

    /// The duration of a synced write: that of the Raft log or of a probe, whichever is longer.
    fn measure_sync_duration(&self) -> Duration {
        *self.probe_began.lock() = Some(Instant::now());
        let probed = probe(&self.path);
        *self.probe_began.lock() = None;
        let probe = match probed {
            Ok(time) => time,
            Err(error) => {
                tracing::warn!(%error, "the disk cannot be probed");
                Duration::ZERO
            }
        };
        let now = self.log.take_mean_sync_time().unwrap_or_default().max(probe);
        self.disk_sync.lock().add(now)
    }

    fn rates(&self, ranges: &[RangeToMeasure]) -> HashMap<RangeId, Rates> {
        let now = Instant::now();
        let mut previous = self.previous.lock();
        let mut current = HashMap::with_capacity(ranges.len());
        let mut rates = HashMap::new();
        for range in ranges {
            let Some(state) = self.states.get(range.range_id) else { continue };
            let reading =
                Reading { totals: state.traffic.totals(), at: now, version: range.version };
            current.insert(range.range_id, reading);
            let Some(old) = previous.get(&range.range_id) else { continue };
            let rate = rates_between(*old, reading, &state.traffic, &range.span);
            rates.extend(rate.map(|rate| (range.range_id, rate)));
        }
        *previous = current;
        rates
    }
}

/// The load of a range between two readings; `None` without requests.
fn rates_between(old: Reading, new: Reading, traffic: &Traffic, span: &Span) -> Option<Rates> {
    let is_idle = old.totals == new.totals;
    if is_idle || old.version != new.version {
        traffic.clear_samples();
    }
    let seconds = new.at.duration_since(old.at).as_secs_f64();
    let rate = |new: u64, old: u64| (new.saturating_sub(old) as f64 / seconds) as u64;
    (!is_idle && seconds > 0.0).then(|| Rates {
        reads: rate(new.totals.reads, old.totals.reads),
        writes: rate(new.totals.writes, old.totals.writes),
        bytes_written: rate(new.totals.bytes_written, old.totals.bytes_written),
        work: rate(new.totals.work, old.totals.work),
        write_work: rate(new.totals.write_work, old.totals.write_work),
        spanning_work: rate(new.totals.spanning_work, old.totals.spanning_work),
        splittable_at: traffic
            .split_key(span)
            .filter(|_| old.version == new.version)
            .map(|_| new.version),
    })
}

/// Writes a few bytes and syncs them to disk.
fn probe(folder: &Path) -> std::io::Result<Duration> {
    let begun = Instant::now();
    let mut options = OpenOptions::new();
    let mut file =
        options.create(true).truncate(false).write(true).open(folder.join(PROBE_FILE))?;
    file.write_all(&[0; PROBE_BYTES])?;
    file.sync_data()?;
    Ok(begun.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_counts_as_slow_after_several_slow_writes_and_recovers_slowly() {
        let millis = Duration::from_millis;
        let mut times = SyncDurations::default();
        assert_eq!(times.add(millis(900)), Duration::ZERO, "one measurement is not enough");
        times.add(millis(4));
        assert_eq!(times.add(millis(5)), millis(4));
        times.add(millis(500));
        times.add(millis(300));
        assert_eq!(times.add(millis(400)), millis(300));
        assert_eq!(times.add(millis(1)), millis(200));
        assert_eq!(times.add(millis(1)), millis(180));
    }

    #[test]
    fn a_range_is_splittable_again_only_after_a_whole_measurement_with_its_new_bounds() {
        let (traffic, begun) = (Traffic::default(), Instant::now());
        let mut old = Reading { totals: traffic.totals(), at: begun, version: 1 };
        let mut measure = |version, reads: u32| {
            (0..reads).for_each(|key| traffic.record_scan(&key.to_be_bytes()));
            let at = old.at + Duration::from_secs(5);
            let new = Reading { totals: traffic.totals(), at, version };
            let rates =
                rates_between(std::mem::replace(&mut old, new), new, &traffic, &Span::all());
            rates.map(|rates| (rates.reads, rates.splittable_at))
        };
        assert_eq!(measure(1, 10_000), Some((2_000, Some(1))));
        assert_eq!(measure(2, 8_000), Some((1_600, None)), "it was split meanwhile");
        assert_eq!(measure(2, 5_000), Some((1_000, Some(2))));
        assert_eq!(measure(2, 0), None);
    }

    #[test]
    fn disk_capacity_limits_the_available_space() {
        let disk = Disk { used: 70, available: 20 };
        assert_eq!(disk.share(0, 5), (90, 20), "all of it");
        assert_eq!(disk.share(1_000, 5), (90, 20), "more than there is");
        assert_eq!(disk.share(30, 18), (30, 12));
        assert_eq!(disk.share(30, 5), (30, 20), "others have taken the rest");
        assert_eq!(disk.share(30, 40), (30, 0));
    }
}
