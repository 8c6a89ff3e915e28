//! Finds damaged data, has it replaced by snapshots, and reports it: see `docs/internals/damage.md`.
//!
//! Invariants: no data is deleted before the replicas that need it are marked durably; a replica is marked only after
//! another node has led its range, or a majority of the voters has agreed on other contents for all of it.
//! From feature level 6 on, the damaged keys are split off first, so that a mark covers no others.

mod checks;
mod comparison;
mod differences;
mod files;
mod journal;
mod majority;
mod monitor;
mod removal;
mod schedule;
mod spans;

pub use checks::{CheckScope, CheckStarter};
pub use files::open_engine;

use comparison::Comparer;
use rangedb_engine::Engine;
use rangedb_host::{Tasks, wall_time};
use rangedb_multiraft::store::Store;
use rangedb_multiraft::transport::{AddressBook, NodeIdentity};
use rangedb_proto::v1::DamageState;
use rangedb_raft_log::RaftLog;
use rangedb_service::data_dir::FolderFiles;
use rangedb_types::Span;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{broadcast, mpsc, watch};
use tokio_util::sync::CancellationToken;

/// What the node reports to placement.
#[derive(Clone, Debug, Default)]
pub struct DamageReport {
    /// What is or recently was damaged.
    pub sentences: Vec<(DamageState, String)>,
    /// The keys that are to be ranges of their own until they are repaired.
    pub spans: Vec<Span>,
}

/// Maximum number of finished comparisons that wait for the monitor, or for the schedule.
const COMPARED_MAX: usize = 64;

/// What the tasks of this module need.
pub struct DamageTasks {
    pub store: Store,
    pub engine: Arc<dyn Engine>,
    pub log: Arc<dyn RaftLog>,
    pub folder: FolderFiles,
    pub identity: NodeIdentity,
    pub addresses: Arc<AddressBook>,
    pub checks: CheckStarter,
    /// Zero: this node starts no comparisons.
    pub comparison_interval: Duration,
    /// Cancelled to restart the node.
    pub restart: CancellationToken,
}

impl DamageTasks {
    /// Starts the tasks. The report has its spans from the start, so that no heartbeat lets placement merge them.
    pub fn start(self, tasks: &Tasks) -> watch::Receiver<DamageReport> {
        let compared_ids = broadcast::Sender::new(COMPARED_MAX);
        if !self.comparison_interval.is_zero() {
            let schedule = schedule::ComparisonSchedule {
                store: self.store.clone(),
                starter: self.checks.clone(),
                compared_ids: compared_ids.clone(),
                interval: self.comparison_interval,
            };
            tasks.run(schedule.run());
        }
        let (sender, compared) = mpsc::channel(COMPARED_MAX);
        let comparer = Arc::new(Comparer::new(self.identity, Arc::clone(&self.addresses)));
        tasks.run(Arc::clone(&comparer).run(
            self.store.subscribe_checksums(),
            sender,
            compared_ids,
        ));
        let monitor = monitor::DamageMonitor::new(self, comparer);
        let reported = monitor.subscribe();
        tasks.spawn(|stop| monitor.run(compared, stop));
        reported
    }
}

/// The time of the machine. It only spreads work and dates reports.
fn unix_time() -> Duration {
    wall_time().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
