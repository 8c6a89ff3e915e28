//! Runs one operation of a list as the call that it stands for: through the same queue and the same service.

use crate::api::call_kind::{CallKind, Treatment};
use crate::api::grpc::KeyValueService;
use crate::api::grpc::responses::READ_VERSION_METADATA;
use crate::api::waiting_call;
use crate::auth::Caller;
use prost::Message as _;
use rangedb_gateway_core::admission::{CountedCall, Requester};
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::error::{QUEUED_METADATA, detail_of};
use rangedb_proto::internal::gateway::key_value_server::KeyValue as _;
use rangedb_proto::internal::gateway::transactions_server::Transactions as _;
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::{Alone, Result as Answer};
use rangedb_proto::v1::{
    BatchGetRequest, BeginRequest, GetRequest, PipelineError, PipelineOperation, PipelineResult,
    RangeRequest, RequestContext,
};
use rangedb_service::budget::halfway;
use rangedb_service::calls::{CALL_BYTES, CallAccount, CallReservation, ResponseReservation};
use rangedb_service::grpc::parse_timeout;
use rangedb_service::traces::{self, CallerTrace, TraceSpan};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

/// A large result yields to the other operations of its Share for at most this long. Slower ones wait for something else.
const LARGE_RESULT_DELAY_MAX: Duration = Duration::from_millis(200);

/// What the operations of one Share or Pipeline have in common.
pub struct Executor {
    pub service: KeyValueService,
    pub requester: Requester,
    pub is_pipeline: bool,
    trace: CallerTrace,
    /// The end of a Share's own timeout, if it has one.
    deadline: Option<Instant>,
    /// Each operation holds a clone while it waits in a queue.
    waiting: Arc<()>,
}

/// An operation that has not started.
pub struct Received {
    pub wire: PipelineOperation,
    /// `None`: the gateway's default, from the start of the operation.
    pub deadline: Option<Instant>,
    /// What it counts for in the limit of its stream.
    pub bytes: u64,
    /// Present if it is sampled.
    pub trace: Option<CallerTrace>,
    /// It was in a group of gets that did not answer it.
    pub was_grouped: bool,
    list: Arc<CallReservation>,
}

/// An operation that has ended.
pub struct Finished {
    pub result: PipelineResult,
    pub result_bytes: u64,
    pub memory: CallReservation,
    /// As in [`Received`].
    pub bytes: u64,
    /// A large result is sent by then.
    pub due: Instant,
}

/// In the extensions of a call that is an operation of a list.
#[derive(Clone)]
pub struct ListedCall {
    /// The memory of the list, whose bytes the request shares.
    _list: Arc<CallReservation>,
    /// A write of a Pipeline outlasts an overload. One of a Share waits for no lock and no leader, because it could not
    /// be cancelled without the other operations.
    pub is_pipeline: bool,
}

/// An operation in progress.
struct Call<'a> {
    executor: &'a Executor,
    caller: Caller,
    listed: ListedCall,
    deadline: Instant,
    result: PipelineResult,
    memory: CallReservation,
}

impl Received {
    pub fn finished(&self, result: PipelineResult, now: Instant) -> Finished {
        let (result_bytes, memory) = (result.encoded_len() as u64, CallReservation::default());
        Finished { result, result_bytes, memory, bytes: self.bytes, due: now }
    }

    pub fn failed(&self, failure: &Failure) -> Finished {
        self.not_executed(Answer::Error(failure.to_pipeline()))
    }

    pub fn alone(&self) -> Finished {
        self.not_executed(Answer::Alone(Alone {}))
    }

    fn not_executed(&self, answer: Answer) -> Finished {
        let (tag, result) = (self.wire.tag, Some(answer));
        self.finished(PipelineResult { tag, result, ..PipelineResult::default() }, Instant::now())
    }
}

impl Executor {
    pub fn new(service: &KeyValueService, metadata: &MetadataMap, is_pipeline: bool) -> Self {
        let timeout = metadata.get(waiting_call::TIMEOUT_HEADER).filter(|_| !is_pipeline);
        let timeout = timeout.and_then(|it| parse_timeout(it.to_str().ok()?));
        Self {
            service: service.clone(),
            requester: Requester::current(),
            is_pipeline,
            trace: CallerTrace::of_call(metadata.as_ref()),
            deadline: timeout.map(|it| Instant::now() + it),
            waiting: Arc::default(),
        }
    }

    /// True if no further operation may start. Under overload a Pipeline is slowed down, where a Share gets refusals.
    pub fn is_held_back(&self) -> bool {
        self.is_pipeline && Arc::strong_count(&self.waiting) > 1
    }

