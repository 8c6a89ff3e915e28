//! The public `KeyValue` service.
//!
//! Each call has the same steps: deadline, validation, execution, response.

use super::pipeline::{self, ListedCall, PipelineLimits, ResultStream};
use super::request_memory::RequestMemory;
use super::responses::{
    CLUSTER_ID_METADATA, ReadAnswer, SEEN_VERSION_METADATA, set_version_metadata,
};
use super::watch::{OpenWatch, REQUIRE_PLACEMENT_METADATA, flag_of};
use crate::api::cursors::Cursors;
use crate::api::forwarding::NativeCall;
use crate::api::read_options::{outside_copies, scan_outside_copies};
use crate::api::transaction_buffers::sorted_writes;
use crate::api::values::{get_response, get_responses, range_response};
use crate::api::{conditional, delimiter, validation};
use crate::auth::{Authorized, OpenCall, Protected};
use crate::metrics;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _, try_unfold};
use rangedb_gateway_core::admission::deadline;
use rangedb_gateway_core::dispatch::{Dispatcher, Execution, Operation, OperationAnswer};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::forwarding::Forwarder;
use rangedb_gateway_core::metrics::{CallTimer, Method};
use rangedb_gateway_core::reads::{
    PageDeadline, RangePage, RangeQuery, RangeReader, batch_get, read_at_kept_version,
};
use rangedb_gateway_core::transaction::{
    Batches, TokenSigner, decide_outcome, delete_range, write_all,
};
use rangedb_gateway_core::watch::{Hub, WatchOptions, Watcher};
use rangedb_proto::internal::gateway::key_value_server::KeyValue;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{NodeCommitStatus, WriteIdentity};
use rangedb_proto::v1::{
    BatchGetRequest, BatchGetResponse, BatchRequest, BatchResponse, CommitStatusRequest,
    CommitStatusResponse, ConditionalRequest, ConditionalResponse, DeleteRangeRequest,
    DeleteRangeResponse, DeleteRequest, DeleteResponse, GetRequest, GetResponse, IncrementRequest,
    IncrementResponse, PipelineRequest, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestContext, WatchRequest, WatchResponse,
};
use rangedb_service::Budget;
use rangedb_service::calls::ResponseReservation;
use rangedb_service::traces::{self, TraceContext};
use rangedb_types::{Span, Timestamp, TransactionId};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

/// The seen version of a write must be younger than the versions that a cache keeps, which may be five seconds.
const SEEN_AGE_MAX: Duration = Duration::from_secs(1);
const SEEN_RENEWAL_TIMEOUT: Duration = Duration::from_millis(250);

/// The service's settings.
#[derive(Clone, Copy, Debug)]
pub struct ServiceLimits {
    pub request_timeout: Duration,
    pub page_bytes: u64,
    pub pipeline: PipelineLimits,
}

/// Serves the calls of applications: `KeyValue`, `Transactions` and `Queries`.
#[derive(Clone)]
pub struct KeyValueService {
    pub dispatcher: Arc<Dispatcher>,
    pub tokens: Arc<TokenSigner>,
    pub limits: ServiceLimits,
    /// Cancelled when the gateway stops; ends open streams.
    pub stop: CancellationToken,
    pub watches: Arc<Hub>,
    pub batches: Arc<Batches>,
    pub forwarder: Arc<Forwarder>,
}

impl KeyValueService {
    /// Checks the permission of a call, serves it until its deadline, and records it.
    pub(super) async fn unary<T: Protected, R, F: Future<Output = Result<R, Failure>>>(
        &self,
        method: Method,
        request: Request<T>,
        serve: impl FnOnce(Authorized<T>, Budget) -> F,
    ) -> Result<Response<R>, Status> {
        let call = CallTimer::start(method).logged_in(&self.dispatcher.costs);
        let served = async {
            let request = Authorized::check(request)?;
            let budget = self.dispatcher.budget(request.metadata(), self.limits.request_timeout)?;
            serve(request, budget).await
        };
        call.finish(served.await)
    }

    pub(super) fn page_deadline(&self, metadata: &MetadataMap) -> Result<PageDeadline, Failure> {
        let default = self.limits.request_timeout;
        if !deadline::is_given(metadata) {
            return Ok(PageDeadline::PerPage(default));
        }
        deadline::for_long_call(metadata, default).map(PageDeadline::Until)
    }

    async fn identity(
        &self,
        context: Option<&RequestContext>,
        deadline: Instant,
    ) -> Result<WriteIdentity, Failure> {
        let timestamps = &self.dispatcher.timestamps;
        if !validation::has_request_id(context) {
            if timestamps.latest_seen().is_zero() {
                self.dispatcher.timestamp(deadline).await?;
            }
            self.renew_seen_version(deadline).await;
        }
        self.dispatcher.cluster.history_start.check_retry(context)?;
        validation::write_identity(context, timestamps.latest_seen())
    }

