//! The record of a job.

use crate::claims::{Claim, ClaimKind};
use crate::lease::Lease;
use rangedb_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The end of a lease that keeps every gateway from claiming its job.
const NEVER: Timestamp = Timestamp(u64::MAX);
/// Findings are lines of a job's message, which every feature level stores.
const FINDING_PREFIX: &str = "needs attention: ";

/// A job as placement stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub id: u64,
    /// Identifies the request that started the job, so that a repeated request starts no second one.
    pub request: u64,
    pub task: Task,
    /// Of keys and values before compression. 0: no limit.
    pub bytes_per_second: u64,
    pub started: Timestamp,
    pub state: JobState,
    pub lease: Lease,
    pub progress: Progress,
    /// When a target that the job had written was opened again. Feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opened: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

/// What a job does. It never changes once a gateway can claim the job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Task {
    /// `parent` is the backup on which an incremental one builds; zero for a full one.
    Backup {
        location: Location,
        parent: Timestamp,
    },
    Schedule(Schedule),
    Verify {
        location: Location,
    },
    Restore(Restore),
    Rewind {
        prefix: Vec<u8>,
        to: Timestamp,
    },
}

/// Where the backups of one cluster are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    pub url: String,
    pub cluster: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub location: Location,
    pub full_interval: Duration,
    pub log: bool,
    /// How far back moments stay restorable; `None`: nothing is deleted.
    pub keep: Option<Duration>,
    /// An administrator has accepted that the backups have no key. Feature level 6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unencrypted: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    pub location: Location,
    /// The backup with which the restore begins. The change log leads from there to `to`.
    pub backup: Timestamp,
    pub to: Timestamp,
    pub prefix: Vec<u8>,
    /// Replaces `prefix` in every key.
    pub into: Vec<u8>,
    pub metadata: bool,
}

impl Restore {
    /// True if it restores all keys under their own names.
    pub const fn is_whole(&self) -> bool {
        self.prefix.is_empty() && self.into.is_empty()
    }
}

/// What another gateway needs to continue a job, and what administrators see of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub message: String,
    /// Empty while the job advances.
    pub error: String,
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// The version of the backup that is being written; zero: none.
    pub backing_up: Timestamp,
    /// The version of the last backup that the job has completed; zero: none.
    pub last_backup: Timestamp,
    pub log: Option<LogPosition>,
    /// Applications cannot use the target.
    pub closed: bool,
    /// The job may have changed keys of its target.
    pub has_written: bool,
    /// The number of data files that a restore has written completely.
    pub restored_files: u64,
    /// The version up to which a restore has applied the change log.
    pub replayed_until: Timestamp,
    /// `None`: a rewind begins with its first pass. Feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Box<RewindPosition>>,
}

impl Progress {
    /// What the message says needs an administrator, although the job advances.
    pub fn findings(&self) -> impl Iterator<Item = &str> {
        self.message.lines().filter_map(|line| line.strip_prefix(FINDING_PREFIX))
    }

    /// Replaces the findings in the message.
    pub fn set_findings(&mut self, findings: &[String]) {
        let others = self.message.lines().filter(|line| !line.starts_with(FINDING_PREFIX));
        let findings = findings.iter().map(|finding| format!("{FINDING_PREFIX}{finding}"));
        self.message = others.map(str::to_owned).chain(findings).collect::<Vec<_>>().join("\n");
    }
}

/// How far a change log is stored. Invariant: `start <= files_until <= until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    /// The log has the changes above this version.
    pub start: Timestamp,
    /// The end of its last file.
    pub files_until: Timestamp,
    /// No key has changed from `files_until` to this version.
    pub until: Timestamp,
}

/// How far a rewind is. It passes over its keys several times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindPosition {
    /// Of the spans that the rewind covers. If they differ, it begins again.
    pub spans_hash: u64,
    /// 0 deletes keys, 1 writes the differences, and all further ones compare the result.
    pub pass: u32,
    /// The pass has finished all keys below this one.
    pub next_key: Vec<u8>,
    /// The pass has changed one of those keys.
    pub has_differences: bool,
    /// Of all passes.
    pub changed_keys: u64,
}