    pub fn receive(
        &self,
        wire: PipelineOperation,
        list: Arc<CallReservation>,
        now: Instant,
    ) -> Received {
        let trace = CallerTrace::parse(&wire.traceparent).unwrap_or(self.trace);
        let own =
            (wire.timeout_ms > 0).then(|| now + Duration::from_millis(wire.timeout_ms.into()));
        Received {
            deadline: own.into_iter().chain(self.deadline).min(),
            bytes: CALL_BYTES + wire.encoded_len() as u64,
            trace: traces::sample(trace).then_some(trace),
            was_grouped: false,
            wire,
            list,
        }
    }

    pub fn deadline(&self, received: &Received, now: Instant) -> Instant {
        received.deadline.unwrap_or(now + self.service.limits.request_timeout)
    }

    /// Executes an operation, for which the `memory` of a call is reserved.
    pub async fn run(
        self: Arc<Self>,
        caller: Caller,
        mut received: Received,
        memory: CallReservation,
    ) -> Finished {
        let (begin, operation) = (received.wire.begin.take(), received.wire.operation.take());
        let span = |it: CallerTrace| TraceSpan::server(path_of(operation.as_ref()), it.parent());
        let mut span = received.trace.map(span).unwrap_or_default();
        let list = Arc::clone(&received.list);
        let mut call = Call {
            executor: &self,
            caller,
            listed: ListedCall { _list: list, is_pipeline: self.is_pipeline },
            deadline: self.deadline(&received, Instant::now()),
            result: PipelineResult { tag: received.wire.tag, ..PipelineResult::default() },
            memory,
        };
        let executed = traces::within(span.context(), call.execute(begin, operation));
        let executed = CallAccount::default().scope(self.requester.scope(executed)).await;
        let result = executed.unwrap_or_else(|status| {
            span.set_error(status.code().description());
            Some(Answer::Error(error_of(&status)))
        });
        let now = Instant::now();
        let delay = if self.is_pipeline { Duration::ZERO } else { LARGE_RESULT_DELAY_MAX };
        Finished {
            memory: call.memory,
            due: halfway(call.deadline).min(now + delay),
            ..received.finished(PipelineResult { result, ..call.result }, now)
        }
    }
}

impl Call<'_> {
    async fn execute(
        &mut self,
        begin: Option<BeginRequest>,
        mut operation: Option<Operation>,
    ) -> Result<Option<Answer>, Status> {
        if let Some(begin) = begin {
            Box::pin(self.begin(begin, operation.as_mut())).await?;
            if operation.is_none() {
                return Ok(None);
            }
        }
        let missing = || Failure::invalid("operation", "the operation is missing or unknown");
        let mut operation = operation.ok_or_else(missing)?;
        let (kind, treatment) = queue_of(&mut operation);
        let counted = self.take_turn(kind, treatment).await?;
        let is_one_write =
            matches!(operation, Operation::Put(_) | Operation::Delete(_) | Operation::Increment(_));
        let answer = counted.clone().scope(self.serve(operation)).await;
        counted.end(answer.as_ref().map_or_else(Status::code, |_| Code::Ok));
        match answer {
            Err(status) if is_one_write && !self.listed.is_pipeline && would_wait(&status) => {
                Ok(Some(Answer::Alone(Alone {})))
            }
            answer => answer.map(Some),
        }
    }

    /// Begins a transaction, and makes `read` a read of it.
    async fn begin(
        &mut self,
        begin: BeginRequest,
        read: Option<&mut Operation>,
    ) -> Result<(), Status> {
        let context = read.map(|read| {
            let context = context_of(read).map(Option::get_or_insert_default);
            let message = "`begin` comes alone, or with a get, batch_get or range without a token";
            context.filter(|it| it.transaction.is_empty()).ok_or(Failure::invalid("begin", message))
        });
        let context = context.transpose()?;
        let counted = self.take_turn(CallKind::Begin, Treatment::NewWork).await?;
        let begun = counted.scope(self.executor.service.begin(self.request(begin)?)).await?;
        let begun = self.result.begun.insert(begun.into_inner());
        if let Some(context) = context {
            context.transaction = begun.token.clone();
        }
        Ok(())
    }

    /// The futures of the rarer calls are boxed, because that of every operation would otherwise have room for them.
    async fn serve(&mut self, operation: Operation) -> Result<Answer, Status> {
        let service = &self.executor.service;
        let response = match operation {
            Operation::Get(it) => service.get(self.request(it)?).await?.map(Answer::Get),
            Operation::Put(it) => service.put(self.request(it)?).await?.map(Answer::Put),
            Operation::Delete(it) => service.delete(self.request(it)?).await?.map(Answer::Delete),
            Operation::Increment(it) => {
                service.increment(self.request(it)?).await?.map(Answer::Increment)
            }
            Operation::BatchGet(it) => {
                service.batch_get(self.request(it)?).await?.map(Answer::BatchGet)
            }
            Operation::Range(it) => {
                Box::pin(service.range_page(self.request(it)?)).await?.map(|(page, more)| {
                    self.result.more = more;
                    Answer::Range(page)
                })
            }
            Operation::Batch(it) => {
                Box::pin(service.batch(self.request(it)?)).await?.map(Answer::Batch)
            }
            Operation::Conditional(it) => {
                Box::pin(service.conditional(self.request(it)?)).await?.map(Answer::Conditional)
            }
            Operation::Commit(it) => {
                Box::pin(service.commit_message(self.request(it)?)).await?.map(Answer::Commit)
            }
        };
        Ok(self.unpack(response))
    }

    /// Waits until the queues of its kind let the call start.
    async fn take_turn(&self, kind: CallKind, treatment: Treatment) -> Result<CountedCall, Status> {
        let Executor { service, requester, is_pipeline, waiting, .. } = self.executor;
        let is_slowed_down = *is_pipeline && treatment == Treatment::NewWork;
        let treatment = if is_slowed_down { Treatment::LaterStep } else { treatment };
        let mut counted = CountedCall::default();
        for queue in kind.queues(&service.dispatcher.open_calls).into_iter().flatten() {
            drop(counted);
            let started = match queue.try_start(*requester) {
                Some(counted) => counted,
                None => {
                    let _until_started = Arc::clone(waiting);
                    Box::pin(waiting_call::wait_in_list(
                        queue,
                        *requester,
                        treatment,
                        self.deadline,
                    ))
                    .await?
                }
            };
            counted = kind.keep_place(started, queue);
        }
        Ok(counted)
    }

    /// The request for the service, with the time that is left.
    fn request<T>(&self, message: T) -> Result<Request<T>, Failure> {
        let left = self.deadline.checked_duration_since(Instant::now());
        let mut request = Request::new(message);
        request.set_timeout(left.ok_or(Failure::Overloaded)?);
        request.extensions_mut().insert(self.caller.clone());
        request.extensions_mut().insert(self.listed.clone());
        Ok(request)
    }

    /// Keeps what a response has beside its message.
    fn unpack(&mut self, response: Response<Answer>) -> Answer {
        let (metadata, answer, extensions) = response.into_parts();
        let version = metadata.get(READ_VERSION_METADATA).and_then(|it| it.to_str().ok());
        self.result.read_version = version.and_then(|it| it.parse().ok()).unwrap_or(0);
        if let Some(reservation) = extensions.get::<ResponseReservation>() {
            self.memory.merge(reservation.take());
        }
        answer
    }
}

