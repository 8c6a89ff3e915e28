//! The jobs that gateways execute under a lease. [`backup`] and [`links`] both stand on `runner`, and do not know each
//! other. Their records, and the rules by which placement changes them, are in `rangedb_jobs`.

pub mod backup;
mod closed;
pub mod links;
pub mod metrics;
mod runner;

pub use runner::{JobError, LocalCluster};

use rangedb_host::Tasks;

/// Executes jobs and links until `tasks` is cancelled; then other gateways continue them. Administrators see `address`.
pub fn start(cluster: &LocalCluster, address: &str, tasks: &Tasks) {
    let (jobs, links) = (backup::Jobs(cluster.clone()), links::Replication(cluster.clone()));
    tasks.run(closed::publish(cluster.clone()));
    tasks.run(backup::execute_jobs(jobs, address.to_owned(), tasks.tracker.clone()));
    tasks.run(links::execute_links(links, address.to_owned(), tasks.tracker.clone()));
}
