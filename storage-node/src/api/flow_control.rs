//! Flow control of a data stream.
//!
//! Requests count from their receipt until their outcome is settled, answers until the transport has taken them. While
//! both together exceed one limit, no message is read from the stream, and HTTP/2 flow control slows down the gateway.
//!
//! While a stream owes answers it sends signs of life, so that the gateway can tell a slow request from a silent node.
//! Every message carries the stream's [`Credit`] and the node's write backlog, and signs of life go on while either
//! limits the gateway.

use super::admission::Admission;
use super::credit::Credit;
use super::metrics;
use crate::execution::RequestError;
use futures::Stream;
use prost::Message as _;
use rangedb_host::poll_interval;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{DataResponse, DataResponses};
use rangedb_service::load_limit::REQUEST_OVERHEAD_BYTES;
use rangedb_service::memory::Reservation;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, Interval};
use tonic::Status;

/// Maximum bytes of the requests in flight and the unsent answers of one stream.
const STREAM_BYTES_MAX: usize = 64 << 20;
/// Maximum answers in one message, and the size from which on no more are added.
const MESSAGE_ANSWERS_MAX: usize = 1024;
const MESSAGE_BYTES_TARGET: usize = 1 << 20;
/// Answers up to this size count only for their stream, not for the memory budget of the node.
const SMALL_ANSWER_BYTES: usize = 16 << 10;
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_millis(200);

/// The requests and answers of a stream in flight.
#[derive(Default)]
struct StreamUsage {
    bytes: AtomicUsize,
    decreased: Notify,
}

impl StreamUsage {
    fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Acquire) >= STREAM_BYTES_MAX
    }

    fn release(&self, bytes: usize) {
        if self.bytes.fetch_sub(bytes, Ordering::AcqRel) >= STREAM_BYTES_MAX {
            self.decreased.notify_one();
        }
    }
}

/// The requests of one message, until the outcome of the last one is settled.
pub(super) struct InFlightRequests {
    usage: Arc<StreamUsage>,
    requests: usize,
    bytes: usize,
    _memory: Reservation,
}

impl Drop for InFlightRequests {
    fn drop(&mut self) {
        metrics::IN_FLIGHT.sub(i64::try_from(self.requests).unwrap_or(i64::MAX));
        self.usage.release(self.bytes);
    }
}

/// Sends the answers of one stream.
#[derive(Clone)]
pub(super) struct ResponseSender {
    usage: Arc<StreamUsage>,
    admission: Admission,
    queue: mpsc::UnboundedSender<Vec<QueuedResponse>>,
}

/// An answer that the transport has not taken yet.
struct QueuedResponse {
    response: DataResponse,
    bytes: usize,
    _memory: Option<Reservation>,
}

impl ResponseSender {
    /// Queues the answers to requests that were executed. Their latency determines the credit.
    pub(super) fn send_executed(&self, answers: Vec<DataResponse>, received: Instant) {
        self.admission.credit.lock().record_answers(&answers, received, Instant::now());
        self.send(answers);
    }

    /// Queues answers to be sent.
    pub(super) fn send(&self, answers: Vec<DataResponse>) {
        let answers: Vec<_> = answers.into_iter().map(|response| self.reserve(response)).collect();
        let bytes: usize = answers.iter().map(|answer| answer.bytes).sum();
        self.usage.bytes.fetch_add(bytes, Ordering::AcqRel);
        // The gateway may have disconnected; the send error is ignored. The queue is bounded by the stream's requests
        // in flight, so the channel needs no limit.
        let _ = self.queue.send(answers);
    }

    /// Reserves memory for an answer. If there is none, the values of a read are dropped and the read is refused; the
    /// gateway may repeat it.
    fn reserve(&self, mut response: DataResponse) -> QueuedResponse {
        let (mut bytes, mut memory) = (response.encoded_len(), None);
        if bytes > SMALL_ANSWER_BYTES {
            memory = self.admission.reserve_answer(bytes);
            if let (
                None,
                Some(Answer::Get(_) | Answer::Scan(_) | Answer::Query(_) | Answer::History(_)),
            ) = (&memory, &response.result)
            {
                let error = RequestError::Overloaded("the node has no memory for this answer now");
                response.result = Some(super::encode::error(error));
                bytes = response.encoded_len();
            }
        }
        QueuedResponse { response, bytes, _memory: memory }
    }

    /// Counts the requests of a message. They keep their memory until their outcome is settled.
    pub(super) fn begin_requests(
        &self,
        requests: usize,
        bytes: usize,
        memory: Reservation,
    ) -> Arc<InFlightRequests> {
        let bytes = bytes + requests * REQUEST_OVERHEAD_BYTES;
        let before = self.usage.bytes.fetch_add(bytes, Ordering::AcqRel);
        self.admission.credit.lock().update(before + bytes, Instant::now());
        metrics::IN_FLIGHT.add(i64::try_from(requests).unwrap_or(i64::MAX));
        let usage = Arc::clone(&self.usage);
        Arc::new(InFlightRequests { usage, requests, bytes, _memory: memory })
    }

