//! Which failures of a call are right. An honest failure is a refusal that has applied nothing, or an unknown outcome. It is
//! right while a [`Cause`] lasts, and in its aftermath. Any other error always fails the run, unless it is an answer, such as
//! a conflict, or a version that is beyond the retention.

use crate::clock_errors;
use crate::pace::{self, Phase};
use crate::plan::{Plan, Workload};
use rangedb_client::{Error, RetryAdvice, Version};
use rangedb_proto::error::detail_of;
use rangedb_sim_world::{Machine, now};
use std::cell::Cell;
use std::time::{Duration, UNIX_EPOCH};
use tonic::{Code, Status};

/// For elections, new connections, and the expiry of what dead callers have left.
const RECOVERY_TIME: Duration = Duration::from_secs(8);

#[derive(Clone, Copy)]
pub enum Cause {
    Fault,
    /// Only this fault excuses `StorageFull`.
    FullDisk,
    /// A restart in order, a fault point, or a fault of a client. Calls may fail, but no server may log an error.
    Disturbance,
    /// The workloads ask for more than the cluster can do. No server may log an error.
    Saturation,
    /// Transactions hold keys for seconds. A call may be refused after waiting, but its outcome must be known.
    BusyKeys,
}

/// A cause that lasts until this is dropped.
#[must_use]
pub struct Active(Cause);

#[derive(Default)]
struct Activity {
    count: Cell<usize>,
    counts_until: Cell<Duration>,
}

thread_local! {
    static ACTIVITIES: [Activity; 5] = Default::default();
    static RETENTION: Cell<Duration> = const { Cell::new(Duration::MAX) };
}

impl Cause {
    pub fn begin(self) -> Active {
        self.with(|it| it.count.update(|count| count + 1));
        Active(self)
    }

    pub fn is_recent(self) -> bool {
        self.with(|it| it.count.get() > 0 || now() < it.counts_until.get())
    }

    fn with<T>(self, access: impl FnOnce(&Activity) -> T) -> T {
        ACTIVITIES.with(|activities| access(&activities[self as usize]))
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        self.0.with(|it| {
            it.count.update(|count| count - 1);
            it.counts_until.set(now() + aftermath());
        });
    }
}

/// How long a cause counts after its end: the cluster recovers, and the calls that began meanwhile end.
pub fn aftermath() -> Duration {
    RECOVERY_TIME + pace::patient_timeout()
}

/// What the load of a plan excuses. The workloads write few keys, at rates that ignore the distance.
pub fn cause_of_load(plan: &Plan) -> Option<Cause> {
    if !plan.distances.longest_round_trip().is_zero() {
        return Some(Cause::Saturation);
    }
    plan.workloads.contains(&Workload::Transactions).then_some(Cause::BusyKeys)
}

/// True if a refusal is right. Otherwise progress is due.
pub fn calls_may_fail() -> bool {
    outcomes_may_be_unknown() || Cause::BusyKeys.is_recent()
}

pub fn outcomes_may_be_unknown() -> bool {
    [Cause::Fault, Cause::Disturbance, Cause::Saturation].into_iter().any(Cause::is_recent)
}

/// True for an error that promises that nothing was applied, if it is right at present.
pub fn is_refusal(error: &Error) -> bool {
    match error {
        // In the calm phase no transaction has a rival.
        Error::Conflict { .. } => pace::phase() != Phase::Calm,
        // A fenced write: a node has refused a retry, the answer was lost, and the reason for the refusal is gone.
        Error::Other(status) if status.code() == Code::Aborted => calls_may_fail(),
        Error::StorageFull { .. } => Cause::FullDisk.is_recent(),
        _ => error.retry_advice() == RetryAdvice::Safe && calls_may_fail(),
    }
}

/// True for a write of unknown outcome, if it is right at present.
pub fn is_unknown(error: &Error) -> bool {
    error.retry_advice() == RetryAdvice::OutcomeUnknown && outcomes_may_be_unknown()
}

/// True for a failed question about the outcome of a write that was made after the version `began`.
pub fn is_unanswered(error: &Error, began: Version) -> bool {
    // A write has no id if its client had got no version from any gateway.
    let has_no_id = began.is_zero() && matches!(error, Error::Invalid { .. });
    is_refusal(error)
        || is_unknown(error)
        || (has_no_id && calls_may_fail())
        || (may_be_collected(began) && error.retry_advice() != RetryAdvice::Never)
}

/// True for the failure of a plain gRPC call that a condition, a conflict, its age or a recent cause explains.
pub fn is_excused(status: &Status) -> bool {
    match (status.code(), detail_of(status)) {
        (Code::FailedPrecondition | Code::Aborted, _) | (Code::Unknown, Some(_)) => true,
        // A status without a detail comes from the transport.
        (Code::Unavailable | Code::ResourceExhausted, _) | (_, None) => calls_may_fail(),
        _ => false,
    }
}

/// True if a server may stop without having finished its calls and tasks.
pub fn may_abort_shutdown() -> bool {
    [Cause::Fault, Cause::Saturation, Cause::BusyKeys].into_iter().any(Cause::is_recent)
}

pub fn set_retention(retention: Duration) {
    RETENTION.set(retention);
}

/// True for `VersionTooOld` if all versions within the retention are still kept. The caller's clock must be right.
pub fn is_beyond_retention(error: &Error) -> bool {
    matches!(error, Error::VersionTooOld { oldest } if may_be_collected(*oldest))
}

/// True if the version is older than the retention.
pub fn may_be_collected(version: Version) -> bool {
    let present = Machine::current().wall_time().duration_since(UNIX_EPOCH);
    let present = Version::new(present.expect("it is after 1970").as_millis() as u64, 0);
    present.since(version) + clock_errors::ahead() >= RETENTION.get()
}

/// As [`is_beyond_retention`], for a read that has chosen its own version, of the time `chosen` or later.
pub fn has_outlasted_retention(error: &Error, chosen: Duration) -> bool {
    // A scan may take the version of a commit that is a second old.
    let age = now().saturating_sub(chosen) + Duration::from_secs(1);
    is_beyond_retention(error) && age + clock_errors::total() >= RETENTION.get()
}
