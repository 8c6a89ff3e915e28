//! Restores and rewinds below feature level 3, where they have no write guards. Only gateways refuse writes then, so a
//! job waits for them, and a rewind undoes the writes that arrive late. A gateway that is paused can outlast both.
//!
//! This module can be deleted when level 3 is the lowest that a release supports.

use super::run::Run;
use crate::closed::CLOSING_TIME;
use crate::runner::JobError;
use rangedb_proto::internal::v1::CheckWriteGuardsRequest;
use tonic::Code;

/// Of the passes of a rewind after its first one.
const PASSES_MAX: usize = 7;

/// True if placement has given a guard to the job, which has closed its target.
pub(super) async fn has_guard(run: &Run) -> Result<bool, JobError> {
    let request = CheckWriteGuardsRequest {};
    match run
        .jobs
        .call(request, |mut rpc, it| async move { rpc.check_write_guards(it).await })
        .await
    {
        Err(error) if error.refusal().is_some_and(|it| it.code() == Code::Unimplemented) => {
            Ok(false)
        }
        checked => Ok(checked?.guarded_job_ids.contains(&run.job.id)),
    }
}

pub(super) async fn wait_for_gateways(run: &Run) {
    if !run.progress().has_written {
        tokio::time::sleep(CLOSING_TIME).await;
    }
}

/// Repeats a pass until it changes no key. Returns the number of changes.
pub(super) async fn undo_late_writes<Pass>(pass: impl Fn() -> Pass) -> Result<u64, JobError>
where
    Pass: Future<Output = Result<u64, JobError>>,
{
    let mut changed = 0;
    for _ in 0..PASSES_MAX {
        match pass().await? {
            0 => return Ok(changed),
            keys => changed += keys,
        }
    }
    let message = "the keys keep changing; stop the applications that write them, and rewind again";
    Err(JobError::Refused(message.to_owned()))
}