    /// Keeps the signs of life going for a request that counts for nothing else.
    pub(super) fn owe_answer(&self) -> Arc<InFlightRequests> {
        self.begin_requests(0, 1, Reservation::default())
    }

    /// Resolves when another message may be read.
    pub(super) async fn wait_for_capacity(&self) {
        while self.usage.is_full() {
            // `Notify` keeps one permit if it is notified between the check and the wait.
            self.usage.decreased.notified().await;
        }
    }

    /// Resolves when the gateway has disconnected.
    pub(super) async fn disconnected(&self) {
        self.queue.closed().await;
    }
}

/// Creates the two ends of a stream's answers.
pub(super) fn channel(admission: Admission) -> (ResponseSender, ResponseStream) {
    let (queue, answers) = mpsc::unbounded_channel();
    let usage = Arc::new(StreamUsage::default());
    let signs_of_life = poll_interval(SIGN_OF_LIFE_INTERVAL);
    let stream = ResponseStream {
        usage: Arc::clone(&usage),
        admission: admission.clone(),
        answers,
        taken: VecDeque::new(),
        signs_of_life,
        has_sent_sign: false,
        granted: Credit::default(),
        reported_backlog_percent: 0,
    };
    (ResponseSender { usage, admission, queue }, stream)
}

/// The answers of a data stream, combined into messages.
pub struct ResponseStream {
    usage: Arc<StreamUsage>,
    admission: Admission,
    answers: mpsc::UnboundedReceiver<Vec<QueuedResponse>>,
    /// Received from the queue, but not sent yet.
    taken: VecDeque<QueuedResponse>,
    signs_of_life: Interval,
    /// The first sign is sent in any case: it tells the gateway to expect them.
    has_sent_sign: bool,
    granted: Credit,
    reported_backlog_percent: u32,
}

impl ResponseStream {
    /// The next message. No answer is added once it is large enough, so a message is never much larger than one answer.
    fn message(&mut self) -> DataResponses {
        let mut responses = Vec::with_capacity(self.taken.len().min(MESSAGE_ANSWERS_MAX));
        let mut bytes = 0;
        while responses.len() < MESSAGE_ANSWERS_MAX && bytes < MESSAGE_BYTES_TARGET {
            if self.taken.is_empty() {
                match self.answers.try_recv() {
                    Ok(more) => self.taken.extend(more),
                    Err(_) => break,
                }
            }
            if let Some(answer) = self.taken.pop_front() {
                bytes += answer.bytes;
                responses.push(answer.response);
            }
        }
        self.usage.release(bytes);
        metrics::ANSWERS_PER_MESSAGE.observe(responses.len() as f64);
        let pressure_percent = Some(self.admission.pressure_percent());
        DataResponses { responses, pressure_percent, ..self.grant() }
    }

    /// A message with only the credit and the write backlog.
    fn grant(&mut self) -> DataResponses {
        let bytes = self.usage.bytes.load(Ordering::Acquire);
        self.granted = self.admission.credit.lock().update(bytes, Instant::now());
        let Credit { all: credit_bytes, batch: batch_credit_bytes } = self.granted;
        self.reported_backlog_percent = self.admission.backlog.percent();
        DataResponses {
            credit_bytes,
            batch_credit_bytes,
            backlog_percent: self.reported_backlog_percent,
            ..DataResponses::default()
        }
    }

    fn poll_sign_of_life(&mut self, context: &mut Context<'_>) -> Poll<DataResponses> {
        loop {
            ready!(self.signs_of_life.poll_tick(context));
            let is_first = !std::mem::replace(&mut self.has_sent_sign, true);
            let is_limited = self.granted != Credit::default()
                || self.reported_backlog_percent > 0
                || self.admission.backlog.percent() > 0;
            if is_first || is_limited || self.usage.bytes.load(Ordering::Acquire) > 0 {
                let sign = DataResponses { is_sign_of_life: true, ..self.grant() };
                return Poll::Ready(sign);
            }
        }
    }
}

