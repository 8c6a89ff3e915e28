//! Dispatches the requests of a data stream to the modules that execute them, and sends back their answers.
//!
//! Requests that arrive during an election or while the range's bounds change are deferred for a short time, because
//! the gateway cannot know how long it should wait and which node to try next. Their number is bounded by the requests
//! that a stream may have in flight.

use super::admission::Admission;
use super::cache_reads::CacheReads;
use super::decode::{DataOperation, DecodedRequest, decode};
use super::flow_control::{InFlightRequests, ResponseSender, ResponseStream, channel};
use super::guarded_reads::{self, JobsAtArrival};
use super::metrics::Kind;
use super::slices::{SliceRequest, with_slices};
use super::traced::{self, RequestSpan};
use super::turns::TurnStep;
use super::{encode, metrics, steps};
use crate::execution::latch::Scope;
use crate::execution::read::{Get, QueryRead, ReadSource, Reader, Scan};
use crate::execution::state::ExecutionStates;
use crate::execution::txn::{TransactionExecutor, TransactionStep};
use crate::execution::write::{
    Batch, CommitStatusQuery, Increment, Incrementer, Write, WriteRequest, WriteResult, Writer,
};
use crate::execution::{LocalReplicas, RequestError, Target, resolve_target};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, Stream, StreamExt as _};
use prost::Message as _;
use rangedb_host::boxed;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{DataRequests, DataResponse, node_close_ranges};
use rangedb_service::traces;
use rangedb_types::{Epoch, RangeId, Span, Timestamp};
use std::slice;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

const NO_MEMORY: RequestError =
    RequestError::Overloaded("the node has no memory for this write now");

/// The pauses between retries. After the last one the request is refused. An election after a split takes a few writes
/// to disk.
const RETRY_PAUSES_MS: [u64; 7] = [1, 2, 4, 8, 12, 20, 30];

/// Retries while the right part of a split range may still be created here. It may also have been moved to other nodes
/// long ago.
const SPLIT_RETRIES_MAX: usize = 4;

/// Dispatches data requests.
pub struct RequestDispatcher {
    replicas: Arc<dyn LocalReplicas>,
    pub(super) states: Arc<ExecutionStates>,
    pub(super) reader: Arc<Reader>,
    writer: Arc<Writer>,
    incrementer: Arc<Incrementer>,
    executor: Arc<TransactionExecutor>,
    /// Owns the streams and the tasks they have started.
    tasks: TaskTracker,
    /// Ends the streams. The tasks they have started are completed.
    pub(super) stop: CancellationToken,
    admission: Admission,
}

/// What all requests of one message share.
#[derive(Clone)]
struct Message {
    answers: ResponseSender,
    received_at: Instant,
    /// Present if the message is one traced request.
    span: Option<RequestSpan>,
    /// Dropped with the last request of the message.
    _in_flight: Arc<InFlightRequests>,
    /// Present if a request obeys the guards of jobs.
    jobs: Option<JobsAtArrival>,
}

/// The result of a request, with its tag.
type Tagged<T> = (u64, Result<T, RequestError>);

/// The requests of one message, by the module that executes them.
#[derive(Default)]
struct RoutedRequests {
    gets: Vec<Get>,
    cache_reads: CacheReads,
    /// With their tags and kinds.
    writes: Vec<((u64, Kind), WriteRequest)>,
    /// With their tags and deadlines.
    steps: Vec<(u64, Target, TransactionStep, Instant)>,
    /// With their tags.
    increments: Vec<(u64, Increment)>,
    answers: Vec<DataResponse>,
    deferred: Vec<DecodedRequest>,
    /// Ranges, with the version of their bounds, of which a part was not found on this node. Each search visits all
    /// ranges, so it is not repeated for the other requests.
    incomplete_ranges: Vec<(RangeId, u64)>,
    /// The targets found so far. A message usually has requests for one or two ranges.
    targets: Vec<((RangeId, u64), Target)>,
}

