//! The clients of the other workloads, and what their errors mean.

use crate::context::RunContext;
use crate::excuses::{calls_may_fail, is_refusal, is_unknown};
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

/// `None` after a failure that is excused.
pub fn answer<T>(result: Result<T, Error>) -> Result<Option<T>> {
    match result {
        Err(error) if is_refusal(&error) => Ok(None),
        Err(error) if is_unknown(&error) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// For a call whose answer does not matter, and that must succeed where progress is due.
pub fn require_progress<T>(result: Result<T>) -> Result<()> {
    if calls_may_fail() { Ok(()) } else { result.map(drop) }
}

pub fn outcome(written: Result<Version, Error>) -> Result<Outcome> {
    if written.as_ref().is_err_and(is_unknown) {
        return Ok(Outcome::Unknown);
    }
    Ok(answer(written)?.map_or(Outcome::Refused, |version| Outcome::Committed(version.0)))
}
