//! The queue between the callers of a pipeline and its stream. It tags operations, and limits how many are open.
//!
//! Invariants:
//! * Every operation completes exactly once.
//! * If a stream breaks, the operations that were not sent stay in the queue.
//! * A cancelled operation counts towards the limit until it completes.

use crate::attempts::operation_time;
use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{PipelineOperation, PipelineRequest, PipelineResult};
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// Maximum number of operations in a message, and the size from which no more are added.
const MESSAGE_OPERATIONS_MAX: usize = 512;
const MESSAGE_BYTES_SOFT_MAX: usize = 512 << 10;

/// The result of one attempt of an operation.
#[derive(Debug)]
pub enum Finished {
    Completed(Option<OperationResult>),
    /// The timeout expired before the operation was sent.
    NotSent,
    /// The stream broke after the operation was sent.
    Lost,
    TimedOut,
    /// The gateway refused to open the stream, so nothing was applied.
    Refused(Status),
}

#[derive(Debug)]
struct Pending {
    caller: oneshot::Sender<Finished>,
    deadline: Instant,
}

/// Tags are consecutive numbers of this client, so one multiplication spreads them well.
#[derive(Default)]
struct TagHasher(u64);

impl Hasher for TagHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, tag: u64) {
        self.0 = (self.0 ^ tag).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[derive(Debug, Default)]
struct Inner {
    next_tag: u64,
    /// Invariant: a pending operation with a smaller tag was sent, and all others are in the queue.
    first_unsent: u64,
    pending: HashMap<u64, Pending, BuildHasherDefault<TagHasher>>,
    /// In the order of the tags, with the deadlines.
    queue: VecDeque<(PipelineOperation, Instant)>,
    /// The number of the current stream. The output of earlier streams ends.
    stream: u64,
    closed: bool,
}

/// The state that a pipeline shares with its stream.
#[derive(Debug)]
pub struct State {
    inner: Mutex<Inner>,
    output: AtomicWaker,
    /// Each pending operation has taken one; [`State::complete`] returns them.
    permits: Semaphore,
    closing: Notify,
}

impl State {
    pub fn new(operations_max: usize) -> Arc<Self> {
        Arc::new(Self {
            inner: Mutex::new(Inner::default()),
            output: AtomicWaker::new(),
            permits: Semaphore::new(operations_max.max(1)),
            closing: Notify::new(),
        })
    }

    /// Queues an operation and waits for its result.
    pub async fn submit(&self, operation: Operation, deadline: Instant) -> Finished {
        let permit = match self.permits.try_acquire().ok() {
            Some(permit) => permit,
            None => match Box::pin(timeout_at(deadline, self.permits.acquire())).await {
                Ok(Ok(permit)) => permit,
                Ok(Err(_)) | Err(_) => return Finished::NotSent,
            },
        };
        permit.forget();
        self.enqueue(operation, deadline).await.unwrap_or(Finished::Lost)
    }

    fn enqueue(&self, operation: Operation, deadline: Instant) -> oneshot::Receiver<Finished> {
        let (caller, response) = oneshot::channel();
        let mut inner = self.inner.lock();
        let (tag, was_empty) = (inner.next_tag, inner.queue.is_empty());
        inner.next_tag += 1;
        inner.pending.insert(tag, Pending { caller, deadline });
        let operation = PipelineOperation { tag, timeout_ms: 0, operation: Some(operation) };
        inner.queue.push_back((operation, deadline));
        drop(inner);
        // The output waits only while the queue is empty.
        if was_empty {
            self.output.wake();
        }
        response
    }

    /// Creates the output of a new stream. The output of the previous one ends.
    pub fn open(self: &Arc<Self>) -> Output {
        let mut inner = self.inner.lock();
        inner.stream += 1;
        Output { state: Arc::clone(self), stream: inner.stream }
    }