/// The context of a read; `None` for other operations.
const fn context_of(operation: &mut Operation) -> Option<&mut Option<RequestContext>> {
    match operation {
        Operation::Get(GetRequest { context, .. })
        | Operation::BatchGet(BatchGetRequest { context, .. })
        | Operation::Range(RangeRequest { context, .. }) => Some(context),
        _ => None,
    }
}

fn queue_of(operation: &mut Operation) -> (CallKind, Treatment) {
    match operation {
        Operation::Commit(_) => (CallKind::Commit, Treatment::LaterStep),
        Operation::Put(put) => (CallKind::Write, Treatment::of_put(put)),
        other => context_of(other).map_or((CallKind::Write, Treatment::NewWork), |context| {
            (CallKind::Read, Treatment::of_read(context.as_ref()))
        }),
    }
}

/// The name of the operation's span, which is that of its call.
const fn path_of(operation: Option<&Operation>) -> &'static str {
    match operation {
        Some(Operation::Get(_)) => "rangedb.v1.KeyValue/Get",
        Some(Operation::Put(_)) => "rangedb.v1.KeyValue/Put",
        Some(Operation::Delete(_)) => "rangedb.v1.KeyValue/Delete",
        Some(Operation::BatchGet(_)) => "rangedb.v1.KeyValue/BatchGet",
        Some(Operation::Increment(_)) => "rangedb.v1.KeyValue/Increment",
        Some(Operation::Range(_)) => "rangedb.v1.KeyValue/Range",
        Some(Operation::Batch(_)) => "rangedb.v1.KeyValue/Batch",
        Some(Operation::Conditional(_)) => "rangedb.v1.KeyValue/Conditional",
        Some(Operation::Commit(_)) => "rangedb.v1.Transactions/Commit",
        None => "rangedb.v1.Transactions/Begin",
    }
}

fn would_wait(status: &Status) -> bool {
    let kind = detail_of(status).and_then(|detail| detail.kind);
    matches!(
        kind,
        Some(Kind::KeyLocked(_) | Kind::RangeUnavailable(_) | Kind::PlacementUnavailable(_))
    )
}

fn error_of(status: &Status) -> PipelineError {
    PipelineError {
        code: status.code().into(),
        message: status.message().to_owned(),
        detail: detail_of(status),
        queued: status.metadata().contains_key(QUEUED_METADATA),
    }
}
