//! Reports how recent the backups are. Placement does it, because the gateway that should make them may be gone.

use crate::metrics::{BACKUP_OVERDUE, BACKUP_RESTORABLE_AGE};
use crate::oracle::WINDOW_MS;
use crate::state::State;
use rangedb_jobs::backup::{last_restorable, overdue, warnings};
use rangedb_types::Timestamp;
use std::time::Duration;

/// The oracle's time when it last extended its window.
pub(crate) fn recent_time(state: &State) -> Timestamp {
    let lead_ms = state.stored_window().lead_ms.unwrap_or(WINDOW_MS);
    Timestamp::new(state.timestamps_until().physical_ms().saturating_sub(lead_ms), 0)
}

/// What needs an administrator, as sentences.
pub(crate) fn backup_warnings(state: &State) -> Vec<String> {
    warnings(&state.backup_jobs(), recent_time(state))
}

pub(super) fn update_metrics(state: &State) {
    let (jobs, now) = (state.backup_jobs(), recent_time(state));
    let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    BACKUP_OVERDUE.set(seconds(overdue(&jobs, now)));
    BACKUP_RESTORABLE_AGE
        .set(last_restorable(&jobs).map_or(0, |moment| seconds(now.since(moment))));
}
