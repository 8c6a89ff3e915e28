//! Executes a step without latches and consensus, for models that choose the order of steps themselves.
//!
//! The caller must apply the mutations of one step before it executes the next.

use super::evaluate::{Evaluation, StepDecision};
use super::step::{StepResult, TransactionStep};
use crate::execution::error::RequestError;
use crate::execution::read::RangeSnapshot;
use rangedb_mvcc::Mutation;
use rangedb_types::Timestamp;

/// Executes a step on a snapshot of a store that no other step changes meanwhile. `confirm` fails if the replica no
/// longer leads; then the caller's proposal of the mutations must fail, too. `oracle` returns a new timestamp at each
/// call.
///
/// Fails like [`super::TransactionExecutor::execute`], but never waits.
pub fn execute(
    view: &RangeSnapshot,
    mut step: TransactionStep,
    confirm: &dyn Fn() -> Result<(), RequestError>,
    oracle: &mut dyn FnMut() -> Timestamp,
) -> Result<(StepResult, Vec<Mutation>), RequestError> {
    if let TransactionStep::Resolutions(steps) = step {
        let (mut all, mut skipped) = (Vec::new(), Vec::new());
        for (at, step) in steps.into_iter().enumerate() {
            match execute(view, step, confirm, oracle) {
                Ok((_, mutations)) if !mutations.is_empty() => all.extend(mutations),
                _ => skipped.push(at),
            }
        }
        return Ok((StepResult::Skipped(skipped), all));
    }
    if let TransactionStep::CheckStatus { query, .. } = &mut step {
        query.now = oracle();
    }
    let evaluation = step.evaluate(view);
    let needs_timestamp = evaluation.as_ref().is_ok_and(Evaluation::needs_timestamp);
    let mut version = if needs_timestamp { oracle() } else { Timestamp::ZERO };
    while step.is_aligned() && !version.is_aligned() {
        version = oracle();
    }
    match step.decide(evaluation, version) {
        StepDecision::Answer(answer) => {
            confirm()?;
            answer.map(|result| (result, Vec::new()))
        }
        StepDecision::Propose { mutations, result, .. } => Ok((result, mutations)),
    }
}
