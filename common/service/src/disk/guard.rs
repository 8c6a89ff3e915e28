//! Monitors the disk of a process and maintains the reserve file.

use super::{CHECK_INTERVAL, CHECK_INTERVAL_LOW, Reserve};
use rangedb_types::{DiskSpace, DiskState};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

rangedb_types::metrics! {
    static STATE: IntGauge("rangedb_process_disk_state"),
        "0 normal, 1 low, 2 tight, 3 full, 4 critical";
    static RESERVE: IntGauge("rangedb_process_disk_reserve_bytes"),
        "Size of the reserve file, which is deleted when the disk is full";
}

/// What the two gauges summarise. A `server` has a guard for its member and one for its node, with other thresholds.
static MEASURED: Mutex<Vec<Weak<SharedDiskState>>> = Mutex::new(Vec::new());

/// Sets the gauges to the worst state and to the sum of the reserves.
fn update_gauges() {
    let mut measured = MEASURED.lock().expect("no holder panics");
    measured.retain(|it| it.strong_count() > 0);
    let disks = || measured.iter().filter_map(Weak::upgrade);
    STATE.set(disks().map(|it| it.state().number()).max().unwrap_or_default().into());
    let reserved: u64 = disks().map(|it| it.reserve_bytes.load(Ordering::Relaxed)).sum();
    RESERVE.set(i64::try_from(reserved).unwrap_or(i64::MAX));
}

/// The disk state that the [`DiskGuard`] shares with the rest of the process.
#[derive(Debug, Default)]
pub struct SharedDiskState {
    state: AtomicU8,
    exhausted: AtomicBool,
    reserve_bytes: AtomicU64,
}

impl SharedDiskState {
    pub fn state(&self) -> DiskState {
        DiskState::from_number(self.state.load(Ordering::Relaxed)).unwrap_or_default()
    }

    /// True if the remaining space is needed to complete operations in progress.
    pub fn is_exhausted(&self) -> bool {
        self.exhausted.load(Ordering::Relaxed)
    }

    pub fn set(&self, state: DiskState, exhausted: bool) {
        self.state.store(state.number(), Ordering::Relaxed);
        self.exhausted.store(exhausted, Ordering::Relaxed);
    }
}

/// Updates the disk state and the reserve file of one process.
pub struct DiskGuard {
    gauge: Arc<SharedDiskState>,
    reserve: Reserve,
}

impl DiskGuard {
    pub fn new(reserve: Reserve) -> Self {
        let gauge = Arc::default();
        MEASURED.lock().expect("no holder panics").push(Arc::downgrade(&gauge));
        Self { gauge, reserve }
    }

    pub fn shared_state(&self) -> Arc<SharedDiskState> {
        Arc::clone(&self.gauge)
    }

    /// Computes the new state from the free space, and lets the reserve grow towards `reserve_bytes`
    /// ([`DiskSpace::reserve_bytes`]). Blocks on the disk if it grows.
    pub fn update(&self, space: DiskSpace, reserve_bytes: u64) -> DiskState {
        let before = self.gauge.state();
        let now = before.next(space);
        self.gauge.set(now, space.is_exhausted());
        update_gauges();
        let (free_bytes, size_bytes) = (space.free_bytes, space.size_bytes);
        if now > before {
            tracing::warn!(state = now.label(), free_bytes, size_bytes, "the disk is filling up");
        } else if now < before {
            tracing::info!(
                state = now.label(),
                free_bytes,
                size_bytes,
                "the disk has free space again"
            );
        }
        self.adjust_reserve(space, reserve_bytes);
        now
    }

    fn adjust_reserve(&self, space: DiskSpace, wanted_bytes: u64) {
        let target = reserve_target(space, self.reserve.held_bytes(), wanted_bytes);
        if target == 0 {
            self.reserve.release();
        } else if let Err(error) = self.reserve.grow_to(target) {
            tracing::debug!(%error, "could not enlarge the reserve file");
        }
        self.gauge.reserve_bytes.store(self.reserve.held_bytes(), Ordering::Relaxed);
        update_gauges();
    }

    /// The time until the next check.
    pub fn interval(&self) -> Duration {
        if self.gauge.state() >= DiskState::Low { CHECK_INTERVAL_LOW } else { CHECK_INTERVAL }
    }
}

/// The target size of the reserve, which now holds `held_bytes`. It does not shrink with the data, whose size changes
/// with every flush.
fn reserve_target(space: DiskSpace, held_bytes: u64, wanted_bytes: u64) -> u64 {
    if space.is_exhausted() {
        return 0;
    }
    // The reserve itself must not fill the disk.
    let min_free = space.threshold_bytes(DiskState::Full) / 4 * 5;
    let missing = wanted_bytes.saturating_sub(held_bytes);
    held_bytes + missing.min(space.free_bytes.saturating_sub(min_free))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_guard_with_free_space_does_not_hide_a_full_one_in_the_same_process() {
        let folder = tempfile::tempdir().unwrap();
        let guard = |name| DiskGuard::new(Reserve::released(folder.path().join(name)));
        let (node, member) = (guard("node"), guard("member"));
        let full = node.update(DiskSpace { size_bytes: 400 * MIB, free_bytes: 0 }, 0);
        let free = member.update(DiskSpace { size_bytes: 400 * MIB, free_bytes: 400 * MIB }, 0);
        assert!(free < full);
        assert_eq!(STATE.get(), i64::from(full.number()));
    }

    #[test]
    fn the_reserve_is_created_while_space_is_free_and_released_when_it_is_exhausted() {
        let target = |free_mib: u64, held_mib: u64| {
            // The disk is full below 100 MiB; the reserve is 25 MiB.
            let space = DiskSpace { size_bytes: 400 * MIB, free_bytes: free_mib * MIB };
            reserve_target(space, held_mib * MIB, 25 * MIB) / MIB
        };
        assert_eq!(target(200, 0), 25);
        assert_eq!(target(200, 10), 25);
        assert_eq!(target(200, 30), 30, "it does not shrink with the data");
        assert_eq!(target(130, 10), 15, "more would make the disk full");
        assert_eq!(target(124, 0), 0);
        assert_eq!(target(149, 25), 25);
        assert_eq!(target(30, 25), 25);
        assert_eq!(target(24, 25), 0);
        assert_eq!(
            reserve_target(DiskSpace::default(), 0, 9),
            0,
            "the size of the disk is unknown"
        );
    }

    #[test]
    fn an_update_sets_the_state_and_creates_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("RESERVE");
        let guard = DiskGuard::new(Reserve::released(path.clone()));
        let update = |free_mib: u64| {
            guard.update(DiskSpace { size_bytes: 400 * MIB, free_bytes: free_mib * MIB }, MIB)
        };
        assert_eq!((update(390), path.exists()), (DiskState::Normal, true));
        assert_eq!(guard.interval(), CHECK_INTERVAL);
        assert_eq!((update(190), guard.interval()), (DiskState::Low, CHECK_INTERVAL_LOW));
        assert_eq!((update(90), guard.shared_state().state()), (DiskState::Full, DiskState::Full));
        assert!(path.exists() && !guard.shared_state().is_exhausted());
        assert_eq!((update(1), path.exists()), (DiskState::Critical, false));
        assert!(guard.shared_state().is_exhausted());
    }
}
