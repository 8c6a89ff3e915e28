//! Reports how far links are behind. Placement does it, because the gateway that should execute a link may be gone.

use super::backups::recent_time;
use crate::metrics::REPLICATION_LAG;
use crate::state::State;

/// What needs an administrator, as sentences.
pub(crate) fn replication_warnings(state: &State) -> Vec<String> {
    rangedb_jobs::links::warnings(&state.links(), &state.exports(), recent_time(state))
}

pub(super) fn update_metrics(state: &State) {
    let now = recent_time(state);
    let lag = state.links().iter().map(|link| link.lag(now)).max().unwrap_or_default();
    REPLICATION_LAG.set(i64::try_from(lag.as_secs()).unwrap_or(i64::MAX));
}
