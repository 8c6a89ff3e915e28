//! The queue between the callers of a pipeline and its stream.
//!
//! Owns: tags, the queue, the limit of open operations. Must not know: connections.
//!
//! Invariants:
//! * Every operation completes exactly once.
//! * If a stream breaks, the operations that were not sent stay in the queue.
//! * A cancelled operation counts towards the limit until it completes.

use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{PipelineOperation, PipelineRequest, PipelineResult};
use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;
use tonic::Status;

/// Maximum number of operations in a message, and the size from which no more are added.
const MESSAGE_OPERATIONS_MAX: usize = 512;
const MESSAGE_BYTES_SOFT_MAX: usize = 512 << 10;

/// Part of an operation's timeout that is reserved for the response, so that the gateway's error arrives before the
/// client's timeout.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(50);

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
    /// `None` after the operation was sent.
    operation: Option<Operation>,
    caller: oneshot::Sender<Finished>,
    deadline: Instant,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug, Default)]
struct Inner {
    next_tag: u64,
    pending: HashMap<u64, Pending>,
    queue: VecDeque<u64>,
    /// The number of the current stream. The output of earlier streams ends.
    stream: u64,
    closed: bool,
}

/// The state that a pipeline shares with its stream.
#[derive(Debug)]
pub struct State {
    inner: Mutex<Inner>,
    output: AtomicWaker,
    permits: Arc<Semaphore>,
    closing: Notify,
}

impl State {
    pub fn new(operations_max: usize) -> Arc<Self> {
        Arc::new(Self {
            inner: Mutex::new(Inner::default()),
            output: AtomicWaker::new(),
            permits: Arc::new(Semaphore::new(operations_max.max(1))),
            closing: Notify::new(),
        })
    }

    /// Queues an operation and waits for its result.
    pub async fn submit(&self, operation: Operation, deadline: Instant) -> Finished {
        let permits = Arc::clone(&self.permits);
        let permit = match Arc::clone(&permits).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => match tokio::time::timeout_at(deadline, permits.acquire_owned()).await {
                Ok(Ok(permit)) => permit,
                Ok(Err(_)) | Err(_) => return Finished::NotSent,
            },
        };
        let (caller, response) = oneshot::channel();
        {
            let mut inner = self.inner.lock();
            let tag = inner.next_tag;
            inner.next_tag += 1;
            let pending = Pending { operation: Some(operation), caller, deadline, _permit: permit };
            inner.pending.insert(tag, pending);
            inner.queue.push_back(tag);
        }
        self.output.wake();
        response.await.unwrap_or(Finished::Lost)
    }

    /// Creates the output of a new stream. The output of the previous one ends.
    pub fn open(self: &Arc<Self>) -> Output {
        let mut inner = self.inner.lock();
        inner.stream += 1;
        Output { state: Arc::clone(self), stream: inner.stream }
    }

    /// Completes the operations of these results.
    pub fn finish(&self, results: Vec<PipelineResult>) {
        let mut ended = Vec::with_capacity(results.len());
        {
            let mut inner = self.inner.lock();
            for result in results {
                if let Some(pending) = inner.pending.remove(&result.tag) {
                    ended.push((pending, Finished::Completed(result.result)));
                }
            }
        }
        complete(ended);
    }

    /// Handles a broken stream: operations that were sent are lost; the others wait for the next stream.
    pub fn stream_broke(&self) {
        let mut inner = self.inner.lock();
        inner.stream += 1;
        let lost: Vec<_> =
            inner.pending.extract_if(|_, pending| pending.operation.is_none()).collect();
        drop(inner);
        self.output.wake();
        complete(lost.into_iter().map(|(_, pending)| (pending, Finished::Lost)));
    }

    /// Completes all operations after a gateway refused to open a stream for this caller.
    pub fn refuse(&self, status: &Status) {
        let refused: Vec<_> = self.inner.lock().pending.drain().collect();
        complete(
            refused.into_iter().map(|(_, pending)| (pending, Finished::Refused(status.clone()))),
        );
    }

    /// Completes the operations whose deadline has passed.
    pub fn expire(&self, now: Instant) {
        let expired: Vec<_> = {
            let mut inner = self.inner.lock();
            inner.pending.extract_if(|_, pending| pending.deadline <= now).collect()
        };
        complete(expired.into_iter().map(|(_, pending)| {
            let finished =
                if pending.operation.is_some() { Finished::NotSent } else { Finished::TimedOut };
            (pending, finished)
        }));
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

fn complete(ended: impl IntoIterator<Item = (Pending, Finished)>) {
    for (pending, finished) in ended {
        // The caller may have been cancelled.
        let _ = pending.caller.send(finished);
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
        self.state.output.register(context.waker());
        let mut inner = self.state.inner.lock();
        if inner.stream != self.stream {
            return Poll::Ready(None);
        }
        let operations = drain(&mut inner);
        if !operations.is_empty() {
            return Poll::Ready(Some(PipelineRequest { operations }));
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
        let Some(tag) = inner.queue.pop_front() else { break };
        let Some(pending) = inner.pending.get_mut(&tag) else { continue };
        let Some(operation) = pending.operation.take() else { continue };
        bytes += cost_bytes(&operation);
        let left = pending.deadline.saturating_duration_since(now);
        let served = left - (left / 20).min(RESPONSE_MARGIN_MAX);
        let timeout_ms = u32::try_from(served.as_millis()).unwrap_or(u32::MAX).max(1);
        operations.push(PipelineOperation { tag, timeout_ms, operation: Some(operation) });
    }
    operations
}

fn cost_bytes(operation: &Operation) -> usize {
    match operation {
        Operation::Get(get) => get.key.len(),
        Operation::Put(put) => put.key.len() + put.value.len(),
        Operation::Delete(delete) => delete.key.len(),
        Operation::BatchGet(batch) => batch.keys.iter().map(bytes::Bytes::len).sum(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt as _;
    use rangedb_proto::v1::GetRequest;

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
