//! Proposes the mutations of a step.
//!
//! Invariant: latch and timestamp are held until the outcome is settled, even if the caller is dropped, and the intent
//! table is updated before they are released.

use super::from_memory::record_proposal;
use crate::execution::error::RequestError;
use crate::execution::latch::Latch;
use crate::execution::state::InFlightWrite;
use crate::execution::target::Target;
use crate::execution::write::{PROPOSAL_TIMED_OUT, command};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use rangedb_mvcc::Mutation;
use rangedb_types::{Timestamp, invariant, planted};
use tokio::time::{Instant, timeout_at};

/// Proposes mutations and waits for the outcome. `version` is that of the versions among them, or zero.
pub(super) async fn propose(
    target: Target,
    mutations: Vec<Mutation>,
    version: Timestamp,
    held: (Option<InFlightWrite>, Latch),
    deadline: Instant,
) -> Result<(), RequestError> {
    let (in_flight, latch) = &held;
    latch.assert_held();
    invariant!(
        in_flight.as_ref().is_none_or(|it| it.version() == version),
        "a step is proposed at the version that passed the timestamp gate"
    );
    let intent_changes = record_proposal(&target, &mutations);
    let command = command::of_mutations(mutations, version)?;
    let proposed = target.replica().propose(target.leadership, command);
    let settle = async move {
        let outcome = proposed.await.map_err(|error| target.propose_error(&error));
        let intents = &target.state().intents;
        match &outcome {
            Ok(()) => intents.apply(target.leadership, intent_changes),
            Err(RequestError::OutcomeUnknown(_)) if planted!("woken-leader") => return Ok(()),
            Err(RequestError::OutcomeUnknown(_)) => intents.invalidate(target.leadership),
            Err(_) => {}
        }
        drop(held);
        outcome
    };
    let mut unsettled = Unsettled(None);
    let settling = unsettled.0.insert(settle.boxed());
    let outcome = timeout_at(deadline, settling).await.map_err(|_| PROPOSAL_TIMED_OUT)?;
    unsettled.0 = None;
    outcome
}

/// A proposal that continues in a task of its own if its caller stops waiting.
struct Unsettled(Option<BoxFuture<'static, Result<(), RequestError>>>);

impl Drop for Unsettled {
    fn drop(&mut self) {
        // Without a runtime the node has stopped serving.
        if let Some(settling) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(settling);
        }
    }
}
