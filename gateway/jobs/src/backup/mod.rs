//! Executes backup jobs: backups, the change log, restores and rewinds (`docs/backup-format.md`).
//!
//! Owns: the steps of each kind of job. Must not know: the format of files, gRPC of clients. Invariants: all that is
//! needed to continue a job is in placement or in the store; a gateway that has lost a job cannot overwrite what its
//! successor has written.

mod create;
mod etcd_stores;
mod log_history;
mod metadata_log;
mod metadata_restore;
mod registry;
mod requests;
mod restore;
mod rewind;
mod run;
mod schedule;
mod target;
mod worker;

pub use crate::runner::error::JobError;
pub use crate::runner::scan::{keys as keys_at, pages_at};
pub use registry::{Jobs, deadline};
pub use target::CLOSING_TIME;
pub use worker::execute_jobs;
