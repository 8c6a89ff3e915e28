//! When the manual allows a call to fail, and a server to log an error. At all other times the checkers accept neither.

use crate::{clock_errors, pace};
use rangedb_client::{Error, RetryAdvice, Version};
use rangedb_gateway::ShutdownError;
use rangedb_proto::error::detail_of;
use rangedb_proto::internal::names_other_writers;
use rangedb_sim_world::{Machine, now};
use std::cell::Cell;
use std::time::{Duration, UNIX_EPOCH};
use tonic::{Code, Status};

/// A cause counts for this time after its end. Writes pause for up to 5 s (`docs/operate/faults.md`), and a call that
/// began in that pause reports its failure up to 8 s later.
const AFTERMATH: Duration = Duration::from_secs(13);
/// Calls with short timeouts begin for this part of it. The rest lets their transactions end.
const IMPATIENT_AFTERMATH: Duration = Duration::from_secs(2);
/// A stopping server waits this long for open calls (`docs/operate/monitoring.md`).
const CALLS_DRAIN: Duration = Duration::from_secs(6);

#[derive(Clone, Copy)]
pub enum Cause {
    Fault,
    /// Only this fault excuses `StorageFull`.
    FullDisk,
    /// A restart in order, or a fault point. Calls may fail, but no server may log an error.
    Disturbance,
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
    static ACTIVITIES: [Activity; 3] = Default::default();
    static RETENTION: Cell<Duration> = const { Cell::new(Duration::MAX) };
}

impl Cause {
    pub fn begin(self) -> Active {
        self.with(|it| it.count.update(|count| count + 1));
        Active(self)
    }

    pub fn is_recent(self) -> bool {
        self.counts_at(now())
    }

    fn counts_at(self, time: Duration) -> bool {
        self.with(|it| it.count.get() > 0 || time < it.counts_until.get())
    }

    fn with<T>(self, access: impl FnOnce(&Activity) -> T) -> T {
        ACTIVITIES.with(|activities| access(&activities[self as usize]))
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        self.0.with(|it| {
            it.count.update(|count| count - 1);
            it.counts_until.set(now() + AFTERMATH);
        });
    }
}

/// True if a call may time out, or find the cluster unavailable.
pub fn calls_may_fail() -> bool {
    Cause::Fault.is_recent() || Cause::Disturbance.is_recent()
}

/// True if a call that begins now may have a shorter timeout than the manual advises, because its failure will be excused.
pub fn allows_impatience() -> bool {
    let end = now() + AFTERMATH.saturating_sub(IMPATIENT_AFTERMATH);
    [Cause::Fault, Cause::Disturbance].iter().any(|cause| cause.counts_at(end))
}

/// True for an error that promises that nothing was applied, if a conflict or a recent fault explains it.
pub fn is_refusal(error: &Error) -> bool {
    match error {
        Error::Conflict { .. } => true,
        Error::Unavailable { message } if names_other_writers(message) => true,
        // A node has refused a retry, the answer was lost, and the reason for the refusal is gone.
        Error::Other(status) if status.message().starts_with("the write was fenced") => {
            calls_may_fail()
        }
        Error::StorageFull { .. } => Cause::FullDisk.is_recent(),
        _ => error.retry_advice() == RetryAdvice::Safe && calls_may_fail(),
    }
}

/// True for a write of unknown outcome, if a recent fault explains it.
pub fn is_unknown(error: &Error) -> bool {
    error.retry_advice() == RetryAdvice::OutcomeUnknown && calls_may_fail()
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

/// True if a write has waited for a reservation or in a queue until its deadline (`docs/reference/limits.md`).
pub fn is_behind_writers(status: &Status) -> bool {
    status.code() == Code::Unavailable && names_other_writers(status.message())
}

/// True for the failure of a plain gRPC call that a condition, a conflict, its age or a recent fault explains.
pub fn is_excused(status: &Status) -> bool {
    match (status.code(), detail_of(status)) {
        (Code::FailedPrecondition | Code::Aborted, _) | (Code::Unknown, Some(_)) => true,
        _ if is_behind_writers(status) => true,
        // A status without a detail comes from the transport.
        (Code::Unavailable | Code::ResourceExhausted, _) | (_, None) => calls_may_fail(),
        _ => false,
    }
}

/// True if a recent fault explains why a shutdown was aborted, or if it has cut off calls that may last longer.
pub fn may_abort_shutdown(reason: &str) -> bool {
    Cause::Fault.is_recent()
        || (reason == ShutdownError::CallsCutOff.to_string()
            && pace::patient_timeout() > CALLS_DRAIN)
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
