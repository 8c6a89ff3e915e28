//! Backup jobs in the metadata, and the metadata in backups.
//!
//! Invariant: the hold and the encryption key of a job change in the same command as the job, so neither outlives it.

use super::command::{Rejection, Response};
use super::hold::{HOLD_TTL_MAX, Hold};
use super::meta::{Change, put};
use super::replication::{EXPORTS, LINK_CREDENTIALS, LINKS, REMOVED_LINKS};
use super::{
    BACKUP_JOBS, CONFIG, ETCD_STORES, HOLDS, INDEXES, KEYSPACES, META_PREFIX, NEXT_ID, SECRETS,
    State, is_secret,
};
use rangedb_auth::{AUTH_PREFIX, STORE_LOGINS};
use rangedb_jobs::backup::{
    Change as JobChange, Job, JobState, Rejection as JobRejection, StoredEncryptionKey, Task,
    decide,
};
use rangedb_jobs::claims::ClaimKind;
use rangedb_types::{FeatureLevel, Timestamp};

/// The metadata that another cluster can import.
const PORTABLE: [&str; 6] = [CONFIG, KEYSPACES, INDEXES, ETCD_STORES, AUTH_PREFIX, STORE_LOGINS];

pub(super) fn key_of(job_id: impl std::fmt::Display) -> String {
    format!("{SECRETS}backup_keys/{job_id}")
}

impl State {
    /// All backup jobs, ordered by id.
    pub fn backup_jobs(&self) -> Vec<Job> {
        self.backup_jobs.clone()
    }

    pub(super) fn backup_job(&self, job_id: u64) -> Option<&Job> {
        self.backup_jobs.get(self.backup_jobs.binary_search_by_key(&job_id, |it| it.id).ok()?)
    }

    /// The encryption key of a running job.
    pub fn backup_key(&self, job_id: u64) -> Option<StoredEncryptionKey> {
        self.record(&key_of(job_id))
    }

    pub(super) fn change_backup_job(
        &self,
        change: &JobChange,
        now: Timestamp,
    ) -> (Response, Vec<Change>) {
        if let JobChange::Start { task: Task::Rewind { prefix, to }, .. } = change
            && let oldest = self
                .oldest_kept_version_of(prefix, now)
                .max(self.reclaimed_version_for_rewind(prefix))
            && *to < oldest
        {
            let rejection = JobRejection::TooOld { oldest };
            return (Response::Rejected(Rejection::Backup(rejection)), Vec::new());
        }
        if let JobChange::Start { task, .. } = change
            && let Some(Err(why)) =
                task.target().map(|it| self.replication().check_claim(ClaimKind::Job, it))
        {
            return (Response::Rejected(Rejection::Replication(why)), Vec::new());
        }
        let next_id = self.next_id.max(1);
        let decision = match decide(&self.backup_jobs, change, now, next_id) {
            Ok(decision) => decision,
            Err(rejection) => {
                return (Response::Rejected(Rejection::Backup(rejection)), Vec::new());
            }
        };
        let (id, mut job) = (decision.job.id, decision.job);
        if id == next_id
            && job.is_running()
            && let Err(rejection) = self.check_room_in_histories(&job.task, now)
        {
            return (Response::Rejected(Rejection::Backup(rejection)), Vec::new());
        }
        let was_closed = self.backup_job(id).is_some_and(|it| it.progress.closed);
        let is_opened = was_closed && !job.progress.closed && job.progress.has_written;
        if is_opened && self.levels.active >= FeatureLevel::SIXTH {
            job.opened = Some(now);
        }
        let mut changes = vec![put(format!("{BACKUP_JOBS}{id}"), &job)];
        changes.extend(self.history_start_of_job(&job, now));
        if let JobChange::Start { key, .. } = change
            && id == next_id
        {
            changes.extend([put(NEXT_ID, &(id + 1)), put(key_of(id), key)]);
        }
        if matches!(change, JobChange::RecordFailure { .. }) && id == next_id {
            changes.push(put(NEXT_ID, &(id + 1)));
        }
        if !job.is_running() {
            changes.push((key_of(id), None));
        }
        match job.held_version() {
            None => changes.push((format!("{HOLDS}{id}"), None)),
            Some(version) => {
                let hold = self.hold_of_job(&job, version, now);
                changes.extend(hold.map(|hold| put(format!("{HOLDS}{id}"), &hold)));
            }
        }
        let is_needed = |id| self.backup_job(id).is_some_and(|it| self.is_within_history(it, now));
        for id in decision.removed.into_iter().filter(|id| !is_needed(*id)) {
            let keys = [format!("{BACKUP_JOBS}{id}"), format!("{HOLDS}{id}"), key_of(id)];
            changes.extend(keys.map(|key| (key, None)));
        }
        (Response::BackupJob(Box::new(job)), changes)
    }