    /// Fetches a timestamp if this gateway was idle. If that fails, the old one is used.
    async fn renew_seen_version(&self, deadline: Instant) {
        let timestamps = &self.dispatcher.timestamps;
        if timestamps
            .estimate()
            .is_some_and(|now| now.since(timestamps.latest_seen()) > SEEN_AGE_MAX)
        {
            let deadline = deadline.min(Instant::now() + SEEN_RENEWAL_TIMEOUT);
            if let Err(error) = self.dispatcher.timestamp(deadline).await {
                tracing::debug!(%error, "could not fetch a recent version");
            }
        }
    }

    /// Executes a put, delete or increment.
    async fn write(
        &self,
        request: &Request<()>,
        context: Option<&RequestContext>,
        budget: Budget,
        operation: impl FnOnce(WriteIdentity) -> Operation,
    ) -> Result<Answer, Failure> {
        let operation = operation(self.identity(context, budget.deadline).await?);
        let in_pipeline = request.extensions().get::<ListedCall>().map(|it| it.is_pipeline);
        let mut execution = Execution::new(Instant::now(), budget, in_pipeline == Some(true));
        execution.is_patient = in_pipeline != Some(false);
        Ok(self.dispatcher.execute(&operation, execution).await?.answer)
    }

    pub(super) async fn handle_delete_range(
        &self,
        request: Authorized<DeleteRangeRequest>,
        budget: Budget,
    ) -> Result<DeleteRangeResponse, Failure> {
        let (caller, request) = request.into_parts();
        validation::span(&request.start, &request.end)?;
        let mut identity = self.identity(request.context.as_ref(), budget.deadline).await?;
        if self.forwarder.is_active() {
            let call = NativeCall {
                forwarder: &self.forwarder,
                caller: &caller,
                deadline: budget.deadline,
            };
            if let Some(response) = Box::pin(call.delete_range(&request, &mut identity)).await? {
                return Ok(response);
            }
        }
        let (start, end) = (request.start, request.end);
        let dispatcher = Arc::clone(&self.dispatcher);
        let deleting = async move { delete_range(&dispatcher, start, end, identity, budget).await };
        let version = self.dispatcher.run_to_completion(deleting).await?;
        Ok(DeleteRangeResponse { version: version.0 })
    }

    pub(super) async fn handle_conditional(
        &self,
        request: Authorized<ConditionalRequest>,
        budget: Budget,
    ) -> Result<ReadAnswer<ConditionalResponse>, Failure> {
        let memory = RequestMemory::new(&request, &self.dispatcher);
        let (caller, request) = request.into_parts();
        let call =
            NativeCall { forwarder: &self.forwarder, caller: &caller, deadline: budget.deadline };
        if self.forwarder.is_active()
            && let Some((answer, reservation)) = Box::pin(call.conditional(&request)).await?
        {
            return Ok(ReadAnswer { answer, version: Timestamp::ZERO, reservation });
        }
        let conditional = conditional::from_wire(request)?;
        conditional.then.deleted.check_level(&self.dispatcher)?;
        conditional.otherwise.deleted.check_level(&self.dispatcher)?;
        let dispatcher = Arc::clone(&self.dispatcher);
        let done = async move {
            let _until_done = memory;
            let may_write = |start: &[u8], end: &[u8]| caller.writes_all(start, end);
            conditional.run(&dispatcher, &may_write, budget).await
        };
        let outcome = self.dispatcher.run_to_completion(done).await?;
        let (answer, reservation) = conditional::to_wire(outcome, &self.dispatcher.timestamps);
        Ok(ReadAnswer { answer, version: Timestamp::ZERO, reservation })
    }

    pub(in crate::api) fn cursors(&self) -> Cursors {
        let (tokens, levels) = (Arc::clone(&self.tokens), self.dispatcher.levels.clone());
        Cursors { tokens, levels, timeout: self.limits.request_timeout, scope: Vec::new() }
    }

