//! Keeps the records of ended jobs true: which backups were refused, and which are gone.

use super::registry::{Jobs, location_of};
use crate::runner::{JobError, new_holder};
use rangedb_backup::{Archive, Catalog, Error as ArchiveError, Store};
use rangedb_jobs::backup::{Change, Job, Location, Task};
use rangedb_types::{FeatureLevel, Timestamp};
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

/// If a folder takes longer to answer, the status rests on the records alone.
const FOLDER_TIMEOUT: Duration = Duration::from_secs(1);

impl Jobs {
    /// The newest moment that `jobs` have made restorable, without backups that are missing from their folder.
    pub async fn last_restorable(&self, jobs: &[Job]) -> Option<Timestamp> {
        let mut jobs: Vec<_> =
            jobs.iter().filter(|job| !job.restorable().is_zero()).cloned().collect();
        jobs.sort_by_key(|job| Reverse(job.restorable()));
        let recorded = jobs.first()?.restorable();
        let checked = async {
            let turn = Arc::clone(&self.folder_turn).lock_owned().await;
            let find = move || {
                let _turn = turn;
                jobs.iter().find(|job| !is_missing(job)).map(Job::restorable)
            };
            rangedb_host::blocking(find).await
        };
        tokio::time::timeout(FOLDER_TIMEOUT, checked).await.unwrap_or(Some(recorded))
    }

    /// Records a backup that has not started, unless its request was malformed or placement is unavailable.
    pub(super) async fn record_failure(&self, url: &str, error: &JobError) {
        let is_recorded = match error {
            JobError::Archive(error) => !matches!(error, ArchiveError::Invalid(_)),
            error => matches!(error, JobError::Refused(_)),
        };
        if !is_recorded || !self.is_active(FeatureLevel::SIXTH) {
            return;
        }
        let url = Store::open(url).map_or_else(|_| url.to_owned(), |store| store.url().to_owned());
        let recorded = async {
            let location = Location { url, cluster: self.cluster_id().await? };
            let (task, error) =
                (Task::Backup { location, parent: Timestamp::ZERO }, error.to_string());
            self.change(&Change::RecordFailure { request: new_holder(), task, error }).await
        };
        if let Err(error) = recorded.await {
            tracing::info!(%error, "could not record a backup that has not started");
        }
    }

    /// Gives the ended jobs whose last backup is not in the catalog the backup before it, if there is one.
    pub(super) async fn record_deletions(
        &self,
        archive: &Archive,
        catalog: &Catalog,
    ) -> Result<(), JobError> {
        if !self.is_active(FeatureLevel::SIXTH) {
            return Ok(());
        }
        let (location, usable) = (location_of(archive), catalog.usable());
        for job in self.all().await? {
            let last = job.progress.last_backup;
            let is_concerned = !job.is_active() && job.task.location() == Some(&location);
            // The job may have ended after the catalog was read.
            if !is_concerned
                || last.is_zero()
                || usable.contains(&last)
                || archive.has_backup(last).await?
            {
                continue;
            }
            let Job { id, state, mut progress, .. } = job;
            let earlier =
                usable.iter().copied().rfind(|version| *version < last).unwrap_or_default();
            progress.log = progress.log.filter(|_| catalog.log_after(earlier).is_some());
            progress.last_backup = earlier;
            progress.message = format!("the backup of version {last} was deleted");
            self.change(&Change::Amend { id, state, progress }).await?;
        }
        Ok(())
    }
}

fn is_missing(job: &Job) -> bool {
    let lacks = |it: &Location| {
        Archive::folder_lacks_backup(&it.url, &it.cluster, job.progress.last_backup)
    };
    job.task.location().is_some_and(lacks)
}
