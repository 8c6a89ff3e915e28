//! How busy the node is, and each range's share of that (`docs/internals/scheduling.md`). Pure.
//!
//! The processor time of the process is measured. It is shared out in proportion to estimates of work, so an error that
//! all estimates have in common cancels out.

use crate::control::split::outside_system_keys;
use crate::execution::state::{KeySpread, work};
use rangedb_engine::EngineStats;
use rangedb_host::ProcessorUse;
use rangedb_host::load::SATURATED_PERMILLE;
use rangedb_multiraft::store::StoreWork;
use rangedb_proto::internal::v1 as wire;
use rangedb_service::inspection::{LoadReport, load_report};
use rangedb_types::Span;
use rangedb_types::limits::KEY_BYTES_MAX;
use std::time::Duration;
use tokio::time::Instant;

/// Requests are charged at most this multiple of their estimate. The rest is background work, such as a backup.
const SCALE_MAX: f64 = 50.0;
/// The block cache is under pressure from so many misses a second, if they are one in so many lookups.
const CACHE_MISSES_MIN: u64 = 500;
const CACHE_LOOKUPS_PER_MISS_MAX: u64 = 5;
/// The split keys divide a range into so many parts, from which halves, thirds and ninths can be made.
const PARTS: usize = 18;

/// The counters of the node at one time.
pub(super) struct NodeCounters {
    pub at: Instant,
    pub store: StoreWork,
    pub engine: EngineStats,
}

/// The load of the node between two measurements.
pub(super) struct LoadShares {
    pub node: wire::NodeLoad,
    /// Without ranges.
    pub report: LoadReport,
    /// Measured microseconds for each estimated one.
    scale: f64,
}

impl LoadShares {
    /// The processor time that is charged for an estimate of work.
    pub(super) fn micros(&self, work: u64) -> u64 {
        (work as f64 * self.scale) as u64
    }

    /// The same as a share of the node's capacity.
    pub(super) fn permille(&self, work: u64) -> u32 {
        work::permille(self.micros(work), self.node.capacity_micros)
    }
}

#[derive(Default)]
pub(super) struct LoadMeter {
    previous: Option<NodeCounters>,
    disk_saturated_for: Duration,
}

impl LoadMeter {
    /// `led_work` is the estimate for a second of all ranges that the node leads. `None` at the first call.
    pub(super) fn measure(
        &mut self,
        process: &ProcessorUse,
        counters: NodeCounters,
        led_work: u64,
    ) -> Option<LoadShares> {
        let (old, new) = (self.previous.replace(counters)?, self.previous.as_ref()?);
        let elapsed = Some(new.at.duration_since(old.at)).filter(|time| !time.is_zero())?;
        let rate = |of: fn(&NodeCounters) -> u64| {
            (of(new).saturating_sub(of(&old)) as f64 / elapsed.as_secs_f64()) as u64
        };
        let used_micros = process.capacity_micros * u64::from(process.used_permille) / 1_000;
        let (mut report, mut capacity_micros) = (load_report(process), process.capacity_micros);

        let backlog_percent = old.engine.backlog_percent.min(new.engine.backlog_percent);
        let disk = work::permille(rate(|it| it.store.log_busy_micros), 1_000_000)
            .max(work::permille(backlog_percent, 100));
        let saturated_for = (disk >= SATURATED_PERMILLE).then(|| self.disk_saturated_for + elapsed);
        self.disk_saturated_for = saturated_for.unwrap_or_default();
        if disk > report.used_permille {
            (report.used_permille, report.limit) = (disk, "disk".to_owned());
            report.limited_seconds = report.limited_seconds.max(self.disk_saturated_for.as_secs());
            capacity_micros = used_micros.max(work::IDLE) * 1_000 / u64::from(disk);
        }

        let followed_work = rate(|it| it.store.followed_mutations) * work::FOLLOWED_MUTATION
            + rate(|it| it.store.followed_bytes) / work::BYTES_PER_MICRO / work::FOLLOWER_DIVISOR;
        let gateway = process.gateway_requests * work::GATEWAY_REQUEST;
        let oracle = process.oracle_requests * work::ORACLE_REQUEST;
        let (moving, fixed) = (led_work + followed_work, gateway + oracle + work::IDLE);
        // Gateway and oracle run only on the async threads.
        let fixed_micros = (used_micros * fixed / (moving + fixed))
            .min(process.async_micros.map_or(u64::MAX, |micros| micros + work::IDLE));
        [report.gateway_permille, report.oracle_permille] =
            [gateway, oracle].map(|it| work::permille(fixed_micros * it / fixed, capacity_micros));

        let misses = rate(|it| it.engine.block_cache_misses);
        let lookups = misses + rate(|it| it.engine.block_cache_hits);
        let cached_bytes = old.engine.block_cache_bytes;
        let node = wire::NodeLoad {
            used_permille: report.used_permille,
            capacity_micros,
            is_contended: process.is_contended,
            machine_id: process.machine_id,
            // A cache that still grows is only cold. Without requests the misses are those of compactions.
            has_cache_pressure: misses.min(led_work / work::READ) >= CACHE_MISSES_MIN
                && lookups <= misses * CACHE_LOOKUPS_PER_MISS_MAX
                && new.engine.block_cache_bytes <= cached_bytes + cached_bytes / 100,
        };
        let scale = (used_micros - fixed_micros) as f64 / moving.max(1) as f64;
        Some(LoadShares { node, report, scale: scale.min(SCALE_MAX) })
    }
}