    /// The first page of a range, and whether further ones may follow.
    pub(super) async fn range_page(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<(RangeResponse, bool)>, Status> {
        let mut call = CallTimer::start(Method::Range).logged_in(&self.dispatcher.costs);
        let opened = call.counting(pin!(self.open_range(request))).await;
        let read = opened.map(|((page, reservation), reader, _)| {
            metrics::RANGE_PAGES.inc();
            let answer = (range_response(page, reader.delimiter()), !reader.is_finished());
            ReadAnswer { answer, version: Timestamp::ZERO, reservation }
        });
        call.finish(read).map(ReadAnswer::response)
    }

    /// Checks a read of a range, and reads its first page.
    async fn open_range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<(RangePage, RangeReader, OpenCall<RangeRequest>), Failure> {
        let is_listed = request.extensions().get::<ListedCall>().is_some();
        let request = Authorized::check(request)?;
        let page_deadline = self.page_deadline(request.metadata())?;
        let (caller, request) = request.into_parts();
        let open = OpenCall::new(caller.clone(), request.clone());
        validation::span(&request.start, &request.end)?;
        let limit = validation::entry_limit(request.limit)?;
        if request.count_only && limit > 0 {
            return Err(Failure::invalid("limit", "a read that counts has no limit"));
        }
        let delimiter = delimiter::of_request(&request, &self.dispatcher.levels)?;
        let query = RangeQuery {
            start: request.start,
            end: request.end,
            limit: (limit > 0).then_some(limit),
            reverse: request.reverse,
            keys_only: request.keys_only,
            count_only: request.count_only,
            page_bytes: self.limits.page_bytes,
        };
        let (keys, deadline) = ((&query.start[..], &query.end[..]), page_deadline.deadline());
        let at = self.read_options(&caller, request.context.as_ref(), deadline).await?;
        let at = scan_outside_copies(&self.dispatcher, &caller, at, keys, deadline).await?;
        let reader = RangeReader::new(Arc::clone(&self.dispatcher), query, at, page_deadline);
        let mut reader = reader.counting_no_locks().with_delimiter(delimiter);
        // The deadline of a shared page is that of one attempt, so its client must be able to repeat the read.
        let is_one_attempt = is_listed && limit > 0;
        let first = reader.first_page().await;
        let first =
            first.map_err(|it| if is_one_attempt { it } else { reader.explain_failure(it) })?;
        Ok((first.ok_or_else(Failure::unexpected_answer)?, reader, open))
    }

    async fn open_watch(&self, request: Request<WatchRequest>) -> Result<OpenWatch, Failure> {
        let request = Authorized::check(request)?;
        let deadline = deadline::for_long_call(request.metadata(), self.limits.request_timeout)?;
        // Without a deadline a watch has no end.
        let ends_at = deadline::is_given(request.metadata()).then_some(deadline);
        let cluster_id = request.metadata().get(CLUSTER_ID_METADATA);
        let cluster_id = cluster_id.and_then(|id| id.to_str().ok()).map(str::to_owned);
        let required = request.metadata().get(REQUIRE_PLACEMENT_METADATA);
        let requires_placement = flag_of(required, REQUIRE_PLACEMENT_METADATA)?;
        let (caller, request) = request.into_parts();
        let open = OpenCall::new(caller, request.clone());
        validation::span(&request.start, &request.end)?;
        let span = Span { start: request.start.to_vec(), end: request.end.to_vec() };
        let after = Timestamp(request.after_version);
        let unproven = cluster_id.is_none().then(|| (span.clone(), after));
        if unproven.is_some() {
            self.dispatcher.cluster.history_start.check_takeovers(&span, after, false)?;
        }
        let options = WatchOptions {
            span,
            after,
            cluster_id,
            previous_values: request.previous_values,
            kinds: request.kinds().collect(),
            keys_only: request.keys_only,
        };
        let begins_by = deadline.min(Instant::now() + self.limits.request_timeout);
        let watcher = Watcher::start(&self.watches, options, begins_by).await?;
        let dispatcher = Arc::clone(&self.dispatcher);
        Ok(OpenWatch { dispatcher, watcher, open, ends_at, requires_placement, unproven })
    }
}

fn version_of(answer: &Answer) -> Result<u64, Failure> {
    match answer {
        Answer::Write(written) => Ok(written.version),
        _ => Err(Failure::unexpected_answer()),
    }
}

impl KeyValue for KeyValueService {
    type RangeStream = BoxStream<'static, Result<RangeResponse, Status>>;
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;
    type ShareStream = ResultStream;
    type PipelineStream = ResultStream;

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        self.unary(Method::Get, request, |request, Budget { deadline, .. }| async move {
            let (caller, request) = request.into_parts();
            validation::key("key", &request.key)?;
            let at = self.read_options(&caller, request.context.as_ref(), deadline).await?;
            let at = outside_copies(&caller, at, |span| span.contains(&request.key))?;
            let read = |at| {
                let operation = Operation::Get { keys: vec![request.key.clone()], at };
                let execution = Execution::new(Instant::now(), deadline, false);
                async move { self.dispatcher.execute(&operation, execution).await }
            };
            let (OperationAnswer { answer, reservation, .. }, version) =
                read_at_kept_version(&self.dispatcher, at, deadline, read).await?;
            let Answer::Get(mut page) = answer else { return Err(Failure::unexpected_answer()) };
            let value = page.values.pop().ok_or_else(Failure::unexpected_answer)?;
            let answer = get_response(value, &self.dispatcher.timestamps);
            Ok(ReadAnswer { answer, version, reservation })
        })
        .await
        .map(ReadAnswer::response)
    }

