//! The result of evaluating one range job.

use rangedb_planner::Step;
use rangedb_types::RangeId;

/// What a job does in this round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    /// The range is as requested.
    Done,
    /// The job cannot succeed any more.
    Failed(String),
    /// Run this step. The range is that of the job, or the right one of a merge.
    Run { range_id: RangeId, step: Step },
    /// Wait, and let no planned operator change the job's ranges.
    WaitLocked(String),
    /// Wait, and let planned operators change the job's ranges.
    WaitUnlocked(String),
}
