//! The step `Reserve`, and the writes that a reservation refuses (`docs/internals/contention.md`).
//!
//! A refused write waits in its gateway, which repeats it. So it holds no latch, memory or credit of this node.

use super::fields::invalid;
use crate::execution::latch::{Mode, Part, Scope};
use crate::execution::read::{RangeSnapshot, Reader};
use crate::execution::state::ReservedSpans;
use crate::execution::{RequestError, Target};
use rangedb_mvcc::txn::intents_below;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_types::{Span, Timestamp, TransactionId};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;
use wire::transaction_state::State;

/// Maximum number of intents that one step reads.
const INTENTS_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct ReserveStep {
    wanted: ReservedSpans,
    wait: Duration,
}

impl ReserveStep {
    pub(super) fn decode(step: &wire::transaction_step::Reserve) -> Result<Self, RequestError> {
        let wanted = ReservedSpans {
            id: Timestamp(step.id),
            spans: super::steps::spans(&step.spans)?,
            admitted: step.admitted.iter().copied().map(Timestamp).collect(),
        };
        if !wanted.spans.is_sorted_by_key(|span| &span.start) {
            return Err(invalid("the spans are not in key order"));
        }
        Ok(Self { wanted, wait: Duration::from_millis(step.wait_ms.into()) })
    }

    pub(super) async fn execute(
        self,
        reader: &Reader,
        target: &Target,
        deadline: Instant,
    ) -> Result<Answer, RequestError> {
        let (Self { mut wanted, wait }, state) = (self, target.state());
        wanted.spans = wanted.spans.iter().filter_map(|it| it.intersect(target.span())).collect();
        let mut result = wire::TransactionStepResult::default();
        if wanted.spans.is_empty() {
            state.waiters.release(wanted.id);
        } else if state
            .waiters
            .reserve(&wanted, target.wait_until(deadline.min(Instant::now() + wait)))
            .await
        {
            // The latch is granted when the earlier writes are applied. It leaves out the keys between the spans.
            let part = |span: &Span| Part { scope: Scope::Span(span.clone()), mode: Mode::Read };
            let parts: Vec<_> = wanted.spans.iter().map(part).collect();
            state.latches.enqueue_all(parts)?.wait(deadline).await?;
            let read = move |view: &RangeSnapshot| transactions_in(view, &wanted.spans);
            let ids = reader.read_local(target, deadline, read).await?.value?;
            result.states = ids.into_iter().map(pending).collect();
            result.reserved = true;
        }
        Ok(Answer::TransactionStep(result))
    }
}

/// The transactions that have intents in the spans.
fn transactions_in(
    view: &RangeSnapshot,
    spans: &[Span],
) -> Result<BTreeSet<Timestamp>, RequestError> {
    let (mut ids, mut left) = (BTreeSet::new(), INTENTS_MAX);
    for span in spans {
        let page = intents_below(&*view.snapshot, span, Timestamp::MAX, left)?;
        left -= page.intents.len();
        ids.extend(page.intents.iter().map(|(_, lock)| lock.start_ts));
        ids.extend(view.metadata.tombstones.intents_over(span).map(|lock| lock.start_ts));
    }
    Ok(ids)
}

fn pending(id: Timestamp) -> wire::TransactionState {
    let intent = wire::Intent { id: Some(TransactionId::new(id).into()), ..Default::default() };
    wire::TransactionState { state: Some(State::Intent(intent)) }
}