    async fn batch_get(
        &self,
        request: Request<BatchGetRequest>,
    ) -> Result<Response<BatchGetResponse>, Status> {
        let served = self
            .unary(Method::BatchGet, request, |request, Budget { deadline, .. }| async move {
                let (caller, request) = request.into_parts();
                validation::batch_get(&request)?;
                if request.keys.is_empty() {
                    // This is how clients ask for the seen version of a write.
                    self.renew_seen_version(deadline).await;
                }
                let at = self.read_options(&caller, request.context.as_ref(), deadline).await?;
                let reads = |span: &Span| request.keys.iter().any(|key| span.contains(key));
                let at = outside_copies(&caller, at, reads)?;
                let read = |at| batch_get(&self.dispatcher, &request.keys, at, deadline, false);
                let ((values, reservation), version) =
                    read_at_kept_version(&self.dispatcher, at, deadline, read).await?;
                let values = get_responses(values, &self.dispatcher.timestamps);
                Ok(ReadAnswer { answer: BatchGetResponse { values }, version, reservation })
            })
            .await?;
        let (mut response, seen) =
            (ReadAnswer::response(served), self.dispatcher.timestamps.latest_seen());
        set_version_metadata(&mut response, SEEN_VERSION_METADATA, seen);
        Ok(response)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.unary(Method::Put, request, |request, budget| async move {
            let (put, context) = (validation::put(request.get_ref())?, &request.get_ref().context);
            let written =
                self.write(&request, context.as_ref(), budget, |id| Operation::Put(put, id));
            Ok(PutResponse { version: version_of(&written.await?)? })
        })
        .await
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<DeleteResponse>, Status> {
        self.unary(Method::Delete, request, |request, budget| async move {
            let (delete, context) =
                (validation::delete(request.get_ref())?, &request.get_ref().context);
            let written =
                self.write(&request, context.as_ref(), budget, |id| Operation::Delete(delete, id));
            Ok(DeleteResponse { version: version_of(&written.await?)? })
        })
        .await
    }

    async fn increment(
        &self,
        request: Request<IncrementRequest>,
    ) -> Result<Response<IncrementResponse>, Status> {
        self.unary(Method::Increment, request, |request, budget| async move {
            let (add, context) =
                (validation::increment(request.get_ref())?, &request.get_ref().context);
            match self
                .write(&request, context.as_ref(), budget, |id| Operation::Increment(add, id))
                .await?
            {
                Answer::Increment(sum) => {
                    Ok(IncrementResponse { value: sum.value, version: sum.version })
                }
                _ => Err(Failure::unexpected_answer()),
            }
        })
        .await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.unary(Method::DeleteRange, request, |request, budget| async move {
            // Not checked for a forwarded call, because a gateway of 0.4.0 drops the flags.
            let asked = request.get_ref();
            validation::deleted_bounds(
                ("start", &asked.start, asked.from_first_key),
                ("end", &asked.end, asked.to_last_key),
            )?;
            self.handle_delete_range(request, budget).await
        })
        .await
    }

    async fn batch(
        &self,
        request: Request<BatchRequest>,
    ) -> Result<Response<BatchResponse>, Status> {
        self.unary(Method::Batch, request, |request, budget @ Budget { deadline, .. }| async move {
            let mut memory = RequestMemory::new(&request, &self.dispatcher);
            let (caller, request) = request.into_parts();
            memory.reserve_elements(request.writes.len(), deadline).await?;
            let (writes, deleted) = sorted_writes(request.writes).await?;
            deleted.check_level(&self.dispatcher)?;
            if writes.is_empty() && deleted.is_empty() {
                return Err(Failure::invalid("writes", "the batch contains no writes"));
            }
            let (dispatcher, batches) = (Arc::clone(&self.dispatcher), Arc::clone(&self.batches));
            let writing = async move {
                let _until_written = memory;
                let may_write = |start: &[u8], end: &[u8]| caller.writes_all(start, end);
                write_all(&dispatcher, &batches, (writes, deleted), &may_write, budget).await
            };
            let version = self.dispatcher.run_to_completion(writing).await?;
            Ok(BatchResponse { version: version.0 })
        })
        .await
    }

    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStream>, Status> {
        let mut call = CallTimer::start(Method::Range).logged_in(&self.dispatcher.costs);
        let opened = call.counting(pin!(self.open_range(request))).await;
        let (first, reader, open) = match opened {
            Ok(opened) => opened,
            Err(failure) => return call.finish(Err(failure)),
        };
        let delimiter = reader.delimiter();
        // The reader advances only when the client asks for a further page.
        let trace = TraceContext::current();
        let rest =
            try_unfold((reader, open, call), move |(mut reader, mut open, mut call)| async move {
                let page = match open.check().await {
                    Ok(()) => traces::within(trace, call.counting(reader.next_page())).await,
                    Err(failure) => Err(failure),
                };
                match page.map_err(|failure| reader.explain_failure(failure)) {
                    Ok(Some(page)) => Ok(Some((page, (reader, open, call)))),
                    ended => call.finish(ended).map(|_| None),
                }
            });
        let reserved = ResponseReservation::of_stream();
        let of_response = reserved.clone();
        let pages = stream::iter([Ok(first)]).chain(rest).map_ok(move |(page, reservation)| {
            reserved.add(reservation);
            metrics::RANGE_PAGES.inc();
            range_response(page, delimiter)
        });
        let mut response = Response::new(pages.boxed());
        response.extensions_mut().insert(of_response);
        Ok(response)
    }

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let call = CallTimer::start(Method::Watch);
        match self.open_watch(request).await {
            Ok(open) => {
                let mut response = open.into_response(call, self.stop.clone());
                let cluster_id = self.dispatcher.routes.cluster_id();
                if let Some(id) = cluster_id.and_then(|id| id.to_string().parse().ok()) {
                    response.metadata_mut().insert(CLUSTER_ID_METADATA, id);
                }
                Ok(response)
            }
            Err(failure) => call.finish(Err(failure)),
        }
    }

