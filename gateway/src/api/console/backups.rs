//! Backups and their jobs as JSON. Pure.

use super::array;
use rangedb_json::encode_base64;
use rangedb_proto::v1::{BackupJob, BackupStatus};
use rangedb_types::Timestamp;
use serde_json::{Value, json};

/// The newest job is the first.
pub fn backups_json(status: &BackupStatus) -> Value {
    json!({
        "restorable_age_ms": (status.restorable_version != 0).then_some(status.restorable_age_ms),
        "warnings": status.warnings,
        "jobs": array(status.jobs.iter().rev(), job_json),
    })
}

fn job_json(job: &BackupJob) -> Value {
    json!({
        "id": job.job_id.to_string(),
        "kind": job.kind,
        "state": job.state().as_str_name().to_lowercase(),
        "url": job.url,
        "moment_ms": Timestamp(job.version).physical_ms(),
        "log_until_ms": Timestamp(job.log_until_version).physical_ms(),
        "message": job.message,
        "error": job.error,
        "done_bytes": job.done_bytes,
        "total_bytes": job.total_bytes,
        "closed_prefix_base64": job.closed_prefix.as_deref().map(encode_base64),
    })
}
