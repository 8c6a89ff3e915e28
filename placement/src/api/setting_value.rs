//! Values of runtime settings. Sizes and durations are rewritten from the grammar of settings files and flags to the
//! narrower one of the log, which members of all releases read. A change that would lose data at once is refused.

use super::convert;
use crate::leader::LeaderState;
use crate::state::settings;
use rangedb_proto::v1::DamageState;
use rangedb_service::{Bytes, Period};
use tonic::Status;

const UNITS_MS: [(&str, u128); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// The value as it is stored. One that is valid in the log's grammar, or in neither grammar, is unchanged.
pub(super) fn stored_form(name: &str, value: &str) -> String {
    let value = value.trim();
    let rewritten = if settings::is_size(name) && settings::parse_bytes(value).is_none() {
        value.parse::<Bytes>().ok().map(|size| size.to_string())
    } else if settings::is_period(name) && settings::parse_period(value).is_none() {
        value.parse().ok().and_then(with_one_unit)
    } else {
        None
    };
    rewritten.unwrap_or_else(|| value.to_owned())
}

/// Refuses fewer replicas while a node reports damage: the planner does not know which replicas are intact, and might
/// keep the damaged one.
pub(super) fn check_safe(leader: &LeaderState, name: &str, value: &str) -> Result<(), Status> {
    let factor = settings::parse_integer(value).filter(|_| name == settings::REPLICATION_FACTOR);
    let present =
        leader.with_state(|state, _, _| state.integer_setting(settings::REPLICATION_FACTOR));
    if factor.is_none_or(|factor| factor >= present) {
        return Ok(());
    }
    match convert::damage(leader).into_iter().find(|(_, state, _)| *state != DamageState::Repaired)
    {
        None => Ok(()),
        Some((.., damage)) => Err(Status::failed_precondition(format!(
            "fewer replicas might leave only a damaged one; wait for the repair, or replace that node first ({damage})"
        ))),
    }
}

/// Parts of a millisecond are cut off.
fn with_one_unit(period: Period) -> Option<String> {
    let total = period.get().as_millis();
    if total == 0 {
        return Some("0s".to_owned());
    }
    let (unit, length) = UNITS_MS.iter().find(|(_, length)| total.is_multiple_of(*length))?;
    Some(format!("{}{unit}", total / length))
}
