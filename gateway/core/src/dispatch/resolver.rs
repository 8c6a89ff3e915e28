//! Batches the steps that resolve the intents of decided transactions (`docs/internals/transactions.md`).
//!
//! Each range has a resolver, which sends all waiting steps in one request. Steps that arrive meanwhile form the next
//! request. Over long links it does not wait for the answer, because the keys of those steps stay locked meanwhile.
//!
//! A resolver does not order steps: a caller adds a step only after the steps that it depends on were executed. Nor
//! does a resolver handle failures: the caller sends a failed step again by itself, which is safe because steps are
//! idempotent.

use super::{Dispatcher, Execution, KeyBound, Operation, TransactionStep};
use crate::metrics;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_service::traces::TraceContext;
use rangedb_types::{RangeId, planted};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use wire::transaction_step::{Kind, Resolutions};

/// A queue that reaches this many steps or bytes is sent at once, without waiting for the answer to the previous
/// request.
const WAITING_MAX: usize = 256;
const WAITING_BYTES_MAX: usize = 64 << 10;
/// How long `MarkResolved` steps wait to share a Raft proposal with another step. The delay is harmless, because only
/// garbage collection depends on these marks.
const MARK_DELAY: Duration = Duration::from_millis(250);
/// The pause between requests to a range with a distant replica. Its leader collects proposals for longer anyway.
const DISTANT_PAUSE: Duration = Duration::from_millis(5);

/// The resolvers of one gateway.
#[derive(Default)]
pub struct Resolvers {
    /// A range has a queue exactly while a task serves it.
    queues: Mutex<BTreeMap<RangeId, Queue>>,
    mark_delay: Duration,
}

/// A `Commit`, a `Resolve` of given keys, or a `MarkResolved`, with its smallest and its largest key.
pub(crate) struct Resolution {
    pub(crate) first: Bytes,
    pub(crate) last: Bytes,
    pub(crate) kind: Kind,
}

#[derive(Default)]
struct Queue {
    steps: Vec<Resolution>,
    /// One waiter for each step. A waiter is signalled if its step was executed, and dropped otherwise.
    waiters: Vec<oneshot::Sender<()>>,
    bytes: usize,
    /// The deadline of the first queued step, which applies to the whole request.
    deadline: Option<Instant>,
    /// Present while the resolver delays a queue that has only `MarkResolved` steps. Dropping the sender ends the
    /// delay.
    hold: Option<oneshot::Sender<()>>,
}

impl Resolution {
    const fn is_mark(&self) -> bool {
        matches!(self.kind, Kind::MarkResolved(_))
    }
}

impl Resolvers {
    pub fn holding_marks() -> Self {
        Self { mark_delay: MARK_DELAY, ..Self::default() }
    }

    /// If a range's queue has only `MarkResolved` steps, returns a receiver that completes when another kind of step is
    /// added.
    fn hold_marks(&self, range_id: RangeId) -> Option<oneshot::Receiver<()>> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&range_id).filter(|queue| !queue.steps.is_empty())?;
        (!self.mark_delay.is_zero() && queue.steps.iter().all(Resolution::is_mark)).then(|| {
            let (hold, ended) = oneshot::channel();
            queue.hold = Some(hold);
            ended
        })
    }

    /// The waiting steps of a range. Removes its queue if there are none.
    fn take(&self, range_id: RangeId) -> Option<Queue> {
        let mut queues = self.queues.lock();
        let queue = queues.remove(&range_id).filter(|queue| !queue.steps.is_empty())?;
        queues.insert(range_id, Queue::default());
        Some(queue)
    }
}

impl From<Resolution> for TransactionStep {
    fn from(Resolution { first, last, kind }: Resolution) -> Self {
        Self { first, upper: KeyBound::Included(last), kind }
    }
}