    /// Completes the operations of these results.
    pub fn finish(&self, results: Vec<PipelineResult>) {
        let mut inner = self.inner.lock();
        let ended = results.into_iter().filter_map(|PipelineResult { tag, result }| {
            Some((inner.pending.remove(&tag)?, Finished::Completed(result)))
        });
        let ended = ended.collect();
        drop(inner);
        self.complete(ended);
    }

    /// Handles a broken stream: operations that were sent are lost; the others wait for the next stream.
    pub fn stream_broke(&self) {
        self.inner.lock().stream += 1;
        self.output.wake();
        self.end_where(|is_sent, _| is_sent, |_| Finished::Lost);
    }

    /// Completes all operations after a gateway refused to open a stream for this caller.
    pub fn refuse(&self, status: &Status) {
        self.end_where(|_, _| true, |_| Finished::Refused(status.clone()));
    }

    /// Completes the operations whose deadline has passed.
    pub fn expire(&self, now: Instant) {
        let outcome = |is_sent| if is_sent { Finished::TimedOut } else { Finished::NotSent };
        self.end_where(|_, deadline| deadline <= now, outcome);
    }

    /// Completes operations without a result. The first argument of both functions is true for those that were sent.
    fn end_where(&self, ends: impl Fn(bool, Instant) -> bool, outcome: impl Fn(bool) -> Finished) {
        let mut inner = self.inner.lock();
        let Inner { pending, queue, first_unsent, .. } = &mut *inner;
        let ended = pending.extract_if(|tag, it| ends(*tag < *first_unsent, it.deadline));
        let ended: Vec<_> = ended.map(|(tag, it)| (it, outcome(tag < *first_unsent))).collect();
        if !ended.is_empty() {
            queue.retain(|(operation, _)| pending.contains_key(&operation.tag));
        }
        drop(inner);
        self.complete(ended);
    }

    fn complete(&self, ended: Vec<(Pending, Finished)>) {
        self.permits.add_permits(ended.len());
        for (pending, finished) in ended {
            // The caller may have been cancelled.
            let _ = pending.caller.send(finished);
        }
    }

    /// True if there are operations without a result.
    pub fn is_busy(&self) -> bool {
        !self.inner.lock().pending.is_empty()
    }

    /// Ends the stream after the queue is empty.
    pub fn close(&self) {
        self.inner.lock().closed = true;
        self.output.wake();
        self.closing.notify_one();
    }

    pub fn is_closed(&self) -> bool {
        self.inner.lock().closed
    }

