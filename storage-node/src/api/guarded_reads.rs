//! Refuses the reads of applications in the keys that a restore or a rewind has closed, and later at the versions
//! of that time. Gateways refuse them too, but one that is cut off from placement does not know of the job.

use super::decode::DecodedRequest;
use super::metrics::Kind;
use crate::execution::RequestError;
use crate::execution::read::Reader;
use crate::execution::state::WriteGuards;
use rangedb_placement_client::GuardedJobs;
use rangedb_proto::internal::v1::DataRequests;
use std::sync::Arc;

const JOBS_CHANGED: RequestError =
    RequestError::NotReady("a restore or a rewind has begun or ended during the read");

/// Checks a request before it is executed.
pub(super) fn check(request: &DecodedRequest, guards: &WriteGuards) -> Result<(), RequestError> {
    if !request.obeys_job_guards {
        return Ok(());
    }
    let (operation, version) = (&request.operation, request.operation.read_version());
    guards.check_read(|span| operation.reads(span))?;
    // A watch may receive the writes of a job that has ended.
    if version.is_zero() || matches!(operation.kind(), Kind::History) {
        return Ok(());
    }
    guards.check_version(version, |span| operation.reads(span))
}

/// The error for a request that [`check`] has refused. The job may have ended since the node's last timestamp, so a new one
/// is fetched first. The gateway repeats the read in that case.
pub(super) async fn refusal(
    request: &DecodedRequest,
    guards: &WriteGuards,
    reader: &Reader,
) -> RequestError {
    let timestamps = &reader.timestamps;
    tokio::select! {
        biased;
        () = timestamps.disconnected() => {}
        _ = timestamps.get(request.deadline) => {}
    }
    check(request, guards).err().unwrap_or(JOBS_CHANGED)
}

/// Notices a job that begins while the reads of one message are executed.
#[derive(Clone)]
pub(super) struct JobsAtArrival {
    jobs: Arc<GuardedJobs>,
    starts: u64,
}

impl JobsAtArrival {
    /// Call before [`check`]. `None` if no request obeys the guards.
    pub(super) fn of(message: &DataRequests, guards: &WriteGuards) -> Option<Self> {
        let jobs = guards.jobs();
        let obeys = message.requests.iter().any(|it| it.obeys_job_guards);
        obeys.then(|| Self { jobs: Arc::clone(jobs), starts: jobs.starts() })
    }

    /// Checks a request after it was executed.
    pub(super) fn check(&self, kind: Kind) -> Result<(), RequestError> {
        let is_read = matches!(kind, Kind::Get | Kind::Scan | Kind::Query | Kind::History);
        if is_read && self.jobs.starts() != self.starts { Err(JOBS_CHANGED) } else { Ok(()) }
    }
}
