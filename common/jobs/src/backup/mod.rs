//! Backup jobs: backups, schedules, verifications, restores and rewinds (`docs/backup-format.md`).
//!
//! Owns: the records that placement stores and gateways execute, and which changes of them are allowed. Must not know:
//! clocks, stores, how a job is executed. Invariants: a job accepts progress only from the holder of its lease, and only
//! in order; a lease passes to another gateway only after it has expired; two jobs never write the same keys.

mod change;
mod health;
mod job;

pub use change::{Change, Decision, LEASE, Rejection, StoredEncryptionKey, decide};
pub use health::{last_restorable, overdue, warnings};
pub use job::{Job, JobState, Lease, Location, LogPosition, Progress, Restore, Schedule, Task};
