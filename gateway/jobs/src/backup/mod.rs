//! Executes backup jobs: backups, the change log, restores and rewinds (`docs/internals/backup-format.md`).
//!
//! Invariants: all that is needed to continue a job is in placement or in the store; a gateway that has lost a job
//! cannot overwrite what its successor has written.

mod create;
mod destination;
mod etcd_stores;
mod log_history;
mod metadata_log;
mod metadata_restore;
mod read_back;
mod records;
mod registry;
mod requests;
mod restore;
mod restore_checks;
mod retention;
mod rewind;
mod rewrites;
mod run;
mod schedule;
mod spread;
mod target;
mod worker;

pub use registry::Jobs;
pub(crate) use worker::execute_jobs;
