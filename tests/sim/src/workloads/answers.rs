//! Which failures of a call the faults justify.

use crate::context::RunContext;
use crate::excuses::{is_refusal, is_unknown};
use crate::pace;
use anyhow::Result;
use rangedb_checkers::watch_history::Outcome;
use rangedb_client::{Client, Error, Version};
use rangedb_sim_world::random;

/// Has all gateways, or one with a time-out that is shorter than most faults.
pub fn any_client(context: &RunContext) -> Client {
    let cluster = context.cluster();
    if random::one_in(2) {
        return cluster.client().with_timeout(pace::timeout(1000..=6000));
    }
    cluster
        .client_of(random::below(cluster.endpoints().len()))
        .with_timeout(pace::timeout(300..=2000))
}

/// `None` after a failure that a fault justifies.
pub fn answer<T>(result: Result<T, Error>) -> Result<Option<T>> {
    match result {
        Err(error) if is_refusal(&error) => Ok(None),
        Err(error) if is_unknown(&error) => Ok(None),
        result => Ok(Some(result?)),
    }
}

pub fn outcome(written: Result<Version, Error>) -> Result<Outcome> {
    if written.as_ref().is_err_and(is_unknown) {
        return Ok(Outcome::Unknown);
    }
    Ok(answer(written)?.map_or(Outcome::Refused, |version| Outcome::Committed(version.0)))
}