impl Dispatcher {
    /// Passes a step to the resolver of its range. True if it was executed; otherwise the caller has to send it.
    pub(crate) async fn try_resolve(self: &Arc<Self>, step: Resolution, deadline: Instant) -> bool {
        // A traced call sends its steps itself, or its trace would show the steps of other calls.
        if TraceContext::current().is_some() {
            return false;
        }
        let Some(route) = self.routes.cached_at(&step.first) else { return false };
        let executed = self.enqueue_resolution(route.descriptor.range_id, step, deadline);
        let is_executed = executed.await.is_ok();
        metrics::RESOLVER_STEPS.inc();
        if !is_executed {
            metrics::RETRIES.with_label_values(&["unresolved"]).inc();
        }
        is_executed
    }

    fn enqueue_resolution(
        self: &Arc<Self>,
        range_id: RangeId,
        step: Resolution,
        deadline: Instant,
    ) -> oneshot::Receiver<()> {
        let (waiter, executed) = oneshot::channel();
        let bytes = step.kind.encoded_len();
        let mut queues = self.resolvers.queues.lock();
        let queue = queues.entry(range_id).or_insert_with(|| {
            self.spawn_background(Arc::clone(self).run_resolver(range_id));
            Queue::default()
        });
        queue.hold.take_if(|_| !step.is_mark());
        queue.steps.push(step);
        queue.waiters.push(waiter);
        queue.bytes += bytes;
        queue.deadline.get_or_insert(deadline);
        if queue.steps.len() >= WAITING_MAX || queue.bytes >= WAITING_BYTES_MAX {
            let (dispatcher, full) =
                (Arc::clone(self), Queue { hold: None, ..std::mem::take(queue) });
            self.spawn_background(async move { dispatcher.send_resolutions(full).await });
        }
        executed
    }

    async fn run_resolver(self: Arc<Self>, range_id: RangeId) {
        loop {
            // Yield, so that all transactions woken by the same message of a node add their steps to this request.
            tokio::task::yield_now().await;
            if let Some(ended) = self.resolvers.hold_marks(range_id) {
                let _elapsed = timeout(self.resolvers.mark_delay, ended).await;
            }
            let Some(queue) = self.resolvers.take(range_id) else { return };
            if self.has_distant_replica(&queue) {
                let dispatcher = Arc::clone(&self);
                self.spawn_background(async move { dispatcher.send_resolutions(queue).await });
                tokio::time::sleep(DISTANT_PAUSE).await;
            } else {
                self.send_resolutions(queue).await;
            }
        }
    }

    fn has_distant_replica(&self, queue: &Queue) -> bool {
        let route = queue.steps.first().and_then(|step| self.routes.cached_at(&step.first));
        route.is_some_and(|route| {
            route.descriptor.replicas.iter().any(|it| self.nodes.is_distant(it.node_id))
        })
    }

    async fn send_resolutions(&self, Queue { steps, waiters, deadline, .. }: Queue) {
        let first = steps.iter().map(|step| &step.first).min().cloned();
        let last = steps.iter().map(|step| &step.last).max().cloned();
        let (Some(first), Some(last), Some(deadline)) = (first, last, deadline) else { return };
        let steps = steps.into_iter().map(|step| wire::TransactionStep { kind: Some(step.kind) });
        let kind = Kind::Resolutions(Resolutions { steps: steps.collect() });
        let step = TransactionStep { first, upper: KeyBound::Included(last), kind };
        let execution = Execution::new(Instant::now(), deadline, true);
        let done = self.execute(&Operation::TransactionStep(step), execution).await;
        let Ok(Answer::TransactionStep(result)) = done.map(|done| done.answer) else { return };
        let is_executed =
            |at: &_| !result.skipped.contains(at) || planted!("resolver-ignores-skips");
        for (_, waiter) in (0..).zip(waiters).filter(|(at, _)| is_executed(at)) {
            // The caller may have been cancelled; the send error is ignored.
            let _ = waiter.send(());
        }
    }
}