    async fn conditional(
        &self,
        request: Request<ConditionalRequest>,
    ) -> Result<Response<ConditionalResponse>, Status> {
        self.unary(Method::Conditional, request, |request, budget| {
            self.handle_conditional(request, budget)
        })
        .await
        .map(ReadAnswer::response)
    }

    async fn commit_status(
        &self,
        request: Request<CommitStatusRequest>,
    ) -> Result<Response<CommitStatusResponse>, Status> {
        self.unary(
            Method::CommitStatus,
            request,
            |request, budget @ Budget { deadline, .. }| async move {
                let request = request.into_inner();
                validation::key("key", &request.key)?;
                if request.transaction_id != 0 {
                    let id = TransactionId::new(Timestamp(request.transaction_id));
                    // The id becomes the version of a rollback record. One in the future would block the writes of its range.
                    if id.start_ts > self.dispatcher.timestamps.latest_seen()
                        && id.start_ts > self.dispatcher.timestamp(deadline).await?
                    {
                        let message = "the id is in the future; use one that Begin returned";
                        return Err(Failure::invalid("transaction_id", message));
                    }
                    // The transaction may have committed in a cluster from which this one was restored.
                    if self.dispatcher.cluster.history_start.check(id.start_ts).is_err() {
                        return Err(Failure::unknown_transaction(id.start_ts, request.key));
                    }
                    let version =
                        decide_outcome(&self.dispatcher, id, &request.key, deadline).await?;
                    let (committed, version) = (version.is_some(), version.unwrap_or_default().0);
                    return Ok(CommitStatusResponse { committed, version });
                }
                let request_id = validation::request_id("request_id", &request.request_id)?;
                let seen = validation::seen_version("seen_version", request.seen_version)?;
                if self.dispatcher.cluster.history_start.check(seen).is_err() {
                    return Err(Failure::unknown_write(request_id, seen));
                }
                let status =
                    NodeCommitStatus { key: request.key, request_id, seen_version: seen.0 };
                let operation = Operation::CommitStatus(status);
                let execution = Execution::new(Instant::now(), budget, false);
                match self.dispatcher.execute(&operation, execution).await?.answer {
                    Answer::CommitStatus(status) => Ok(CommitStatusResponse {
                        committed: status.committed,
                        version: status.version,
                    }),
                    _ => Err(Failure::unexpected_answer()),
                }
            },
        )
        .await
    }

    async fn share(
        &self,
        request: Request<PipelineRequest>,
    ) -> Result<Response<ResultStream>, Status> {
        Ok(pipeline::share(self, request)?)
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<ResultStream>, Status> {
        Ok(pipeline::pipeline(self, request)?)
    }
}