impl Task {
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    pub const fn location(&self) -> Option<&Location> {
        match self {
            Self::Backup { location, .. }
            | Self::Verify { location }
            | Self::Schedule(Schedule { location, .. })
            | Self::Restore(Restore { location, .. }) => Some(location),
            Self::Rewind { .. } => None,
        }
    }

    pub const fn is_rewind_of_all_keys(&self) -> bool {
        matches!(self, Self::Rewind { prefix, .. } if prefix.is_empty())
    }

    /// The prefix of the keys that the task writes.
    pub fn target(&self) -> Option<&[u8]> {
        match self {
            Self::Restore(Restore { into: prefix, .. }) | Self::Rewind { prefix, .. } => {
                Some(prefix)
            }
            _ => None,
        }
    }
}

impl Job {
    /// A rewind of all keys whose version a recovery has yet to find. It closes the keys at once, and leaves them closed if
    /// it fails, because they may hold parts of transactions.
    pub fn awaiting_recovery(id: u64, request: u64, started: Timestamp) -> Self {
        let message = "waiting for the recovery of ranges; see `admin recover status`".to_owned();
        Self {
            id,
            request,
            task: Task::Rewind { prefix: Vec::new(), to: Timestamp::ZERO },
            bytes_per_second: 0,
            started,
            state: JobState::Running,
            lease: Lease { expires: NEVER, ..Lease::default() },
            progress: Progress { message, closed: true, has_written: true, ..Progress::default() },
            opened: None,
        }
    }

    pub fn awaits_recovery(&self) -> bool {
        self.is_running() && self.lease.expires == NEVER
    }

    pub fn is_running(&self) -> bool {
        self.state == JobState::Running
    }

    /// True if the job runs, or has failed and left its target closed.
    pub fn is_active(&self) -> bool {
        self.is_running() || self.progress.closed
    }

    /// The job after a recovery, which may have lost what it has read or written; `None` if it is not affected. A schedule
    /// begins again under a new lease, and other jobs fail.
    pub fn after_recovery(mut self) -> Option<Self> {
        match self.task {
            _ if !self.is_running() || self.awaits_recovery() => return None,
            Task::Verify { .. } => return None,
            Task::Schedule(_) => {
                (self.progress.backing_up, self.progress.log) = (Timestamp::ZERO, None);
                self.lease.holder = 0;
            }
            Task::Backup { .. } | Task::Restore(_) | Task::Rewind { .. } => {
                self.state = JobState::Failed;
                self.progress.closed &= self.progress.has_written;
                "it was ended by a recovery from the loss of a majority"
                    .clone_into(&mut self.progress.error);
            }
        }
        Some(self)
    }

    /// The claim of an active restore or rewind on its target.
    pub fn claim(&self) -> Option<Claim> {
        let target = self.task.target().filter(|_| self.is_active())?;
        Some(Claim { id: self.id, ..Claim::new(ClaimKind::Job, target) })
    }

    /// The prefix that applications cannot use.
    pub fn closed_prefix(&self) -> Option<&[u8]> {
        self.task.target().filter(|_| self.progress.closed)
    }

    /// True while all keys are those of an unfinished restore or rewind.
    pub fn replaces_all_keys(&self) -> bool {
        self.progress.has_written && self.closed_prefix().is_some_and(<[u8]>::is_empty)
    }

    /// The oldest version that the job still reads.
    pub fn held_version(&self) -> Option<Timestamp> {
        if !self.is_running() {
            return None;
        }
        if let Task::Rewind { to, .. } = self.task {
            return Some(to);
        }
        let backup = Some(self.progress.backing_up).filter(|version| !version.is_zero());
        backup.into_iter().chain(self.progress.log.map(|log| log.until)).min()
    }

    /// The newest moment that can be restored because of this job; zero: none.
    pub fn restorable(&self) -> Timestamp {
        let Progress { last_backup, log, .. } = self.progress;
        let log = log.filter(|log| log.start <= last_backup);
        log.map_or(last_backup, |log| log.until.max(last_backup))
    }
}
