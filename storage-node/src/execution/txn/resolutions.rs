//! Executes the steps that the resolver of a gateway has collected, with one proposal.
//!
//! A step is skipped if it would wait for a latch, or proposes nothing. The gateway then sends that step again
//! separately. So no step delays the others, and every result is confirmed by a proposal.

use super::evaluate::Evaluation;
use super::from_memory::record_proposal;
use super::step::{StepResult, TransactionStep};
use crate::execution::error::RequestError;
use crate::execution::latch::{Mode, Scope};
use crate::execution::read::{RangeSnapshot, Reader};
use crate::execution::target::Target;
use crate::execution::write_path::{Latched, PROPOSAL_TIMED_OUT, Proposal};
use futures::future::try_join_all;
use rangedb_host::fault_point;
use tokio::time::{Instant, timeout_at};

/// A step whose latch is held.
struct LatchedStep {
    index: usize,
    scope: Scope,
    latched: Latched,
    evaluation: Option<Evaluation>,
}

pub(super) async fn execute_resolutions(
    reader: &Reader,
    target: Target,
    steps: Vec<TransactionStep>,
    deadline: Instant,
) -> Result<StepResult, RequestError> {
    let mut is_skipped = vec![true; steps.len()];
    let (mut proposals, mut scopes) = (Vec::<Proposal>::new(), Vec::new());
    for step in latch_and_evaluate(reader, &target, steps, deadline).await? {
        let Some(Evaluation::Ready { mutations, version, .. }) = step.evaluation else { continue };
        if mutations.is_empty() {
            continue;
        }
        record_proposal(&target, &mutations);
        let proposal = Proposal::without_timestamp(step.latched, mutations, version)?;
        match proposals.last_mut() {
            Some(last) if last.accepts(&proposal) => last.append(proposal),
            _ => proposals.push(proposal.in_background()),
        }
        is_skipped[step.index] = false;
        scopes.push(step.scope);
    }
    let proposed = try_join_all(proposals.into_iter().map(Proposal::send));
    timeout_at(deadline, proposed).await.map_err(|_| PROPOSAL_TIMED_OUT)??;
    scopes.iter().for_each(|scope| target.state().waiters.wake(scope));
    Ok(StepResult::Skipped((0..is_skipped.len()).filter(|at| is_skipped[*at]).collect()))
}

/// Latches and evaluates the steps whose latches are free at once, and leaves out the others. Steps that cannot be
/// evaluated from memory share one snapshot.
async fn latch_and_evaluate(
    reader: &Reader,
    target: &Target,
    steps: Vec<TransactionStep>,
    deadline: Instant,
) -> Result<Vec<LatchedStep>, RequestError> {
    let (mut free, mut unread) = (Vec::with_capacity(steps.len()), Vec::new());
    for (index, step) in steps.into_iter().enumerate() {
        let scope = step.scope().expect("a step that writes has a scope");
        let latched = match target.state().latches.enqueue(scope.clone(), Mode::Exclusive) {
            Ok(latch) if latch.is_held() && !fault_point!(refuse "a resolution is skipped") => {
                Latched::new(target, latch)
            }
            _ => continue,
        };
        let evaluation = step.evaluate_from_memory(reader, target, &scope);
        if evaluation.is_none() {
            unread.push((free.len(), step));
        }
        free.push(LatchedStep { index, scope, latched, evaluation });
    }
    if !unread.is_empty() {
        let evaluate = move |view: &RangeSnapshot| {
            unread.iter().map(|(at, step)| (*at, step.evaluate(view).ok())).collect::<Vec<_>>()
        };
        for (at, evaluation) in reader.read_local(target, deadline, evaluate).await?.value {
            free[at].evaluation = evaluation;
        }
    }
    Ok(free)
}
