//! Jobs and backups as text and as JSON.

use crate::support::moment::{time_of, version_text};
use crate::support::output::{self, escape};
use indicatif::HumanBytes;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::Version;
use rangedb_proto::v1::{BackupJob, BackupStatus, StoredBackup};
use serde::Serialize;

fn time(version: u64) -> Option<String> {
    (version > 0).then(|| time_of(Version(version)))
}

#[derive(Debug, Serialize)]
pub struct JobJson {
    job_id: u64,
    kind: String,
    state: String,
    url: String,
    version: Option<String>,
    log_until_version: Option<String>,
    log_until_time: Option<String>,
    message: String,
    error: String,
    done_bytes: u64,
    total_bytes: u64,
    gateway: String,
    closed_prefix: Option<String>,
}

impl JobJson {
    pub fn new(job: BackupJob) -> Self {
        Self {
            state: job.state().as_str_name().to_lowercase(),
            job_id: job.job_id,
            kind: job.kind,
            url: job.url,
            version: version_text(job.version),
            log_until_version: version_text(job.log_until_version),
            log_until_time: time(job.log_until_version),
            message: job.message,
            error: job.error,
            done_bytes: job.done_bytes,
            total_bytes: job.total_bytes,
            gateway: job.gateway,
            closed_prefix: job.closed_prefix.as_deref().map(escape),
        }
    }

    fn details(&self) -> String {
        let Self { message, error, .. } = self;
        let (done, total) = (HumanBytes(self.done_bytes), HumanBytes(self.total_bytes));
        match self.state.as_str() {
            "failed" => error.clone(),
            "cancelled" if self.kind == "backup" && !error.is_empty() => error.clone(),
            "cancelled" => "what it has written stays".to_owned(),
            "running" if !error.is_empty() => format!("trying again after: {error}"),
            "running" if message.is_empty() => "starting".to_owned(),
            "running" if total.0 > done.0 => format!("{message}, {done} of about {total}"),
            "running" if done.0 > 0 => format!("{message}, {done}"),
            _ => match &self.log_until_time {
                Some(time) => format!("change log until {time}; {message}"),
                None => message.clone(),
            },
        }
    }

    pub fn text(&self) -> String {
        format!("job {} ({}) {}: {}", self.job_id, self.kind, self.state, self.details())
    }
}

#[derive(Debug, Serialize)]
pub struct BackupStatusJson {
    restorable_version: Option<String>,
    restorable_time: Option<String>,
    restorable_age_ms: Option<u64>,
    jobs: Vec<JobJson>,
    pub warnings: Vec<String>,
}

impl BackupStatusJson {
    pub fn new(status: BackupStatus) -> Self {
        let version = status.restorable_version;
        Self {
            restorable_version: version_text(version),
            restorable_time: time(version),
            restorable_age_ms: (version > 0).then_some(status.restorable_age_ms),
            jobs: status.jobs.into_iter().map_to_vec(JobJson::new),
            warnings: status.warnings,
        }
    }

    pub fn text(&self) -> String {
        let mut text =
            match (&self.restorable_version, &self.restorable_time, self.restorable_age_ms) {
                (Some(version), Some(time), Some(age_ms)) => {
                    let age =
                        humantime::format_duration(std::time::Duration::from_secs(age_ms / 1_000));
                    format!("last restorable moment: {time}, {age} ago (version {version})")
                }
                _ => "no backup can be restored; `admin backup create` or `schedule` makes one"
                    .to_owned(),
            };
        if !self.jobs.is_empty() {
            let rows = self.jobs.iter().map_to_vec(|job| {
                vec![
                    job.job_id.to_string(),
                    job.kind.clone(),
                    job.state.clone(),
                    job.url.clone(),
                    job.details(),
                ]
            });
            text += &format!(
                "\n\n{}",
                output::table(&["JOB", "KIND", "STATE", "LOCATION", "DETAILS"], rows)
            );
        }
        text
    }
}

#[derive(Debug, Serialize)]
pub struct BackupJson {
    cluster_id: String,
    version: Option<String>,
    time: Option<String>,
    /// full | incremental | unusable
    kind: &'static str,
    parent_version: Option<String>,
    entries: u64,
    stored_bytes: u64,
    restorable_until_version: Option<String>,
    restorable_until_time: Option<String>,
    problem: Option<String>,
}

impl BackupJson {
    pub fn new(cluster_id: &str, backup: StoredBackup) -> Self {
        let problem = Some(backup.problem).filter(|problem| !problem.is_empty());
        Self {
            cluster_id: cluster_id.to_owned(),
            version: version_text(backup.version),
            time: time(backup.version),
            kind: match (&problem, backup.parent_version) {
                (Some(_), _) => "unusable",
                (None, 0) => "full",
                (None, _) => "incremental",
            },
            parent_version: version_text(backup.parent_version),
            entries: backup.entries,
            stored_bytes: backup.stored_bytes,
            restorable_until_version: version_text(backup.restorable_until),
            restorable_until_time: time(backup.restorable_until),
            problem,
        }
    }

    pub fn table(backups: &[Self]) -> String {
        let rows = backups.iter().map_to_vec(|backup| {
            let has_log = backup.restorable_until_version != backup.version;
            let until = backup.restorable_until_time.clone().filter(|_| has_log);
            let cells = [
                backup.version.clone(),
                backup.time.clone(),
                Some(backup.kind.to_owned()),
                Some(backup.entries.to_string()),
                Some(HumanBytes(backup.stored_bytes).to_string()),
                until,
            ];
            cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).into()
        });
        let table =
            output::table(&["VERSION", "TIME", "KIND", "KEYS", "STORED", "CHANGE LOG UNTIL"], rows);
        let mut lines = vec![table];
        for backup in backups {
            lines.extend(backup.problem.clone());
        }
        lines.join("\n")
    }
}