    /// Ends the jobs and the replication that must not continue across a recovery.
    pub(super) fn interrupt_backup_jobs(&self) -> Vec<Change> {
        let mut changes = self.interrupt_replication();
        for job in self.backup_jobs().into_iter().filter_map(Job::after_recovery) {
            let id = job.id;
            changes
                .extend([put(format!("{BACKUP_JOBS}{id}"), &job), (format!("{HOLDS}{id}"), None)]);
            changes.extend((!job.is_running()).then(|| (key_of(id), None)));
        }
        changes
    }

    /// True if a rewind of all keys has succeeded that began after this id was allocated.
    pub(super) fn is_rewound_since(&self, id: u64) -> bool {
        let mut later = self.backup_jobs.iter().filter(|job| job.id > id);
        later.any(|job| job.state == JobState::Succeeded && job.task.is_rewind_of_all_keys())
    }

    /// The oldest version that the retention or a hold keeps.
    pub(crate) fn oldest_kept_version(&self, now: Timestamp) -> Timestamp {
        self.oldest_holdable_version(now).min(self.unheld_version(now))
    }

    /// The hold to store for a job. That of a job that fails is not renewed, so it keeps versions for a day at most.
    /// Without a hold a job goes on until a range refuses its version.
    fn hold_of_job(&self, job: &Job, version: Timestamp, now: Timestamp) -> Option<Hold> {
        let is_kept = version >= self.oldest_kept_version(now);
        let has_moved = self.backup_job(job.id).and_then(Job::held_version) != Some(version);
        (is_kept && (has_moved || job.progress.error.is_empty())).then(|| Hold {
            hold_id: job.id,
            version,
            expires: Timestamp::new(now.physical_ms() + HOLD_TTL_MAX.as_secs() * 1_000, 0),
            purpose: format!("job {} ({})", job.id, job.task.kind()),
        })
    }

    /// False if the portable snapshot is known to be the same as at a revision.
    pub fn has_portable_changes(&self, after_revision: u64, with_secrets: bool) -> bool {
        let has_changes = |prefix| self.may_have_changed(prefix, after_revision);
        !(1..=self.revision()).contains(&after_revision)
            || PORTABLE.into_iter().filter(|it| with_secrets || !is_secret(it)).any(has_changes)
    }

    /// The snapshot for a backup. Jobs, links and exports are left out: what has ended must never run again.
    /// `portable`: only what another cluster can import; equal entries then give equal bytes, which a restore compares.
    pub fn export(&self, with_secrets: bool, portable: bool) -> Vec<u8> {
        let job_keys = key_of("");
        let is_exported = |key: &str| {
            let is_in = |prefixes: &[&str]| prefixes.iter().any(|it| key.starts_with(it));
            (with_secrets || !is_secret(key))
                && !is_in(&[BACKUP_JOBS, HOLDS, &job_keys])
                && !is_in(&[LINKS, REMOVED_LINKS, EXPORTS, LINK_CREDENTIALS])
                && (!portable || is_in(&PORTABLE))
        };
        let entries = self.meta_list(META_PREFIX, "").filter(|entry| is_exported(&entry.key));
        let entries: Vec<_> = entries.collect();
        let newest = entries.iter().map(|entry| entry.revision).max().unwrap_or_default();
        let exported = Self::restore(if portable { newest } else { self.revision() }, entries);
        exported.expect("the state machine can read what it wrote").to_snapshot()
    }
}