impl Stream for ResponseStream {
    type Item = Result<DataResponses, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while self.taken.is_empty() {
            match self.answers.poll_recv(context) {
                Poll::Ready(Some(answers)) => self.taken.extend(answers),
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => return self.poll_sign_of_life(context).map(|it| Some(Ok(it))),
            }
        }
        Poll::Ready(Some(Ok(self.message())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use futures::{FutureExt as _, StreamExt as _};
    use rangedb_proto::internal::v1::{NodeGetResult, NodeValue, NodeWriteResult};

    fn response(tag: u64, result: Answer) -> DataResponse {
        DataResponse { tag, result: Some(result) }
    }

    fn channel() -> (ResponseSender, ResponseStream) {
        super::channel(Admission::unlimited())
    }

    fn written(tag: u64) -> DataResponse {
        response(tag, Answer::Write(NodeWriteResult { version: tag }))
    }

    #[tokio::test]
    async fn waiting_answers_share_a_message() {
        let (answers, mut stream) = channel();
        answers.send(vec![written(1)]);
        answers.send(vec![written(2), written(3)]);
        let message = stream.next().await.unwrap().unwrap();
        let tags: Vec<_> = message.responses.iter().map(|response| response.tag).collect();
        assert_eq!(tags, [1, 2, 3]);
        drop(answers);
        assert!(stream.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn signs_of_life_are_sent_at_the_start_and_while_answers_are_owed() {
        let (answers, mut stream) = channel();
        let mut has_sign = async || {
            let next = tokio::time::timeout(2 * SIGN_OF_LIFE_INTERVAL, stream.next()).await;
            next.is_ok_and(|message| message.unwrap().unwrap().is_sign_of_life)
        };
        assert!(has_sign().await && !has_sign().await);
        let owed = answers.begin_requests(1, 10, Reservation::default());
        assert!(has_sign().await && has_sign().await);
        drop(owed);
        assert!(!has_sign().await);
    }

    #[tokio::test(start_paused = true)]
    async fn late_answers_lower_the_credit_and_an_idle_stream_gets_it_back() {
        let (answers, mut stream) = channel();
        let owed = answers.begin_requests(4_096, 0, Reservation::default());
        for credit in [0, 8] {
            let received = Instant::now();
            tokio::time::advance(Duration::from_secs(3)).await;
            answers.send_executed((0..100).map(written).collect(), received);
            assert_eq!(stream.next().await.unwrap().unwrap().credit_bytes >> 20, credit);
        }
        drop(owed);
        let mut signs = stream.take(30).map(|sign| sign.unwrap().credit_bytes);
        assert_ne!(signs.next().await, Some(0));
        assert!(signs.any(|credit| async move { credit == 0 }).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_without_requests_reports_a_backlog_and_its_end() {
        let (answers, mut stream) = channel();
        for (engine, apply_queue, reported) in [(0, 0, 0), (40, 0, 40), (40, 130, 100), (0, 20, 0)]
        {
            answers.admission.backlog.record(engine, apply_queue);
            let next = tokio::time::timeout(2 * SIGN_OF_LIFE_INTERVAL, stream.next()).await;
            assert_eq!(next.unwrap().unwrap().unwrap().backlog_percent, reported);
        }
        assert!(tokio::time::timeout(2 * SIGN_OF_LIFE_INTERVAL, stream.next()).await.is_err());
    }

    #[tokio::test]
    async fn large_answers_do_not_share_a_message() {
        let (answers, mut stream) = channel();
        let large = |tag| {
            let value = Bytes::from(vec![0; MESSAGE_BYTES_TARGET]);
            let values = vec![NodeValue { found: true, value, version: 1, expiry_version: 0 }];
            response(tag, Answer::Get(NodeGetResult { values }))
        };
        answers.send(vec![written(1), large(2), large(3), written(4)]);
        let mut tags = Vec::new();
        for _ in 0..3 {
            let message = stream.next().await.unwrap().unwrap();
            tags.push(message.responses.iter().map(|response| response.tag).collect::<Vec<_>>());
        }
        assert_eq!(tags, [vec![1, 2], vec![3], vec![4]]);
        assert_eq!(stream.usage.bytes.load(Ordering::Acquire), 0);
    }

    #[tokio::test]
    async fn a_full_stream_waits_until_requests_complete() {
        let (answers, _stream) = channel();
        answers.wait_for_capacity().await;
        let begin =
            |requests, bytes| answers.begin_requests(requests, bytes, Reservation::default());
        let (first, second) =
            (begin(STREAM_BYTES_MAX / REQUEST_OVERHEAD_BYTES - 1, 10), begin(1, 10));
        assert!(answers.wait_for_capacity().now_or_never().is_none());
        drop(second);
        answers.wait_for_capacity().await;
        drop(first);
        let _large = begin(1, STREAM_BYTES_MAX);
        assert!(answers.wait_for_capacity().now_or_never().is_none());
    }

    #[tokio::test]
    async fn answers_that_are_not_read_stop_the_stream() {
        let (answers, mut stream) = channel();
        let value = Bytes::from(vec![0; STREAM_BYTES_MAX]);
        let values = vec![NodeValue { found: true, value, version: 1, expiry_version: 0 }];
        answers.send(vec![response(1, Answer::Get(NodeGetResult { values }))]);
        assert!(answers.wait_for_capacity().now_or_never().is_none());
        stream.next().await.unwrap().unwrap();
        answers.wait_for_capacity().await;
    }
}