/// The keys at which placement may split a range by load.
pub(super) fn split_keys(spread: &KeySpread, span: &Span) -> Vec<wire::LoadSplitKey> {
    // The bound of a span can be longer than a key.
    let valid = |key: &[u8]| outside_system_keys(key[..key.len().min(KEY_BYTES_MAX)].to_vec());
    let mut keys: Vec<Vec<u8>> = spread.quantiles(PARTS).into_iter().map(valid).collect();
    keys.dedup();
    let mut dividing = Vec::new();
    for key in keys {
        let (left_permille, cut_permille) = spread.shares_at(&key);
        if key > span.start && span.contains(&key) && (1..1_000).contains(&left_permille) {
            dividing.push(wire::LoadSplitKey { key: key.into(), left_permille, cut_permille });
        }
    }
    dividing
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(used_permille: u32) -> ProcessorUse {
        ProcessorUse { used_permille, capacity_micros: 1_000_000, ..ProcessorUse::default() }
    }

    /// A second in which the counters change.
    fn measure(process: &ProcessorUse, led_work: u64, change: fn(&mut NodeCounters)) -> LoadShares {
        let (mut meter, at) = (LoadMeter::default(), Instant::now());
        let [old, mut new] = [at, at + Duration::from_secs(1)].map(|at| NodeCounters {
            at,
            store: StoreWork::default(),
            engine: EngineStats::default(),
        });
        change(&mut new);
        assert!(meter.measure(process, old, 0).is_none());
        meter.measure(process, new, led_work).unwrap()
    }

    #[test]
    fn leaders_are_not_charged_for_gateway_oracle_followers_or_background_work() {
        let server = ProcessorUse { gateway_requests: 1_000, oracle_requests: 200, ..process(900) };
        let shares = measure(&server, 100_000, |it| it.store.followed_mutations = 1_000);
        let LoadReport { gateway_permille, oracle_permille, .. } = shares.report;
        assert_eq!([shares.permille(100_000), gateway_permille, oracle_permille], [300, 360, 60]);

        let on_other_threads = ProcessorUse { async_micros: Some(10_000), ..process(900) };
        let charged = |work| measure(&on_other_threads, work, |_| {}).permille(work);
        assert_eq!(charged(40 * work::SCAN), 880, "long scans");
        assert_eq!(charged(work::WRITE), 7, "one put beside a backup");
    }

    #[test]
    fn a_disk_can_be_the_fullest_limit() {
        let shares = measure(&process(180), 90_000, |it| it.store.log_busy_micros = 900_000);
        assert_eq!((shares.node.used_permille, shares.node.capacity_micros), (900, 200_000));
        assert_eq!((&*shares.report.limit, shares.permille(90_000)), ("disk", 810));
        let brief = measure(&process(180), 0, |it| it.engine.backlog_percent = 100);
        assert_eq!(brief.node.used_permille, 180);
    }

    #[test]
    fn only_a_full_cache_that_requests_miss_is_under_pressure() {
        let pressed = |work, change: fn(&mut NodeCounters)| {
            measure(&process(100), work, change).node.has_cache_pressure
        };
        assert!(pressed(50_000, |it| it.engine.block_cache_misses = 900));
        assert!(!pressed(0, |it| it.engine.block_cache_misses = 900));
        assert!(!pressed(50_000, |it| {
            (it.engine.block_cache_misses, it.engine.block_cache_bytes) = (900, 1 << 20);
        }));
    }
}