impl RequestDispatcher {
    pub fn new(
        replicas: Arc<dyn LocalReplicas>,
        states: Arc<ExecutionStates>,
        reader: Arc<Reader>,
        executor: Arc<TransactionExecutor>,
        (tasks, stop): (TaskTracker, CancellationToken),
        admission: Admission,
    ) -> Arc<Self> {
        let writer = Writer::new(Arc::clone(&reader));
        let incrementer = Incrementer::new(Arc::clone(&writer), tasks.clone());
        Arc::new(Self {
            replicas,
            states,
            reader,
            writer,
            incrementer,
            executor,
            tasks,
            stop,
            admission,
        })
    }

    /// Serves one stream in its own task.
    pub fn serve<S>(this: &Arc<Self>, requests: S) -> ResponseStream
    where
        S: Stream<Item = Result<DataRequests, Status>> + Send + Unpin + 'static,
    {
        let (answers, stream) = channel(this.admission.clone());
        this.tasks.spawn(boxed(Arc::clone(this).run(requests, answers)));
        stream
    }

    async fn run<S>(self: Arc<Self>, mut requests: S, answers: ResponseSender)
    where
        S: Stream<Item = Result<DataRequests, Status>> + Send + Unpin,
    {
        metrics::STREAMS.inc();
        loop {
            let next = async {
                answers.wait_for_capacity().await;
                requests.next().await
            };
            let message = tokio::select! {
                biased;
                () = self.stop.cancelled() => break,
                () = answers.disconnected() => break,
                message = next => message,
            };
            let log = |status: &Status| tracing::debug!(%status, "a data stream failed");
            let Some(Ok(message)) = message.map(|it| it.inspect_err(log)) else { break };
            traced::split(message, |part, span| self.dispatch(part, span, &answers));
        }
        metrics::STREAMS.dec();
    }

