//! The records of backups, schedules, verifications, restores and rewinds, and the changes of them that placement
//! accepts (`docs/internals/backup-format.md`).
//!
//! Invariant: two jobs never write the same keys.

mod change;
mod health;
mod job;

pub use change::{Change, Decision, Rejection, StoredEncryptionKey, decide};
pub use health::{last_restorable, overdue, warnings};
pub use job::{
    Job, JobState, Location, LogPosition, Progress, Restore, RewindPosition, Schedule, Task,
};
