//! The parameters of a run, and the bugs injected into it.

use super::engine::Tamper;

/// Bugs that are injected to prove that the invariants detect them.
#[derive(Clone, Copy, Default)]
pub struct InjectedBugs {
    /// Changes the batches that are written to the data engines.
    pub engine: Option<Tamper>,
    /// The log disks report a sync without syncing.
    pub log_never_syncs: bool,
    /// Merges do not wait until every replica has the freeze.
    pub no_freeze_wait: bool,
    /// Writes are proposed under the range's current version, not under the version that they were evaluated for.
    pub no_epoch_check: bool,
    /// The clock of the first node runs at a third of its speed, so that its leases are too long.
    pub slow_clock: bool,
    /// A node that defers syncs does not notice a power failure.
    pub no_rejoining: bool,
}

/// The parameters of a run.
#[derive(Clone, Copy)]
pub struct Plan {
    pub nodes: u64,
    pub steps: u64,
    pub raft_threads: usize,
    pub merges: bool,
    pub moves: bool,
    /// Every second node has shorter ticks, as during a rolling change of that setting.
    pub mixed_ticks: bool,
    /// Zero in scripted runs, which expect effects without a passage of time.
    pub batch_delay_ms: u64,
    /// This many nodes, the first ones, sync on an interval.
    pub deferring_nodes: u64,
    pub bugs: InjectedBugs,
}

impl Plan {
    /// All faults and changes, with one or two pairs of threads per node, depending on the seed.
    pub fn of_seed(seed: u64) -> Self {
        Self {
            nodes: 3 + seed % 3,
            steps: STEPS,
            raft_threads: 1 + (seed / 3 % 2) as usize,
            merges: true,
            moves: true,
            mixed_ticks: seed % 4 == 3,
            batch_delay_ms: 0,
            deferring_nodes: 0,
            bugs: InjectedBugs::default(),
        }
    }
}

/// Steps of one run.
const STEPS: u64 = 100_000;