    /// Starts a task, in the trace of its request.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(traces::follow(work));
    }

    fn dispatch(
        self: &Arc<Self>,
        requests: DataRequests,
        span: Option<RequestSpan>,
        answers: &ResponseSender,
    ) {
        let bytes = requests.encoded_len();
        let (memory, refused) = self.admission.admit(&requests.requests, bytes);
        let in_flight = answers.begin_requests(requests.requests.len(), bytes, memory);
        let message = Message {
            answers: answers.clone(),
            received_at: Instant::now(),
            span,
            _in_flight: in_flight,
            jobs: JobsAtArrival::of(&requests, &self.states.write_guards),
        };
        metrics::REQUESTS_PER_MESSAGE.observe(requests.requests.len() as f64);
        let now = Instant::now();
        let mut routed = RoutedRequests::default();
        for (at, request) in requests.requests.into_iter().enumerate() {
            let tag = request.tag;
            let (kind, error) = match decode(request, now) {
                Ok(request) if refused.binary_search(&at).is_err() => {
                    self.route(request, 0, &message, &mut routed);
                    continue;
                }
                Ok(request) => (request.operation.kind(), NO_MEMORY),
                Err(error) => (Kind::Invalid, error),
            };
            routed.answers.push(message.answer(tag, kind, Err(error)));
        }
        let deferred = self.start(routed, &message);
        if !deferred.is_empty() {
            self.spawn(boxed(Arc::clone(self).retry_deferred(deferred, message)));
        }
    }

    /// Retries deferred requests after pauses, and answers with the error after the last one.
    async fn retry_deferred(self: Arc<Self>, mut deferred: Vec<DecodedRequest>, message: Message) {
        for (retries, pause) in (1..).zip(RETRY_PAUSES_MS.map(Duration::from_millis)) {
            tokio::time::sleep(pause).await;
            let (now, mut routed) = (Instant::now(), RoutedRequests::default());
            for request in deferred {
                let has_time = now + pause * 2 < request.deadline;
                let retries = if has_time { retries } else { RETRY_PAUSES_MS.len() };
                self.route(request, retries, &message, &mut routed);
            }
            deferred = self.start(routed, &message);
            if deferred.is_empty() {
                return;
            }
        }
    }

    /// Starts the routed requests, and returns the deferred ones.
    fn start(&self, routed: RoutedRequests, message: &Message) -> Vec<DecodedRequest> {
        if !routed.answers.is_empty() {
            message.answers.send(routed.answers);
        }
        let steps = routed.steps.into_iter().map(|(tag, target, step, deadline)| {
            let executor = Arc::clone(&self.executor);
            async move { (tag, executor.execute(target, step, deadline).await) }
        });
        self.run_together(steps, Kind::TransactionStep, steps::encode_result, message);
        if !routed.gets.is_empty() {
            let (message, cache_reads) = (message.clone(), Arc::new(routed.cache_reads));
            self.reader.get_batch(routed.gets, move |results| {
                cache_reads.record(&results);
                message.answer_all(results, Kind::Get, encode::values);
            });
        }
        if !routed.writes.is_empty() {
            let (batch, message) = (Batch::new(&self.writer, routed.writes), message.clone());
            self.spawn(batch.run(move |results| message.answer_writes(results)));
        }
        let increments = routed.increments.into_iter().map(|(tag, increment)| {
            increment.target.state().traffic.record_write(&increment.key, increment.key.len());
            self.incrementer.submit(increment).map(move |result| (tag, result))
        });
        self.run_together(increments, Kind::Increment, encode::incremented, message);
        routed.deferred
    }

    /// Executes requests concurrently, in one task. Those that end together, as with one Raft entry, are answered
    /// together.
    fn run_together<T: Send + 'static>(
        &self,
        requests: impl ExactSizeIterator<Item: Future<Output = Tagged<T>> + Send + 'static>,
        kind: Kind,
        encode: fn(T) -> Answer,
        message: &Message,
    ) {
        let count @ 1.. = requests.len() else { return };
        let mut ended = requests.collect::<FuturesUnordered<_>>().ready_chunks(count);
        let message = message.clone();
        self.spawn(boxed(async move {
            while let Some(results) = ended.next().await {
                message.answer_all(results, kind, encode);
            }
        }));
    }

    /// Finds the target of a request after this many retries, and routes it.
    fn route(
        &self,
        request: DecodedRequest,
        retries: usize,
        message: &Message,
        routed: &mut RoutedRequests,
    ) {
        let (tag, kind) = (request.tag, request.operation.kind());
        if guarded_reads::check(&request, &self.states.write_guards).is_err() {
            let guards = Arc::clone(&self.states.write_guards);
            return self.read(tag, kind, message, move |reader| async move {
                Err(guarded_reads::refusal(&request, &guards, &reader).await)
            });
        }
        if let Some(index) = request.replica {
            let source = self.any_replica(&request, index, routed);
            let started = source.and_then(|it| self.route_read(request, it, message, routed));
            return routed
                .answers
                .extend(started.err().map(|it| message.answer(tag, kind, Err(it))));
        }
        if let DataOperation::CloseRanges { version, ranges } = &request.operation {
            let (version, deadline) = (*version, request.deadline);
            let led = |range: &node_close_ranges::Range| {
                let target = self.led_range(RangeId(range.range_id), range.epoch_version)?;
                Some((target, Timestamp(range.after_version)))
            };
            let ranges = ranges.iter().map(led).collect();
            return self.read(tag, kind, message, move |reader| async move {
                reader.close_ranges(ranges, version, deadline).await.map(encode::closed_ranges)
            });
        }
        let range = (request.range_id, request.epoch.version);
        if routed.incomplete_ranges.contains(&range) && retries < SPLIT_RETRIES_MAX {
            return routed.deferred.push(request);
        }
        let result = match self.target(&request, routed) {
            Ok(target) => self.check_and_route(request, target, message, routed),
            Err(error) if is_transient(&error, retries) => {
                if matches!(error, RequestError::EpochMismatch { .. }) {
                    routed.incomplete_ranges.push(range);
                }
                return routed.deferred.push(request);
            }
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            routed.answers.push(message.answer(tag, kind, Err(error)));
        }
    }

    /// Checks a request and routes it to the module that executes it.
    // tidy: long because it is one table: the module of each operation.
    fn check_and_route(
        &self,
        mut request: DecodedRequest,
        mut target: Target,
        message: &Message,
        routed: &mut RoutedRequests,
    ) -> Result<(), RequestError> {
        let DecodedRequest { tag, ref mut operation, deadline, waits_end, .. } = request;
        let kind = operation.kind();
        target.waits_end = Some(waits_end);
        if target.state().waiters.refuses(|it| operation.is_excluded_by(it), || operation.span()) {
            return Err(RequestError::Reserved);
        }
        let (keyspaces, balanced) = (&self.states.keyspaces, &request.balanced_quotas);
        keyspaces.record_balanced(balanced);
        if operation.adds_data() {
            operation.check_disk_space(&target)?;
            target.keyspaces =
                operation.apply_keyspaces(keyspaces, target.led_range(), balanced)?;
        }
        match request.operation {
            DataOperation::Get { .. }
            | DataOperation::Scan { .. }
            | DataOperation::Query { .. }
            | DataOperation::History { .. } => {
                return self.route_read(request, ReadSource::Leader(target), message, routed);
            }
            DataOperation::Write { operation, identity } => {
                match operation.scope() {
                    Scope::Span(span) if !target.span().covers(&span) => {
                        return Err(target.epoch_mismatch(&span));
                    }
                    scope => target.check_keys(scope.listed())?,
                }
                let (key, bytes) = operation.first_key_and_size();
                target.state().traffic.record_write(&key, bytes);
                let write = Write { target, operation, identity, deadline };
                routed.writes.push(((tag, kind), WriteRequest::Write(write)));
            }
            DataOperation::Increment { key, delta, ttl_ms, identity } => {
                target.check_keys(slice::from_ref(&key))?;
                let increment = Increment { target, key, delta, ttl_ms, identity, deadline };
                routed.increments.push((tag, increment));
            }
            DataOperation::CommitStatus { key, identity } => {
                target.check_keys(slice::from_ref(&key))?;
                let query = CommitStatusQuery { target, key, identity, deadline };
                routed.writes.push(((tag, kind), WriteRequest::CommitStatus(query)));
            }
            DataOperation::CloseTimestamp { version } => {
                self.read(tag, kind, message, move |reader| async move {
                    let closed = reader.close_timestamp(&target, version, deadline).await;
                    closed.map(encode::closed_timestamp)
                });
            }
            DataOperation::Reserve(step) => {
                self.read(tag, kind, message, move |reader| async move {
                    step.execute(&reader, &target, deadline).await
                })
            }
            DataOperation::Turn(step) => self.start_turn_step(tag, step, target, deadline, message),
            DataOperation::CloseRanges { .. } => unreachable!("it has no single target"),
            DataOperation::TransactionStep(step) => {
                let step = steps::restrict_to_range(step, target.span())
                    .map_err(|outside| target.epoch_mismatch(&outside))?;
                target.state().traffic.count_steps();
                step.record_work(&target.state().traffic);
                routed.steps.push((tag, target, step, deadline));
            }
        }
        Ok(())
    }

    fn target(
        &self,
        request: &DecodedRequest,
        routed: &mut RoutedRequests,
    ) -> Result<Target, RequestError> {
        let (range_id, epoch) = (request.range_id, request.epoch);
        let range = (range_id, epoch.version);
        if let Some((_, target)) = routed.targets.iter().find(|(known, _)| *known == range) {
            return Ok(target.clone());
        }
        let span = || request.operation.span();
        let target = resolve_target(&self.replicas, &self.states, range_id, epoch, span)?;
        routed.targets.push((range, target.clone()));
        Ok(target)
    }

    /// The target of a range, if this node leads it with these bounds.
    fn led_range(&self, range_id: RangeId, bounds_version: u64) -> Option<Target> {
        let epoch = Epoch { version: bounds_version, ..Epoch::default() };
        // The error is not sent, so it need not list the ranges.
        resolve_target(&self.replicas, &self.states, range_id, epoch, || Span::of_key(&[])).ok()
    }

    /// A leader with a lease also answers at a version that is not closed yet, which saves a second request.
    fn any_replica(
        &self,
        request: &DecodedRequest,
        index: u64,
        routed: &mut RoutedRequests,
    ) -> Result<ReadSource, RequestError> {
        let replica = self.replicas.replica(request.range_id);
        let replica = replica.ok_or(RequestError::RangeNotFound(request.range_id))?;
        if replica.leadership().is_some_and(|it| replica.lease_holds(it.term))
            && request.operation.read_version() > replica.closed_timestamp(replica.applied_index())
        {
            return self.target(request, routed).map(ReadSource::Leader);
        }
        Ok(ReadSource::AnyReplica { replica, bounds_version: request.epoch.version, index })
    }

    /// Routes a read of a leader or a follower. Only a leader counts it as load and as a use of a cache.
    fn route_read(
        &self,
        request: DecodedRequest,
        source: ReadSource,
        message: &Message,
        routed: &mut RoutedRequests,
    ) -> Result<(), RequestError> {
        let DecodedRequest { tag, deadline, answer_bytes_max: bytes_max, .. } = request;
        let (kind, slicing) = (request.operation.kind(), SliceRequest::of(&request, &source));
        match request.operation {
            DataOperation::Get { keys, at } => {
                let independent = at.independent;
                if let Some(target) = source.leader() {
                    target.check_keys(&keys)?;
                    target.state().traffic.record_reads(&keys, independent);
                }
                if at.version.is_zero()
                    && let ReadSource::Leader(target) = source
                {
                    routed.cache_reads.add(&self.states.keyspaces, tag, &keys);
                    routed.gets.push(Get { tag, target, keys, independent, bytes_max, deadline });
                    return Ok(());
                }
                let mut cache_reads = CacheReads::default();
                if source.leader().is_some() {
                    cache_reads.add(&self.states.keyspaces, tag, &keys);
                }
                self.read(tag, kind, message, move |reader| async move {
                    let results =
                        [(tag, reader.get_at(&source, keys, bytes_max, at, deadline).await)];
                    cache_reads.record(&results);
                    let [(_, values)] = results;
                    values.map(encode::values)
                });
            }
            DataOperation::Scan { span, options, at, checksum_only } => {
                let span = admit_span(&source, span, !at.background)?;
                let scan = Scan { source, span, options, at, deadline };
                self.read(tag, kind, message, move |reader| async move {
                    let (page, version) = reader.scan(scan).await?;
                    if checksum_only {
                        return Ok(encode::page_checksum(page, version));
                    }
                    let answer = encode::page(page, version, bytes_max)?;
                    Ok(with_slices(answer, slicing, &reader).await)
                });
            }
            DataOperation::Query { span, options, at } => {
                let span = admit_span(&source, span, true)?;
                let indexes = Arc::clone(&self.states.indexes);
                let read = QueryRead { span, options: *options, at, indexes };
                self.read(tag, kind, message, move |reader| async move {
                    let answer = encode::query_page(reader.query(&source, read, deadline).await?);
                    Ok(with_slices(answer, slicing, &reader).await)
                });
            }
            DataOperation::History { options, at } => {
                let states = Arc::clone(&self.states);
                self.read(tag, kind, message, move |reader| async move {
                    Ok(encode::history(
                        reader.history(&source, states, options, at, deadline).await?,
                        bytes_max,
                    ))
                });
            }
            _ => return Err(super::fields::invalid("only reads may be sent to any replica")),
        }
        Ok(())
    }

    /// Such a step waits on purpose. So it keeps neither the memory nor the credit of its message, and is not timed.
    fn start_turn_step(
        &self,
        tag: u64,
        step: TurnStep,
        target: Target,
        deadline: Instant,
        message: &Message,
    ) {
        let (answers, owed) = (message.answers.clone(), message.answers.owe_answer());
        let answer = move |result: Result<(), RequestError>| {
            let done = |()| Answer::TransactionStep(Default::default());
            let result = Some(result.map_or_else(encode::error, done));
            answers.send(vec![DataResponse { tag, result }]);
            drop(owed);
        };
        let step = step.execute(target, deadline, answer);
        self.spawn(boxed(self.stop.clone().run_until_cancelled_owned(step).map(drop)));
    }

    /// Executes a read in a task of its own, and sends its answer.
    fn read<F>(&self, tag: u64, kind: Kind, message: &Message, read: impl FnOnce(Arc<Reader>) -> F)
    where
        F: Future<Output = Result<Answer, RequestError>> + Send + 'static,
    {
        let (message, answer) = (message.clone(), read(Arc::clone(&self.reader)));
        self.spawn(boxed(answer.map(move |it| message.send(vec![message.answer(tag, kind, it)]))));
    }
}