    /// Resolves when the pipeline is closed.
    pub async fn closed(&self) {
        if !self.is_closed() {
            self.closing.notified().await;
        }
    }
}

/// The request messages of one stream.
pub struct Output {
    state: Arc<State>,
    stream: u64,
}

impl Stream for Output {
    type Item = PipelineRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<PipelineRequest>> {
        let mut inner = self.state.inner.lock();
        if inner.stream != self.stream {
            return Poll::Ready(None);
        }
        // Only the current stream registers its waker; an old one must not take the wake-ups of its successor.
        self.state.output.register(context.waker());
        if !inner.queue.is_empty() {
            return Poll::Ready(Some(PipelineRequest { operations: drain(&mut inner) }));
        }
        if inner.closed { Poll::Ready(None) } else { Poll::Pending }
    }
}

/// Takes operations from the queue for the next message. They count as sent from now on.
fn drain(inner: &mut Inner) -> Vec<PipelineOperation> {
    let now = Instant::now();
    let mut operations = Vec::with_capacity(inner.queue.len().min(MESSAGE_OPERATIONS_MAX));
    let mut bytes = 0;
    while operations.len() < MESSAGE_OPERATIONS_MAX && bytes < MESSAGE_BYTES_SOFT_MAX {
        let Some((mut operation, deadline)) = inner.queue.pop_front() else { break };
        inner.first_unsent = operation.tag + 1;
        bytes += operation.operation.as_ref().map_or(0, cost_bytes);
        let served = operation_time(deadline.saturating_duration_since(now));
        operation.timeout_ms = u32::try_from(served.as_millis()).unwrap_or(u32::MAX).max(1);
        operations.push(operation);
    }
    operations
}

fn cost_bytes(operation: &Operation) -> usize {
    match operation {
        Operation::Get(get) => get.key.len(),
        Operation::Put(put) => put.key.len() + put.value.len(),
        Operation::Delete(delete) => delete.key.len(),
        Operation::Increment(increment) => increment.key.len(),
        Operation::BatchGet(batch) => batch.keys.iter().map(bytes::Bytes::len).sum(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt as _, StreamExt as _};
    use rangedb_proto::v1::GetRequest;
    use std::time::Duration;

    fn get() -> Operation {
        Operation::Get(GetRequest { key: "k".into(), context: None })
    }

    #[tokio::test]
    async fn a_broken_stream_loses_only_the_operations_that_were_sent() {
        let state = State::new(10);
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut output = state.open();
        let first = tokio::spawn({
            let state = Arc::clone(&state);
            async move { state.submit(get(), deadline).await }
        });
        let sent = output.next().await.unwrap();
        assert_eq!(sent.operations.len(), 1);
        state.stream_broke();
        assert!(matches!(first.await.unwrap(), Finished::Lost));
        assert!(output.next().await.is_none(), "the old stream's output ends");
        let second = tokio::spawn({
            let state = Arc::clone(&state);
            async move { state.submit(get(), deadline).await }
        });
        let mut output = state.open();
        let sent = output.next().await.unwrap();
        let result = PipelineResult { tag: sent.operations[0].tag, result: None };
        state.finish(vec![result]);
        assert!(matches!(second.await.unwrap(), Finished::Completed(None)));
        assert!(!state.is_busy());
    }

    #[tokio::test]
    async fn operations_fail_if_the_caller_may_not_open_a_stream() {
        let state = State::new(10);
        let deadline = Instant::now() + Duration::from_secs(60);
        let submit = || {
            let state = Arc::clone(&state);
            tokio::spawn(async move { state.submit(get(), deadline).await })
        };
        let mut output = state.open();
        let sent = submit();
        output.next().await.unwrap();
        state.refuse(&Status::unauthenticated("expired"));
        assert!(matches!(sent.await.unwrap(), Finished::Refused(_)));
        assert!(!state.is_busy());
        let next = submit();
        assert_eq!(output.next().await.unwrap().operations.len(), 1);
        state.stream_broke();
        assert!(matches!(next.await.unwrap(), Finished::Lost));
    }

    #[tokio::test]
    async fn an_operation_that_expires_in_the_queue_is_never_sent_and_frees_its_place() {
        let state = State::new(2);
        let soon = Instant::now() + Duration::from_secs(1);
        let mut early = Box::pin(state.submit(get(), soon));
        let mut late = Box::pin(state.submit(get(), soon + Duration::from_secs(60)));
        assert!((&mut early).now_or_never().is_none() && (&mut late).now_or_never().is_none());
        state.expire(soon);
        assert!(matches!(early.await, Finished::NotSent));
        assert_eq!(state.permits.available_permits(), 1);
        let sent = state.open().next().await.unwrap();
        assert_eq!(sent.operations.iter().map(|it| it.tag).collect::<Vec<_>>(), [1]);
        state.stream_broke();
        assert!(matches!(late.await, Finished::Lost));
    }

    #[tokio::test]
    async fn operations_time_out_in_the_queue_and_on_the_stream() {
        let state = State::new(1);
        let soon = Instant::now() + Duration::from_millis(20);
        let mut output = state.open();
        let first = tokio::spawn({
            let state = Arc::clone(&state);
            async move { state.submit(get(), soon).await }
        });
        output.next().await.unwrap();
        assert!(matches!(state.submit(get(), soon).await, Finished::NotSent), "the queue is full");
        state.expire(soon);
        assert!(matches!(first.await.unwrap(), Finished::TimedOut));
    }
}