impl Message {
    fn send(&self, answers: Vec<DataResponse>) {
        self.answers.send_executed(answers, self.received_at);
    }

    fn answer_all<T>(&self, results: Vec<Tagged<T>>, kind: Kind, encode: fn(T) -> Answer) {
        let answer = |(tag, result): Tagged<T>| self.answer(tag, kind, result.map(encode));
        self.send(results.into_iter().map(answer).collect());
    }

    fn answer_writes(&self, results: Vec<((u64, Kind), WriteResult)>) {
        let answers = results.into_iter().map(|((tag, kind), result)| {
            let answer = match kind {
                Kind::CommitStatus => result.map(encode::status),
                _ => result.map(encode::written),
            };
            self.answer(tag, kind, answer)
        });
        self.send(answers.collect());
    }

    /// Counts an answer and encodes it.
    fn answer(&self, tag: u64, kind: Kind, answer: Result<Answer, RequestError>) -> DataResponse {
        let answer = answer
            .and_then(|it| self.jobs.as_ref().map_or(Ok(()), |jobs| jobs.check(kind)).map(|()| it));
        if let Some(span) = &self.span {
            span.end(kind, answer.as_ref().err());
        }
        let of_kind = &metrics::KINDS[kind as usize];
        of_kind.seconds.observe(self.received_at.elapsed().as_secs_f64());
        match &answer {
            Ok(_) => of_kind.done.inc(),
            Err(error) => metrics::REQUESTS.with_label_values(&[kind.label(), error.label()]).inc(),
        }
        DataResponse { tag, result: Some(answer.unwrap_or_else(encode::error)) }
    }
}

/// True if the request should be retried here: this replica is about to lead, or no leader is known.
const fn is_transient(error: &RequestError, retries: usize) -> bool {
    match error {
        RequestError::NotReady(_) | RequestError::NotLeader { leader: None, .. } => {
            retries < RETRY_PAUSES_MS.len()
        }
        RequestError::EpochMismatch { ranges } => ranges.is_empty() && retries < SPLIT_RETRIES_MAX,
        _ => false,
    }
}

/// On a leader, restricts the span of a read to the range, and counts the read if it `is_load`.
fn admit_span(source: &ReadSource, span: Span, is_load: bool) -> Result<Span, RequestError> {
    let Some(target) = source.leader() else { return Ok(span) };
    let inside = target.span().intersect(&span).ok_or_else(|| target.epoch_mismatch(&span))?;
    if is_load {
        target.state().traffic.record_scan(&inside.start);
    }
    Ok(inside)
}
